//! Makes the gateway's address stand for the host, as it does on a Docker bridge.

use std::net::IpAddr;

use ipnet::IpNet;
use weft_model::Family;

use super::INET;
use crate::{
    OverlayNetwork,
    sys::nft::{Chain, family_names},
    tables::{bridge::BRIDGE, uplink::UPLINK},
};

/// Builds the chain that sends connections for the gateway to `host`, the host's underlay address.
///
/// They then leave through the uplink like any others to that address, so the same policies and
/// firewall rules apply. The gateway keeps DNS and ICMP.
pub(super) fn to_host(network: &OverlayNetwork, host: Option<IpAddr>) -> Option<Chain> {
    let host = host?;
    let gateway = network.gateways.iter().find(|it| it.ip.is_ipv4() == host.is_ipv4())?.ip;
    let (ip, _) = family_names(Family::of(host));
    // Another TCP packet belongs to a connection that the gateway has lost.
    let rules = ["tcp flags & (syn | ack) == syn tcp", "udp"].map(|protocol| {
        format!(
            "{ip} daddr {gateway} iifname \"{BRIDGE}\" {protocol} dport != 53 dnat {ip} to {host}"
        )
    });
    Some(Chain::hooked(INET, "to-host", ["nat", "prerouting", "dstnat + 10"], rules.into()))
}

/// Builds the chain that gives the gateway's address to the clients of a published port that the
/// host has masqueraded to one of the link `pools`. Applications trust only private addresses as
/// proxies, and the default pool is link-local.
///
/// Policies treat the gateway like a source outside the subnet. With ingress, a backend may be on
/// another host, so these clients get the host's address instead.
pub(super) fn from_host(network: &OverlayNetwork, pools: &[IpNet]) -> Option<Chain> {
    let is_untrusted = |pool: &&IpNet| matches!(pool, IpNet::V4(it) if !it.addr().is_private());
    let pool = pools.iter().find(is_untrusted).filter(|_| network.ingress.is_none())?;
    let gateway = network.gateways.iter().find(|it| it.ip.is_ipv4())?.ip;
    let rule = format!("ip saddr {pool} iifname \"{UPLINK}\" snat ip to {gateway}");
    Some(Chain::hooked(INET, "from-host", ["nat", "postrouting", "srcnat + 5"], vec![rule]))
}
