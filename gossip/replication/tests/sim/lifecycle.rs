use std::time::Duration;

use weft_model::NetworkRecord;
use weft_replication::{Alive, Key, Liveness, Record};

use crate::cluster::{
    Cluster, address, endpoint, endpoint_key, has_endpoint, liveness, network, node, node_record,
};

#[test]
fn leave_is_acked_and_visible_immediately() {
    let mut cluster = Cluster::of(5, 1);
    let start = cluster.now;
    assert_eq!(cluster.leave(5), 0);
    assert!((cluster.now - start) < Duration::from_millis(200), "{:?}", (cluster.now - start));
    for n in 1..=4 {
        assert_eq!(liveness(&cluster.view(n), 5), Some(Liveness::Left), "{n}");
    }
    cluster.run(Duration::from_secs(10));
    assert_eq!(
        liveness(&cluster.view(1), 5),
        Some(Liveness::Left),
        "a departed node must not become suspect"
    );

    cluster.start(5, [(Key::Node, node_record(5))].into());
    cluster.converge(Duration::from_secs(3));
}

#[test]
fn leave_times_out_without_acks() {
    let mut cluster = Cluster::of(3, 1);
    cluster.network.isolate([address(3)]);
    let start = cluster.now;
    assert_eq!(cluster.leave(3), 2);
    assert!((cluster.now - start) < Duration::from_millis(1500), "{:?}", (cluster.now - start));
}

#[test]
fn leave_is_retransmitted_under_loss() {
    let mut arrived = 0;
    for seed in 0..10 {
        let mut cluster = Cluster::of(3, seed);
        cluster.network.set_loss(0.4);
        arrived += usize::from(cluster.leave(3) == 0);
    }
    assert!(arrived >= 8, "only {arrived} of 10 announcements were fully acked");
}

#[test]
fn restart_deletes_only_dropped_records() {
    for seed in 0..5 {
        let mut cluster = Cluster::of(3, seed);
        let kept: Vec<_> = (0..30).map(|e| endpoint(1, e, 1)).collect();
        let batch = kept.iter().cloned().chain([endpoint(2, 99, 1)]);
        cluster.publish(3, batch.map(|(key, record)| (key, Some(record))).collect());
        cluster.converge(Duration::from_secs(3));

        let mut records = cluster.crash(3);
        records.remove(&endpoint_key(2, 99));
        cluster.start(3, records);
        let deadline = cluster.now + Duration::from_secs(5);
        while has_endpoint(&cluster.view(1), 3, 2, 99) {
            assert!(cluster.now < deadline, "the dropped endpoint was not deleted in time");
            cluster.step(deadline);
            let current = cluster.view(1);
            assert!((0..30).all(|e| has_endpoint(&current, 3, 1, e)), "{current:?}");
        }
        cluster.converge(Duration::from_secs(3));
    }
}

#[test]
fn restart_supersedes_previous_incarnation() {
    let mut cluster = Cluster::of(3, 4);
    for life in 1..6 {
        let records = cluster.crash(3);
        cluster.start(3, records);
        let (key, record) = endpoint(1, 7, life);
        cluster.publish(3, vec![(key, Some(record))]);
        cluster.converge(Duration::from_secs(4));
    }
}

#[test]
fn records_from_before_a_reboot_are_never_current() {
    let is_current = |cluster: &Cluster| cluster.view(1).members[&node(3)].has_current_records();

    // The shorter outage ends before any node is suspect.
    for outage in [Duration::from_millis(100), Duration::from_secs(5)] {
        let mut cluster = Cluster::of(3, 1);
        cluster.run(Duration::from_secs(1));
        assert!(is_current(&cluster));

        // Only node 2 receives the last write before the reboot.
        cluster.network.isolate([address(1)]);
        let (key, record) = endpoint(1, 7, 1);
        cluster.publish(3, vec![(key, Some(record))]);
        cluster.run(Duration::from_millis(100));
        cluster.crash(3);
        cluster.run(outage);

        // Node 3 returns. It gets no response, so it publishes nothing, and node 2 relays that write.
        cluster.network.heal();
        cluster.cut(2, 3);
        cluster.network.cut(address(1), address(3));
        cluster.start(3, [(Key::Node, node_record(3))].into());
        cluster.run(Duration::from_millis(100));
        cluster.until(Duration::from_secs(10), |cluster| {
            assert!(!is_current(cluster), "after {outage:?}");
            let view = cluster.view(1);
            let is_relayed = view.agent(node(3)).is_running() && has_endpoint(&view, 3, 1, 7);
            (!is_relayed).then(|| format!("{view:?}"))
        });

        cluster.network.heal();
        cluster.until(Duration::from_secs(10), |cluster| {
            (!is_current(cluster)).then(|| format!("{:?}", cluster.view(1)))
        });
        assert!(!has_endpoint(&cluster.view(1), 3, 1, 7));
    }
}

