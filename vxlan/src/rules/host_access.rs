//! Lets the host connect to its own containers, and makes it appear there as the gateway.
//!
//! Apart from [`replies`], only the first packet of a connection meets these rules.

use std::net::IpAddr;

use weft_desired::AliasBlock;

use super::{INET, ip};
use crate::{
    AddressPair, OverlayNetwork, Port,
    sys::nft::{Chain, Declaration, Elements, Field, SetId},
    tables::uplink::{UPLINK, subnet_ends},
};

/// Builds the rules that select the packets which the uplink has addressed to the subnet itself. They
/// must precede the rule for published ports, because a VIP is translated too.
pub(super) fn selection(network: &OverlayNetwork) -> impl Iterator<Item = String> {
    let subnets = network.subnets().filter(|_| network.policy.has_host_access());
    subnets.map(|net| format!("ct original {} daddr {} goto {CHECK}", ip(&net), net.trunc()))
}

/// Builds the rules that exempt replies to the host from the ban on the uplinks' addresses.
pub(super) fn replies(network: &OverlayNetwork) -> impl Iterator<Item = String> {
    let subnets = subnet_ends(network).filter(|_| network.policy.has_host_access());
    subnets.map(|(net, ends)| format!("{} daddr {} ct direction reply accept", ip(&net), ends.host))
}

pub(super) fn chains(network: &OverlayNetwork, blocks: &[AliasBlock]) -> [Chain; 2] {
    let mut check = Vec::new();
    let mut translate = Vec::new();
    for (subnet, AddressPair { host, network: end }) in subnet_ends(network) {
        let ip = ip(&subnet);
        let gateway = subnet.addr();
        let from_host = |sets| format!("{ip} saddr {host} {ip} daddr @{}", of_family(sets, host).1);
        check.push(format!("ct status & dnat == 0 {} accept", from_host(OPEN)));

        // The PROXY-protocol relay uses no alias. Its backends trust one source, wherever they run.
        let has_aliases = blocks.iter().any(|block| block.via == end);
        let unrelayed = has_aliases.then(|| format!("ct original {ip} daddr != {end} "));
        let local = from_host(LOCAL);
        let unrelayed = unrelayed.unwrap_or_default();
        translate.push(format!("{local} iifname \"{UPLINK}\" {unrelayed}snat {ip} to {gateway}"));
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
    for &ip in ports.iter().flat_map(|port| &port.ips) {
        for sets in [LOCAL].into_iter().chain(network.policy.admits_host_to(ip).then_some(OPEN)) {
            let set = elements.entry(of_family(sets, ip)).or_default();
            set.insert(vec![Field::Ip(ip)], Vec::new());
        }
    }
    elements
}

fn of_family(sets: [SetId; 2], ip: IpAddr) -> SetId {
    sets[usize::from(ip.is_ipv6())]
}

const CHECK: &str = "host-access";
/// The addresses of all local endpoints. A remote one would reply to its own host's gateway.
const LOCAL: [SetId; 2] = [(INET, "host-local4"), (INET, "host-local6")];
/// The addresses that the host may connect to.
const OPEN: [SetId; 2] = [(INET, "host-open4"), (INET, "host-open6")];
