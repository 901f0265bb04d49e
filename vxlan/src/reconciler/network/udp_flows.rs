//! Deletes the tracked UDP flows of endpoints that have left the network. The next owner of an
//! address would otherwise inherit them and bypass the policies.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use weft_model::EndpointId;

use super::NetworkKernel;
use crate::{
    OverlayNetwork,
    rules::{has_policies, udp},
    sys::{
        nft::{Field, SetId, bytes, keys},
        reconcile::KernelError,
    },
};

/// The addresses of a network's endpoints, with the endpoint id if it is local.
pub(super) type Addresses = BTreeSet<(IpAddr, Option<EndpointId>)>;

impl NetworkKernel {
    pub(super) fn delete_stale_flows(
        &mut self,
        network: &OverlayNetwork,
    ) -> Result<(), KernelError> {
        if network.provisional {
            return Ok(());
        }
        let current = addresses(network);
        let mut departed: BTreeMap<SetId, BTreeSet<Vec<u8>>> = BTreeMap::new();
        if has_policies(network) {
            for &(ip, _) in self.addresses.difference(&current) {
                for set in udp::sets_of(ip) {
                    departed.entry(set).or_default().insert(bytes(&[Field::Ip(ip)]));
                }
            }
        }
        for (set, ips) in departed {
            let width = ips.first().map_or(1, Vec::len);
            let is_stale = |key: &Vec<u8>| key.chunks(width).take(2).any(|ip| ips.contains(ip));
            let stale = keys(&mut self.nft, set)?.into_iter().filter(is_stale);
            self.nft.delete_expiring(set, stale.collect())?;
        }
        self.addresses = current;
        Ok(())
    }

    /// Copies the IPv6 flows that release 0ab3e75 tracked into their current set. Must run before
    /// the reload that deletes the old set.
    pub(super) fn convert_released_flows(
        &mut self,
        network: &OverlayNetwork,
    ) -> Result<(), KernelError> {
        let released = keys(&mut self.nft, udp::RELEASED_ANSWERS6)?;
        if released.is_empty() {
            return Ok(());
        }
        let endpoints = addresses(network).into_iter().map(|(ip, _)| ip);
        let ips = endpoints.chain(network.floating.keys().chain(&network.vips).copied());
        self.nft.load(&udp::conversion(&released, ips))
    }
}

/// Returns the endpoints' addresses. Floating addresses are omitted, so that their flows survive a
/// failover.
fn addresses(network: &OverlayNetwork) -> Addresses {
    let local = network.ports.iter().map(|(id, port)| (&port.ips, Some(*id)));
    let remote = network.remotes.values().map(|remote| (&remote.ips, None));
    let all = local.chain(remote).flat_map(|(ips, id)| ips.iter().map(move |ip| (*ip, id)));
    all.filter(|(ip, _)| !network.floating.contains_key(ip)).collect()
}
