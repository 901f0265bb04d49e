//! The host's `inet weft-publish` table, which DNATs published ports to their networks.

use std::{collections::BTreeMap, net::SocketAddr};

use ipnet::IpNet;
use weft_desired::HostPort;
use weft_model::{CollectTree as _, Family, Protocol};

use super::{
    Ports, TABLE,
    allow_from::{self, Containers, Restrictions},
};
use crate::{
    EXPOSED_PREFIX,
    sys::nft::{
        ActualRules, Chain, Declaration, Elements, Field, Ruleset, SetId, family_names,
        protocol_of, split_address,
    },
    tables::uplink::HOST_PREFIX,
};

/// The subnets of the networks that published ports forward to, by uplink name.
pub(crate) type Ranges = BTreeMap<String, Vec<IpNet>>;

/// Builds the table's rules, without map elements.
///
/// DNAT applies only to this host's own addresses. Otherwise a port published on another address
/// would hijack traffic to that address. External packets to loopback addresses are exempt, because
/// the kernel checks for martians only after DNAT.
///
/// Three kinds of traffic are masqueraded so that replies return through the host: connections from
/// the host itself, connections from one uplink to the same or another uplink, and external clients
/// whose address lies in the target network's subnet.
pub(super) fn rules(
    ports: &Ports,
    ranges: &Ranges,
    restrictions: &Restrictions,
    containers: &Containers,
) -> Ruleset {
    let jump = "jump published".to_owned();
    let prerouting = vec![
        "ip daddr 127.0.0.0/8 accept".into(),
        "ip6 daddr ::1 accept".into(),
        // For packets from an exposed network, apply DNAT only if they go to the host's address on
        // that network, because policies check only that address.
        format!("iifname \"{EXPOSED_PREFIX}*\" fib daddr . iif type != local accept"),
        jump.clone(),
    ];

    let mut published = Vec::new();
    if !restrictions.is_empty() {
        published.push(format!("jump {}", allow_from::CHAIN));
    }
    published.extend(dnat_rules());

    let mut postrouting = masquerade_rules(ranges);
    postrouting.extend(allow_from::reply_rules(restrictions, ports));

    let mut chains = Vec::from(allow_from::chains(restrictions, containers));
    chains.extend([
        Chain::new(TABLE, "published", published),
        Chain::hooked(TABLE, "prerouting", ["nat", "prerouting", "dstnat - 5"], prerouting),
        Chain::hooked(TABLE, "output", ["nat", "output", "-105"], vec![jump]),
        Chain::hooked(TABLE, "postrouting", ["nat", "postrouting", "srcnat - 5"], postrouting),
    ]);
    Ruleset::new(dnat_maps().into(), chains).with_extra_script(USER)
}

/// The table for users' own rules. weft creates it if it is missing and never modifies it.
///
/// Users could create their own tables, but this one already has the right priorities relative to
/// weft's chains.
const USER: &str = "\
table inet weft-user {
	chain prerouting {
		type filter hook prerouting priority -160; policy accept;
	}
	chain forward {
		type filter hook forward priority -10; policy accept;
	}
}
";

fn dnat_maps() -> [Declaration; 6] {
    SETS.map(|(set, family, bound)| {
        let (_, nfproto) = family_names(family);
        let ip = &format!("{nfproto}_addr");
        let first = if bound.is_some() { ip } else { "inet_proto" };
        Declaration::map(set, &format!("type {first} . inet_service : {ip} . inet_service"))
    })
}

fn dnat_rules() -> [String; 6] {
    SETS.map(|((_, map), family, bound)| {
        let (ip, nfproto) = family_names(family);
        let (protocols, key) = match bound {
            Some(protocol) => (protocol.to_string(), format!("{ip} daddr . {protocol} dport")),
            None => ("{ tcp, udp }".to_owned(), "meta l4proto . th dport".to_owned()),
        };
        format!(
            "meta nfproto {nfproto} meta l4proto {protocols} fib daddr type local \
             dnat {ip} addr . port to {key} map @{map}"
        )
    })
}

fn masquerade_rules(ranges: &Ranges) -> Vec<String> {
    let mut rules = vec![
        format!("oifname \"{HOST_PREFIX}*\" ct status dnat fib saddr type local masquerade"),
        format!("iifname \"{HOST_PREFIX}*\" oifname \"{HOST_PREFIX}*\" ct status dnat masquerade"),
    ];
    for (uplink, subnets) in ranges {
        for subnet in subnets {
            let ip = if subnet.addr().is_ipv4() { "ip" } else { "ip6" };
            rules.push(format!(
                "oifname \"{uplink}\" ct status dnat {ip} saddr {subnet} masquerade"
            ));
        }
    }
    rules
}

