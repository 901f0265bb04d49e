//! Policy rules for connections that an endpoint routes through a local *forwarder*, which is a
//! container with the label `weft.forward`.
//!
//! Such a connection counts as one to the forwarder. Its packets have the forwarder's MAC address,
//! but not its IP address, so the maps here repeat the forwarder's verdicts with the MAC address as
//! their key. Flows are recorded by MAC address too, and [`own_address`] translates them back.

use std::{collections::BTreeMap, net::IpAddr};

use weft_model::Family;

use super::{
    FAMILIES, PolicyRules, VerdictMaps,
    verdict::{self, Destination, RecordedSets},
};
use crate::{
    Connection, OverlayNetwork, Port,
    rules::BRIDGE_TABLE,
    sys::nft::{Chain, Declaration, Field, SetId, Table},
};

/// Adds the set of the local forwarders' MAC addresses.
pub(super) fn add_macs(ruleset: &mut PolicyRules, network: &OverlayNetwork, ports: &[&Port]) {
    ruleset.declare(Declaration::set, MACS, "ether_addr");
    for port in ports.iter().filter(|port| network.forwarders.contains(&port.mac)) {
        ruleset.insert(MACS, vec![Field::Mac(port.mac)], None);
    }
}

/// Returns the match for packets that a local forwarder would route on. `local` is the set of the
/// local endpoints' addresses in `family`.
pub(super) fn selection(family: usize, (_, local): SetId) -> String {
    let (ip, _) = FAMILIES[family];
    format!("ether daddr @{} {ip} daddr != @{local}", MACS.1)
}

/// Declares the verdict maps, and copies the verdicts of each local forwarder into them.
pub(super) fn add_verdicts(ruleset: &mut PolicyRules, network: &OverlayNetwork, ports: &[&Port]) {
    ruleset.declare_verdicts(VERDICTS, "mark . ether_addr");

    // All of an endpoint's own addresses have the same verdicts, so one is enough.
    let mut mac_by_address = BTreeMap::new();
    for port in ports.iter().filter(|port| network.forwarders.contains(&port.mac)) {
        if let Some(address) = own_addresses(network, port).next() {
            mac_by_address.insert(address, port.mac);
        }
    }
    if mac_by_address.is_empty() {
        return;
    }

    for (Connection { group, to, port }, decision) in network.policy.decisions() {
        if let Some(mac) = mac_by_address.get(&to) {
            let key = (Field::Mark(group), Field::Mac(*mac), port);
            ruleset.insert_verdict(VERDICTS, key, verdict::mark(&decision));
        }
    }
}

/// Adds the chain that records flows by the forwarder's MAC address. Returns the rules that lead
/// there. `local` holds the sets of the local endpoints' addresses.
pub(super) fn add_recording(ruleset: &mut PolicyRules, local: [SetId; 2]) -> Vec<String> {
    let rules = verdict::counting_rules(ruleset, BRIDGE_TABLE, RECORDED, Destination::Mac);
    ruleset.chains.push(Chain::new(BRIDGE_TABLE, RECORD, rules));

    let diversion = |(family, local)| format!("{} goto {RECORD}", selection(family, local));
    local.into_iter().enumerate().map(diversion).collect()
}

/// Returns the address in `family` under which the flows through the forwarder `port` are listed.
pub(crate) fn own_address(network: &OverlayNetwork, port: &Port, family: Family) -> Option<IpAddr> {
    own_addresses(network, port).find(|ip| Family::of(*ip) == family)
}

/// Iterates over the addresses of `port` without the floating ones, whose verdicts also depend on
/// other endpoints.
fn own_addresses(network: &OverlayNetwork, port: &Port) -> impl Iterator<Item = IpAddr> {
    port.ips.iter().copied().filter(|ip| !network.floating.contains_key(ip))
}

pub(super) const MACS: SetId = (BRIDGE_TABLE, "forwarder-macs");
pub(super) const VERDICTS: VerdictMaps = [
    (BRIDGE_TABLE, "forwarded-port-verdicts"),
    (BRIDGE_TABLE, "forwarded-block-verdicts"),
    (BRIDGE_TABLE, "forwarded-verdicts"),
];

/// The table that has the [`RECORDED`] sets.
pub(crate) const TABLE: Table = BRIDGE_TABLE;
const RECORD: &str = "record-forwarded";
/// The sets of recorded flows, whose keys have a MAC address in place of the destination.
pub(crate) const RECORDED: RecordedSets =
    [["forwarded-allowed4", "forwarded-denied4"], ["forwarded-allowed6", "forwarded-denied6"]];
