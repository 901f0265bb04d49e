//! Compares two successive views of the gossip records, to find the networks whose state must be
//! derived again.

use std::{collections::BTreeMap, sync::Arc};

use weft_model::{ClusterView, Member, NetworkId, differences};

/// The differences between two views.
pub(super) struct Changes<'a> {
    /// The old and new records of each member that has joined, changed or disappeared. An entry is
    /// `None` if the member is missing from that view.
    members: Vec<[Option<&'a Member>; 2]>,
    /// Whether the membership, a member's liveness or node record, the stopped or removed nodes, or
    /// their successors have changed.
    pub(super) affects_all: bool,
}

impl<'a> Changes<'a> {
    pub(super) fn between(before: &'a ClusterView, after: &'a ClusterView) -> Self {
        let members: Vec<_> = differences(&before.members, &after.members)
            .map(|(_, old, new)| [old.map(Arc::as_ref), new.map(Arc::as_ref)])
            .collect();

        let node =
            |member: Option<&'a Member>| member.map(|member| (member.liveness, &member.node));
        let affects_all = before.stopped != after.stopped
            || before.removed != after.removed
            || before.successors != after.successors
            || members.iter().any(|&[old, new]| node(old) != node(new));
        Self { members, affects_all }
    }

    /// Returns whether the state of `network` must be derived again. Changed drain acks are
    /// ignored.
    pub(super) fn affect(&self, network: NetworkId) -> bool {
        if self.affects_all {
            return true;
        }

        let has_same_records = self.leave_unchanged(network, |member| &member.endpoints)
            && self.leave_unchanged(network, |member| &member.loans)
            && self.leave_unchanged(network, |member| &member.holds)
            && self.leave_unchanged(network, |member| &member.wants)
            && self.leave_unchanged(network, |member| &member.services)
            && self.leave_unchanged(network, |member| &member.conditions)
            && self.leave_unchanged(network, |member| &member.listings)
            && self.leave_unchanged(network, |member| &member.policies);
        !has_same_records
    }

    /// Returns whether every node has the same `records` for `network` in both views.
    pub(super) fn leave_unchanged<T: PartialEq + 'a>(
        &self,
        network: NetworkId,
        records: impl Fn(&'a Member) -> &'a BTreeMap<NetworkId, T>,
    ) -> bool {
        let of = |member: Option<&'a Member>| records(member?).get(&network);
        self.members.iter().all(|&[old, new]| of(old) == of(new))
    }
}
