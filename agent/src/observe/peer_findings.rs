//! Polls other nodes for findings about Docker networks that this host also has. A user who created
//! a network here then sees that containers on another host are not attached to it.

use std::{collections::BTreeMap, time::Duration};

use tokio::time;
use tokio_util::sync::CancellationToken;
use weft_control::cluster::Cluster;
use weft_model::{Label, NodeId};

use crate::{
    api::types::{Finding, FindingId, Status},
    engines::docker::Handle,
    observe::diagnosis::Diagnosis,
};

/// The interval between polls of other nodes.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// The number of nodes polled per round, in rotation, so that the cost does not grow with the
/// cluster.
const BATCH_SIZE: usize = 8;

/// Polls other nodes' findings until `stop`. Sends no requests while the local Docker daemon has no
/// weft network.
pub(crate) async fn follow(docker: Handle, diagnosis: Diagnosis, stop: CancellationToken) {
    let mut last = None;
    while stop.run_until_cancelled(time::sleep(POLL_INTERVAL)).await.is_some() {
        if stop.run_until_cancelled(poll(&docker, &diagnosis, &mut last)).await.is_none() {
            return;
        }
    }
}

async fn poll(docker: &Handle, diagnosis: &Diagnosis, last: &mut Option<NodeId>) {
    let snapshot = diagnosis.report.snapshot();
    let bound = docker.bound().await;
    let known = bound.iter().filter_map(|id| snapshot.cluster.network(*id));
    let known: Vec<Label> = known.map(|network| network.name.clone()).collect();
    let polled =
        if known.is_empty() { Vec::new() } else { next(&snapshot.cluster, snapshot.me, *last) };
    let mut read = BTreeMap::new();
    for node in &polled {
        // Ignore errors: an unreachable node has its own finding.
        if let Ok(status) = diagnosis.read::<Status>(&snapshot, *node, "/v1/status").await {
            read.insert(*node, about(status, &snapshot.cluster.node_name(*node), &known));
        }
    }
    *last = polled.last().copied().or(*last);
    let mut peers = docker.lock_peer_findings();
    peers.extend(read);
    peers.retain(|node, found| {
        found.retain(|finding| is_about(finding, &known));
        !found.is_empty() && snapshot.cluster.node(*node).is_some()
    });
}

/// Returns the next batch of running peers in the rotation, starting after `last`.
fn next(cluster: &Cluster, me: NodeId, last: Option<NodeId>) -> Vec<NodeId> {
    let others = cluster.running().filter(|member| member.id != me);
    let mut others: Vec<NodeId> = others.map(|member| member.id).collect();
    others.sort_by_key(|id| (last.is_some_and(|last| *id <= last), *id));
    others.truncate(BATCH_SIZE);
    others
}

/// Returns the findings of node `name` about its own Docker daemon and the networks in `known`.
fn about(status: Status, name: &str, known: &[Label]) -> Vec<Finding> {
    let own = status.findings.into_iter().filter(|finding| finding.node.as_str() == name);
    own.filter(|finding| is_about(finding, known)).collect()
}

fn is_about(finding: &Finding, known: &[Label]) -> bool {
    let network = finding.subject.strip_prefix("network ");
    finding.id == FindingId::DockerNetwork
        && network.is_some_and(|name| known.contains(&Label::standing_for(name)))
}

#[cfg(test)]
mod tests {
    use weft_control::fixture::{Builder, node_id};

    use super::*;

    #[test]
    fn rotation_polls_every_peer() {
        let many = (1..=20).fold(Builder::default(), Builder::node).build();
        let mut last = None;
        let mut polled = Vec::new();
        for _ in 0..3 {
            let turn = next(&many, node_id(3), last);
            assert_eq!(turn.len(), BATCH_SIZE);
            last = turn.last().copied();
            polled.extend(turn);
        }
        polled.sort();
        polled.dedup();
        assert_eq!(polled.len(), 19);
    }
}
