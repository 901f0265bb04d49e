use std::fmt;

use weft_control::cluster::Cluster;
use weft_vxlan::{DataPlane, VxlanPath, VxlanPathState};

use super::Writer;

/// The VXLAN path to each peer, with the peer's name and whether the path carries connections.
#[derive(Debug)]
pub(super) struct Reading(Vec<(String, VxlanPath, bool)>);

impl Reading {
    pub(super) fn take(cluster: &Cluster, plane: &DataPlane) -> Self {
        let paths = plane.paths().borrow().clone();
        let read =
            |(&node, &path)| (cluster.node_name(node), path, plane.carries_connections(node));
        Self(paths.iter().map(read).collect())
    }

    pub(super) fn encode(&self, out: &mut Writer<'_, '_>) -> fmt::Result {
        let label = |peer: &String| [("peer", peer.clone())];
        let known = self.0.iter().filter(|(_, path, _)| path.state != VxlanPathState::Unknown);
        let up = known.map(|(peer, _, works)| (label(peer), i64::from(*works)));
        out.gauges(
            "vxlan_path_works",
            "Whether pings and TCP inside VXLAN reach the peer and return (1) or not (0)",
            up,
        )?;
        let rtt = self.0.iter();
        let rtt = rtt.filter_map(|(peer, path, _)| Some((label(peer), path.rtt?.as_secs_f64())));
        out.float_gauges(
            "vxlan_peer_rtt_seconds",
            "Round-trip time of VXLAN probes to the peer",
            rtt,
        )?;
        let loss = self
            .0
            .iter()
            .map(|(peer, path, _)| (label(peer), f64::from(path.loss_percent) / 100.0));
        out.float_gauges(
            "vxlan_peer_loss_ratio",
            "Share of the last 20 VXLAN probes to the peer that got no reply",
            loss,
        )?;
        let mtu = self.0.iter().map(|(peer, path, _)| (label(peer), i64::from(path.path_mtu)));
        out.gauges(
            "vxlan_path_mtu_bytes",
            "Path MTU of VXLAN traffic to the peer, as measured by probes",
            mtu,
        )
    }
}
