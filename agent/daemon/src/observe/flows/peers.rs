//! Chooses the peers to ask for flows. Performs no I/O.

use std::{collections::BTreeSet, sync::Arc};

use weft_control::Snapshot;
use weft_model::{CollectTree as _, Network, NodeId};

/// Returns the peers that may have recorded flows of `networks`. This includes peers that have no
/// container on those networks now, because they keep the flows of containers that have exited.
pub(in crate::observe) fn peers(
    snapshot: &Snapshot,
    networks: &[&Arc<Network>],
) -> BTreeSet<NodeId> {
    let cluster = &snapshot.cluster;
    let endpoints = networks.iter().flat_map(|network| cluster.endpoints(network.id));
    let mut peers: BTreeSet<NodeId> = endpoints.map(|placed| placed.node).collect_tree();
    if networks.iter().any(|network| !network.driver.is_local()) {
        peers.extend(cluster.members().map(|member| member.id));
    }
    peers.remove(&snapshot.me);
    peers
}
