use std::time::Duration;

use weft_replication::{Key, Liveness};

use crate::cluster::{Cluster, address, endpoint, has_endpoint, liveness, node_record};

#[test]
fn push_arrives_within_one_latency() {
    for seed in 0..20 {
        let mut cluster = Cluster::of(3, seed);
        let latency = Duration::from_millis(2);
        let start = cluster.now;
        let (key, record) = endpoint(1, 7, 1);
        cluster.publish(1, vec![(key, Some(record))]);
        assert!(
            has_endpoint(&cluster.view(1), 1, 1, 7),
            "the local view must be updated when publish returns"
        );
        for n in [2, 3] {
            cluster.until(Duration::from_secs(1), |cluster| {
                (!has_endpoint(&cluster.view(n), 1, 1, 7)).then(|| n.to_string())
            });
        }
        let took = cluster.now - start;
        assert!(took <= latency + Duration::from_millis(5), "seed {seed}: {took:?}");
    }
}

#[test]
fn crashed_node_is_suspect_within_4_s() {
    let mut slowest = Duration::ZERO;
    for seed in 0..20 {
        let mut cluster = Cluster::of(3, seed);
        let (key, record) = endpoint(1, 7, 1);
        cluster.publish(3, vec![(key, Some(record))]);
        cluster.run(Duration::from_millis(7001 + 37 * seed));
        cluster.crash(3);
        let took = cluster.until(Duration::from_secs(4), |cluster| {
            [1, 2].into_iter().find_map(|n| {
                let found = liveness(&cluster.view(n), 3);
                (found != Some(Liveness::Suspect)).then(|| format!("seed {seed} {n}: {found:?}"))
            })
        });
        slowest = slowest.max(took);
        for n in [1, 2] {
            assert!(
                has_endpoint(&cluster.view(n), 3, 1, 7),
                "a suspect node must keep its records"
            );
        }
    }
    println!("RESULT dead_node_suspect_3_nodes_max_ms={}", slowest.as_millis());
}

#[test]
fn partition_heals_within_1500_ms() {
    let mut slowest = Duration::ZERO;
    for seed in 0..10 {
        for cut_for in [10, 100, 1000] {
            let mut cluster = Cluster::of(3, seed);
            cluster.network.isolate([address(3)]);
            cluster.run(Duration::from_secs(cut_for));
            let (key, record) = endpoint(1, 7, 1);
            cluster.publish(3, vec![(key, Some(record))]);
            assert_eq!(liveness(&cluster.view(1), 3), Some(Liveness::Suspect));
            assert_eq!(liveness(&cluster.view(3), 1), Some(Liveness::Suspect));
            cluster.run(Duration::from_millis(29 * seed));
            cluster.network.heal();
            slowest = slowest.max(cluster.converge(Duration::from_millis(1500)));
        }
    }
    println!("RESULT heal_3_nodes_max_ms={}", slowest.as_millis());
}

#[test]
fn no_false_suspicion_at_20_percent_loss() {
    for (size, seeds, minutes) in [(2, 2, 30), (3, 2, 30), (5, 1, 10), (12, 1, 4), (50, 1, 1)] {
        for seed in 0..seeds {
            let mut cluster = Cluster::of(size, seed);
            cluster.network.set_loss(0.2);
            cluster.run(Duration::from_secs(60 * minutes));
            for n in 1..=size {
                let counters = cluster.running[&n].replicator.counters();
                assert_eq!(counters.suspicions, 0, "size {size}, seed {seed}, node {n}");
                assert_eq!(counters.frozen, 0, "size {size}, seed {seed}, node {n}");
            }
        }
    }
}

#[test]
fn even_split_is_detected_within_5_s() {
    for seed in 0..20 {
        let mut cluster = Cluster::of(6, seed);
        cluster.network.isolate([4, 5, 6].map(address));
        let took = cluster.until(Duration::from_secs(5), |cluster| {
            (1..=6).find_map(|n| {
                let others = if n <= 3 { 4..=6 } else { 1..=3 };
                let view = cluster.view(n);
                others
                    .into_iter()
                    .find(|&other| liveness(&view, other) != Some(Liveness::Suspect))
                    .map(|other| format!("node {n} has not marked node {other} as suspect"))
            })
        });
        println!("RESULT half_silent_6_nodes_ms={}", took.as_millis());
        cluster.network.heal();
        cluster.converge(Duration::from_millis(2000));
    }
}

#[test]
fn joiner_converges_within_2_s() {
    for seed in 0..10 {
        let mut cluster = Cluster::of(5, seed);
        for n in 1..=5 {
            let batch = (0..40).map(|e| endpoint(n as u8, e, 1));
            cluster.publish(n, batch.map(|(key, record)| (key, Some(record))).collect());
        }
        cluster.converge(Duration::from_secs(5));
        cluster.start(6, [(Key::Node, node_record(6))].into());
        cluster.converge(Duration::from_secs(2));
    }
}
