//! Ingress rules: forward an external client from one host to an endpoint on another, and route
//! replies back, without SNAT.
//!
//! Each host has a *router* MAC address on the network, which identifies it as the ingress host.
//!
//! ```text
//!   client ── host A ── up0 │ br0 ─ vx0 ┄┄┄┄┄┄┄┄ vx0 ─ br0 ─ endpoint
//!                           A's namespace        B's namespace
//!
//!   A → B: The frame is addressed to the endpoint, with A's router MAC as its source.
//!          B's bridge redirects it to B's gateway, which stores A's router in the conntrack
//!          mark and forwards the packet.
//!   B → A: The reply goes to B's gateway, which uses the mark to send it to A's router.
//!          A's bridge redirects it to A's gateway, which reverses the DNAT and sends it on up0.
//! ```
//!
//! A published port may ask for its clients to be *masked*: translated to the gateway's address.
//! Host A then sends from a variant of its router MAC, which tells host B to do the SNAT.
//!
//! Adding or removing a host changes two elements in each of two maps. Endpoint changes need no
//! update. The policy routing for marked packets is in [`crate::tables::ingress`].
//!
//! A client may use the same source port through two ingress hosts, which makes the connections
//! identical at B. B therefore tracks each router's connections in a separate conntrack zone, and
//! remaps the source port of the later connection.
//!
//! The same conflict arises when an established connection moves to another ingress host, but then
//! the port must not change. Its packets are forwarded untracked, and replies are sent to the new
//! router.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use ipnet::IpNet;
use weft_model::{CollectTree as _, MacAddr};

use super::{BRIDGE_TABLE, INET, ip};
use crate::{
    OverlayNetwork,
    sys::nft::{Chain, Declaration, Elements, Field, SetId},
    tables::{
        bridge::BRIDGE,
        ingress::{ANY_ROUTER, FROM_OUTSIDE, MASKED, MASKED_BITS, ROUTER_BIT},
        uplink::UPLINK,
        vtep::device,
    },
};

/// The inputs of a network's ingress rules.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct Ingress {
    gateway: MacAddr,
    /// This host's router MAC address.
    own: MacAddr,
    vtep_device: &'static str,
    /// For each uplink address pool, the host address to SNAT it to.
    sources: Vec<(IpNet, IpAddr)>,
    /// The router MAC addresses of the other hosts.
    routers: BTreeSet<MacAddr>,
}

impl Ingress {
    /// Returns the ingress inputs of `network`, or `None` if it has no ingress or no VTEP device.
    pub(super) fn of(network: &OverlayNetwork, pools: &[IpNet]) -> Option<Self> {
        let (routes, vtep_device) = network.ingress.as_ref().zip(device(network.transport))?;
        let router = |node| MacAddr::for_router(network.id, node);
        let source_for = |pool: &IpNet| {
            let is_v4 = matches!(pool, IpNet::V4(_));
            routes.addresses.iter().copied().find(|ip| ip.is_ipv4() == is_v4)
        };
        Some(Self {
            gateway: network.gateway_mac,
            own: router(routes.own),
            vtep_device,
            sources: pools.iter().filter_map(|pool| Some((*pool, source_for(pool)?))).collect(),
            routers: routes.routers.keys().copied().map(router).collect_tree(),
        })
    }

    pub(super) fn chains(&self) -> [Chain; 7] {
        let bridge = |name, hook, rules| Chain::hooked(BRIDGE_TABLE, name, hook, rules);
        let inet = |name, hook, rules| Chain::hooked(INET, name, hook, rules);
        // Route the gateway's own ICMP errors for these connections like their replies.
        let own_answers = vec![format!("{} meta mark set ct mark", is_answer())];

        [
            bridge("ingress-prerouting", ["filter", "prerouting", "-250"], self.redirect_rules()),
            bridge("ingress-postrouting", ["filter", "postrouting", "0"], self.address_rules()),
            inet("ingress-zones", ["filter", "prerouting", "raw"], Self::zone_rules()),
            inet("ingress-prerouting", ["filter", "prerouting", "mangle"], Self::mark_rules()),
            inet("ingress-output", ["route", "output", "mangle"], own_answers),
            inet("ingress-postrouting", ["nat", "postrouting", "srcnat + 10"], self.snat_rules()),
            inet("ingress-moved", ["filter", "postrouting", "310"], IPS.map(detect_moved).into()),
        ]
    }

