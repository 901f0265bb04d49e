//! Generates the static nftables rules of the load balancer. Services only change set elements,
//! never these rules.
//!
//! A *frontend* is a service's address, protocol and optional port. Its backends are spread over a
//! table of *slots*. For a new connection, the rules pick a slot by hash or at random, look up its
//! backend in a slot map, and apply DNAT. All frontends share the slot maps.
//!
//! Any change to the generated rules makes an upgrade and a rollback reload the tables, which may
//! refuse new connections for a moment. [`portable`](super::portable) has a second encoding of the
//! rules that use the slot maps, so change both together.

use std::collections::BTreeSet;

use weft_desired::Prefix;
use weft_model::{Family, MacAddr, Spread};

use super::{
    BRIDGE, INET, retired,
    set::{Data, Expiry, Key, SHARDS, Set},
    slots::Class,
};
use crate::{
    sys::nft::{Chain, Declaration, Ruleset},
    tables::ingress::{MASKED, MASKED_BITS, RETIRED, ROUTER_BIT, SAW_RST},
};

/// Returns the load balancer's ruleset, which does not depend on the configured services.
pub(crate) fn rules(gateway_mac: MacAddr, gateways: &BTreeSet<Prefix>, seed: u32) -> Ruleset {
    let mut chains = vec![refuse()];
    chains.extend(backend_selection(seed));
    chains.extend(translate(gateways));
    chains.extend([dispatch(), requests(), answers()]);
    chains.extend([retired::chain(), resets(gateways), lost_backends()]);
    chains.extend(redirect_replies(gateway_mac, gateways));
    Ruleset::new(Set::all().map(declaration).collect(), chains)
}

/// Builds the chain that rejects connections to a frontend without backends, so that clients fail
/// fast.
fn refuse() -> Chain {
    let rules =
        ["meta l4proto tcp reject with tcp reset", "reject with icmpx type port-unreachable"];
    Chain { table: INET, name: "refuse".into(), hook: None, rules: rules.map(String::from).into() }
}

/// Builds the chain that sends a connection's first packet to backend selection. The cost is one
/// set lookup, regardless of the number of services.
fn dispatch() -> Chain {
    let mut rules = Vec::new();
    for (ip, n) in FAMILIES {
        let address = format!("{ip} daddr . meta l4proto");
        rules.push(format!("{address} . th dport @port-connections{n} goto ports{n}"));
        rules.push(format!("{address} @address-connections{n} goto addresses{n}"));
    }
    Chain::hooked(INET, "prerouting", ["nat", "prerouting", "dstnat"], rules)
}

/// Builds the backend selection chains, which use slot maps shared by all frontends.
fn backend_selection(seed: u32) -> Vec<Chain> {
    let kinds = [
        ("ip", "ports4", "port-affinity4", "port-slots4", " . th dport"),
        ("ip6", "ports6", "port-affinity6", "port-slots6", " . th dport"),
        ("ip", "addresses4", "address-affinity4", "address-slots4", ""),
        ("ip6", "addresses6", "address-affinity6", "address-slots6", ""),
    ];

    let mut chains = Vec::new();
    for (ip, name, affinity_map, slot_map, port) in kinds {
        let frontend = format!("{ip} daddr . meta l4proto{port}");
        let selection = Selection { ip, name, affinity_map, slot_map, frontend, seed };
        chains.extend((0..SHARDS).map(|shard| selection.shard_chain(shard)));
        chains.push(selection.draw_chain());
        chains.push(selection.entry_chain());
    }
    chains
}

/// The backend selection for the frontends of one address family, either with or without a port.
struct Selection {
    /// `ip` or `ip6`.
    ip: &'static str,
    /// The name of the entry chain, from which the other chains' names derive.
    name: &'static str,
    affinity_map: &'static str,
    /// The name of the slot map, without the number of a shard.
    slot_map: &'static str,
    /// The expression that loads a packet's frontend as a map key.
    frontend: String,
    seed: u32,
}

impl Selection {
    /// Builds the entry chain. It sends a frontend with session affinity to its own chain, and all
    /// other frontends to the shared slot maps.
    fn entry_chain(&self) -> Chain {
        let Self { name, affinity_map, frontend, .. } = self;
        let rules = vec![
            format!("{frontend} vmap @{affinity_map}"),
            format!("jump draw-{name}"),
            // A lookup can miss if a transaction moves the frontend to another size class between
            // two rules, or (before Linux 6.17) commits during the lookup. Try once more.
            format!("jump draw-{name}"),
            "goto refuse".into(),
        ];
        Chain::new(INET, *name, rules)
    }

