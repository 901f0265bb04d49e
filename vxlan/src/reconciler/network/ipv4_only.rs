//! Reduces a dual-stack network to its IPv4 half on a host without IPv6. Such a host can still
//! forward the network's published IPv4 ports.

use std::{borrow::Cow, net::IpAddr};

use crate::{OverlayNetwork, sys::ipv6::has_ipv6};

/// Returns the part of `network` that the kernel supports.
pub(super) fn supported(network: &OverlayNetwork) -> Cow<'_, OverlayNetwork> {
    if has_ipv6() || network.gateways.iter().all(|gateway| gateway.ip.is_ipv4()) {
        return Cow::Borrowed(network);
    }
    let mut network = network.clone();
    network.gateways.retain(|gateway| gateway.ip.is_ipv4());
    network.vips.retain(IpAddr::is_ipv4);
    network.floating.retain(|ip, _| ip.is_ipv4());
    for remote in network.remotes.values_mut() {
        remote.ips.retain(IpAddr::is_ipv4);
    }
    if let Some(uplink) = &mut network.uplink {
        uplink.v6 = None;
    }
    Cow::Owned(network)
}