#[test]
fn relayed_restart_with_the_same_records_becomes_current() {
    let mut cluster = Cluster::of(3, 1);
    cluster.cut(1, 3);
    let records = cluster.crash(3);
    cluster.run(Duration::from_secs(5));

    cluster.start(3, records);

    cluster.until(Duration::from_secs(10), |cluster| {
        let view = cluster.view(1);
        (!view.members[&node(3)].has_current_records()).then(|| format!("{view:?}"))
    });
}

#[test]
fn deletion_converges_after_tombstone_expiry() {
    let mut cluster = Cluster::of(3, 5);
    let key = Key::Network(network(1));
    let record = Record::Network(NetworkRecord::Removed);
    cluster.publish(1, vec![(key, Some(record))]);
    cluster.converge(Duration::from_secs(3));

    cluster.network.isolate([address(3)]);
    cluster.publish(1, vec![(key, None)]);
    // Outlast the tombstone retention time, so that node 3 never receives the tombstone.
    cluster.run(Duration::from_mins(40));
    let (endpoint, record) = endpoint(1, 7, 1);
    cluster.publish(1, vec![(endpoint, Some(record))]);
    assert!(cluster.view(3).members[&node(1)].networks.contains_key(&network(1)));
    cluster.network.heal();
    cluster.converge(Duration::from_secs(5));
}

#[test]
fn suspect_is_kept_until_forgotten() {
    let mut cluster = Cluster::of(3, 6);
    let (key, record) = endpoint(1, 7, 1);
    cluster.publish(3, vec![(key, Some(record))]);
    let refused = cluster.forget(1, 3);
    assert!(matches!(refused, Err(Alive(_))), "{refused:?}");

    let records = cluster.crash(3);
    cluster.run(Duration::from_hours(1));
    assert!(has_endpoint(&cluster.view(1), 3, 1, 7));
    cluster.forget(1, 3).unwrap();
    assert_eq!(liveness(&cluster.view(1), 3), None);
    cluster.run(Duration::from_mins(1));
    assert_eq!(liveness(&cluster.view(1), 3), None, "peers must not reintroduce a forgotten node");
    assert_eq!(liveness(&cluster.view(2), 3), Some(Liveness::Suspect));

    cluster.start(3, records);
    cluster.converge(Duration::from_secs(3));
}

#[test]
fn forgotten_node_returns_after_partition_heals() {
    let mut cluster = Cluster::of(3, 7);
    let (key, record) = endpoint(1, 7, 1);
    cluster.publish(3, vec![(key, Some(record))]);
    cluster.network.isolate([address(3)]);
    cluster.run(Duration::from_secs(10));
    for n in [1, 2] {
        cluster.forget(n, 3).unwrap();
    }
    cluster.run(Duration::from_secs(10));
    assert_eq!(liveness(&cluster.view(1), 3), None);
    cluster.network.heal();
    cluster.converge(Duration::from_secs(3));
}

#[test]
fn dead_member_is_forgotten_after_a_day() {
    let mut cluster = Cluster::of(2, 8);
    cluster.crash(2);
    cluster.run(Duration::from_secs(24 * 3600 - 60));
    assert_eq!(liveness(&cluster.view(1), 2), Some(Liveness::Suspect));
    cluster.run(Duration::from_mins(2));
    assert_eq!(liveness(&cluster.view(1), 2), None);
}

