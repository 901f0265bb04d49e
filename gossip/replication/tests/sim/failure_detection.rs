use std::time::Duration;

use weft_replication::{Key, Liveness};

use crate::cluster::{Cluster, endpoint, has_endpoint, liveness, node_record};

#[test]
fn survivors_detect_crashes_within_5_s() {
    let mut slowest = Duration::ZERO;
    for (size, lost) in [(3, 1), (3, 2), (7, 4), (33, 1), (33, 10), (33, 17), (33, 30), (33, 32)] {
        // The large clusters are costly, so each runs one seed.
        for seed in (0..3).filter(|seed| size < 33 || *seed == u64::from(lost % 3)) {
            let mut cluster = Cluster::of(size, seed);
            cluster.run(Duration::from_millis(3000 + 171 * seed));
            (size - lost + 1..=size).for_each(|n| drop(cluster.crash(n)));
            let wrong = |cluster: &Cluster| {
                cluster.running.keys().find_map(|&at| {
                    let view = cluster.view(at);
                    let wanted =
                        |n| if n <= size - lost { Liveness::Alive } else { Liveness::Suspect };
                    (1..=size).find(|&n| liveness(&view, n) != Some(wanted(n))).map(|n| {
                        format!(
                            "{size} nodes, {lost} crashed, seed {seed}: node {at} has the wrong \
                         liveness for node {n}"
                        )
                    })
                })
            };
            slowest = slowest.max(cluster.until(Duration::from_secs(5), wrong));
            for _ in 0..300 {
                cluster.run(Duration::from_millis(200));
                assert_eq!(wrong(&cluster), None);
            }
        }
    }
    println!("RESULT survivors_agree_max_ms={}", slowest.as_millis());
}

#[test]
fn no_false_suspicion_at_30_percent_loss() {
    for (size, minutes) in [(2, 60), (3, 60), (5, 20), (12, 10), (50, 2)] {
        let mut cluster = Cluster::of(size, 3);
        cluster.network.set_loss(0.3);
        cluster.run(Duration::from_secs(60 * minutes));
        for n in 1..=size {
            let suspicions = cluster.running[&n].replicator.counters().suspicions;
            assert_eq!(suspicions, 0, "size {size}, node {n}");
        }
    }
}

#[test]
fn stalled_agent_causes_no_suspicion() {
    for size in [2, 3, 8, 30] {
        let mut cluster = Cluster::of(size, 1);
        cluster.frozen.insert(2);
        cluster.run(Duration::from_secs(30));
        cluster.frozen.clear();
        cluster.run(Duration::from_secs(30));
        cluster.converge(Duration::from_secs(1));
        for n in 1..=size {
            assert_eq!(cluster.running[&n].replicator.counters().suspicions, 0, "{size}: {n}");
        }
    }
}

#[test]
fn node_stays_alive_until_host_powers_off() {
    let mut cluster = Cluster::of(4, 1);
    let (key, record) = endpoint(1, 7, 1);
    cluster.publish(4, vec![(key, Some(record))]);
    cluster.converge(Duration::from_secs(3));
    let records = cluster.kill(4);
    for _ in 0..600 {
        cluster.run(Duration::from_millis(100));
        for n in 1..=3 {
            let view = cluster.view(n);
            assert_eq!(liveness(&view, 4), Some(Liveness::Alive));
            assert!(has_endpoint(&view, 4, 1, 7));
        }
    }
    let running = |cluster: &Cluster| [1, 2, 3].map(|n| cluster.view(n).running().count());
    assert_eq!(running(&cluster), [3; 3]);
    cluster.start(4, records);
    cluster.converge(Duration::from_secs(3));
    cluster.run(Duration::from_secs(3));
    assert_eq!(running(&cluster), [4; 3]);

    cluster.kill(4);
    cluster.run(Duration::from_secs(10));
    cluster.power_off(4);
    cluster.until(Duration::from_secs(5), |cluster| {
        let wrong = (1..=3).find(|&n| liveness(&cluster.view(n), 4) != Some(Liveness::Suspect));
        wrong.map(|n| format!("node {n} has not marked node 4 as suspect"))
    });
}

#[test]
fn stopped_agents_are_no_witnesses() {
    let mut cluster = Cluster::of(5, 1);
    for n in [4, 5] {
        cluster.kill(n);
    }
    cluster.run(Duration::from_secs(10));
    // Only node 2 can report the heartbeats of nodes 1 and 3 to each other.
    cluster.cut(1, 3);
    cluster.run(Duration::from_secs(30));
    assert_eq!([1, 2, 3].map(|n| cluster.view(n).running().count()), [3; 3]);
}

#[test]
fn left_state_survives_peer_restarts() {
    let mut cluster = Cluster::of(5, 1);
    assert_eq!(cluster.leave(5), 0);
    for n in 1..=4 {
        let records = cluster.crash(n);
        cluster.run(Duration::from_secs(20));
        cluster.start(n, records);
        cluster.run(Duration::from_secs(20));
        for at in 1..=4 {
            assert_eq!(
                liveness(&cluster.view(at), 5),
                Some(Liveness::Left),
                "view of node {at} after restarting node {n}"
            );
        }
    }
    cluster.start(5, [(Key::Node, node_record(5))].into());
    cluster.converge(Duration::from_secs(5));
}
