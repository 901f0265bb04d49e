//! Chooses the active backend of each active/standby service.
//!
//! The choice depends only on the backends' records and states, so all hosts agree without
//! negotiating. Hosts of different releases must agree too, so the rule cannot change without a new
//! protocol number.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use weft_model::{CollectTree as _, Endpoint, EndpointId, Liveness, NodeId, Prefer};

use super::{Backend, BackendState, Cluster, DerivedBackend, EndpointKey, ServiceView, Services};
use crate::services::weight::weight;

/// A backend's place among those that can replace each other.
#[derive(Clone, Copy, Debug)]
pub(super) struct Rank {
    pub(super) group: usize,
    /// The sort key for the election. The backend with the highest weight becomes active, and among
    /// equals the oldest, so a new replica never takes over from a healthy one of equal weight.
    order: (u16, Reverse<(u64, EndpointId, NodeId)>),
}

impl DerivedBackend {
    /// Returns whether this backend is active in preference to `other`.
    pub(super) fn outranks(&self, other: &Self) -> bool {
        let ranks = self.rank.zip(other.rank);
        ranks.is_some_and(|(own, other)| own.group == other.group && own.order > other.order)
    }
}

/// Determines the `prefer` setting of each group of `backends`, and ranks the members of the
/// active/standby groups.
///
/// All backends of a declared service form one group. Otherwise each project forms a group, which
/// takes the most restrictive preference in its containers' labels.
pub(super) fn rank<'a>(
    backends: &mut [DerivedBackend],
    is_declared: bool,
    endpoint: impl Fn(EndpointKey) -> &'a Endpoint,
) {
    if backends.iter().all(|backend| backend.prefer.is_none()) {
        return;
    }

    let mut groups: BTreeMap<Option<String>, Vec<&mut DerivedBackend>> = BTreeMap::new();
    for backend in backends {
        let project = if is_declared { None } else { endpoint(backend.key).project() };
        groups.entry(project).or_default().push(backend);
    }

    for (group, members) in groups.into_values().enumerate() {
        let prefer = members.iter().map(|backend| backend.prefer).max().unwrap_or_default();
        for backend in members {
            let record = endpoint(backend.key);
            // The highest weight ranks greatest, then the oldest endpoint. The ids break ties.
            let order = (weight(record), Reverse((record.seq, record.id, backend.key.node)));
            backend.prefer = prefer;
            backend.rank = (prefer == Prefer::Standby).then_some(Rank { group, order });
        }
    }
}

/// Marks all ready backends of each active/standby group as standbys, except the one of the greatest
/// rank. If that is a joint backend, the group is left without a ready one.
pub(super) fn elect(backends: &mut [DerivedBackend]) {
    let mut greatest = BTreeMap::new();
    for backend in backends.iter().filter(|backend| backend.state.is_ready()) {
        if let Some(Rank { group, order }) = backend.rank {
            let greatest = greatest.entry(group).or_insert(order);
            *greatest = order.max(*greatest);
        }
    }

    for backend in backends {
        let Some(Rank { group, order }) = backend.rank else { continue };
        if backend.is_joint {
            backend.state = BackendState::Unreachable;
        } else if backend.state.is_ready() && order < greatest[&group] {
            backend.state = BackendState::Standby;
        }
    }
}

impl Services {
    /// Returns the backends of all active/standby services, whatever their state.
    pub(crate) fn standby_backends(&self) -> impl Iterator<Item = EndpointKey> {
        let backends = self.current.values().flat_map(|service| &service.backends);
        backends.filter(|backend| backend.rank.is_some()).map(|backend| backend.key)
    }
}

impl ServiceView<'_> {
    /// Returns whether no standby replaces `backend` while its host is up without an agent.
    pub fn prevents_failover(&self, backend: &Backend<'_>) -> bool {
        backend.derived.is_joint && self.is_ready_if_reachable(backend)
    }
}

impl Cluster {
    /// Returns the unreachable nodes that have a backend of an active/standby service.
    pub(crate) fn lost_standby_nodes(&self) -> BTreeSet<NodeId> {
        if self.members().all(|member| member.liveness != Liveness::Suspect) {
            return BTreeSet::new();
        }

        let services = self.parts.values().flat_map(|part| part.services.current.values());
        let backends = services.flat_map(|service| &service.backends);
        let lost = backends
            .filter(|backend| backend.rank.is_some() && backend.state == BackendState::Unreachable);
        lost.map(|backend| backend.key.node).filter(|node| !self.is_alive(*node)).collect_tree()
    }
}
