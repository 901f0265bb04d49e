//! Who may connect to whom within a network, judged where a packet leaves the bridge by the port of the
//! endpoint that it is for. Where no endpoint of this host is guarded there is none of this.

use std::{collections::BTreeSet, net::IpAddr};

use ipnet::IpNet;

use super::{BRIDGE_TABLE, rules};
use crate::{
    Connection, NetworkPolicy, OverlayNetwork, Port,
    sys::nft::{Chain, Declaration, Elements, Field, SetId},
};

/// How packets of one family are written in rules.
struct Words {
    ip: &'static str,
    n: u8,
    /// What tells addresses of the network apart, in 4 bytes: `nft` 1.0 keeps no more than 16 bytes of
    /// what packets add to a set.
    source: &'static str,
    destination: &'static str,
    /// A packet that asks for no answer, or is not the first of its fragments.
    harmless: [&'static str; 2],
}

const FAMILIES: [Words; 2] = [
    Words {
        ip: "ip",
        n: 4,
        source: "ip saddr",
        destination: "ip daddr",
        harmless: ["ip frag-off & 0x1fff != 0", "icmp type != echo-request"],
    },
    Words {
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

/// The sets that count what is refused.
pub(crate) const COUNTED: [SetId; 4] = [DENIED[0], DENIED[1], DENIED_PORTS[0], DENIED_PORTS[1]];

pub(super) fn sets() -> Vec<Declaration> {
    let mut sets = vec![Declaration::set(GUARDED_MACS, "typeof ether daddr")];
    for (index, Words { ip, source, destination, .. }) in FAMILIES.iter().enumerate() {
        let address = format!("typeof meta mark . {ip} daddr");
        let port = format!("{address} . meta l4proto . th dport");
        let answers = format!(
            "typeof {source} . {destination} . udp sport . udp dport\n\t\tflags dynamic,timeout\n\t\t\
             timeout {ANSWERS_LAST}\n\t\tsize {MOST_ANSWERS}"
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

/// What is not in the network's subnets comes from outside, and no policy is about it.
pub(super) fn chains(network: &OverlayNetwork) -> Vec<Chain> {
    let (mut entry, mut chains) = (Vec::new(), Vec::new());
    for Words { ip, n, source, destination, harmless } in &FAMILIES {
        // A guarded endpoint gets the answers to what it has asked.
        let sent = format!("{source} . {destination} . udp sport . udp dport");
        let answer = format!("{destination} . {source} . udp dport . udp sport");
        entry.push(format!("{ip} saddr @guarded{n} update @answers{n} {{ {sent} }}"));
        let gateways = network.gateways.iter().filter(|prefix| prefix.ip.is_ipv4() == (*n == 4));
        for subnet in gateways.filter_map(|prefix| IpNet::new(prefix.ip, prefix.len).ok()) {
            let subnet = subnet.trunc();
            entry.push(format!("{ip} daddr @guarded{n} {ip} saddr {subnet} goto to-guarded{n}"));
        }
        let connection = format!("meta mark . {ip} daddr . meta l4proto . th dport");
        let judge = [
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
        chains.push(Chain::new(BRIDGE_TABLE, name, judge.into()));
    }
    // Every sandbox has an address that nobody has given it, and no policy can name.
    entry.extend(rules([
        "ether daddr @guarded-macs ip6 saddr fe80::/10 ip6 saddr != fe80::1 meta l4proto != ipv6-icmp drop",
    ]));
    // Behind everything else that reads the mark.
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

/// Where a refused connection is counted.
pub(crate) fn denied_set(connection: &Connection) -> SetId {
    of(if connection.port.is_some() { DENIED_PORTS } else { DENIED }, connection.to)
}

/// Its key there.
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

/// What guarded endpoints have sent by UDP: filled by packets.
const ANSWERS: [SetId; 2] = [(BRIDGE_TABLE, "answers4"), (BRIDGE_TABLE, "answers6")];
/// As long as connection tracking keeps a stream of UDP.
const ANSWERS_LAST: &str = "2m";
const MOST_ANSWERS: u32 = 65_536;