/// Returns the map elements that forward `ports`.
pub(super) fn elements(ports: &Ports) -> Elements {
    let mut elements: Elements =
        SETS.iter().map(|(set, ..)| (*set, BTreeMap::new())).collect_tree();
    for (port, to) in ports {
        let HostPort { ip, family, protocol, port } = *port;
        let key = vec![ip.map_or(Field::Protocol(protocol), Field::Ip), Field::Port(port)];
        let value = vec![Field::Ip(to.ip()), Field::Port(to.port())];
        elements.entry(set(family, ip.and(Some(protocol)))).or_default().insert(key, value);
    }
    elements
}

/// Decodes the port mappings that are installed in the kernel.
pub(super) fn ports(held: &ActualRules) -> Ports {
    let mut ports = Ports::new();
    for ((table, name), family, bound) in SETS {
        let contents = held.elements.get(&(table, name.to_owned())).into_iter().flatten();
        ports.extend(contents.filter_map(|(key, value)| decode(family, bound, key, value.data())));
    }
    ports
}

/// Decodes an element of a DNAT map. `bound` is the protocol of an address-specific map, whose keys
/// start with the host address. The other maps' keys start with the protocol. Each field is padded
/// to four bytes.
fn decode(
    family: Family,
    bound: Option<Protocol>,
    key: &[u8],
    value: &[u8],
) -> Option<(HostPort, SocketAddr)> {
    let (ip, protocol, rest) = match bound {
        Some(protocol) => {
            split_address(family, key).map(|(ip, rest)| (Some(ip), protocol, rest))?
        }
        None => (None, protocol_of(*key.first()?)?, key.get(4..)?),
    };

    // Skip a key with another layout, such as the longer ones that release 0.1.0 left in the kernel.
    let &[high, low, _, _] = rest else { return None };
    let port = HostPort { ip, family, protocol, port: u16::from_be_bytes([high, low]) };
    let (to, rest) = split_address(family, value)?;
    Some((port, SocketAddr::new(to, u16::from_be_bytes(*rest.first_chunk()?))))
}

fn set(family: Family, bound: Option<Protocol>) -> SetId {
    let found = SETS.iter().find(|(_, of, to)| (*of, *to) == (family, bound));
    found.map(|(set, ..)| *set).expect("SETS covers every family and binding")
}

/// The DNAT maps, each with its family and, if it matches a specific host address, its protocol.
/// Address-specific maps are checked first. The protocol is not part of their keys, because `nft`
/// 0.9.8 cannot declare a map whose key has more fields than its value.
const SETS: [(SetId, Family, Option<Protocol>); 6] = [
    ((TABLE, "bound4"), Family::V4, Some(Protocol::Tcp)),
    ((TABLE, "bound6"), Family::V6, Some(Protocol::Tcp)),
    ((TABLE, "bound-udp4"), Family::V4, Some(Protocol::Udp)),
    ((TABLE, "bound-udp6"), Family::V6, Some(Protocol::Udp)),
    ((TABLE, "any4"), Family::V4, None),
    ((TABLE, "any6"), Family::V6, None),
];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sys::nft::bytes;

    #[test]
    fn map_elements_round_trip() {
        let port = |ip: Option<&str>, family| HostPort {
            ip: ip.map(|ip| ip.parse().unwrap()),
            family,
            protocol: Protocol::Udp,
            port: 80,
        };
        let ports: Ports = [
            (port(None, Family::V4), "169.254.192.1:4711".parse().unwrap()),
            (port(None, Family::V6), "[fd77::1]:4711".parse().unwrap()),
            (port(Some("127.0.0.1"), Family::V4), "169.254.192.1:4712".parse().unwrap()),
            (port(Some("2001:db8::1"), Family::V6), "[fd77::1]:4712".parse().unwrap()),
        ]
        .into();
        let elements = elements(&ports);
        assert!(elements.values().all(|set| set.len() <= 1), "{elements:?}");
        let mut found = Ports::new();
        for (id, family, bound) in SETS {
            for (key, value) in &elements[&id] {
                found.extend(decode(family, bound, &bytes(key), &bytes(value)));
            }
        }
        assert_eq!(found, ports);
    }
}
