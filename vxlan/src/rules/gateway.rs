//! Gives the host's own clients the gateway's address, as a Docker bridge does.

use ipnet::IpNet;

use super::INET;
use crate::{OverlayNetwork, sys::nft::Chain, tables::uplink::UPLINK};

/// Builds the SNAT chain that makes connections from the host to a published port appear to come
/// from the network's gateway.
///
/// The host masquerades these connections to its end of the uplink, an address in `pools` that is
/// link-local by default. Many applications trust a proxy only if it has a private address, which
/// the gateway provides. Policies still treat the gateway as a source outside the subnet.
///
/// Returns `None` if the pools are private already. Also returns `None` for a network with ingress,
/// whose backends may be on another host and therefore see this host's address instead.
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
