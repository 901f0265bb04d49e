//! Stops dead connections from counting towards the [connection limit].
//!
//! Conntrack keeps a TCP connection that was never closed for five days, and cannot distinguish it
//! from an idle one. The connections stay tracked, and only their counts are deleted.
//!
//! [connection limit]: crate::rules::connection_limit

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::{Duration, Instant},
};

use weft_model::EndpointId;

use super::NetworkKernel;
use crate::{
    OverlayNetwork,
    rules::{connection_limit::LISTS, has_egress},
    sys::{
        nft::{Field, bytes, flush_elements, keys},
        reconcile::KernelError,
    },
};

/// The owners and age of a network's connection counts.
#[derive(Debug)]
pub(super) struct Counts {
    /// The addresses of the local endpoints at the last pass.
    owners: BTreeMap<IpAddr, EndpointId>,
    /// The time at which all counts were last deleted.
    since: Instant,
}

impl Counts {
    pub(super) fn new() -> Self {
        Self { owners: BTreeMap::new(), since: Instant::now() }
    }
}

impl NetworkKernel {
    /// Deletes the counts of endpoints that have left, and all counts after [`MAX_AGE`].
    pub(super) fn forget_dead_connections(
        &mut self,
        network: &OverlayNetwork,
    ) -> Result<(), KernelError> {
        if !has_egress(network) {
            return Ok(());
        }
        if self.counts.since.elapsed() >= MAX_AGE {
            self.nft.commit(&LISTS.map(|(table, set)| flush_elements(table, set)))?;
            self.counts.since = Instant::now();
        }
        let ports = network.ports.iter();
        let owners: BTreeMap<_, _> =
            ports.flat_map(|(id, port)| port.ips.iter().map(|ip| (*ip, *id))).collect();
        for (set, is_v6) in LISTS.into_iter().zip([false, true]) {
            let before = self.counts.owners.iter();
            let gone =
                before.filter(|(ip, id)| ip.is_ipv6() == is_v6 && owners.get(ip) != Some(id));
            let gone: BTreeSet<_> = gone.map(|(ip, _)| bytes(&[Field::Ip(*ip)])).collect();
            let Some(width) = gone.first().map(Vec::len) else { continue };
            let mut stale = keys(&mut self.nft, set)?;
            stale.retain(|key| key.get(..width).is_some_and(|ip| gone.contains(ip)));
            self.nft.delete_expiring(set, stale)?;
        }
        self.counts.owners = owners;
        Ok(())
    }
}

/// The longest time for which a connection counts.
const MAX_AGE: Duration = Duration::from_secs(12 * 3600);
