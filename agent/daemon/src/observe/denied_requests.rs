//! Reports nodes that keep requesting address space while they hold too much that is unused.
//!
//! Only lasting denials are reported. A node requests its next block before it publishes the
//! endpoint that filled the last one, so denials of a few milliseconds are normal in a small
//! subnet.

use std::{collections::BTreeMap, time::Duration};

use tokio::time;
use weft_api::types::FindingId;
use weft_control::cluster::Cluster;
use weft_model::{Label, NetworkId, NodeId};
use weft_shell::command;

use crate::{
    control::Snapshots,
    findings::{Found, Reporter, Subject, found},
    host::clock,
};

const INTERVAL: Duration = Duration::from_secs(10);
/// The number of further samples that must all show a denial before it is reported.
const CONFIRMATIONS: u32 = 10;
const CONFIRMATION_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) async fn report(snapshots: Snapshots, findings: Reporter) {
    let mut ticks = clock::every(INTERVAL);
    loop {
        ticks.tick().await;
        let sample = || {
            let snapshot = snapshots.borrow().clone();
            denials(&snapshot.cluster)
        };
        findings.set(lasting(sample).await.into_values());
    }
}

/// Returns the entries whose keys are in every sample.
async fn lasting<K: Ord, V>(sample: impl Fn() -> BTreeMap<K, V>) -> BTreeMap<K, V> {
    let mut entries = sample();
    for _ in 0..CONFIRMATIONS {
        if entries.is_empty() {
            break;
        }
        time::sleep(CONFIRMATION_INTERVAL).await;
        let later = sample();
        entries.retain(|key, _| later.contains_key(key));
    }
    entries
}

fn denials(cluster: &Cluster) -> BTreeMap<(NetworkId, NodeId), Found> {
    let mut findings = BTreeMap::new();
    for network in cluster.networks() {
        for (node, count) in cluster.refused(network) {
            let finding = finding(&super::label(cluster, node), &network.name, count);
            findings.insert((network.id, node), finding);
        }
    }
    findings
}

fn finding(node: &Label, network: &Label, count: u64) -> Found {
    found(
        FindingId::NodeOverBudget,
        Subject::node(node),
        format!(
            "node {node} requested {count} more address blocks or addresses on network {network} \
             without using those it holds; the requests were denied"
        ),
        format!(
            "check the containers on that node, or remove the node with `{}`",
            command!("weft node rm {}", node)
        ),
    )
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_uninterrupted_denials_last() {
        let start = Instant::now();
        let sample = || {
            let second = start.elapsed().as_secs();
            let all = [
                ("steady", true),
                ("once", second == 0),
                ("again", second != 3),
                ("new", second > 0),
            ];
            BTreeMap::from_iter(all.into_iter().filter(|(_, is_denied)| *is_denied))
        };
        assert_eq!(lasting(sample).await.into_keys().collect::<Vec<_>>(), ["steady"]);
    }
}
