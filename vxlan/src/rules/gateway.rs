//! Gives the host's own clients the gateway's address, as a Docker bridge does.

use ipnet::IpNet;

use super::INET;
use crate::{OverlayNetwork, sys::nft::Chain, tables::uplink::UPLINK};

/// Builds the chain that makes the host's own clients of a published port appear as the gateway.
/// The host has masqueraded them to an address in the link `pools`, which is link-local by default,
/// and applications trust only private addresses as proxies. Returns `None` if no translation is
/// needed.
///
/// Policies treat the gateway like a source outside the subnet. With ingress, a backend may be on
/// another host, so these clients get the host's address instead.
pub(super) fn from_host(network: &OverlayNetwork, pools: &[IpNet]) -> Option<Chain> {
    if network.ingress.is_some() {
        return None;
    }

    let is_untrusted = |pool: &&IpNet| matches!(pool, IpNet::V4(net) if !net.addr().is_private());
    let pool = pools.iter().find(is_untrusted)?;
    let gateway = network.gateways.iter().find(|gateway| gateway.ip.is_ipv4())?.ip;
    let rule = format!("ip saddr {pool} iifname \"{UPLINK}\" snat ip to {gateway}");
    Some(Chain::hooked(INET, "from-host", ["nat", "postrouting", "srcnat + 5"], vec![rule]))
}
