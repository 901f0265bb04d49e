use std::fmt;

use weft_control::cluster::Cluster;
use weft_vxlan::{VxlanPath, VxlanPathState, VxlanPaths};

use super::Writer;

/// The VXLAN path to each peer, with the peer's name.
#[derive(Debug)]
pub(super) struct Reading(Vec<(String, VxlanPath)>);

impl Reading {
    pub(super) fn take(cluster: &Cluster, paths: &VxlanPaths) -> Self {
        Self(paths.iter().map(|(node, path)| (cluster.node_name(*node), *path)).collect())
    }

    pub(super) fn encode(&self, out: &mut Writer<'_, '_>) -> fmt::Result {
        let label = |peer: &String| [("peer", peer.clone())];
        let works = |path: &VxlanPath| i64::from(path.state == VxlanPathState::Works);
        let known = self.0.iter().filter(|(_, path)| path.state != VxlanPathState::Unknown);
        let up = known.map(|(peer, path)| (label(peer), works(path)));
        out.gauges(
            "vxlan_path_works",
            "Whether VXLAN packets reach the peer and return (1) or not (0)",
            up,
        )?;
        let rtt = self.0.iter();
        let rtt = rtt.filter_map(|(peer, path)| Some((label(peer), path.rtt?.as_secs_f64())));
        out.float_gauges(
            "vxlan_peer_rtt_seconds",
            "Round-trip time of VXLAN probes to the peer",
            rtt,
        )?;
        let mtu = self.0.iter().map(|(peer, path)| (label(peer), i64::from(path.path_mtu)));
        out.gauges(
            "vxlan_path_mtu_bytes",
            "Path MTU of VXLAN traffic to the peer, as measured by probes",
            mtu,
        )
    }
}
