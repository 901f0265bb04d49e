//! Deletes the conntrack entries of local endpoints that have left the network.
//!
//! Egress policies check only a connection's first packet, so the next owner of an address would
//! inherit its connections. Conntrack also keeps a TCP connection that was never closed for five
//! days, in the network's namespace and in the host's.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use weft_model::{CollectTree as _, EndpointId};

use super::{NetworkKernel, Part};
use crate::{
    OverlayNetwork, services::conntrack, sys::reconcile::KernelError, tables::ports::Ports,
};

/// The local endpoint that has each address.
pub(super) type LocalOwners = BTreeMap<IpAddr, EndpointId>;

impl NetworkKernel {
    /// Deletes the entries of the addresses that have lost their owner since the last call.
    pub(super) fn delete_conntrack_entries(
        &mut self,
        Part { scope, network, ports }: Part<'_>,
    ) -> Result<(), KernelError> {
        let owners = local_owners(network, ports);
        if let Some(before) = &self.local_owners {
            let mut departed = scope.by_ip(before);
            departed.retain(|ip, id| owners.get(ip) != Some(id));
            if !departed.is_empty() {
                self.delete_connections(|ip| departed.contains_key(&ip))?;
            }
        } else {
            // On the first pass, delete the entries of all addresses without a port, because
            // containers may have exited while no agent ran. No attach has run yet, so no address
            // has been reused.
            let attached: BTreeSet<_> =
                ports.values().flat_map(|port| &port.identity.ips).collect_tree();
            self.delete_connections(|ip| {
                is_endpoint_address(network, ip) && !attached.contains(&ip)
            })?;
        }
        scope.replace(self.local_owners.get_or_insert_default(), owners);
        Ok(())
    }

    pub(super) fn delete_connections(
        &mut self,
        has_left: impl Fn(IpAddr) -> bool,
    ) -> Result<(), KernelError> {
        let deleted =
            conntrack::delete_departed(&mut self.nft.socket, &self.host_namespace, &has_left);
        self.invalidate_flows();
        deleted?;
        self.delete_counts(has_left)
    }
}

/// Returns the owner of each local address, except floating ones. An endpoint owns its addresses
/// while it is desired or still has a port. If two claim an address, the desired one wins.
pub(super) fn local_owners(network: &OverlayNetwork, ports: &Ports) -> LocalOwners {
    let present = ports.iter().map(|(id, port)| (id, &port.identity));
    let mut owners = LocalOwners::new();
    for (id, port) in present.chain(&network.ports) {
        let fixed = port.ips.iter().filter(|ip| !network.floating.contains_key(ip));
        owners.extend(fixed.map(|ip| (*ip, *id)));
    }
    owners
}

/// Returns whether `ip` is in one of the network's subnets, and is not a gateway, VIP or floating
/// address.
pub(super) fn is_endpoint_address(network: &OverlayNetwork, ip: IpAddr) -> bool {
    network.subnets().any(|subnet| subnet.contains(&ip) && subnet.addr() != ip)
        && !network.vips.contains(&ip)
        && !network.floating.contains_key(&ip)
}
