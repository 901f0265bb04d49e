use std::time::Duration;

use crate::cluster::Cluster;

/// Sending full digests instead of digest hashes would cost 25 kB/s per node.
#[test]
fn idle_80_nodes_send_under_5_kb_per_s() {
    let mut cluster = Cluster::of(80, 1);
    cluster.run(Duration::from_secs(3));
    let (span, before) = (Duration::from_secs(10), cluster.sent());
    cluster.run(span);
    let (_, bytes) = cluster.sent();
    let rate = (bytes - before.1) / span.as_secs() / 80;
    println!("RESULT idle_80_nodes_bytes_per_s_and_node={rate}");
    assert!(rate < 5000, "{rate} bytes per second and node");
}

/// Without slow rounds, three nodes would send 24 messages per second: a two-message exchange for
/// each ordered pair, twice per second.
#[test]
fn idle_small_cluster_slows_down() {
    let mut cluster = Cluster::of(3, 1);
    let messages = |cluster: &mut Cluster| {
        let before = cluster.sent().0;
        cluster.run(Duration::from_secs(10));
        (cluster.sent().0 - before) as f64 / 10.0
    };
    cluster.run(Duration::from_secs(8));
    let idle = messages(&mut cluster);
    assert!((5.5..7.0).contains(&idle), "{idle} messages per second while idle");
    // A lost member restores the normal round rate.
    cluster.crash(3);
    cluster.run(Duration::from_secs(8));
    let searching = messages(&mut cluster);
    assert!(searching > 8.0, "{searching} messages per second with a lost member");
}
