//! The firewall rules of the host's namespace.
//!
//! They protect the tunnels between hosts, isolate the networks from each other, and masquerade
//! egress. Each network reaches the host through an *uplink*, a veth pair whose host end is named
//! with `HOST_PREFIX`. The host sees its containers under *NAT addresses*. If the host itself joins
//! a network, that interface is named with `EXPOSED_PREFIX`.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use weft_desired::EgressSources;
use weft_model::{CollectTree as _, NetworkId, Vni, VtepAddr};

use super::{INET, ip, rules};
use crate::{
    EXPOSED_PREFIX, HostRules,
    sys::nft::{Chain, Declaration, Elements, Field, Ruleset, Side, Table, in_range},
    tables::uplink::{HOST_PREFIX, host_name},
};

/// The properties of the host that its rules depend on.
///
/// Interfaces are identified by name. `nft` lists an index as a name too, but cannot load such a
/// listing while the interface does not exist, so a saved ruleset would fail at boot.
#[derive(Clone, Debug, Default)]
pub(crate) struct HostState {
    /// The egress interface towards each peer, where known.
    pub(crate) towards: BTreeMap<VtepAddr, String>,
    /// All interfaces that do not connect to local workloads.
    pub(crate) underlay: BTreeSet<String>,
    /// Whether another firewall needs conntrack to see VXLAN packets.
    pub(crate) tracks_tunnels: bool,
    /// Whether firewalld is running. If so, extra rules are needed, because weft's firewalld policy
    /// accepts packets from NAT addresses on any interface.
    pub(crate) has_firewalld: bool,
    pub(crate) forwarding: Confinement,
    pub(crate) egress_sources: EgressSources,
}

/// Returns the host's ruleset and its set elements.
///
/// VXLAN packets for `vnis` are accepted only from current peers and only on underlay interfaces. A
/// local workload that spoofs a peer's address arrives on another interface and is dropped. One set
/// lookup accepts packets that arrive on the egress interface towards their sender. Other packets
/// are checked rule by rule, because routing may be asymmetric. Other VNIs on the same port are
/// left alone, because they may belong to other software.
///
/// A VXLAN packet is forwarded to a peer only if it comes from another peer, as on a VPN hub. That
/// holds for every VNI, because the peer may use VNIs that this host does not. A masqueraded
/// container packet would otherwise appear to come from this host.
///
/// Encrypted packets need none of these checks, because the tunnel authenticates each packet.
pub(crate) fn of_host(
    host: &HostRules,
    vnis: &BTreeSet<Vni>,
    state: &HostState,
) -> (Ruleset, Elements) {
    let mut chains = Vec::new();
    let mut sets = Vec::new();
    let mut elements = Elements::new();
    let mut inspect = Vec::new();
    if !host.local.is_empty() {
        sets = tunnel_sets();
        elements = tunnel_elements(host, vnis, state);
        inspect = tunnel_rules(host, state.tracks_tunnels, &mut chains);
    }

    // Uplinks enable `route_localnet` for local clients of published ports, so drop loopback
    // addresses that arrive from a network. These rules follow the tunnel lookups, because matching
    // an interface name is slow.
    let at = if inspect.is_empty() { 0 } else { TUNNEL_LOOKUPS };
    inspect.splice(
        at..at,
        ["saddr", "daddr"]
            .map(|side| format!("ip {side} 127.0.0.0/8 iifname \"{HOST_PREFIX}*\" counter drop")),
    );
    chains.push(Chain::new(INET, "inspect", inspect));
    let hook = ["filter", "prerouting", "raw"];
    chains.push(Chain::hooked(INET, "prerouting", hook, preselection(host)));
    chains.extend(forward_chains(host, state));

    chains.push(postrouting_chain(host, state));

    (Ruleset::new(sets, chains), elements)
}

/// Builds the chain that translates egress to its network's configured source, or masquerades it.
fn postrouting_chain(host: &HostRules, state: &HostState) -> Chain {
    let mut postrouting: Vec<_> = state.egress_sources.iter().map(source_rule).collect();

    let pools = &host.uplink_pools;
    let from_uplink = format!("iifname \"{HOST_PREFIX}*\" ");
    for pool in pools.all() {
        // Masquerade a NAT address only if it comes from an uplink, because other machines on the
        // LAN may use the same addresses.
        let from = if pools.nat_ranges.contains(&pool) { from_uplink.as_str() } else { "" };
        postrouting.push(format!(
            "{} saddr {pool} {from}oifname != \"{HOST_PREFIX}*\" masquerade",
            ip(&pool)
        ));
    }
    Chain::hooked(INET, "postrouting", ["nat", "postrouting", "srcnat"], postrouting)
}

