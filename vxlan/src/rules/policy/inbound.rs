//! Policy rules for connections to local endpoints. They run as a packet leaves the bridge, after
//! any DNAT.
//!
//! The rules map the source address to its *group*: the number shared by all endpoints to which the
//! same policies apply. They then look up the verdict for that group, destination and port. Arrays
//! that are indexed by `family` have IPv4 first and IPv6 second.

use std::{collections::BTreeSet, net::IpAddr};

use weft_model::CollectTree as _;

use super::{
    FAMILIES, LATER_FRAGMENT, PolicyRules, VerdictMaps, block_decisions, forwarded, has_policies,
    look_up, udp, verdict,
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
    if has_forwarders(network) {
        forwarded::add_macs(ruleset, network, ports);
    }

    let mut entry = Vec::new();
    if has_policies(network) {
        add_check_chains(ruleset, network, ports);
        entry = select_new_connections(network);
    }

    // Track UDP after the checks, so that only a permitted datagram starts a flow.
    add_udp_tracking(ruleset, network);
    entry.push("meta l4proto udp goto track-udp".to_owned());

    // Run after all other users of the packet mark, because these rules overwrite it.
    let hook = ["filter", "postrouting", "400"];
    ruleset.chains.push(Chain::hooked(BRIDGE_TABLE, "connect", hook, entry));
}

/// Builds the rules that send each packet which may open a connection to the chain that checks it.
fn select_new_connections(network: &OverlayNetwork) -> Vec<String> {
    // Only the first packet of a TCP connection is checked.
    let mut rules = vec!["tcp flags & (syn | ack) != syn accept".to_owned()];

    // Block link-local connections to protected endpoints, unless they come from the gateway.
    // Policies cannot name link-local addresses, so such connections would bypass them.
    let (_, guarded_macs) = GUARDED_MACS;
    for side in ["saddr", "daddr"] {
        let link_local = format!("ip6 {side} fe80::/10 ip6 saddr != fe80::1");
        rules.push(format!("{link_local} ether daddr @{guarded_macs} jump link-local"));
    }

    // Policies apply only to sources inside the network's subnets.
    for subnet in network.subnets().map(|subnet| subnet.trunc()) {
        let ip = ip(&subnet);
        let family = usize::from(subnet.addr().is_ipv6());
        let delivered = to_local_endpoint(network, family);
        rules.push(format!("{ip} saddr {subnet} {delivered}jump {}", CHECK[family]));

        if has_forwarders(network) {
            let routed = forwarded::selection(family, LOCAL[family]);
            rules.push(format!("{ip} saddr {subnet} {routed} jump {}", CHECK_FORWARDED[family]));
        }
    }
    rules
}

/// Adds the chains to which [`select_new_connections`] leads, and their sets.
fn add_check_chains(ruleset: &mut PolicyRules, network: &OverlayNetwork, ports: &[&Port]) {
    // Between link-local addresses, pass only the ICMPv6 messages that are not pings.
    let link_local = rules(["icmpv6 type != echo-request return", "drop"]);
    ruleset.chains.push(Chain::new(BRIDGE_TABLE, "link-local", link_local));

    for (family, (ip, _)) in FAMILIES.into_iter().enumerate() {
        let rules = check(family, &format!("{ip} daddr"), VERDICTS[family]);
        ruleset.chains.push(Chain::new(BRIDGE_TABLE, CHECK[family], rules));
    }

    let policy = &network.policy;
    let mut diversions = Vec::new();
    if has_forwarders(network) {
        for (family, name) in CHECK_FORWARDED.into_iter().enumerate() {
            let rules = check(family, "ether daddr", forwarded::VERDICTS);
            ruleset.chains.push(Chain::new(BRIDGE_TABLE, name, rules));
        }
        forwarded::add_verdicts(ruleset, network, ports);
        if policy.record {
            diversions = forwarded::add_recording(ruleset, LOCAL);
        }
    }

    verdict::add(ruleset, BRIDGE_TABLE, policy, diversions);
    add_sets(ruleset, policy, ports);
}

