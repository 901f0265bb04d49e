use std::time::Duration;

use weft_replication::Liveness;

use crate::cluster::{Cluster, endpoint, has_endpoint, liveness};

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