/// Returns the rules that send a packet to the `inspect` chain. They must match every packet that a
/// rule there drops or exempts from conntrack, and may match others.
///
/// Every packet that the host receives passes these rules. To keep them cheap, they do not check
/// the protocol, just like [`in_range`].
fn preselection(host: &HostRules) -> Vec<String> {
    let mut tests = Vec::new();
    if !host.local.is_empty() {
        tests.push(format!("th dport {}", host.vxlan_port));
        // Match the encrypted tunnel's destination ports by their high byte.
        let high_bytes: BTreeSet<_> = host.sealed_ports.iter().map(|port| port >> 8).collect_tree();
        tests.extend(high_bytes.iter().map(|byte| format!("@th,16,8 {byte:#x}")));
        // The types of "packet too big" in ICMP and ICMPv6.
        tests.extend(rules(["@th,0,8 3", "@th,0,8 2"]));
    }
    // Match IPv4 loopback sources and destinations by their first byte, 127.
    tests.extend(rules(["@nh,96,8 127", "@nh,128,8 127"]));
    tests.iter().map(|test| format!("{test} goto inspect")).collect()
}

fn source_rule((network, source): &(NetworkId, IpAddr)) -> String {
    let (family, ip) = if source.is_ipv4() { ("ipv4", "ip") } else { ("ipv6", "ip6") };
    let egress = format!("iifname \"{}\" oifname != \"{HOST_PREFIX}*\"", host_name(*network));
    format!("meta nfproto {family} {egress} snat {ip} to {source}")
}

/// Returns every table that weft may have created in the host's namespace.
pub(crate) fn host_tables() -> BTreeSet<Table> {
    [INET].into()
}

/// Returns the rules for received VXLAN and encrypted packets, starting with `TUNNEL_LOOKUPS`
/// fast-path rules. Appends the other tunnel chains to `chains`.
///
/// VXLAN packets bypass conntrack unless they must be `tracked`. Each inner flow has its own outer
/// source port, so tracking fills the host's table and slows every packet. Packets from non-peers
/// are dropped before conntrack sees them. A received packet also needs a VXLAN header to bypass
/// conntrack. The port alone proves nothing, because a masqueraded container may have chosen it as
/// its source port, and expects replies there.
///
/// Encrypted packets are always tracked, which takes only a few entries for each peer. If this host
/// masquerades another member, only conntrack can tell that member's replies from this host's own
/// packets, because both use the same ports.
fn tunnel_rules(host: &HostRules, tracked: bool, chains: &mut Vec<Chain>) -> Vec<String> {
    let HostRules { vxlan_port: port, sealed_ports, agent_port, .. } = host;
    let accept = if tracked { "accept" } else { "notrack accept" };
    let families = LocalVteps::by_family(host);
    chains.push(vxlan_input_chain(&families, accept));

    // Accept a VXLAN packet at once if it arrives on the interface that leads to its sender.
    let mut prerouting = vec![
        format!("udp dport {port} {IS_VXLAN} ip saddr . ip daddr . iifname @tunnels4 {accept}"),
        format!("udp dport {port} {IS_VXLAN} ip6 saddr . ip6 daddr . iifname @tunnels6 {accept}"),
        "meta l4proto tcp accept".into(),
    ];

    // Check ICMP "packet too big" messages, which may be forged.
    let own_ports: Vec<_> = sealed_ports.iter().chain(agent_port).map(u16::to_string).collect();
    if !own_ports.is_empty() {
        chains.extend(path_mtu_chains(&own_ports.join(", "), *port));
        prerouting.extend([
            "icmp type destination-unreachable icmp code frag-needed goto path-mtu4".into(),
            "icmpv6 type packet-too-big goto path-mtu6".into(),
        ]);
    }

    // Send the remaining VXLAN packets through the slower checks.
    prerouting.push("meta l4proto != udp accept".into());
    prerouting.push(format!("udp dport {port} goto vxlan-in"));

    prerouting.extend(encrypted_port_rules(sealed_ports));

    let output = vxlan_output_rules(host, &families, accept);
    chains.push(Chain::hooked(INET, "output", ["filter", "output", "raw"], output));
    prerouting
}

