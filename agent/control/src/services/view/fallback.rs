//! Backends on drained hosts, which keep serving while their service has no other ready backend.
//!
//! Withdrawing them would move no client, and only start the outage early. All hosts derive the same
//! choice, so it is part of the wire format.

use std::collections::BTreeSet;

use weft_model::{
    Capability, ClusterView, CollectTree as _, Endpoint, EndpointId, Liveness, NetworkId, NodeId,
};

use super::{Backend, DerivedBackend, ServiceView, backend_state::BackendState};
use crate::cluster::{Cluster, EndpointKey};

pub(super) fn is_supported(view: &ClusterView) -> bool {
    let present = view.members.values().filter(|member| member.liveness != Liveness::Left);
    present.filter_map(|it| it.node.as_ref()).all(|node| node.supports(Capability::DrainFallback))
}

/// Makes the fallbacks ready in each group without a ready backend. A declared service is one group.
/// Otherwise each project is one.
pub(super) fn restore<'a>(
    backends: &mut [DerivedBackend],
    is_declared: bool,
    endpoint: impl Fn(EndpointKey) -> &'a Endpoint,
) {
    if !backends.iter().any(|backend| backend.is_fallback) {
        return;
    }
    let group = |backend: &DerivedBackend| endpoint(backend.key).project().filter(|_| !is_declared);
    let served: BTreeSet<_> =
        backends.iter().filter(|it| it.state.is_ready()).map(group).collect_tree();
    for backend in
        backends.iter_mut().filter(|it| it.is_fallback && it.state == BackendState::Draining)
    {
        if !served.contains(&group(backend)) {
            backend.state = BackendState::Ready;
        }
    }
}

impl Cluster {
    /// Returns the backends of `network` that get new connections although their host is drained.
    #[doc(hidden)]
    pub fn fallbacks(
        &self,
        network: NetworkId,
    ) -> impl Iterator<Item = (ServiceView<'_>, Backend<'_>)> {
        self.services(network).flat_map(|service| {
            let used =
                service.backends().filter(|it| it.derived.is_fallback && it.state.is_ready());
            used.map(move |backend| (service, backend))
        })
    }

    pub(crate) fn fallback_ids(&self, network: NetworkId) -> BTreeSet<(NodeId, EndpointId)> {
        if !self.has_draining(network) {
            return BTreeSet::new();
        }
        self.fallbacks(network).map(|(_, it)| (it.node, it.endpoint.id)).collect_tree()
    }
}
