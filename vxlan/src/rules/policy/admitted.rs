//! Rules that allow egress to the addresses that DNS answers have admitted.
//!
//! The maps are keyed by a *sender*, which is a hash of the endpoint's id. The next owner of a MAC or
//! IP address is another sender, and so inherits nothing. [`admissions`](crate::admissions) fills the
//! maps.

use std::time::Duration;

use weft_model::{CollectTree as _, EndpointId};

use super::{FAMILIES, PolicyRules, verdict::DECIDE};
use crate::{
    OverlayNetwork,
    rules::INET,
    sys::nft::{Chain, Declaration, Elements, Field, SetId},
};

/// Declares the maps, and returns the rules that decide an admitted connection.
pub(super) fn add(ruleset: &mut PolicyRules) -> Vec<String> {
    ruleset.declare(Declaration::map, SENDERS, "ether_addr : classid");
    let mut rules = vec![
        format!("meta priority set {}", Field::Priority(0)),
        format!("meta priority set ether saddr map @{}", SENDERS.1),
    ];

    let mut admit = Vec::new();
    for (((ip, address), maps), used) in FAMILIES.into_iter().zip(MAPS).zip(USED) {
        let kind = format!("type classid . {address}");
        let key = format!("meta priority . {ip} daddr");
        let ports = [(" . inet_proto . inet_service", " . meta l4proto . th dport"), ("", "")];
        for (map, (port_kind, port)) in maps.into_iter().zip(ports) {
            // `flags dynamic` makes a reload keep the map's elements.
            ruleset.sets.push(Declaration::map(
                map,
                &format!("{kind}{port_kind} : mark\n\t\tflags dynamic"),
            ));
            let (_, name) = map;
            rules.push(format!("meta mark set {key}{port} map @{name} goto admit"));
        }

        let limits =
            format!("size {MAX_USED}\n\t\ttimeout {}s\n\t\tgc-interval 1m", USE_TIMEOUT.as_secs());
        let definition = format!("{kind}\n\t\tflags dynamic,timeout\n\t\t{limits}");
        ruleset.sets.push(Declaration::set(used, &definition));
        let (_, name) = used;
        admit.push(format!("update @{name} {{ {key} }}"));
    }

    admit.push(format!("goto {DECIDE}"));
    ruleset.chains.push(Chain::new(INET, "admit", admit));
    rules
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
/// The admissions of each address family, with and without a port. A value is a verdict's mark.
pub(crate) const MAPS: [[SetId; 2]; 2] = [
    [(INET, "admitted-ports4"), (INET, "admitted4")],
    [(INET, "admitted-ports6"), (INET, "admitted6")],
];
/// The senders and addresses of recent admitted connections, for each address family. They protect an
/// address from eviction while a client uses it without querying DNS again.
pub(crate) const USED: [SetId; 2] = [(INET, "admitted-used4"), (INET, "admitted-used6")];
pub(crate) const USE_TIMEOUT: Duration = Duration::from_secs(3600);
const MAX_USED: u32 = 1 << 20;