/// Returns the rules that keep the containers on weft's networks from the encrypted tunnel's `ports`.
///
/// Encrypted packets are authenticated, so any other source is allowed: peers may be behind NAT or
/// change address.
fn encrypted_port_rules(ports: &BTreeSet<u16>) -> Vec<String> {
    if ports.is_empty() {
        return Vec::new();
    }

    let ports = ports.iter().map(u16::to_string).collect::<Vec<_>>().join(", ");
    let drop_from = |prefix| {
        format!("udp dport {{ {ports} }} iifname \"{prefix}*\" fib daddr type local counter drop")
    };
    [HOST_PREFIX, EXPOSED_PREFIX].map(drop_from).into()
}

/// Returns the rules for the VXLAN packets that this host sends to its peers.
fn vxlan_output_rules(host: &HostRules, families: &[LocalVteps], accept: &str) -> Vec<String> {
    let port = host.vxlan_port;
    let mut output = vec![
        format!("udp dport {port} ip daddr @vteps4 {accept}"),
        format!("udp dport {port} ip6 daddr @vteps6 {accept}"),
    ];
    let Some(interface) = host.pinned_interface else { return output };

    // Drop VXLAN packets that would leave through another interface than the pinned one. A VPN's
    // routes may disappear before its address, and the default route would then carry clear text.
    // Packets whose next hop is a peer itself are exempt, because that peer is directly connected.
    for LocalVteps { ip, version, addresses } in families {
        let vxlan = format!("udp dport {port} {ip} saddr {addresses} {ip} daddr @vteps{version}");
        let strays = format!("oifname != \"{interface}\" rt {ip} nexthop != @vteps{version}");
        output.insert(0, format!("{vxlan} {strays} counter drop"));
    }
    output
}

/// This host's VTEP addresses in one family, as parts of a rule.
struct LocalVteps {
    /// `ip` or `ip6`.
    ip: &'static str,
    /// The suffix of the family's sets.
    version: u8,
    /// The addresses as an nftables set literal, such as `{ 192.0.2.1, 192.0.2.2 }`.
    addresses: String,
}

impl LocalVteps {
    /// Groups the host's VTEP addresses by family. A family without any is left out.
    fn by_family(host: &HostRules) -> Vec<Self> {
        let mut families = Vec::new();
        for (ip, version) in [("ip", 4), ("ip6", 6)] {
            let vteps = host.local.iter().filter(|vtep| vtep.ip().is_ipv4() == (version == 4));
            let list = vteps.map(ToString::to_string).collect::<Vec<_>>().join(", ");
            if !list.is_empty() {
                families.push(Self { ip, version, addresses: format!("{{ {list} }}") });
            }
        }
        families
    }
}

/// Builds the chain for the VXLAN packets that did not arrive on the interface towards their
/// sender.
fn vxlan_input_chain(families: &[LocalVteps], accept: &str) -> Chain {
    let mut checks = Vec::new();
    for LocalVteps { ip, version, addresses } in families {
        // Accept a peer's packet from an underlay interface, or from one with a route back to it.
        for link in ["iifname @underlay", "fib saddr . iif oif exists"] {
            let from_peer = format!("{ip} daddr {addresses} {ip} saddr @vteps{version}");
            checks.push(format!("{IS_VXLAN} {from_peer} {link} {accept}"));
        }
    }

    // A packet on its way to a peer must arrive from the direction of its source, so that a local
    // workload cannot pose as another peer. Before Linux 5.19, the forward hook cannot check that.
    // Such a packet then bypasses conntrack like this host's own.
    for LocalVteps { ip, version, .. } in families {
        let to_peer = format!("{ip} daddr @vteps{version} fib daddr type != local");
        checks.push(format!("{to_peer} fib saddr . iif oif missing counter drop"));
        checks.push(format!("{IS_VXLAN} {ip} saddr @vteps{version} {to_peer} {accept}"));
    }

    checks.extend([
        "fib daddr type != local accept".into(),
        // Accept VNIs that weft does not use. A packet too short to contain a VNI does not match,
        // so the next rule drops it.
        format!("{VNI} != @vnis accept"),
        "counter drop".into(),
    ]);
    Chain::new(INET, "vxlan-in", checks)
}

