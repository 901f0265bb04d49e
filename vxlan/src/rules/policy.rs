//! Network policy rules, enforced as a packet leaves the bridge towards its destination endpoint.
//! They are installed only if a policy protects a local endpoint.

use std::{collections::BTreeSet, net::IpAddr};

use ipnet::IpNet;

use super::{BRIDGE_TABLE, rules};
use crate::{
    Connection, NetworkPolicy, OverlayNetwork, Port,
    sys::nft::{Chain, Declaration, Elements, Field, SetId},
};

/// The nftables syntax for one address family.
struct FamilySyntax {
    ip: &'static str,
    n: u8,
    /// The low 4 bytes of the source address, which are unique within the network. `nft` 1.0 limits
    /// the keys of dynamic sets to 16 bytes.
    source: &'static str,
    destination: &'static str,
    /// Matches for packets that cannot open a connection: non-first fragments, and ICMP other than
    /// echo requests.
    harmless: [&'static str; 2],
}

const FAMILIES: [FamilySyntax; 2] = [
    FamilySyntax {
        ip: "ip",
        n: 4,
        source: "ip saddr",
        destination: "ip daddr",
        harmless: ["ip frag-off & 0x1fff != 0", "icmp type != echo-request"],
    },
    FamilySyntax {
        ip: "ip6",
        n: 6,
        source: "@nh,160,32",
        destination: "@nh,288,32",
        harmless: ["frag frag-off != 0", "icmpv6 type != echo-request"],
    },
];

const GUARDED: [SetId; 2] = [(BRIDGE_TABLE, "guarded4"), (BRIDGE_TABLE, "guarded6")];
const GROUPS: [SetId; 2] = [(BRIDGE_TABLE, "groups4"), (BRIDGE_TABLE, "groups6")];
const ALLOWED: [SetId; 2] = [(BRIDGE_TABLE, "allowed4"), (BRIDGE_TABLE, "allowed6")];
const DENIED: [SetId; 2] = [(BRIDGE_TABLE, "denied4"), (BRIDGE_TABLE, "denied6")];
const DENIED_PORTS: [SetId; 2] = [(BRIDGE_TABLE, "denied-ports4"), (BRIDGE_TABLE, "denied-ports6")];
const GUARDED_MACS: SetId = (BRIDGE_TABLE, "guarded-macs");

/// The sets that count denied packets.
pub(crate) const COUNTED: [SetId; 4] = [DENIED[0], DENIED[1], DENIED_PORTS[0], DENIED_PORTS[1]];

pub(super) fn sets() -> Vec<Declaration> {
    let mut sets = vec![Declaration::set(GUARDED_MACS, "typeof ether daddr")];
    for (index, FamilySyntax { ip, source, destination, .. }) in FAMILIES.iter().enumerate() {
        let address = format!("typeof meta mark . {ip} daddr");
        let port = format!("{address} . meta l4proto . th dport");
        let answers = format!(
            "typeof {source} . {destination} . udp sport . udp dport\n\t\tflags dynamic,timeout\n\t\t\
             timeout {REPLY_TIMEOUT}\n\t\tsize {MAX_REPLY_FLOWS}"
        );
        sets.extend([
            Declaration::set(GUARDED[index], &format!("typeof {ip} daddr")),
            Declaration::map(GROUPS[index], &format!("typeof {ip} saddr : meta mark")),
            Declaration::set(ALLOWED[index], &port),
            Declaration::set(DENIED[index], &format!("{address}\n\t\tcounter")),
            Declaration::set(DENIED_PORTS[index], &format!("{port}\n\t\tcounter")),
            Declaration::set(ANSWERS[index], &answers),
        ]);
    }
    sets
}

/// Builds the policy chains. Policies do not apply to sources outside the network's subnets.
pub(super) fn chains(network: &OverlayNetwork) -> Vec<Chain> {
    let (mut entry, mut chains) = (Vec::new(), Vec::new());
    for FamilySyntax { ip, n, source, destination, harmless } in &FAMILIES {
        // Record a protected endpoint's outgoing UDP flows, so that the replies are allowed.
        let sent = format!("{source} . {destination} . udp sport . udp dport");
        let answer = format!("{destination} . {source} . udp dport . udp sport");
        entry.push(format!("{ip} saddr @guarded{n} update @answers{n} {{ {sent} }}"));
        let gateways = network.gateways.iter().filter(|prefix| prefix.ip.is_ipv4() == (*n == 4));
        for subnet in gateways.filter_map(|prefix| IpNet::new(prefix.ip, prefix.len).ok()) {
            let subnet = subnet.trunc();
            entry.push(format!("{ip} daddr @guarded{n} {ip} saddr {subnet} goto to-guarded{n}"));
        }
        let connection = format!("meta mark . {ip} daddr . meta l4proto . th dport");
        let checks = [
            "tcp flags & (syn | ack) != syn accept".to_owned(),
            format!("{} accept", harmless[0]),
            format!("{} accept", harmless[1]),
            format!("{answer} @answers{n} update @answers{n} {{ {answer} }} accept"),
            format!("meta mark set {}", NetworkPolicy::UNKNOWN),
            format!("meta mark set {ip} saddr map @groups{n}"),
            format!("{connection} @allowed{n} accept"),
            format!("{connection} @denied-ports{n} drop"),
            format!("meta mark . {ip} daddr @denied{n} drop"),
        ];
        let name = if *n == 4 { "to-guarded4" } else { "to-guarded6" };
        chains.push(Chain::new(BRIDGE_TABLE, name, checks.into()));
    }
    // Drop link-local traffic, because policies cannot refer to those addresses and they would
    // bypass the rules.
    entry.extend(rules([
        "ether daddr @guarded-macs ip6 saddr fe80::/10 ip6 saddr != fe80::1 meta l4proto != ipv6-icmp drop",
    ]));
    // Run after all other users of the packet mark, because these rules overwrite it.
    let hook = ["filter", "postrouting", "400"];
    chains.push(Chain::hooked(BRIDGE_TABLE, "connect", hook, entry));
    chains
}

pub(super) fn elements<'a>(
    policy: &NetworkPolicy,
    ports: impl Iterator<Item = &'a Port>,
) -> Elements {
    let all = [GUARDED, GROUPS, ALLOWED, DENIED, DENIED_PORTS].as_flattened().to_vec();
    let mut elements: Elements =
        all.into_iter().chain([GUARDED_MACS]).map(|set| (set, Default::default())).collect();
    let mut add = |set, key, value| drop(elements.entry(set).or_default().insert(key, value));
    let guarded: BTreeSet<IpAddr> = policy.guarded();
    for ip in &guarded {
        add(of(GUARDED, *ip), vec![Field::Ip(*ip)], Vec::new());
    }
    for port in ports.filter(|port| !port.ips.is_disjoint(&guarded)) {
        add(GUARDED_MACS, vec![Field::Mac(port.mac)], Vec::new());
    }
    for (ip, group) in &policy.groups {
        add(of(GROUPS, *ip), vec![Field::Ip(*ip)], vec![Field::Mark(*group)]);
    }
    for connection in &policy.allowed {
        add(of(ALLOWED, connection.to), key(connection), Vec::new());
    }
    for connection in policy.denied.keys() {
        add(denied_set(connection), key(connection), Vec::new());
    }
    elements
}

/// Returns the set that counts denied packets for `connection`.
pub(crate) fn denied_set(connection: &Connection) -> SetId {
    of(if connection.port.is_some() { DENIED_PORTS } else { DENIED }, connection.to)
}

/// Returns the key of `connection` in the allowed and denied sets.
pub(crate) fn key(connection: &Connection) -> Vec<Field> {
    let Connection { group, to, port } = *connection;
    let mut key = vec![Field::Mark(group), Field::Ip(to)];
    if let Some(port) = port {
        key.extend([Field::Protocol(port.protocol), Field::Port(port.port.get())]);
    }
    key
}

fn of(sets: [SetId; 2], ip: IpAddr) -> SetId {
    sets[usize::from(ip.is_ipv6())]
}

/// The dynamic sets of UDP flows that protected endpoints have sent.
const ANSWERS: [SetId; 2] = [(BRIDGE_TABLE, "answers4"), (BRIDGE_TABLE, "answers6")];
/// The timeout for UDP replies. Matches conntrack's timeout for UDP streams.
const REPLY_TIMEOUT: &str = "2m";
const MAX_REPLY_FLOWS: u32 = 65_536;
