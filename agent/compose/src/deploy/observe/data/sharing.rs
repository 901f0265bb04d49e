//! Finds the hosts on which a path is the same storage, such as one NFS export.

use weft_executor::protocol::data::{Marker, MarkerVerb, ReadInode};
use weft_model::{CollectTree as _, NodeId};
use weft_terminal::interrupt::Shield;

use crate::{
    deploy::{
        connections::Connections,
        plan::data::{planner::Situation, survey::Surveyed},
    },
    read::record::Nodes,
};

/// Returns the first host, and those of the others that share its place.
type SharingTest = fn(&Surveyed, &Connections, NodeId, &Nodes) -> anyhow::Result<Nodes>;

/// Returns the sets of hosts that share the item's place.
pub(super) fn find(
    surveyed: &Surveyed,
    connections: &Connections,
    test: SharingTest,
) -> anyhow::Result<Vec<Nodes>> {
    let Situation { hosts, after, .. } = &surveyed.situation;
    let mut untested: Nodes =
        hosts.keys().copied().filter(|id| hosts[id].content.exists()).collect_tree();
    let is_settled = untested == *after && untested.iter().all(|id| hosts[id].copies.current);
    if is_settled {
        return Ok(Vec::new());
    }

    // Take one host at a time, and find the remaining hosts that share its storage.
    let mut sets = Vec::new();
    while let Some(first) = untested.pop_first()
        && !untested.is_empty()
    {
        let sharing = test(surveyed, connections, first, &untested)?;
        untested = &untested - &sharing;
        if sharing.len() > 1 {
            sets.push(sharing);
        }
    }
    Ok(sets)
}

/// Returns `first`, and those of `others` whose place has the same inode and change time. This
/// predicts the marker test for a dry run, without writing. A cloned disk also matches, so a real
/// deployment must not rely on it.
pub(super) fn hosts_with_same_inode(
    surveyed: &Surveyed,
    connections: &Connections,
    first: NodeId,
    others: &Nodes,
) -> anyhow::Result<Nodes> {
    let inode =
        |id: NodeId| connections.to(id).call(ReadInode { path: surveyed.places[&id].path.clone() });
    let expected = inode(first)?;

    let mut sharing = Nodes::from([first]);
    for &other in others {
        if inode(other)? == expected {
            sharing.insert(other);
        }
    }
    Ok(sharing)
}

/// Returns `writer`, and those of `readers` that see a file which it creates.
pub(super) fn hosts_that_see_marker(
    surveyed: &Surveyed,
    connections: &Connections,
    writer: NodeId,
    readers: &Nodes,
) -> anyhow::Result<Nodes> {
    let name = format!(".weft-marker-{:016x}", rand::random::<u64>());
    let marker = |verb, id: NodeId| {
        connections.to(id).call(Marker {
            verb,
            place: surveyed.places[&id].path.clone(),
            name: name.clone(),
        })
    };

    marker(MarkerVerb::Create, writer)?;
    let results: Vec<_> = readers.iter().map(|reader| marker(MarkerVerb::Find, *reader)).collect();
    let _shield = Shield::new();
    marker(MarkerVerb::Remove, writer)?;

    let mut sharing = Nodes::from([writer]);
    for (reader, is_visible) in readers.iter().zip(results) {
        if is_visible? {
            sharing.insert(*reader);
        }
    }
    Ok(sharing)
}