/// Builds chains that drop ICMP "packet too big" messages about packets from weft's UDP `ports`, or
/// to the `vxlan` port.
///
/// weft discovers the path MTU with its own probes (RFC 8899). A forged message would make the
/// kernel lower the MTU of all traffic to that peer, including VXLAN.
///
/// The offsets refer to the packet quoted after the 8-byte ICMP header (RFC 792, RFC 4443 §3.2).
/// weft sends no IP options or extension headers, so a quote that has them is forged.
fn path_mtu_chains(ports: &str, vxlan: u16) -> [Chain; 2] {
    // In each family, the first rule drops a quote with IP options or an extension header. The
    // other two drop a quote of UDP (protocol 17) by its source port, or by its destination port.
    let v4 = vec![
        "@th,64,8 != 0x45 counter drop".into(),
        format!("@th,136,8 17 @th,224,16 {{ {ports} }} counter drop"),
        format!("@th,136,8 17 @th,240,16 {vxlan} counter drop"),
    ];
    let v6 = vec![
        "@th,112,8 { 0, 43, 60 } counter drop".into(),
        format!("@th,112,8 17 @th,384,16 {{ {ports} }} counter drop"),
        format!("@th,112,8 17 @th,400,16 {vxlan} counter drop"),
    ];
    [Chain::new(INET, "path-mtu4", v4), Chain::new(INET, "path-mtu6", v6)]
}

/// Builds the host's forward chain and the chains that it jumps to. They isolate the networks from
/// each other and from outside, and drop forwarded packets that imitate VXLAN or an uplink.
fn forward_chains(host: &HostRules, state: &HostState) -> Vec<Chain> {
    let port = host.vxlan_port;
    let mut forward = Vec::new();
    let mut chains = Vec::new();

    if !host.local.is_empty() {
        forward.push(format!("th dport {port} jump vxlan-through"));
        chains.push(vxlan_forward_chain(port));
    }

    // Hand the uplinks' traffic to its own chains, so that each packet meets few matches on
    // interface names, which are slow.
    forward.push(format!("oifname \"{HOST_PREFIX}*\" goto networks"));
    forward.push(format!("iifname \"{HOST_PREFIX}*\" goto egress"));
    // The host's own interface on a network must not carry forwarded traffic, unless the operator
    // has set up DNAT.
    for side in ["oifname", "iifname"] {
        forward.push(format!("{side} \"{EXPOSED_PREFIX}*\" goto exposed"));
    }

    // The packets that get this far have nothing to do with weft's networks.
    forward.extend(spoofed_source_rules(host, state.has_firewalld, &mut chains));
    forward.extend(confinement_rules(&state.forwarding));

    chains.extend(isolation_chains());
    chains.push(Chain::hooked(INET, "forward", ["filter", "forward", "mangle"], forward));
    chains
}

/// Builds the chain that drops the VXLAN packets for a peer, unless another peer has sent them.
/// [`vxlan_input_chain`] has already dropped those whose source is forged.
fn vxlan_forward_chain(port: u16) -> Chain {
    let mut drops = Vec::new();
    for (ip, version) in [("ip", 4), ("ip6", 6)] {
        let reasons = [
            format!("{ip} saddr != @vteps{version}"),
            format!("iifname \"{HOST_PREFIX}*\""),
            format!("iifname \"{EXPOSED_PREFIX}*\""),
            // The source was not checked if only DNAT has turned this into a packet for a peer.
            "ct status dnat".into(),
        ];
        for reason in reasons {
            drops
                .push(format!("udp dport {port} {ip} daddr @vteps{version} {reason} counter drop"));
        }
    }
    Chain::new(INET, "vxlan-through", drops)
}

