//! Keeps broadcast and multicast from crossing an isolated network.
//!
//! The rules run in the bridge's forward hook, so they do not affect the packets to or from the
//! gateway.

use ipnet::IpNet;

use crate::{
    OverlayNetwork,
    rules::{BRIDGE_TABLE, rules},
    sys::nft::Chain,
};

/// Builds the chain that drops broadcast and multicast, apart from address resolution.
pub(super) fn chain(network: &OverlayNetwork) -> Chain {
    let mut checks = rules([
        "ether type arp accept",
        "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } accept",
        "meta pkttype { broadcast, multicast } drop",
        // Check the IP address too, because a container accepts such a packet in a unicast frame.
        // The IPv4 range includes 255.255.255.255.
        "ip daddr 224.0.0.0/3 drop",
        "ip6 daddr ff00::/8 drop",
    ]);
    for subnet in network.subnets() {
        if let IpNet::V4(subnet) = subnet {
            checks.push(format!("ip daddr {} drop", subnet.broadcast()));
        }
    }
    Chain::hooked(BRIDGE_TABLE, "isolation", ["filter", "forward", "0"], checks)
}
