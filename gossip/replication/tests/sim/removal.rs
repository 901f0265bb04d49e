//! Tests permanent node removal.

use std::time::Duration;

use weft_replication::{Decision, Key, Statement};

use crate::cluster::{Cluster, endpoint, node, node_record};

#[test]
fn removed_node_never_returns() {
    let mut cluster = Cluster::of(5, 1);
    let (key, record) = endpoint(1, 7, 1);
    cluster.publish(5, vec![(key, Some(record))]);
    cluster.converge(Duration::from_secs(5));
    cluster.decide(2, removal(5));
    cluster.until(Duration::from_secs(1), |cluster| pending_removal(cluster, 1..=4, 5));

    // The removed node keeps publishing, and peers must ignore its records.
    let (key, record) = endpoint(1, 8, 2);
    cluster.publish(5, vec![(key, Some(record))]);
    cluster.run(Duration::from_mins(1));
    assert_eq!(pending_removal(&cluster, 1..=4, 5), None);
    for n in 1..=4 {
        let kept: Vec<_> = cluster.statements(n);
        let records = cluster.crash(n);
        cluster.start_with(n, records, kept);
    }
    cluster.run(Duration::from_secs(20));
    assert_eq!(pending_removal(&cluster, 1..=4, 5), None);
}

#[test]
fn partitioned_node_learns_removal_after_heal() {
    let mut cluster = Cluster::of(6, 2);
    let records = cluster.crash(4);
    cluster.network.isolate([5, 6].map(crate::cluster::address));
    cluster.run(Duration::from_secs(10));
    cluster.decide(1, removal(6));
    cluster.run(Duration::from_secs(10));
    assert!(
        cluster.view(5).members.contains_key(&node(6)),
        "nodes 5 and 6 share a partition and cannot know of the removal"
    );
    cluster.network.heal();
    cluster.start(4, records);
    cluster.until(Duration::from_secs(10), |cluster| pending_removal(cluster, 1..=5, 6));
}

#[test]
fn removals_merge_after_partition() {
    let mut cluster = Cluster::of(8, 3);
    cluster.network.isolate([5, 6, 7, 8].map(crate::cluster::address));
    cluster.run(Duration::from_secs(10));
    cluster.decide(1, removal(4));
    cluster.decide(5, removal(8));
    cluster.network.heal();
    cluster.until(Duration::from_secs(15), |cluster| {
        [1, 2, 3, 5, 6, 7].into_iter().find_map(|n| {
            pending_removal(cluster, n..=n, 4).or_else(|| pending_removal(cluster, n..=n, 8))
        })
    });
}

#[test]
fn removed_node_name_is_reusable() {
    let mut cluster = Cluster::of(3, 4);
    cluster.crash(3);
    cluster.decide(1, removal(3));
    cluster.start(9, [(Key::Node, node_record(3))].into());
    cluster.until(Duration::from_secs(5), |cluster| {
        let view = cluster.view(2);
        let successor = view.members.get(&node(9)).and_then(|member| member.node.as_ref());
        (successor.is_none() || view.members.len() != 3).then(|| format!("{view:?}"))
    });
}

/// Describes the first node among `readers` that has not applied the removal of node `n`, if any.
fn pending_removal(
    cluster: &Cluster,
    readers: std::ops::RangeInclusive<u16>,
    n: u16,
) -> Option<String> {
    readers.into_iter().find_map(|reader| {
        let view = cluster.view(reader);
        let gone = !view.members.contains_key(&node(n)) && view.removed.contains(&node(n));
        (!gone).then(|| format!("node {reader} has not removed node {n}"))
    })
}

fn removal(n: u16) -> Statement {
    let decision = Decision::Remove {
        node: node(n),
        name: format!("host{n}").parse().unwrap(),
        successor: None,
    };
    Statement { text: serde_json::to_string(&decision).unwrap(), sig: String::new(), by: None }
}
