//! Rules that allow egress to the addresses that DNS answers have admitted.
//!
//! The maps are keyed by a *sender*, which is a hash of the endpoint's id. The next owner of a MAC
//! or IP address is another sender, and so inherits nothing. [`admissions`](crate::admissions)
//! fills the maps.

use std::time::Duration;

use weft_model::{CollectTree as _, EndpointId};

use super::{FAMILIES, PolicyRules, verdict::DECIDE};
use crate::{
    OverlayNetwork,
    rules::INET,
    sys::nft::{Chain, Declaration, Elements, Field, SetId},
};

/// Declares the maps, and returns the rules that look up a new connection in them. An admitted
/// connection gets its policy's mark and continues in [`DECIDE`]. Any other passes these rules.
pub(super) fn add(ruleset: &mut PolicyRules) -> Vec<String> {
    // Find the sender by its MAC address, and keep it in the packet's priority field. An unknown
    // MAC address leaves 0 there, which is never a sender.
    ruleset.declare(Declaration::map, SENDERS, "ether_addr : classid");
    let mut rules = vec![
        format!("meta priority set {}", Field::Priority(0)),
        format!("meta priority set ether saddr map @{}", SENDERS.1),
    ];

    let mut admit = Vec::new();
    for (family, (ip, address_type)) in FAMILIES.into_iter().enumerate() {
        declare_sets(ruleset, family, address_type);
        let [(_, one_port), (_, all_ports)] = MAPS[family];
        let (_, used) = USED[family];

        // Look up the sender and the destination, first with the port and then without.
        let key = format!("meta priority . {ip} daddr");
        rules.extend([
            format!("meta mark set {key} . meta l4proto . th dport map @{one_port} goto admit"),
            format!("meta mark set {key} map @{all_ports} goto admit"),
        ]);
        // After a match, record that the sender still uses the address.
        admit.push(format!("update @{used} {{ {key} }}"));
    }

    admit.push(format!("goto {DECIDE}"));
    ruleset.chains.push(Chain::new(INET, "admit", admit));
    rules
}

/// Declares the two admission maps of an address family, and its set of recently used addresses.
fn declare_sets(ruleset: &mut PolicyRules, family: usize, address_type: &str) {
    let [one_port, all_ports] = MAPS[family];
    let key = format!("type classid . {address_type}");

    // `flags dynamic` makes a reload keep a map's elements.
    let value = " : mark\n\t\tflags dynamic";
    let limits =
        format!("size {MAX_USED}\n\t\ttimeout {}s\n\t\tgc-interval 1m", USE_TIMEOUT.as_secs());
    ruleset.sets.extend([
        Declaration::map(one_port, &format!("{key} . inet_proto . inet_service{value}")),
        Declaration::map(all_ports, &format!("{key}{value}")),
        Declaration::set(USED[family], &format!("{key}\n\t\tflags dynamic,timeout\n\t\t{limits}")),
    ]);
}

/// Returns the map elements that identify the local endpoints of `network`.
pub(crate) fn senders(network: &OverlayNetwork) -> Elements {
    let ports = network.ports.iter();
    let elements =
        ports.map(|(id, port)| (vec![Field::Mac(port.mac)], vec![Field::Priority(sender(*id))]));
    [(SENDERS, elements.collect_tree())].into()
}

/// Returns the number that identifies `endpoint` in the maps. Endpoint ids are random, so their
/// first bytes serve as a hash. The result is stored in the kernel and must not change between
/// releases.
pub(crate) fn sender(endpoint: EndpointId) -> u32 {
    let [a, b, c, d, ..] = *endpoint.as_bytes();
    u32::from_be_bytes([a, b, c, d]).max(1)
}

const SENDERS: SetId = (INET, "senders");
/// The admission maps of IPv4 and IPv6. Each family has one map for single ports and one for all
/// ports. An element's value is the packet mark of the policy that admits the address.
pub(crate) const MAPS: [[SetId; 2]; 2] = [
    [(INET, "admitted-ports4"), (INET, "admitted4")],
    [(INET, "admitted-ports6"), (INET, "admitted6")],
];
/// The senders and addresses of recent admitted connections, for each address family. They protect
/// an address from eviction while a client uses it without querying DNS again.
pub(crate) const USED: [SetId; 2] = [(INET, "admitted-used4"), (INET, "admitted-used6")];
pub(crate) const USE_TIMEOUT: Duration = Duration::from_hours(1);
const MAX_USED: u32 = 1 << 20;