/// Returns the rules that drop packets which have an uplink's source address, but come from another
/// interface. The host would masquerade them, and firewalld would accept them. Appends any chain
/// that the rules need to `chains`.
fn spoofed_source_rules(
    host: &HostRules,
    has_firewalld: bool,
    chains: &mut Vec<Chain>,
) -> Vec<String> {
    let pools = &host.uplink_pools;
    let (ipv4_ranges, ipv6_ranges): (Vec<_>, Vec<_>) =
        pools.nat_ranges.iter().copied().partition(|range| range.addr().is_ipv4());

    let mut drops = Vec::new();
    for pool in ipv6_ranges.into_iter().chain(pools.links.iter().copied()) {
        drops.push(format!("{} counter drop", in_range(Side::Source, pool)));
    }

    // Machines on the LAN may use the IPv4 NAT range too, so it cannot be dropped outright. Pass
    // only what firewalld would accept without weft's policy.
    if has_firewalld && let Some(range) = ipv4_ranges.first() {
        drops.push(format!("{} jump site", in_range(Side::Source, *range)));
        let known =
            ["ct state established,related return", "ct status dnat return", "counter drop"];
        chains.push(Chain::new(INET, "site", rules(known)));
    }
    drops
}

/// Builds the chains for forwarded packets that go to a network (`networks`), come from a network
/// (`egress`), or use the host's own interface on a network (`exposed`).
fn isolation_chains() -> [Chain; 3] {
    // Networks can reach each other only through published ports.
    let networks = vec![
        "ct status dnat accept".into(),
        format!("iifname \"{HOST_PREFIX}*\" drop"),
        "ct state established,related accept".into(),
        "drop".into(),
    ];
    // Drop invalid packets. They are not masqueraded, and would leak the uplink's address.
    let egress = vec![
        "ct state invalid counter drop".into(),
        format!("oifname \"{EXPOSED_PREFIX}*\" goto exposed"),
        "accept".into(),
    ];
    [
        Chain::new(INET, "networks", networks),
        Chain::new(INET, "egress", egress),
        Chain::new(INET, "exposed", rules(["ct status dnat accept", "drop"])),
    ]
}

/// Returns the rules that drop traffic which the host did not forward before weft enabled
/// forwarding.
fn confinement_rules(Confinement { v4, v6, exempt }: &Confinement) -> Vec<String> {
    let mut rules = Vec::new();
    if *v4 || *v6 {
        // Accept bridged frames, which pass this hook too with `br_netfilter`.
        rules.push("meta iifkind \"bridge\" meta oifkind \"bridge\" accept".to_owned());
    }
    for name in exempt.iter().filter_map(|name| Field::name(name)) {
        rules.push(format!("meta nfproto ipv4 iifname {name} accept"));
    }

    for (family, is_confined) in [("ipv4", *v4), ("ipv6", *v6)] {
        if is_confined {
            rules.push(format!("meta nfproto {family} counter drop"));
        }
    }
    rules
}

fn tunnel_sets() -> Vec<Declaration> {
    let set = |name, key: &str| Declaration::set((INET, name), key);
    vec![
        set("vteps4", "type ipv4_addr"),
        set("vteps6", "type ipv6_addr"),
        set("tunnels4", "type ipv4_addr . ipv4_addr . ifname"),
        set("tunnels6", "type ipv6_addr . ipv6_addr . ifname"),
        set("underlay", "type ifname"),
        // Use `tcp sequence` as a stand-in for a 32-bit integer type, because old versions of `nft`
        // cannot list the type of a raw payload.
        set("vnis", "typeof tcp sequence"),
    ]
}

fn tunnel_elements(host: &HostRules, vnis: &BTreeSet<Vni>, state: &HostState) -> Elements {
    let sets = ["vteps4", "vteps6", "tunnels4", "tunnels6", "underlay", "vnis"];
    let mut elements: Elements = sets.map(|name| ((INET, name), BTreeMap::new())).into();
    let mut add = |set, key| {
        elements.entry((INET, set)).or_default().insert(key, Vec::new());
    };

    for vtep in &host.vteps {
        let v4 = vtep.ip().is_ipv4();
        add(if v4 { "vteps4" } else { "vteps6" }, vec![Field::Ip(vtep.ip())]);
        let Some(link) = state.towards.get(vtep).and_then(|name| Field::name(name)) else {
            continue;
        };
        for local in host.local.iter().filter(|local| local.ip().is_ipv4() == v4) {
            let key = vec![Field::Ip(vtep.ip()), Field::Ip(local.ip()), link];
            add(if v4 { "tunnels4" } else { "tunnels6" }, key);
        }
    }

    for link in state.underlay.iter().filter_map(|name| Field::name(name)) {
        add("underlay", vec![link]);
    }
    for vni in vnis {
        add("vnis", vec![Field::Vni(*vni)]);
    }
    elements
}

