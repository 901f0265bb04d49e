//! Connects the path probes and the failure detector.

mod echo;

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc};

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use weft_control::Snapshot;
use weft_gossip::Gossip;
use weft_model::{AgentLiveness, CollectTree as _, NodeId};
use weft_vxlan::DataPlane;

use self::echo::Pings;

/// Tells the path probes which peer agents are alive, and tells the failure detector which peers
/// reply to path probes. Runs until `stop` is cancelled.
pub(super) async fn report(
    plane: DataPlane,
    mut snapshots: watch::Receiver<Arc<Snapshot>>,
    gossip: Gossip,
    stop: CancellationToken,
) {
    let mut views = gossip.view();
    let mut forwarding = plane.forwarding();
    let mut reported = BTreeMap::new();
    loop {
        let peers: BTreeMap<_, _> = {
            let view = Arc::clone(&views.borrow_and_update());
            let members = view.members.keys().map(|&node| (node, view.agent(node)));
            // Add stopped agents separately, because `members` omits those whose records have not
            // arrived.
            let stopped = view.stopped.iter().map(|&node| (node, AgentLiveness::Stopped));
            plane.set_liveness(members.chain(stopped).collect_tree());

            let cluster = Arc::clone(&snapshots.borrow_and_update().cluster);
            let address = |&node: &_| Some((node, cluster.node(node)?.address));
            forwarding.borrow_and_update().iter().filter_map(address).collect_tree()
        };

        // The snapshot can lag behind the data plane, so wait for the next if an address is missing.
        let lacks_address = peers.len() < forwarding.borrow().len();
        if peers != reported {
            reported.clone_from(&peers);
            // Ignore the error, which occurs only during shutdown.
            let _ = gossip.set_forwarding(peers).await;
        }

        // Every branch is cancel-safe, and no handler awaits.
        tokio::select! {
            () = stop.cancelled() => return,
            changed = views.changed() => if changed.is_err() { return },
            changed = forwarding.changed() => if changed.is_err() { return },
            Ok(()) = snapshots.changed(), if lacks_address => {}
        }
    }
}

/// Whenever the failure detector probes a host, also checks that host with a path probe or a ping,
/// and reports any reply to the detector. Runs until `stop` is cancelled.
pub(super) async fn check_hosts(
    plane: DataPlane,
    snapshots: watch::Receiver<Arc<Snapshot>>,
    gossip: Gossip,
    stop: CancellationToken,
) {
    let mut pings = Pings::default();
    let mut probed = gossip.probed_hosts();
    let mut checked = plane.checked_hosts();
    loop {
        // Ignore receive errors. The handles keep both channels open, and a lost message is
        // harmless because probes repeat.
        let answered = tokio::select! {
            () = stop.cancelled() => return,
            answered = checked.recv() => answered,
            Some(node) = pings.next_reply() => Ok(node),
            silent = probed.recv() => {
                if let Ok(node) = silent {
                    plane.check_host(node);
                    if let Some(address) = address_to_ping(&plane, &snapshots.borrow(), node) {
                        pings.start(node, address);
                    }
                }
                continue;
            }
        };

        if let Ok(node) = answered {
            // Ignore the error, which occurs only during shutdown.
            let _ = gossip.host_answered(node).await;
        }
    }
}

/// Returns the address of `node`, unless it has a container on one of this host's networks.
///
/// Hosts with such containers are not pinged, because a reply could keep dead backends in use.
/// Another machine may answer for a host that has lost power, and a firewall that drops all of
/// weft's traffic may still pass pings.
fn address_to_ping(plane: &DataPlane, snapshot: &Snapshot, node: NodeId) -> Option<SocketAddr> {
    let member = snapshot.cluster.member(node)?;
    if member.endpoints.keys().any(|network| plane.may_carry(*network)) {
        return None;
    }
    Some(member.node.as_ref()?.address)
}
