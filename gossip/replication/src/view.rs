//! Builds the immutable cluster view from the replica and the failure detector. Unchanged members
//! are shared with the previous view.

use std::sync::Arc;

use weft_model::{ClusterView, Liveness, Member, NodeId};

use crate::{Counters, replica::Replica};

/// Sets or removes the member `node`, and updates the `counters` that describe the view.
pub(crate) fn replace_member(
    view: &mut ClusterView,
    counters: &mut Counters,
    node: NodeId,
    member: Option<Member>,
) {
    let old = match member {
        Some(member) => {
            shares(counters, &member).into_iter().for_each(|(total, share)| *total += share);
            view.members.insert(node, Arc::new(member))
        }
        None => view.members.remove(&node),
    };
    if let Some(old) = old {
        shares(counters, &old).into_iter().for_each(|(total, share)| *total -= share);
    }
}

/// Returns the gauges that count `member`, each with the amount that the member adds to it.
fn shares<'a>(counters: &'a mut Counters, member: &Member) -> [(&'a mut u64, u64); 3] {
    let Counters { alive, suspect, left, unknown_keys, undecodable, .. } = counters;
    let members = match member.liveness {
        Liveness::Alive => alive,
        Liveness::Suspect => suspect,
        Liveness::Left => left,
    };
    [
        (members, 1),
        (unknown_keys, member.unknown_keys as u64),
        (undecodable, member.undecodable as u64),
    ]
}

pub(crate) fn assemble(id: NodeId, is_alive: bool, replica: &Replica) -> Member {
    let (unknown_keys, undecodable) = replica.unreadable(id);
    Member {
        is_missing_writes: replica.is_missing_writes(id),
        unknown_keys,
        undecodable,
        ..Member::with_records(id, is_alive, replica.records(id))
    }
}
