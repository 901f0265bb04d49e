//! Rules that answer TCP SYNs to the containers of dead hosts with "host unreachable".
//!
//! A network has these rules only while one of its containers is on a dead host. They are part of
//! the `weft` tables, so a reload of those tables removes them.

use std::{collections::BTreeSet, net::IpAddr, time::Duration};

use super::{BRIDGE_TABLE, INET};
use crate::{
    OverlayNetwork,
    sys::nft::{Chain, Declaration, Request, Ruleset, Value, add_elements, flush_elements, octets},
};

/// Extends `ruleset` with two chains: one on the bridge that diverts SYNs for the refused addresses
/// to the gateway, and one there that rejects them. [`renewal`] fills their sets of addresses.
pub(crate) fn add(ruleset: Ruleset, network: &OverlayNetwork) -> Ruleset {
    // Leave alone the clients behind a container that routes traffic. The gateway has no route to
    // them, and would send the error out of the host.
    let mut redirects = Vec::new();
    for subnet in &network.gateways {
        let ip = if subnet.ip.is_ipv4() { "ip" } else { "ip6" };
        redirects.push(format!("{ip} saddr != {subnet} accept"));
    }

    let gateway = network.gateway_mac;
    let mut sets = Vec::new();
    let mut rejects = Vec::new();
    let families = [
        ("ip", "ipv4_addr", "icmp type host-unreachable"),
        ("ip6", "ipv6_addr", "icmpv6 type addr-unreachable"),
    ];

    for (set, (ip, key, error)) in SETS.into_iter().zip(families) {
        // The flag `dynamic` makes a reload keep the elements.
        let definition =
            format!("type {key}\n\t\tflags dynamic,timeout\n\t\ttimeout {}s", LIFETIME.as_secs());
        sets.extend([BRIDGE_TABLE, INET].map(|table| Declaration::set((table, set), &definition)));

        let opens = format!("tcp flags & (syn | ack) == syn {ip} daddr @{set}");
        // Redirect the SYN to the gateway and reject it there, because not every kernel can reject
        // on a bridge.
        redirects.push(format!("{opens} ether daddr set {gateway} meta pkttype set host"));
        rejects.push(format!("{opens} reject with {error}"));
    }

    // These priorities run the chains after spoofed and unsolicited packets have been dropped, so
    // those get no ICMP error.
    let chains = vec![
        Chain::hooked(BRIDGE_TABLE, "unreachable", ["filter", "prerouting", "-190"], redirects),
        Chain::hooked(INET, "unreachable", ["filter", "forward", "20"], rejects),
    ];
    ruleset.extended(sets, chains)
}

/// Returns the transaction that refuses exactly `addresses`, for [`LIFETIME`] from now.
pub(crate) fn renewal(addresses: &BTreeSet<IpAddr>) -> Vec<Request> {
    let mut requests = Vec::new();
    for (set, is_ipv6) in SETS.into_iter().zip([false, true]) {
        let family = addresses.iter().filter(|ip| ip.is_ipv6() == is_ipv6);
        let elements: Vec<_> = family.map(|ip| (octets(*ip), Value::None)).collect();
        for table in [BRIDGE_TABLE, INET] {
            // Flush first, because adding an element that exists does not restart its timeout.
            requests.push(flush_elements(table, set));
            requests.extend(add_elements(table, set, &elements));
        }
    }
    requests
}

const SETS: [&str; 2] = ["unreachable4", "unreachable6"];
/// The timeout of a refused address, so that refusals end by themselves if the agent stops.
const LIFETIME: Duration = Duration::from_secs(9);
