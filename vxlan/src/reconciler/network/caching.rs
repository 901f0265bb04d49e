//! The flow cache of a network, as a part of its pass.

use super::{Goal, NetworkKernel};
use crate::tables::{ports::Ports, uplink::UPLINK, vtep::device};

impl NetworkKernel {
    /// Its failure is none of the pass: the network works without it.
    pub(super) fn reconcile_flow_cache(&mut self, goal: &Goal<'_>, ports: &Ports) {
        // Such a network forwards nothing: that of the path probes, for one.
        if ports.is_empty() && goal.network.uplink.is_none() {
            return;
        }
        let trunks = self.known.trunks.get_or_insert_with(|| {
            let names = device(goal.network.transport).into_iter().chain([UPLINK]);
            names.filter_map(|name| self.inside.index(name).ok()).collect()
        });
        let links = ports.values().map(|port| port.index).chain(trunks.iter().copied()).collect();
        let before = self.flow_cache.off();
        let kernel = (&mut self.inside, &mut self.nft);
        self.flow_cache.reconcile(kernel, links, goal.services, goal.thorough);
        match self.flow_cache.off() {
            after if after == before => {}
            Some(reason) => tracing::info!(network = %self.id, reason, "the flow cache is off"),
            None => tracing::info!(network = %self.id, "the flow cache is on again"),
        }
    }
}
