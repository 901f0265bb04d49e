//! Passes information between two ways of checking a peer. The data plane's path probes test
//! whether the peer's kernel still forwards VXLAN packets. Gossip's failure detector tests whether
//! the peer's agent responds. Together they distinguish a stopped agent from a dead host.

mod pings;

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc};

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use weft_control::Snapshot;
use weft_gossip::Gossip;
use weft_model::{AgentLiveness, ClusterView, CollectTree as _, NodeId};
use weft_vxlan::DataPlane;

use self::pings::Pings;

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
        let view = Arc::clone(&views.borrow_and_update());
        plane.set_liveness(agent_liveness(&view));
        drop(view);

        // Collect the peers that reply to path probes, each with its agent's address.
        let peers: BTreeMap<_, _> = {
            let cluster = Arc::clone(&snapshots.borrow_and_update().cluster);
            let with_address = |&node: &_| Some((node, cluster.node(node)?.address));
            forwarding.borrow_and_update().iter().filter_map(with_address).collect_tree()
        };

        // The snapshot can lag behind the data plane and lack a peer's address. In that case, the
        // `select!` below also wakes up for the next snapshot.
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

/// Returns the state of each node's agent, according to gossip.
fn agent_liveness(view: &ClusterView) -> BTreeMap<NodeId, AgentLiveness> {
    let members = view.members.keys().map(|&node| (node, view.agent(node)));
    // Add the stopped agents separately, because `members` omits any node whose records have not
    // arrived.
    let stopped = view.stopped.iter().map(|&node| (node, AgentLiveness::Stopped));
    members.chain(stopped).collect_tree()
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
