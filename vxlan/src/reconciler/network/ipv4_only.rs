//! Reduces a dual-stack network to its IPv4 half on a host without IPv6. Such a host can still
//! forward the network's published IPv4 ports.

use std::{net::IpAddr, sync::Arc};

use crate::{OverlayNetwork, sys::ipv6::has_ipv6};

/// Returns the part of `network` that the kernel supports.
pub(super) fn supported(network: &Arc<OverlayNetwork>) -> Arc<OverlayNetwork> {
    if has_ipv6() || network.gateways.iter().all(|gateway| gateway.ip.is_ipv4()) {
        return Arc::clone(network);
    }
    let mut network = OverlayNetwork::clone(network);
    network.gateways.retain(|gateway| gateway.ip.is_ipv4());
    network.vips.retain(IpAddr::is_ipv4);
    network.floating.retain(|ip, _| ip.is_ipv4());
    for remote in network.remotes.values_mut() {
        remote.ips.retain(IpAddr::is_ipv4);
    }
    if let Some(uplink) = &mut network.uplink {
        uplink.v6 = None;
    }
    Arc::new(network)
}
