use std::time::Duration;

use weft_replication::Liveness;

use crate::cluster::{Cluster, address, endpoint, has_endpoint, liveness, node};

#[test]
fn indirectly_connected_nodes_stay_alive() {
    for (size, loss) in [(3, 0.0), (3, 0.05), (6, 0.05)] {
        for seed in 0..10 {
            let mut cluster = Cluster::of(size, seed);
            cluster.network.set_loss(loss);
            cluster.cut(1, 2);
            let end = cluster.now + Duration::from_mins(2);
            while cluster.now < end {
                cluster.run(Duration::from_millis(50));
                for (at, of) in [(1, 2), (2, 1)] {
                    let found = liveness(&cluster.view(at), of);
                    let case = format!("size {size} loss {loss} seed {seed} node {at}");
                    assert_eq!(found, Some(Liveness::Alive), "{case}");
                }
            }
        }
    }
}

#[test]
fn update_bypasses_cut_within_2_s() {
    let mut slowest = Duration::ZERO;
    for seed in 0..20 {
        let mut cluster = Cluster::of(3, seed);
        cluster.cut(1, 2);
        cluster.run(Duration::from_millis(10_000 + 41 * seed));
        let (key, record) = endpoint(1, 7, 1);
        cluster.publish(1, vec![(key, Some(record))]);
        let arrived = |cluster: &Cluster| {
            let has = has_endpoint(&cluster.view(2), 1, 1, 7);
            (!has).then(|| format!("seed {seed}: node 2 has not received the endpoint"))
        };
        slowest = slowest.max(cluster.until(Duration::from_secs(2), arrived));
    }
    println!("RESULT news_round_a_cut_max_ms={}", slowest.as_millis());
}

#[test]
fn joiner_is_seen_without_direct_path() {
    for seed in 0..10 {
        let mut cluster = Cluster::of(3, seed);
        cluster.cut(1, 4);
        cluster.cut(2, 4);
        cluster.start(4, [(weft_replication::Key::Node, crate::cluster::node_record(4))].into());
        cluster.converge(Duration::from_secs(5));
    }
}

#[test]
fn restart_is_confirmed_without_direct_path() {
    // The larger cluster exchanges digest hashes, and needs two reports of each heartbeat.
    for size in [3, 20] {
        let mut cluster = Cluster::of(size, 1);
        let mut records = cluster.crash(3);
        cluster.run(Duration::from_millis(100));

        // Node 3 gets no response, so node 1 learns only that it has restarted.
        for n in 1..=size {
            cluster.network.cut(address(n), address(3));
        }
        let (key, record) = endpoint(1, 7, 1);
        records.insert(key, record);
        cluster.start(3, records);
        cluster.until(Duration::from_secs(1), |cluster| {
            let has_noticed = cluster.view(1).members[&node(3)].may_predate_restart;
            (!has_noticed).then(|| format!("size {size}: node 1 has not noticed the restart"))
        });

        cluster.network.heal();
        cluster.cut(1, 3);
        cluster.network.set_loss(0.05);

        cluster.converge(Duration::from_secs(30));
        cluster.confirm_incarnations(Duration::from_secs(30));
    }
}
