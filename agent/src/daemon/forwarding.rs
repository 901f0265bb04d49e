//! Passes the results of the path probes to the failure detector.

use std::{collections::BTreeMap, sync::Arc};

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use weft_control::Snapshot;
use weft_gossip::Gossip;
use weft_vxlan::{VxlanPathState, VxlanPaths};

/// Reports the peers whose VXLAN path works, until `stop` is cancelled.
pub(super) async fn report(
    mut paths: watch::Receiver<Arc<VxlanPaths>>,
    snapshots: watch::Receiver<Arc<Snapshot>>,
    gossip: Gossip,
    stop: CancellationToken,
) {
    let mut reported = BTreeMap::new();
    loop {
        let latest = Arc::clone(&paths.borrow_and_update());
        let cluster = Arc::clone(&snapshots.borrow().cluster);
        let working = latest.iter().filter(|(_, path)| path.state == VxlanPathState::Works);
        let peers: BTreeMap<_, _> =
            working.filter_map(|(id, _)| Some((*id, cluster.node(*id)?.address))).collect();
        // Do not keep an old cluster in memory while waiting.
        drop(cluster);
        if peers != reported {
            reported.clone_from(&peers);
            // This fails only when the agent is shutting down.
            let _ = gossip.set_forwarding(peers).await;
        }
        if !matches!(stop.run_until_cancelled(paths.changed()).await, Some(Ok(()))) {
            return;
        }
    }
}
