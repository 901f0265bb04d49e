//! Builds the immutable cluster view from the replica and the failure detector. Unchanged members
//! are shared with the previous view.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use weft_model::{ClusterView, Member, NodeId};

use crate::replica::Replica;

/// Rebuilds the `dirty` members of `view` and returns the new member map, or `None` if nothing
/// changed. Nodes without a node record are left out, except for the local node `own`.
pub(crate) fn refreshed(
    view: &ClusterView,
    own: NodeId,
    dirty: BTreeSet<NodeId>,
    replica: &Replica,
    is_alive: impl Fn(NodeId) -> bool,
) -> Option<BTreeMap<NodeId, Arc<Member>>> {
    let mut members = view.members.clone();
    let mut changed = false;
    for node in dirty {
        if node != own && !replica.is_member(node) {
            changed |= members.remove(&node).is_some();
            continue;
        }
        let member = assemble(node, is_alive(node), replica);
        if members.get(&node).is_none_or(|old| **old != member) {
            members.insert(node, Arc::new(member));
            changed = true;
        }
    }
    changed.then_some(members)
}

fn assemble(id: NodeId, is_alive: bool, replica: &Replica) -> Member {
    let (unknown_keys, undecodable) = replica.unreadable(id);
    Member { unknown_keys, undecodable, ..Member::with_records(id, is_alive, replica.records(id)) }
}