#[test]
fn view_rebuilds_only_changed_member() {
    let mut cluster = Cluster::of(3, 9);
    let before = cluster.view(1);
    let (key, record) = endpoint(1, 7, 1);
    cluster.publish(3, vec![(key, Some(record))]);
    cluster.converge(Duration::from_secs(3));
    let after = cluster.view(1);
    for n in 1..=3 {
        let same = std::sync::Arc::ptr_eq(&before.members[&node(n)], &after.members[&node(n)]);
        assert_eq!(same, n != 3, "{n}");
    }
}

#[test]
fn idle_cluster_keeps_same_view() {
    let mut cluster = Cluster::of(4, 10);
    cluster.start(5, [(Key::Node, node_record(5))].into());
    cluster.converge(Duration::from_secs(5));
    let before = cluster.view(1);
    cluster.run(Duration::from_mins(2));
    assert!(std::sync::Arc::ptr_eq(&before, &cluster.view(1)));
}

#[test]
fn batch_is_pushed_in_one_message() {
    let mut cluster = Cluster::of(2, 11);
    let before = cluster.running[&1].replicator.counters().push.sent_messages;
    let batch = (0..50).map(|e| endpoint(1, e, 1));
    cluster.publish(1, batch.map(|(key, record)| (key, Some(record))).collect());
    let counters = cluster.running[&1].replicator.counters();
    assert_eq!(counters.push.sent_messages - before, 1);
    cluster.converge(Duration::from_millis(10));
}

#[test]
fn stale_disk_is_detected_by_marker() {
    let mut cluster = Cluster::of(4, 7);
    let mark = |cluster: &mut Cluster, mark| cluster.set_mark(2, mark);
    mark(&mut cluster, 600);
    cluster.converge(Duration::from_secs(1));
    for (on_disk, found) in [(600, 0), (0, 1)] {
        let records = cluster.crash(2);
        cluster.run(Duration::from_secs(1));
        cluster.mark = on_disk;
        cluster.start(2, records);
        cluster.run(Duration::from_secs(5));
        assert_eq!(cluster.running[&2].replicator.counters().forgotten_lives, found);
    }
}

#[test]
fn stale_disk_is_detected_after_long_isolation() {
    // Node 4 has no seeds, so its first contact is inbound.
    let mut cluster = Cluster::configured(9, |config| {
        if config.node == node(4) && config.previous_generation.is_some() {
            config.seeds.clear();
        }
    });
    cluster.start_all(4);
    for n in [2, 4] {
        cluster.set_mark(n, 600);
        cluster.run(Duration::from_secs(1));
        let records = cluster.crash(n);
        cluster.network.isolate([address(n)]);
        cluster.start(n, records);
        cluster.run(Duration::from_mins(1));
        cluster.set_mark(n, 1200);
        cluster.network.heal();
        cluster.run(Duration::from_secs(5));
        assert_eq!(cluster.running[&n].replicator.counters().forgotten_lives, 1, "node {n}");
        cluster.crash(n);
    }
}

#[test]
fn stale_disk_is_detected_by_generation() {
    let mut cluster = Cluster::of(4, 6);
    for (stale_disks, found) in [(false, 0), (true, 1)] {
        let records = cluster.crash(2);
        cluster.run(Duration::from_secs(1));
        cluster.stale_disks = stale_disks;
        cluster.start(2, records);
        cluster.converge(Duration::from_secs(10));
        assert_eq!(cluster.running[&2].replicator.counters().forgotten_lives, found);
    }
}

#[test]
fn stale_disk_is_detected_despite_reused_generation() {
    let mut cluster = Cluster::of(4, 8);
    let records = cluster.crash(2);
    cluster.start(2, records);
    cluster.converge(Duration::from_secs(10));
    // Simulate two starts within one second, where the second start uses a disk snapshot taken
    // before the first.
    let records = cluster.crash(2);
    cluster.run(Duration::from_secs(1));
    let lacking = cluster.last_generation(2);
    cluster.start_as(2, lacking, Some(lacking - 1), records);
    cluster.run(Duration::from_secs(5));
    assert_eq!(cluster.running[&2].replicator.counters().forgotten_lives, 1);
}