    /// Builds the chain that selects a shard of the slot map by a hash of the frontend.
    fn draw_chain(&self) -> Chain {
        let Self { name, frontend, seed, .. } = self;
        let shards: Vec<_> =
            (0..SHARDS).map(|shard| format!("{shard} : goto draw-{name}-{shard}")).collect();
        let hash = format!("jhash {frontend} mod {SHARDS} seed {seed:#x}");
        let rule = format!("{hash} vmap {{ {} }}", shards.join(", "));
        Chain::new(INET, format!("draw-{name}"), vec![rule])
    }

    /// Builds the chain that picks a slot in one shard, and translates the packet to its backend.
    ///
    /// The rules do not know the frontend's class: its table size and selection method. They try
    /// every class. Each class has its own range of slot numbers, so only the right one finds an
    /// entry.
    fn shard_chain(&self, shard: u8) -> Chain {
        let Self { ip, name, slot_map, frontend, seed, .. } = self;
        let rules = Class::all().map(|Class { spread, size, first }| {
            let slot = match spread {
                Spread::Hash => {
                    format!("jhash {ip} saddr . th sport mod {size} seed {seed:#x} offset {first}")
                }
                Spread::Random => format!("numgen random mod {size} offset {first}"),
            };
            format!("dnat {ip} to {frontend} . {slot} map @{slot_map}-{shard}")
        });
        Chain::new(INET, format!("draw-{name}-{shard}"), rules.collect())
    }
}

/// Builds the chain that picks out the packets of former backends' connections, and all RSTs.
fn lost_backends() -> Chain {
    let rules = vec![
        format!("ct mark & {:#x} == {RETIRED:#x} jump retired", ROUTER_BIT | RETIRED),
        "tcp flags & rst == rst ct status dnat goto resets".into(),
    ];
    Chain::hooked(INET, "lost", ["filter", "forward", "-20"], rules)
}

/// Builds the chain for the RSTs of translated connections.
///
/// It drops a backend's first RST in response to a SYN. The client retransmits a second later
/// (RFC 6298 §2.1) and reaches another backend if the first has been removed by then. A second RST is
/// forwarded. It is recognised by its acknowledgement number, because a retransmitted SYN has the
/// same sequence number.
fn resets(gateways: &BTreeSet<Prefix>) -> Chain {
    // An assured connection is established, so its RST is no response to a SYN. Mark it for the
    // sweep, which prolongs the entry if conntrack has not accepted the RST.
    let mut rules = vec![
        format!(
            "ct status assured ct mark & {ROUTER_BIT:#x} == 0 ct mark set ct mark | {SAW_RST:#x}"
        ),
        "ct status assured return".into(),
    ];

    // On a network with IPv4, each VIP has an IPv4 address too. Refuse its IPv6 clients at once,
    // because they try that address next, and many backends listen only on IPv4. The clients of
    // published ports are behind the uplink instead of the bridge.
    if gateways.iter().any(|gateway| gateway.ip.is_ipv4()) {
        rules.push("meta nfproto ipv6 oifname \"br0\" return".into());
    }

    let request = "tcp dport . tcp ackseq";
    rules.push(format!(
        "ct direction reply ct reply packets 1 {request} != @refused add @refused {{ {request} }} drop"
    ));
    Chain::new(INET, "resets", rules)
}

/// Builds the chains that SNAT clients to the gateway address: hairpin connections, and connections
/// through published ports that ask for masquerading. They run before the egress masquerade.
///
/// If the backend is remote, its host does the SNAT. This host asks for that by sending the frame
/// from a special variant of its router MAC address, which the ingress rules select by a mark.
fn translate(gateways: &BTreeSet<Prefix>) -> Vec<Chain> {
    let mut rules = Vec::new();
    let mut chains = Vec::new();
    for Prefix { ip: gateway, .. } in gateways {
        let (ip, n) = FAMILIES[usize::from(gateway.is_ipv6())];

        // A backend has connected to its own service, and was selected itself.
        rules.push(format!(
            "ct status dnat {ip} saddr . {ip} daddr @hairpins{n} snat {ip} to {gateway}"
        ));

        // Another host has forwarded an external client, and asks for SNAT.
        let by_router = format!("ct mark & {MASKED_BITS:#x} == {MASKED_BITS:#x}");
        rules.push(format!("iifname \"br0\" {by_router} snat {ip} to {gateway}"));

        // An external client has connected to a published port that needs SNAT. Use one rule for
        // each protocol, because nft cannot otherwise infer the type of the port before DNAT.
        let port = format!("ct original {ip} daddr . meta l4proto . ct original proto-dst");
        for protocol in ["tcp", "udp"] {
            rules.push(format!(
                "iifname \"up0\" meta l4proto {protocol} {port} @masked{n} goto mask{n}"
            ));
        }

        // Translate that client here if its backend is local. Otherwise mark the connection, so
        // that the backend's host is asked to do it.
        let mask = vec![
            format!("{ip} daddr @near{n} snat {ip} to {gateway}"),
            format!("ct mark set {MASKED:#x} meta mark set {MASKED:#x}"),
        ];
        chains.push(Chain::new(INET, format!("mask{n}"), mask));
    }
    chains.push(Chain::hooked(INET, "postrouting", ["nat", "postrouting", "90"], rules));
    chains
}

