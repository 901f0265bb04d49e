//! Tests that a member which sends false digests or excessive records cannot disrupt other members.

use std::time::Duration;

use bytes::Bytes;
use weft_model::NodeId;
use weft_replication::Liveness;

use crate::cluster::{
    Cluster, FIRST_GENERATION, Packet, address, endpoint, endpoint_key, has_endpoint, liveness,
    node,
};

#[test]
fn invented_nodes_are_ignored() {
    let mut cluster = Cluster::of(3, 1);
    cluster.run(Duration::from_secs(1));
    let before = cluster.view(1);
    // The digest also lists its sender, which would otherwise count as restarted.
    let invented: Vec<_> =
        [3].into_iter().chain(100..160).map(|n| (node(n), FIRST << 32, 5)).collect();
    cluster.inject(3, 1, syn(&invented));
    cluster.inject(3, 2, syn(&invented));
    cluster.run(Duration::from_secs(30));
    assert!(std::sync::Arc::ptr_eq(&before, &cluster.view(1)), "the view must not be rebuilt");
    for n in 1..=3 {
        let counters = cluster.running[&n].replicator.counters();
        assert_eq!((counters.suspicions, counters.searches), (0, 0));
    }
}

#[test]
fn forged_versions_do_not_block_updates() {
    let mut cluster = Cluster::of(4, 2);
    for incarnation in [FIRST << 32, (FIRST + 1) << 32, (FIRST << 32) + 1, u64::MAX - 1, u64::MAX] {
        for to in [1, 3] {
            cluster.inject(4, to, syn(&[(node(2), incarnation, (1 << 62) - 1)]));
            cluster.inject(4, to, ack(node(2), incarnation, &[], (1 << 62) - 1));
        }
        cluster.run(Duration::from_secs(1));
        let (key, record) = endpoint(1, 7, incarnation);
        cluster.publish(2, vec![(key, Some(record))]);
        cluster.converge(Duration::from_secs(5));
    }
    let records = cluster.crash(2);
    cluster.start(2, records);
    cluster.converge(Duration::from_secs(5));
    assert_eq!(cluster.running[&2].replicator.counters().conflicts, 0);
}

#[test]
fn single_member_cannot_keep_dead_node_alive() {
    let mut cluster = Cluster::of(6, 3);
    cluster.crash(5);
    for beat in 1000..1100 {
        (1..=4).for_each(|n| cluster.inject(6, n, syn(&[(node(5), FIRST << 32, beat * 10)])));
        cluster.run(Duration::from_millis(100));
    }
    for n in 1..=4 {
        assert_eq!(liveness(&cluster.view(n), 5), Some(Liveness::Suspect), "{n}");
    }
}

#[test]
fn omitted_records_are_refetched() {
    let mut cluster = Cluster::of(3, 4);
    let endpoints_on_node_2 = |cluster: &Cluster| -> Vec<u8> {
        (0..5).filter(|&e| has_endpoint(&cluster.view(2), 1, 1, e)).collect()
    };

    // The test takes the place of node 3, which is the only path from node 1 to node 2.
    cluster.kill(3);
    cluster.cut(1, 2);
    let batch = (0..5).map(|e| endpoint(1, e, 1)).map(|(key, record)| (key, Some(record)));
    cluster.publish(1, batch.collect());
    cluster.run(Duration::from_millis(5));
    let mut values = captured_pushes(&cluster, 1);
    assert_eq!(values.len(), 5);

    // Relay the signed values with one write missing from the middle.
    values.retain(|(key, _)| *key != endpoint_key(1, 2).to_string());
    cluster.inject(3, 2, ack(node(1), FIRST << 32, &values, 7));
    cluster.run(Duration::from_millis(5));
    assert_eq!(endpoints_on_node_2(&cluster), [0, 1, 3, 4]);

    // Node 2 now advertises the latest version, so a plain digest exchange cannot find the gap.
    cluster.network.heal();
    cluster.run(Duration::from_secs(5));
    assert_eq!(endpoints_on_node_2(&cluster), [0, 1, 3, 4]);

    // The signed total reveals the gap at the second expiry pass, and passes are 10 s apart.
    cluster.until(Duration::from_secs(20), |cluster| {
        let found = endpoints_on_node_2(cluster);
        (found != [0, 1, 2, 3, 4]).then(|| format!("node 2 has only the endpoints {found:?}"))
    });
}

#[test]
fn over_quota_member_is_reported_and_capped() {
    let mut cluster = Cluster::of(3, 5);
    for net in 1..=150 {
        let batch = (0..64).map(|e| endpoint(net, e, 1));
        let batch = batch.map(|(key, record)| (key, Some(record))).collect();
        assert!(cluster.try_publish(3, batch).is_empty());
        cluster.run(Duration::from_millis(20));
    }
    let over = cluster.running[&1].replicator.over_budget();
    assert_eq!(over.len(), 1);
    assert_eq!(over[0].node, node(3));
    assert!(over[0].to_string().contains("4096 endpoints"), "{}", over[0]);
    let view = cluster.view(1);
    let endpoints: usize = view.members[&node(3)].endpoints.values().map(|all| all.len()).sum();
    assert!((4000..=4096).contains(&endpoints), "{endpoints}");
    let (key, record) = endpoint(1, 7, 1);
    cluster.publish(2, vec![(key, Some(record))]);
    cluster.run(Duration::from_secs(1));
    assert!(!cluster.view(1).members[&node(2)].endpoints.is_empty());
}

