//! Metrics for the VXLAN paths to the peers.

use std::fmt;

use weft_control::cluster::Cluster;
use weft_vxlan::{DataPlane, VxlanPath, VxlanPathState};

use super::Writer;

/// A sample of the VXLAN path to each peer.
#[derive(Debug)]
pub(super) struct Reading {
    peers: Vec<Peer>,
}

#[derive(Debug)]
struct Peer {
    name: String,
    path: VxlanPath,
    carries_connections: bool,
}

impl Reading {
    pub(super) fn take(cluster: &Cluster, plane: &DataPlane) -> Self {
        let paths = plane.paths().borrow().clone();
        let peers = paths.iter().map(|(&node, &path)| Peer {
            name: cluster.node_name(node),
            path,
            carries_connections: plane.carries_connections(node),
        });
        Self { peers: peers.collect() }
    }

    pub(super) fn encode(&self, out: &mut Writer<'_, '_>) -> fmt::Result {
        let probed = self.peers.iter().filter(|peer| peer.path.state != VxlanPathState::Unknown);
        out.gauges(
            "vxlan_path_works",
            "Whether pings and TCP inside VXLAN reach the peer and return (1) or not (0)",
            probed.map(|peer| (peer.labels(), i64::from(peer.carries_connections))),
        )?;

        out.float_gauges(
            "vxlan_peer_rtt_seconds",
            "Round-trip time of VXLAN probes to the peer",
            self.peers
                .iter()
                .filter_map(|peer| Some((peer.labels(), peer.path.rtt?.as_secs_f64()))),
        )?;
        out.float_gauges(
            "vxlan_peer_loss_ratio",
            "Share of the last 20 VXLAN probes to the peer that got no reply",
            self.peers
                .iter()
                .map(|peer| (peer.labels(), f64::from(peer.path.loss_percent) / 100.0)),
        )?;
        out.gauges(
            "vxlan_path_mtu_bytes",
            "Path MTU of VXLAN traffic to the peer, as measured by probes",
            self.peers.iter().map(|peer| (peer.labels(), i64::from(peer.path.path_mtu))),
        )
    }
}

impl Peer {
    fn labels(&self) -> [(&'static str, String); 1] {
        [("peer", self.name.clone())]
    }
}
