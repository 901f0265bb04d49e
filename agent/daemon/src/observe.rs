//! Read-only views of the agent: status, diagnostics, metrics, scrape targets and events.
//!
//! This is the last stage of the data flow. These modules read the core's snapshot and the data
//! plane's status, and the API [`server`](crate::server) serves the results.

pub(crate) mod tunnel_test;
mod notes;
mod cluster_findings;
pub mod diagnosis;
pub mod events;
pub mod metrics;
pub mod scrape;
pub mod status;
mod findings;
pub mod flows;
mod obstacles;
mod causes;
pub(crate) mod denied_requests;
pub(crate) mod exits;
pub(crate) mod limits;

use std::collections::BTreeSet;

use weft_control::{Snapshot, cluster::Cluster};
use weft_model::{CollectTree as _, Label, NodeId};

/// Returns all members except this node.
pub(crate) fn peers_of(snapshot: &Snapshot) -> BTreeSet<NodeId> {
    let members = snapshot.cluster.members().map(|member| member.id);
    members.filter(|id| *id != snapshot.me).collect_tree()
}

/// Returns a node's name, or its short ID if its record has not been received.
pub(crate) fn label(cluster: &Cluster, node: NodeId) -> Label {
    cluster.node_name(node).parse().expect("node names and short IDs are valid labels")
}
