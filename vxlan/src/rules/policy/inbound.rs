//! Policy rules for connections to local endpoints. They run as a packet leaves the bridge, after
//! any DNAT.

use std::{collections::BTreeSet, net::IpAddr};

use weft_model::CollectTree as _;

use super::{
    FAMILIES, LATER_FRAGMENT, PolicyRules, VerdictMaps, block_decisions, has_policies, look_up,
    udp, verdict,
};
use crate::{
    Connection, Decision, NetworkPolicy, OverlayNetwork, Port,
    rules::{BRIDGE_TABLE, ip, rules},
    sys::nft::{Chain, Declaration, Field, SetId},
    tables::vtep::device,
};

/// Adds the bridge chains that track UDP flows and, if the network has policies, check new
/// connections to local endpoints.
pub(super) fn add(ruleset: &mut PolicyRules, network: &OverlayNetwork, ports: &[&Port]) {
    let subnets: Vec<_> = network.subnets().map(|subnet| subnet.trunc()).collect();
    let is_checked = has_policies(network);
    let to_port = device(network.transport).map(|name| format!("oifname != \"{name}\" "));
    let to_port = to_port.unwrap_or_default();

    let mut entry = Vec::new();
    if is_checked {
        // Only the first packet of a TCP connection is checked.
        entry.push("tcp flags & (syn | ack) != syn accept".to_owned());
        // Block link-local connections to protected endpoints. Policies cannot name link-local
        // addresses, so such connections would bypass them.
        entry.extend(["saddr", "daddr"].map(|side| {
            let link_local = format!("ip6 {side} fe80::/10 ip6 saddr != fe80::1");
            format!("{link_local} ether daddr @{} jump link-local", GUARDED_MACS.1)
        }));
        let link_local = rules(["icmpv6 type != echo-request return", "drop"]);
        ruleset.chains.push(Chain::new(BRIDGE_TABLE, "link-local", link_local));
        ruleset.chains.extend([0, 1].map(check));
        verdict::add(ruleset, BRIDGE_TABLE, &network.policy);
        add_sets(ruleset, &network.policy, ports);
    }

    let mut tracked = Vec::new();
    for subnet in subnets {
        let ip = ip(&subnet);
        let family = usize::from(subnet.addr().is_ipv6());
        // Build the nftables match for packets that are delivered to a local endpoint.
        let mut delivered = to_port.clone();
        if is_checked {
            delivered += &format!("{ip} daddr @{} ", LOCAL[family].1);
            // Policies do not apply to sources outside the network's subnets.
            entry.push(format!("{ip} saddr {subnet} {delivered}jump {}", CHECK[family]));
        }
        let track = udp::track(family, &delivered, is_checked.then_some(GUARDED[family]));
        let internal = format!("{ip} saddr {subnet} {ip} daddr {subnet}");
        tracked.push(format!("{internal} goto {}", track.name));
        ruleset.chains.push(track);
    }
    ruleset.sets.extend(udp::sets(is_checked));
    ruleset.chains.push(Chain::new(BRIDGE_TABLE, "track-udp", tracked));
    entry.push("meta l4proto udp goto track-udp".to_owned());

    // Run after all other users of the packet mark, because these rules overwrite it.
    let hook = ["filter", "postrouting", "400"];
    ruleset.chains.push(Chain::hooked(BRIDGE_TABLE, "connect", hook, entry));
}

/// Builds the chain that drops a denied packet and returns for all others.
fn check(family: usize) -> Chain {
    let (ip, _) = FAMILIES[family];
    // Later fragments and ICMP other than echo requests cannot open a connection.
    let harmless =
        [LATER_FRAGMENT[family].to_owned(), format!("{} type != echo-request", ICMP[family])];
    let passed = harmless.into_iter().chain(udp::established(family));
    let mut rules: Vec<_> = passed.map(|condition| format!("{condition} return")).collect();
    rules.extend([
        format!("meta mark set {}", NetworkPolicy::UNKNOWN),
        format!("meta mark set {ip} saddr map @{}", GROUPS[family].1),
        format!("meta mark {} return", NetworkPolicy::GATEWAY),
    ]);
    rules.extend(look_up(|group| format!("{group} . {ip} daddr"), VERDICTS[family]));
    Chain::new(BRIDGE_TABLE, CHECK[family], rules)
}

/// Declares and fills the sets and maps in which the inbound chains look up a connection.
fn add_sets(ruleset: &mut PolicyRules, policy: &NetworkPolicy, ports: &[&Port]) {
    ruleset.declare(Declaration::set, GUARDED_MACS, "ether_addr");
    for (family, (_, address)) in FAMILIES.into_iter().enumerate() {
        ruleset.declare(Declaration::set, LOCAL[family], address);
        ruleset.declare(Declaration::set, GUARDED[family], address);
        ruleset.declare(Declaration::map, GROUPS[family], &format!("{address} : mark"));
        ruleset.declare_verdicts(VERDICTS[family], &format!("mark . {address}"));
    }

    let marks = block_decisions(policy)
        .into_iter()
        .map(|(verdict, by)| verdict::mark(&Decision { verdict, policy: by.cloned() }));
    ruleset.add_marking_chains(BRIDGE_TABLE, marks.collect_tree());

    let family = |ip: IpAddr| usize::from(ip.is_ipv6());
    let mut local: BTreeSet<IpAddr> =
        ports.iter().flat_map(|port| &port.ips).copied().collect_tree();
    for (Connection { group, to, port }, decision) in policy.decisions() {
        local.insert(to);
        let key = (Field::Mark(group), Field::Ip(to), port);
        ruleset.insert_verdict(VERDICTS[family(to)], key, verdict::mark(&decision));
    }

    let guarded = policy.guarded();
    for (sets, ips) in [(LOCAL, &local), (GUARDED, &guarded)] {
        for ip in ips {
            ruleset.insert(sets[family(*ip)], vec![Field::Ip(*ip)], None);
        }
    }
    for port in ports.iter().filter(|port| !port.ips.is_disjoint(&guarded)) {
        ruleset.insert(GUARDED_MACS, vec![Field::Mac(port.mac)], None);
    }

    for (ip, group) in &policy.groups {
        ruleset.insert(GROUPS[family(*ip)], vec![Field::Ip(*ip)], Some(Field::Mark(*group)));
    }
}

const CHECK: [&str; 2] = ["check4", "check6"];
const ICMP: [&str; 2] = ["icmp", "icmpv6"];

/// The addresses of all local endpoints.
const LOCAL: [SetId; 2] = [(BRIDGE_TABLE, "local4"), (BRIDGE_TABLE, "local6")];
/// The addresses of the local endpoints that deny some connections.
const GUARDED: [SetId; 2] = [(BRIDGE_TABLE, "guarded4"), (BRIDGE_TABLE, "guarded6")];
const GUARDED_MACS: SetId = (BRIDGE_TABLE, "guarded-macs");
const GROUPS: [SetId; 2] = [(BRIDGE_TABLE, "groups4"), (BRIDGE_TABLE, "groups6")];
const VERDICTS: [VerdictMaps; 2] = [
    [
        (BRIDGE_TABLE, "port-verdicts4"),
        (BRIDGE_TABLE, "block-verdicts4"),
        (BRIDGE_TABLE, "verdicts4"),
    ],
    [
        (BRIDGE_TABLE, "port-verdicts6"),
        (BRIDGE_TABLE, "block-verdicts6"),
        (BRIDGE_TABLE, "verdicts6"),
    ],
];