/// Builds the chain that counts client requests, before DNAT.
fn requests() -> Chain {
    // Skip replies first, because checking the conntrack direction is cheaper than a set lookup.
    let mut rules = vec!["ct direction reply return".into()];
    for (ip, n) in FAMILIES {
        let address = format!("{ip} daddr . meta l4proto");
        rules.push(format!("{address} . th dport @port-requests{n} return"));
        rules.push(format!("{address} @address-requests{n}"));
    }
    Chain::hooked(INET, "requests", ["filter", "prerouting", "mangle"], rules)
}

/// Builds the chain that counts replies to clients, after reverse NAT.
fn answers() -> Chain {
    let mut rules = vec!["ct direction original return".into()];
    for (ip, n) in FAMILIES {
        let address = format!("{ip} saddr . meta l4proto");
        rules.push(format!("{address} . th sport @port-answers{n} return"));
        rules.push(format!("{address} @address-answers{n}"));
    }
    Chain::hooked(INET, "answers", ["filter", "postrouting", "300"], rules)
}

/// Builds the bridge chains that redirect backend replies for local clients to the gateway. The
/// bridge would deliver them directly, but only the gateway can reverse the DNAT.
fn redirect_replies(gateway_mac: MacAddr, gateways: &BTreeSet<Prefix>) -> Vec<Chain> {
    let mut rules = vec![
        format!("ether daddr {gateway_mac} goto to-gateway"),
        // Skip the reply lookups unless the destination is in `@clients`. Every client of a service
        // is in that set, because it has sent a frame to the gateway.
        "ether daddr != @clients goto requests".into(),
    ];
    // Redirect the frames whose source is a backend's address and port.
    for (ip, n) in FAMILIES {
        let address = format!("{ip} saddr . meta l4proto");
        rules.push(format!("{address} . th sport @port-replies{n} goto lift"));
        rules.push(format!("{address} @address-replies{n} goto lift"));
    }
    // Redirect fragments by address alone, because only the first has ports and all must take the
    // same path.
    for (ip, n, fragment) in FRAGMENTS {
        rules.push(format!("{fragment} {ip} saddr . meta l4proto @fragments{n} goto lift"));
    }
    rules.push("goto requests".into());

    let hook = "type filter hook prerouting priority -200; policy accept;";
    let table = BRIDGE;
    // Record only local senders as clients. Frames from other hosts to the gateway are ingress
    // traffic.
    let record_client = vec![format!("{FROM_LOCAL_ENDPOINT} update @clients {{ ether saddr }}")];
    let mut chains =
        vec![lift(gateway_mac, gateways), Chain::new(table, "to-gateway", record_client)];
    chains.extend(redirect_requests());
    chains.push(Chain { table, name: "prerouting".into(), hook: Some(hook.into()), rules });
    chains
}

/// Builds the chain that redirects a frame, by rewriting its destination to the gateway's MAC
/// address.
fn lift(gateway_mac: MacAddr, gateways: &BTreeSet<Prefix>) -> Chain {
    let mut rules = Vec::new();
    // Leave alone the traffic that another container routes to or from outside the subnet. The
    // gateway does not know that route, and would send the outbound packets out of the host. The
    // inbound ones would lose that container's MAC address, by which policies recognise them.
    for subnet in gateways {
        let (ip, _) = FAMILIES[usize::from(subnet.ip.is_ipv6())];
        rules.push(format!("{ip} daddr != {subnet} accept"));
        rules.push(format!("{ip} saddr != {subnet} accept"));
    }

    rules.extend([
        // The sender expects no router on its own link, so a TTL of 1 must survive the extra hop.
        // A TTL of 2 would leave as 1, and the fast path recognises a routed packet by a change.
        "ip ttl 1 ip ttl set 3".into(),
        "ip6 hoplimit 1 ip6 hoplimit set 3".into(),
        format!("ether daddr set {gateway_mac} meta pkttype set host"),
    ]);
    Chain::new(BRIDGE, "lift", rules)
}

