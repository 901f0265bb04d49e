//! The flow cache step of a network's reconcile pass.

use super::{Goal, NetworkKernel};
use crate::tables::{ports::Ports, uplink::UPLINK, vtep::device};

impl NetworkKernel {
    /// Updates the flow cache. A failure does not fail the pass, because the network works without
    /// the cache.
    pub(super) fn reconcile_flow_cache(&mut self, goal: &Goal<'_>, ports: &Ports) {
        // A network without ports or an uplink, such as the probe network, forwards nothing.
        if ports.is_empty() && goal.network.uplink.is_none() {
            return;
        }
        let trunk_links = self.cache.trunk_links.get_or_insert_with(|| {
            let names = device(goal.network.transport).into_iter().chain([UPLINK]);
            names.filter_map(|name| self.inside.index(name).ok()).collect()
        });
        let links =
            ports.values().map(|port| port.index).chain(trunk_links.iter().copied()).collect();
        let kernel = (&mut self.inside, &mut self.nft);
        self.flow_cache.reconcile(kernel, links, goal.services, goal.full_resync);
    }
}