#[test]
fn pushed_key_cannot_break_relayed_deltas() {
    for key in ["", "two words", "clé"] {
        assert_deltas_survive(&[(key, 3, 0)]);
    }
}

#[test]
fn pushed_size_cannot_break_relayed_deltas() {
    assert_deltas_survive(&[("future", 3, 70_000)]);
    assert_deltas_survive(&[(&"k".repeat(70_000), 3, 0)]);
}

#[test]
fn reused_write_number_cannot_break_relayed_deltas() {
    assert_deltas_survive(&[("one", 3, 0), ("other", 3, 0)]);
}

/// Pushes `values`, given as key, version and padding, from node 3 to node 1. Node 2 must still
/// receive the records of node 4 through the deltas of node 1.
fn assert_deltas_survive(values: &[(&str, u64, usize)]) {
    let mut cluster = Cluster::of(4, 6);
    cluster.kill(3);
    cluster.cut(2, 4);
    cluster.inject(3, 1, push(values));
    cluster.run(Duration::from_millis(5));
    let (key, record) = endpoint(1, 7, 1);
    cluster.publish(4, vec![(key, Some(record))]);
    cluster.run(Duration::from_secs(3));
    assert_eq!(cluster.running[&2].replicator.counters().rejected, 0);
    assert!(has_endpoint(&cluster.view(2), 4, 1, 7));
}

/// Builds a push of signed values from their key, version and number of padding bytes.
fn push(values: &[(&str, u64, usize)]) -> Bytes {
    let mut body = vec![1, 0, 0, 0, 0, 0, 0, 0, 0];
    for &(key, version, padding) in values {
        let (ver, padding) = (FIRST << 32 | version, "x".repeat(padding));
        let value = format!(r#"{{"v":1,"ver":{ver},"record":"{padding}","of":[0,0],"sig":""}}"#);
        for text in [key, &value] {
            body.extend(u32::try_from(text.len()).unwrap().to_be_bytes());
            body.extend(text.as_bytes());
        }
    }
    [&[2], &zstd::bulk::compress(&body, 1).unwrap()[..]].concat().into()
}

const FIRST: u64 = FIRST_GENERATION as u64;

/// Builds a SYN whose digest claims the given (node, incarnation, heartbeat) entries.
fn syn(nodes: &[(NodeId, u64, u64)]) -> Bytes {
    let mut body = 45_139u16.to_le_bytes().to_vec();
    body.extend([0, 0]);
    body.extend(u16::try_from(nodes.len()).unwrap().to_le_bytes());
    for &(node, incarnation, beat) in nodes {
        body.extend(id(node, incarnation));
        body.extend([beat, 0, 1].map(u64::to_le_bytes).concat());
    }
    body.extend(text(&weft_model::ClusterId::from([9; 16]).to_string()));
    frame(&body)
}

/// Returns the keys and values that node `from` has pushed to stopped agents.
fn captured_pushes(cluster: &Cluster, from: u16) -> Vec<(String, String)> {
    let mut values = Vec::new();
    for parcel in cluster.undelivered.iter().filter(|parcel| parcel.from == address(from)) {
        let Packet::Message(message) = &parcel.message else { continue };
        let Some(packed) = message.strip_prefix(&[2]) else { continue };
        let body = zstd::bulk::decompress(packed, 1 << 20).unwrap();
        // Skip the format byte and the ack number.
        let mut rest = &body[9..];
        let mut texts = std::iter::from_fn(|| {
            let (length, after) = rest.split_first_chunk()?;
            let (text, after) = after.split_at(u32::from_be_bytes(*length) as usize);
            rest = after;
            Some(String::from_utf8(text.to_vec()).unwrap())
        });
        values.extend(std::iter::from_fn(|| texts.next().zip(texts.next())));
    }
    values
}

/// Builds an ACK which claims that `values` are the only records of `node` up to `version`.
fn ack(node: NodeId, incarnation: u64, values: &[(String, String)], version: u64) -> Bytes {
    let mut operations = vec![0];
    operations.extend(id(node, incarnation));
    operations.extend([0, 0].map(u64::to_le_bytes).concat());
    for ((key, value), version) in values.iter().zip(1u64..) {
        operations.push(1);
        operations.extend([text(key), text(value)].concat());
        operations.extend(version.to_le_bytes());
        operations.push(0);
    }
    operations.push(2);
    operations.extend(version.to_le_bytes());
    let mut body = 45_139u16.to_le_bytes().to_vec();
    body.extend([0, 2, 2]);
    body.extend(u16::try_from(operations.len()).unwrap().to_le_bytes());
    body.extend(operations);
    body.push(0);
    frame(&body)
}

fn id(node: NodeId, incarnation: u64) -> Vec<u8> {
    let mut id = text(&node.to_string());
    id.extend(incarnation.to_le_bytes());
    id.extend([4, 10, 1, 0, 1]);
    id.extend(address(1).port().to_le_bytes());
    id
}

fn text(text: &str) -> Vec<u8> {
    [&u16::try_from(text.len()).unwrap().to_le_bytes(), text.as_bytes()].concat()
}

fn frame(body: &[u8]) -> Bytes {
    [&[1], &zstd::bulk::compress(body, 1).unwrap()[..]].concat().into()
}
