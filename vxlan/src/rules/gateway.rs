//! Makes the gateway's address stand for the host, as it does on a Docker bridge.

use std::{collections::BTreeMap, net::IpAddr};

use ipnet::IpNet;
use weft_model::Family;

use super::INET;
use crate::{
    OverlayNetwork, Port,
    sys::nft::{Chain, Field, SetId, family_names},
    tables::{bridge::BRIDGE, uplink::UPLINK},
};

/// The IPv4 addresses of the local endpoints.
pub(super) const LOCAL: SetId = (INET, "local4");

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
/// Policies treat the gateway like a source outside the subnet. With ingress, these clients get the
/// host's address instead, unless that is public and the backend is local.
pub(super) fn from_host(network: &OverlayNetwork, pools: &[IpNet]) -> Option<Chain> {
    let mut addresses = network.ingress.iter().flat_map(|ingress| &ingress.addresses);
    if addresses.any(|ip| matches!(ip, IpAddr::V4(ip) if ip.is_private())) {
        return None;
    }
    let pool =
        pools.iter().find(|pool| matches!(pool, IpNet::V4(it) if !it.addr().is_private()))?;
    let gateway = network.gateways.iter().find(|it| it.ip.is_ipv4())?.ip;
    let rule =
        format!("ip saddr {pool} iifname \"{UPLINK}\" ip daddr @{} snat ip to {gateway}", LOCAL.1);
    Some(Chain::hooked(INET, "from-host", ["nat", "postrouting", "srcnat + 5"], vec![rule]))
}

/// Returns the elements of [`LOCAL`].
pub(super) fn local(ports: &[&Port]) -> BTreeMap<Vec<Field>, Vec<Field>> {
    let ips = ports.iter().flat_map(|port| &port.ips).filter(|ip| ip.is_ipv4());
    ips.map(|ip| (vec![Field::Ip(*ip)], Vec::new())).collect()
}
