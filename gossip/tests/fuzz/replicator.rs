//! Fuzzes the replicator with mutated messages.

use std::time::Duration;

use bytes::Bytes;
use weft_replication::{Decision, Statement};

use crate::cluster::{Cluster, Packet, address, endpoint, node};

#[test]
fn fuzz_replicator_messages() {
    let mut cluster = Cluster::of(3, 1);
    cluster.kill(3);
    for number in 0..8 {
        let (key, record) = endpoint(1, number, 1);
        cluster.publish(1, vec![(key, Some(record))]);
    }
    let decision =
        Decision::Remove { node: node(77), name: "gone".parse().unwrap(), successor: None };
    let text = serde_json::to_string(&decision).unwrap();
    cluster.decide(1, Statement { text, sig: String::new(), by: None });
    cluster.run(Duration::from_secs(2));
    // Seed the fuzzer with the valid messages sent to the killed node, each as a kind byte and an
    // uncompressed body.
    let sent = std::mem::take(&mut cluster.undelivered);
    let seeds = sent.iter().filter_map(|parcel| match &parcel.message {
        Packet::Message(message) => {
            let body = zstd::bulk::decompress(&message[1..], 1 << 20).unwrap();
            Some([&message[..1], &body].concat())
        }
        Packet::Probe | Packet::Answer => None,
    });
    let seeds: Vec<_> = seeds.collect();
    for kind in [1, 2, 4] {
        assert!(seeds.iter().any(|seed| seed[0] == kind), "no message of kind {kind}");
    }

    let replicator = &mut cluster.running.get_mut(&1).unwrap().replicator;
    let mut compressor = zstd::bulk::Compressor::new(1).unwrap();
    weft_fuzz::fuzz(&seeds, |input| {
        let (kind, body) = input.split_at(input.len().min(1));
        let message = [kind, &compressor.compress(body).unwrap()[..]].concat();
        replicator.receive(cluster.now, node(3), address(3), &Bytes::from(message));
        while replicator.poll().is_some() {}
    });
    replicator.tick(cluster.now + Duration::from_secs(1));
}
