//! Lets the host connect to its own containers, and makes it appear there as the gateway.
//!
//! These rules run in the network's namespace, where the host's packets arrive on the uplink, the
//! veth pair between the two namespaces. Only the rules of [`replies`] see every packet. The rest
//! see only the first packet of a connection.

use std::net::IpAddr;

use weft_desired::NatBlock;

use super::{INET, ip};
use crate::{
    AddressPair, OverlayNetwork, Port,
    sys::nft::{Chain, Declaration, Elements, Field, SetId},
    tables::uplink::{UPLINK, subnet_ends},
};

/// Builds the rules that send packets from the uplink to [`CHECK`] if their original destination is
/// in the network's subnet. They must precede the rule that accepts DNAT for published ports, which
/// would also accept connections to a VIP.
pub(super) fn selection(network: &OverlayNetwork) -> impl Iterator<Item = String> {
    let subnets = network.subnets().filter(|_| network.policy.host_access.is_some());
    subnets.map(|net| format!("ct original {} daddr {} goto {CHECK}", ip(&net), net.trunc()))
}

/// Builds the rules that accept containers' replies to the host. Without them, the replies would be
/// dropped like other packets to an uplink address.
pub(super) fn replies(network: &OverlayNetwork) -> impl Iterator<Item = String> {
    let subnets = subnet_ends(network).filter(|_| network.policy.host_access.is_some());
    subnets.map(|(net, ends)| format!("{} daddr {} ct direction reply accept", ip(&net), ends.host))
}

/// Builds two chains. The first accepts the host's direct connections to the endpoints that admit
/// it, and rejects all others. The second translates the host's address to the gateway's.
pub(super) fn chains(network: &OverlayNetwork, blocks: &[NatBlock]) -> [Chain; 2] {
    let mut check = Vec::new();
    let mut translate = Vec::new();
    for (subnet, AddressPair { host: host_end, network: network_end }) in subnet_ends(network) {
        let ip = ip(&subnet);
        let (_, open) = of_family(OPEN, host_end);
        let (_, local) = of_family(LOCAL, host_end);

        // Accept a connection from the host's end of the uplink to an endpoint that admits the
        // host. A connection to a VIP has been translated by DNAT, and so does not match.
        let host_to_open = format!("{ip} saddr {host_end} {ip} daddr @{open}");
        check.push(format!("ct status & dnat == 0 {host_to_open} accept"));

        // Do not translate the connections of the agent's PROXY-protocol relay, so that local and
        // remote backends see the same source. The relay connects to the network's end of the
        // uplink. That identifies it only if other clients connect to NAT addresses instead.
        let has_nat_addresses = blocks.iter().any(|block| block.via == network_end);
        let except_relay = if has_nat_addresses {
            format!("ct original {ip} daddr != {network_end} ")
        } else {
            String::new()
        };

        let gateway = subnet.addr();
        let from_host = format!("{ip} saddr {host_end} {ip} daddr @{local} iifname \"{UPLINK}\"");
        translate.push(format!("{from_host} {except_relay}snat {ip} to {gateway}"));
    }
    check.push("reject with icmpx type admin-prohibited".into());

    let hook = ["nat", "postrouting", "srcnat + 4"];
    [Chain::new(INET, CHECK, check), Chain::hooked(INET, "host-as-gateway", hook, translate)]
}

pub(super) fn sets() -> impl Iterator<Item = Declaration> {
    let sets = [LOCAL, OPEN].into_iter();
    sets.flat_map(|[v4, v6]| {
        [Declaration::set(v4, "type ipv4_addr"), Declaration::set(v6, "type ipv6_addr")]
    })
}

pub(super) fn elements(network: &OverlayNetwork, ports: &[&Port]) -> Elements {
    let mut elements = Elements::new();
    elements.extend(LOCAL.into_iter().chain(OPEN).map(|set| (set, Default::default())));
    let mut insert = |sets: [SetId; 2], ip: IpAddr| {
        elements.entry(of_family(sets, ip)).or_default().insert(vec![Field::Ip(ip)], Vec::new());
    };

    for &ip in ports.iter().flat_map(|port| &port.ips) {
        insert(LOCAL, ip);
        if network.policy.admits_host_to(ip) {
            insert(OPEN, ip);
        }
    }
    elements
}

fn of_family(sets: [SetId; 2], ip: IpAddr) -> SetId {
    sets[usize::from(ip.is_ipv6())]
}

const CHECK: &str = "host-access";
/// The addresses of all local endpoints. Only these may see the host as the gateway, because a
/// remote endpoint would reply to its own host's gateway.
const LOCAL: [SetId; 2] = [(INET, "host-local4"), (INET, "host-local6")];
/// The addresses that the host may connect to.
const OPEN: [SetId; 2] = [(INET, "host-open4"), (INET, "host-open6")];