fn has_forwarders(network: &OverlayNetwork) -> bool {
    !network.forwarders.is_empty()
}

/// Adds the `track-udp` chain, which records the UDP flows within each of the network's subnets, and
/// those that a forwarder routes into them.
fn add_udp_tracking(ruleset: &mut PolicyRules, network: &OverlayNetwork) {
    let is_checked = has_policies(network);
    let mut dispatch = Vec::new();
    for subnet in network.subnets().map(|subnet| subnet.trunc()) {
        let ip = ip(&subnet);
        let family = usize::from(subnet.addr().is_ipv6());
        let delivered = to_local_endpoint(network, family);
        let track = udp::track(family, &delivered, is_checked.then_some(GUARDED[family]));
        dispatch.push(format!("{ip} saddr {subnet} {ip} daddr {subnet} goto {}", track.name));
        ruleset.chains.push(track);

        if has_forwarders(network) {
            let (_, forwarders) = forwarded::MACS;
            let track = udp::track_forwarded(family, is_checked);
            let routed_in = format!("ether saddr @{forwarders} {ip} daddr {subnet}");
            dispatch.push(format!("{routed_in} goto {}", track.name));
            ruleset.chains.push(track);
        }
    }
    ruleset.sets.extend(udp::sets(is_checked));
    ruleset.chains.push(Chain::new(BRIDGE_TABLE, "track-udp", dispatch));
}

/// Returns the match for packets that the bridge delivers to a local endpoint, and not to another
/// host. The text is empty or ends with a space.
fn to_local_endpoint(network: &OverlayNetwork, family: usize) -> String {
    let mut condition = String::new();
    if let Some(tunnel_device) = device(network.transport) {
        condition += &format!("oifname != \"{tunnel_device}\" ");
    }
    // The set of local addresses exists only on a network with policies.
    if has_policies(network) {
        let (ip, _) = FAMILIES[family];
        let (_, local) = LOCAL[family];
        condition += &format!("{ip} daddr @{local} ");
    }
    condition
}

/// Builds the rules that drop a denied packet and return for all others. `destination` is the
/// packet field by which `verdicts` identify the endpoint.
fn check(family: usize, destination: &str, verdicts: VerdictMaps) -> Vec<String> {
    let (ip, _) = FAMILIES[family];
    // Later fragments and ICMP other than echo requests cannot open a connection.
    let harmless =
        [LATER_FRAGMENT[family].to_owned(), format!("{} type != echo-request", ICMP[family])];
    let passed = harmless.into_iter().chain(udp::established(family));
    let mut rules: Vec<_> = passed.map(|condition| format!("{condition} return")).collect();

    // Store the source's group in the packet mark. The gateway's group is exempt from policies.
    rules.extend([
        format!("meta mark set {}", NetworkPolicy::UNKNOWN),
        format!("meta mark set {ip} saddr map @{}", GROUPS[family].1),
        format!("meta mark {} return", NetworkPolicy::GATEWAY),
    ]);
    rules.extend(look_up(|group| format!("{group} . {destination}"), verdicts));
    rules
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

    // An entry for a block of ports cannot hold a verdict's mark. It leads to a chain that sets it.
    let marks = block_decisions(policy)
        .into_iter()
        .map(|(verdict, by)| verdict::mark(&Decision { verdict, policy: by.cloned() }));
    ruleset.add_marking_chains(BRIDGE_TABLE, marks.collect_tree());

    // Add the verdicts. An address that has one counts as local, even before it has a port.
    let family = |ip: IpAddr| usize::from(ip.is_ipv6());
    let mut local: BTreeSet<IpAddr> =
        ports.iter().flat_map(|port| &port.ips).copied().collect_tree();
    for (Connection { group, to, port }, decision) in policy.decisions() {
        local.insert(to);
        let key = (Field::Mark(group), Field::Ip(to), port);
        ruleset.insert_verdict(VERDICTS[family(to)], key, verdict::mark(&decision));
    }

    // List the local endpoints, and those among them that deny some connections.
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
const CHECK_FORWARDED: [&str; 2] = ["check-forwarded4", "check-forwarded6"];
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