/// Builds the chains that redirect local endpoints' direct connections to a backend through the
/// gateway.
///
/// Otherwise conntrack could mistake their replies for those of a VIP connection from the same
/// source port. When conntrack sees both connections, it remaps the port of the later one.
fn redirect_requests() -> [Chain; 4] {
    let [v4, v6] = FRAGMENTS.map(|(ip, n, fragment)| {
        let address = format!("{ip} daddr . meta l4proto");
        vec![
            format!("{address} . th dport @port-replies{n} goto lift-request"),
            format!("{address} @address-replies{n} goto lift-request"),
            format!("{fragment} goto lift-request"),
        ]
    });

    // First check whether the destination is a backend at all, so that other traffic costs only one
    // set lookup.
    let to_backends = FAMILIES.map(|(ip, n)| {
        format!("{FROM_LOCAL_ENDPOINT} {ip} daddr . meta l4proto @fragments{n} goto requests{n}")
    });
    // Record the client, so that the replies also pass through the gateway.
    let record_client = vec!["update @clients { ether saddr }".into(), "goto lift".into()];

    let chain = |name, rules| Chain::new(BRIDGE, name, rules);
    [
        chain("lift-request", record_client),
        chain("requests4", v4),
        chain("requests6", v6),
        chain("requests", to_backends.into()),
    ]
}

fn declaration(set: Set) -> Declaration {
    let (ip, address) = match set.family {
        Family::V4 => ("ip", "ipv4_addr"),
        Family::V6 => ("ip6", "ipv6_addr"),
    };

    // nft has no type name for a slot number, so `typeof` borrows the type of `numgen`.
    let slot = "numgen random mod 2";
    let key = match set.key() {
        Key::AddressProtocolPort => format!("type {address} . inet_proto . inet_service"),
        Key::AddressProtocol => format!("type {address} . inet_proto"),
        Key::AddressAddress => format!("type {address} . {address}"),
        Key::Address => format!("type {address}"),
        Key::Mac => "type ether_addr".into(),
        Key::Request => "typeof tcp dport . tcp ackseq".into(),
        Key::AddressProtocolPortSlot => {
            format!("typeof {ip} daddr . meta l4proto . th dport . {slot} : {ip} daddr . th dport")
        }
        Key::AddressProtocolSlot => {
            format!("typeof {ip} daddr . meta l4proto . {slot} : {ip} daddr")
        }
    };
    let value = match set.data() {
        None | Some(Data::Slot) => "",
        Some(Data::Chain) => " : verdict",
    };

    let counter = if set.is_counted() { "\t\tcounter\n" } else { "" };
    // A set with an expiry is filled by the rules, so it also needs a size limit and these flags.
    let written = "\t\tsize 65536\n\t\tflags dynamic,timeout\n\t\ttimeout";
    let expiry = match set.expiry() {
        None => String::new(),
        Some(Expiry::Seconds(seconds)) => format!("{written} {seconds}s\n"),
        Some(Expiry::Days(days)) => format!("{written} {days}d\n\t\tgc-interval 1h\n"),
    };

    let definition = format!("\t\t{key}{value}\n{expiry}{counter}");
    Declaration {
        is_cleared: false,
        table: set.table(),
        name: set.to_string().into(),
        is_map: set.data().is_some(),
        definition,
    }
}

const FAMILIES: [(&str, u8); 2] = [("ip", 4), ("ip6", 6)];
/// The address families, each with an expression that matches any fragment, including the first.
const FRAGMENTS: [(&str, u8, &str); 2] =
    [("ip", 4, "ip frag-off & 0x3fff != 0"), ("ip6", 6, "exthdr frag exists")];
/// Matches frames from a local endpoint, as opposed to a tunnel device.
const FROM_LOCAL_ENDPOINT: &str = "iifname != { \"vx0\", \"tap0\" }";

/// Parses gateways that are written as `10.1.0.254/24`.
#[cfg(test)]
pub(super) fn test_gateways(gateways: &[&str]) -> BTreeSet<Prefix> {
    let parse = |text: &&str| {
        let (ip, len) = text.split_once('/').unwrap();
        Prefix { ip: ip.parse().unwrap(), len: len.parse().unwrap() }
    };
    gateways.iter().map(parse).collect()
}

#[cfg(test)]
mod tests {
    use weft_model::NetworkId;

    use super::*;

    fn base(gateways: &[&str]) -> Ruleset {
        rules(MacAddr::for_gateway(NetworkId::from([1; 16])), &test_gateways(gateways), 1)
    }

    #[test]
    fn base_ruleset_matches_snapshot() {
        insta::assert_snapshot!(base(&["10.1.0.254/24", "fd00:1::fe/64"]).script());
    }

    #[test]
    fn gateway_change_changes_rule_labels() {
        let labels = |gateways: &[&str]| {
            base(gateways).labels().into_values().flatten().collect::<BTreeSet<_>>()
        };
        let original = labels(&["10.1.0.254/24"]);
        let other_address = labels(&["10.1.0.253/24"]);
        let larger_subnet = labels(&["10.1.0.254/23"]);

        assert_eq!(original, labels(&["10.1.0.254/24"]));
        assert!(original.is_disjoint(&other_address));
        assert!(original.is_disjoint(&larger_subnet));
    }
}