/// The number of fast-path rules that match known tunnels.
const TUNNEL_LOOKUPS: usize = 2;
/// Matches the flags and reserved bits that start a VXLAN header (RFC 7348 §5).
const IS_VXLAN: &str = "@th,64,32 0x08000000";
/// The expression that loads the VNI (RFC 7348 §5) as a 32-bit integer. The VNI's three bytes
/// follow the 8-byte UDP header and 4 bytes of flags, and the mask removes the byte before them.
const VNI: &str = "@th,88,32 & 0xffffff";

/// The address families in which the host forwards only for weft's networks.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct Confinement {
    pub(crate) v4: bool,
    pub(crate) v6: bool,
    /// The interfaces on which the operator has enabled IPv4 forwarding individually.
    pub(crate) exempt: BTreeSet<String>,
}

#[cfg(test)]
mod tests {
    use weft_desired::UplinkPools;

    use super::*;
    use crate::rules::tests::vnis;

    fn vteps(texts: &[&str]) -> BTreeSet<VtepAddr> {
        texts.iter().map(|text| text.parse().unwrap()).collect()
    }

    #[test]
    fn vxlan_accepted_only_from_peers() {
        let host = HostRules {
            vxlan_port: 4789,
            local: vteps(&["192.0.2.1"]),
            vteps: vteps(&["192.0.2.2", "192.0.2.3"]),
            sealed_ports: BTreeSet::new(),
            agent_port: Some(6790),
            pinned_interface: "wg0".parse().ok(),
            uplink_pools: UplinkPools {
                nat_ranges: Vec::new(),
                links: vec!["169.254.192.0/18".parse().unwrap()],
            },
        };
        let towards = [("192.0.2.2".parse().unwrap(), "eth0".into())].into();
        let underlay = ["eth0".into(), "eth1".into()].into();
        let forwarding = Confinement { v4: true, v6: false, exempt: ["wg0".into()].into() };
        let state = HostState { towards, underlay, forwarding, ..HostState::default() };
        let (ruleset, elements) = of_host(&host, &vnis(&[4097, 70_000]), &state);
        insta::assert_snapshot!(ruleset.replacement(&elements));
    }

    #[test]
    fn new_peer_changes_only_elements() {
        let host = |peers: &[&str]| HostRules {
            local: vteps(&["192.0.2.1"]),
            vteps: vteps(peers),
            ..HostRules::default()
        };
        let (one, two) = (host(&["192.0.2.2"]), host(&["192.0.2.2", "192.0.2.3"]));
        let of = |host| of_host(host, &vnis(&[4097]), &HostState::default());
        assert_eq!(of(&one).0, of(&two).0);
        assert_ne!(of(&one).1, of(&two).1);
    }

    #[test]
    fn encrypted_ports_blocked_only_for_containers() {
        let host = HostRules {
            local: vteps(&["192.0.2.1", "2001:db8::1"]),
            sealed_ports: [6791, 6792].into(),
            ..HostRules::default()
        };
        let script = |host| of_host(host, &BTreeSet::new(), &HostState::default()).0.script();
        let all = script(&host);
        let named = all.lines().filter(|line| line.contains("port { 6791"));
        let named: Vec<_> = named.map(|line| line.split(" comment").next().unwrap()).collect();
        insta::assert_snapshot!(named.join("\n").replace('\t', ""), @r#"
        udp dport { 6791, 6792 } iifname "wfu*" fib daddr type local counter drop
        udp dport { 6791, 6792 } iifname "wfx*" fib daddr type local counter drop
        "#);
    }

    #[test]
    fn no_vtep_means_no_tunnel_rules() {
        let host = HostRules { sealed_ports: [6791].into(), ..HostRules::default() };
        let script = of_host(&host, &vnis(&[4097]), &HostState::default()).0.script();
        assert!(!script.contains("4789") && !script.contains("6791"), "{script}");
    }
}
