//! Tests that records which were written before a certificate renewal stay verifiable.

use std::time::Duration;

use crate::cluster::{Cluster, endpoint, node};

#[test]
fn restarted_peer_accepts_relayed_records_after_renewal() {
    // The endpoints of 12 networks do not fit in one delta.
    for networks in [1, 12] {
        let mut cluster = Cluster::of(3, 1);
        for network in 1..=networks {
            let batch = (0..32).map(|number| endpoint(network, number, 1));
            cluster.publish(1, batch.map(|(key, record)| (key, Some(record))).collect());
        }
        cluster.running.get_mut(&1).unwrap().replicator.renew_certificate(cluster.now);
        cluster.run(Duration::from_secs(2));

        let records = cluster.crash(2);
        cluster.cut(1, 2);
        cluster.start(2, records);
        cluster.until(Duration::from_secs(5), |cluster| {
            let endpoints = |n| Some(cluster.view(n).members.get(&node(1))?.endpoints.clone());
            (endpoints(2) != endpoints(1)).then(|| format!("{networks} networks are incomplete"))
        });
        assert_eq!(cluster.running[&2].replicator.counters().forged, 0);
    }
}