    /// Passes the frames of other hosts' routers to the gateway, marked with their router.
    fn redirect_rules(&self) -> Vec<String> {
        let Self { gateway, vtep_device, .. } = self;
        vec![format!(
            "iifname \"{vtep_device}\" meta mark set ether saddr map @marks ether daddr set {gateway} \
             meta pkttype set host"
        )]
    }

    /// Builds the rules that write router MAC addresses into the frames for other hosts, as their
    /// packet mark directs. Each rule then clears the mark, because the encapsulated packet would
    /// keep it, and the host's own rules may use the same values.
    fn address_rules(&self) -> Vec<String> {
        let Self { own, vtep_device, .. } = self;
        let own_masking = own.masking();
        let is_router = has_router_mark();
        let to_tunnel = format!("oifname \"{vtep_device}\"");
        let unmark = "meta mark set 0 accept";
        vec![
            // Send an external client's request from this host's router.
            format!("meta mark {FROM_OUTSIDE} {to_tunnel} ether saddr set {own} {unmark}"),
            // If the client must be masked, use the address that asks the other host for SNAT.
            format!("meta mark {MASKED} {to_tunnel} ether saddr set {own_masking} {unmark}"),
            // Send a reply to the router through which its request came.
            format!(
                "{is_router} {to_tunnel} ether daddr set meta mark map @routers \
                 ether saddr set {own} {unmark}"
            ),
            // Drop a reply that still has the placeholder destination, because its router is
            // unknown.
            format!("ether daddr {ANY_ROUTER} {to_tunnel} counter drop"),
        ]
    }

    /// Marks the packets from outside, and copies a router's mark to its connection and the
    /// replies.
    fn mark_rules() -> Vec<String> {
        let is_router = has_router_mark();
        let answers = is_answer();
        let masked = format!("ct mark & {:#x} == {MASKED}", ROUTER_BIT | MASKED);
        let mut marked = vec![
            // Mark a packet from outside by whether its connection is masked.
            format!("iifname \"{UPLINK}\" {masked} meta mark set {MASKED} accept"),
            format!("iifname \"{UPLINK}\" meta mark set {FROM_OUTSIDE} accept"),
            // Update the mark on every packet, so that replies follow a client that moves to
            // another ingress host.
            format!(
                "{is_router} iifname \"{BRIDGE}\" ct direction original ct mark set meta mark meta \
                 mark set 0 accept"
            ),
            format!("{is_router} iifname \"{BRIDGE}\" meta mark set 0 accept"),
            // Give a reply its connection's router mark, by which policy routing sends it back.
            format!("{answers} iifname \"{BRIDGE}\" meta mark set ct mark"),
        ];
        marked.extend(IPS.map(|ip| moved_answers(ip, &answers)));
        marked
    }

    /// Replaces an uplink's address, which other hosts cannot reply to, with this host's.
    fn snat_rules(&self) -> Vec<String> {
        let translated = self.sources.iter().map(|(pool, address)| {
            let ip = ip(pool);
            format!("oifname \"{BRIDGE}\" {ip} saddr {pool} snat {ip} to {address}")
        });
        translated.collect()
    }

    /// Tracks each router's connections in a zone of their own, unless they have moved.
    fn zone_rules() -> Vec<String> {
        let mut zoned = vec![format!("meta mark & {ROUTER_BIT:#x} == 0 accept")];
        zoned.extend(IPS.into_iter().flat_map(moved_requests));
        zoned.push(format!(
            "ct original zone set jhash meta mark mod 65535 seed {SEED:#x} offset 1"
        ));
        zoned
    }

    pub(super) fn elements(&self) -> Elements {
        let [mut marks, mut routers] = [BTreeMap::new(), BTreeMap::new()];
        for &mac in &self.routers {
            for forwards_by in [mac, mac.masking()] {
                let mark = vec![Field::Mark(forwards_by.router_mark())];
                marks.insert(vec![Field::Mac(forwards_by)], mark.clone());
                routers.insert(mark, vec![Field::Mac(mac)]);
            }
        }
        let [of_marks, of_routers] = SETS;
        [(of_marks, marks), (of_routers, routers)].into()
    }
}

fn has_router_mark() -> String {
    format!("meta mark & {ROUTER_BIT:#x} != 0")
}

/// Matches a reply to a client that has come through another host's router.
fn is_answer() -> String {
    format!("ct direction reply ct mark & {ROUTER_BIT:#x} != 0")
}

pub(super) fn sets() -> [Declaration; 4] {
    let [marks, routers] = SETS;
    // nft has no type name for a hash value, so `typeof` borrows the type of `numgen`.
    let dynamic_set = |id, key: &str| {
        let flags = "\n\t\tsize 65536\n\t\tflags dynamic,timeout\n\t\ttimeout 1h";
        Declaration::set(id, &format!("typeof numgen random mod 2{key}{flags}"))
    };
    [
        Declaration::map(marks, "type ether_addr : mark"),
        Declaration::map(routers, "type mark : ether_addr"),
        dynamic_set((INET, "moved"), ""),
        Declaration { is_map: true, ..dynamic_set((INET, "moved-to"), " : meta mark") },
    ]
}

/// Builds rules that forward a moved connection's packets untracked. A new SYN with the same ports
/// clears the moved state.
fn moved_requests(ip: &str) -> [String; 2] {
    let hash = format!("{ip} saddr . tcp sport . {ip} daddr . tcp dport");
    let of_router = format!("jhash {hash} . meta mark {MODULUS}");
    let all = format!("jhash {hash} {MODULUS}");
    [
        format!(
            "tcp flags & (syn | ack) == syn delete @moved {{ {of_router} }} delete @moved-to {{ {all} \
             : meta mark }}"
        ),
        format!(
            "{of_router} @moved update @moved {{ {of_router} }} update @moved-to {{ {all} : meta mark }} \
             notrack accept"
        ),
    ]
}

/// Builds the rule that sends a moved connection's replies to the client's current ingress host.
fn moved_answers(ip: &str, answers: &str) -> String {
    let hash = format!("{ip} daddr . tcp dport . {ip} saddr . tcp sport");
    format!("{answers} iifname \"{BRIDGE}\" meta mark set jhash {hash} {MODULUS} map @moved-to")
}

/// Builds the rule that detects a connection that moved from another ingress host: a new conntrack
/// entry without a SYN whose source port had to be remapped.
///
/// The packet is dropped, and the client retransmits it. Clients that use SNAT are excluded,
/// because this host cannot know the port that the previous gateway chose.
fn detect_moved(ip: &str) -> String {
    let hash = format!("ct original {ip} saddr . ct original proto-src . {ip} daddr . tcp dport");
    format!(
        "ct state new ct mark & {MASKED_BITS:#x} == {ROUTER_BIT:#x} ct status & snat != 0 \
         tcp flags & (syn | rst) == 0 update @moved {{ jhash {hash} . ct mark {MODULUS} }} \
         update @moved-to {{ jhash {hash} {MODULUS} : ct mark }} drop"
    )
}

const IPS: [&str; 2] = ["ip", "ip6"];
/// Parameters of the hash that identifies a connection, so that both address families share a set.
/// An upgrade keeps the sets' contents, so the hash must not change.
const MODULUS: &str = "mod 4294967295 seed 0x57656674";
const SEED: u32 = 0x5765_6674;

/// The maps from router MAC address to packet mark, and back.
pub(super) const SETS: [SetId; 2] = [(BRIDGE_TABLE, "marks"), (BRIDGE_TABLE, "routers")];

#[cfg(test)]
mod tests {
    use weft_model::NodeId;

    use super::*;
    use crate::{IngressRoutes, rules::tests::network, sys::nft::Ruleset};

    fn ingress(nodes: &[u8]) -> Ingress {
        let routes = IngressRoutes {
            own: NodeId::from([9; 16]),
            routers: nodes
                .iter()
                .map(|&n| (NodeId::from([n; 16]), IpAddr::from([192, 0, 2, n]).into()))
                .collect(),
            addresses: ["192.0.2.9".parse().unwrap()].into(),
        };
        let network = OverlayNetwork { ingress: Some(routes), ..network(false) };
        Ingress::of(&network, &["169.254.192.0/18".parse().unwrap()]).unwrap()
    }

    #[test]
    fn ingress_ruleset_matches_snapshot() {
        let ingress = ingress(&[2]);
        let ruleset = Ruleset::new(sets().into(), ingress.chains().into());
        insta::assert_snapshot!(ruleset.replacement(&ingress.elements()));
    }

    #[test]
    fn new_host_changes_only_elements() {
        let (one, two) = (ingress(&[2]), ingress(&[2, 3]));
        assert_eq!(one.chains(), two.chains());
        assert_eq!(one.elements()[&SETS[0]].len() + 2, two.elements()[&SETS[0]].len());
    }
}
