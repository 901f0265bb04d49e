//! The host's `inet weft-aliases` table, which marks the packets that go to an IPv4 NAT address.
//!
//! A NAT address is the address under which the host sees a container or service behind a network's
//! uplink. Other machines on the LAN or a VPN (the *site*) may use addresses in the same range, so
//! the host routes a packet to an uplink only if it has the packet mark [`TO_NAT_ADDRESS`].
//!
//! The rules flag the site's connections in their conntrack mark, and treat every unflagged
//! connection as weft's. A weft connection that is older than the table therefore keeps working.

use ipnet::IpNet;

use crate::{
    HostRules,
    sys::nft::{Chain, Ruleset, Side, Table, in_range},
    tables::uplink::HOST_PREFIX,
};

pub(super) const TABLE: Table = Table::inet("weft-aliases");

/// The packet mark bit that selects the routes to the NAT addresses.
pub(crate) const TO_NAT_ADDRESS: u32 = 0x1000_0000;
/// The conntrack mark bit of a connection whose client is in the range, but is no NAT address.
pub(crate) const SITE_CLIENT: u32 = 0x0200_0000;
/// The conntrack mark bit of a connection that another program has translated into the range.
const SITE_SERVER: u32 = 0x8000_0000;
/// The conntrack mark bit of a connection whose first packet got [`TO_NAT_ADDRESS`] from another
/// program.
const PREMARKED: u32 = 0x0100_0000;

/// The priority of the earliest chain that sets [`TO_NAT_ADDRESS`].
pub(crate) const FIRST_MARK_PRIORITY: i32 = -110;

/// Builds the table for the IPv4 NAT range `range`. It sets [`TO_NAT_ADDRESS`] before a packet is
/// routed, and clears it afterwards.
///
/// Set `hides_mark` if the mark would break another program's routing rule. Received packets then
/// lose the mark before they are routed.
pub(super) fn rules(range: IpNet, host: &HostRules, hides_mark: bool) -> Ruleset {
    let mut chains = vec![
        Chain::new(TABLE, "classify", classify_rules(range)),
        Chain::new(TABLE, "to-range", to_range_rules(range)),
        Chain::new(TABLE, "from-range", from_range_rules()),
        Chain::new(TABLE, "untracked", untracked_rules(host)),
    ];
    chains.extend(around_published_ports());
    chains.push(mark_received_packets(range));
    chains.push(mark_local_packets(range));
    chains.push(unmark_after_routing(range));
    chains.push(flag_local_connections_to_site(range));
    if hides_mark {
        chains.push(unmark_before_routing(range));
    }
    Ruleset::new(Vec::new(), chains)
}

/// Builds the chain that sends received packets to `to-range` or `from-range`, after DNAT.
fn mark_received_packets(range: IpNet) -> Chain {
    let from = in_range(Side::Source, range);
    let to = in_range(Side::Destination, range);
    let rules = vec![format!("{to} goto to-range"), format!("{from} goto from-range")];
    Chain::hooked(TABLE, "prerouting", ["filter", "prerouting", "dstnat + 10"], rules)
}

/// Builds the chain that marks the packets which the host itself sends. It runs before NAT, because
/// NAT routes a translated packet again, and that lookup needs the mark.
fn mark_local_packets(range: IpNet) -> Chain {
    let rules = vec![
        format!("ip daddr {range} ct state untracked goto untracked"),
        "ct state untracked accept".into(),
        "goto classify".into(),
    ];
    let priority = FIRST_MARK_PRIORITY.to_string();
    Chain::hooked(TABLE, "output", ["route", "output", &priority], rules)
}

/// Builds the chain that clears the mark of forwarded packets once they are routed, because other
/// firewalls may compare the whole mark.
fn unmark_after_routing(range: IpNet) -> Chain {
    let rules = vec![unmark_on_uplink("oifname"), unmark_on_uplink("iifname"), unmark_to(range)];
    Chain::hooked(TABLE, "forward", ["filter", "forward", "raw"], rules)
}

/// Builds the chain that clears the mark of received packets before any routing rule sees it.
fn unmark_before_routing(range: IpNet) -> Chain {
    let rules = vec![unmark_on_uplink("iifname"), unmark_to(range)];
    Chain::hooked(TABLE, "hide", ["filter", "prerouting", "dstnat + 11"], rules)
}

/// Builds the chain that flags a connection from the host which another program has translated into
/// `range`, so that its later packets are not marked.
fn flag_local_connections_to_site(range: IpNet) -> Chain {
    let rules = vec![format!("ip daddr {range} fib saddr type local {}", flag_site_server())];
    Chain::hooked(TABLE, "postrouting", ["nat", "postrouting", "srcnat - 10"], rules)
}

/// Returns the rule that clears the mark if the interface at `side` (`iifname` or `oifname`) is an
/// uplink.
fn unmark_on_uplink(side: &str) -> String {
    format!("{side} \"{HOST_PREFIX}*\" meta nfproto ipv4 {} accept", clear_mark())
}

/// Returns the rule that clears the mark of packets whose destination is in `range`.
fn unmark_to(range: IpNet) -> String {
    format!("{} {}", in_range(Side::Destination, range), clear_mark())
}

/// Marks the host's own packets. NAT has yet to run, so the addresses come from conntrack.
fn classify_rules(range: IpNet) -> Vec<String> {
    let mark = set_mark();
    vec![
        format!(
            "ct direction reply ct original ip saddr {range} ct mark & {SITE_CLIENT:#x} == 0 {mark}"
        ),
        format!(
            "ct direction original ct status dnat ct reply ip saddr {range} \
             ct mark & {SITE_SERVER:#x} == 0 {mark}"
        ),
        // Also mark untracked packets, because the operator may have exempted a server on the host
        // from conntrack.
        format!("ip daddr {range} ct state invalid,untracked {mark}"),
    ]
}

/// Marks the received packets for `range`. NAT has already set their destination.
fn to_range_rules(range: IpNet) -> Vec<String> {
    let mark = set_mark();
    vec![
        format!("{} {}", in_range(Side::Source, range), flag_site_client()),
        format!("ct direction reply ct mark & {SITE_CLIENT:#x} == 0 {mark} accept"),
        flag_site_server(),
        format!(
            "ct status dnat ct direction original ct mark & {SITE_SERVER:#x} == 0 {mark} accept"
        ),
        format!("ct state invalid,untracked {mark}"),
    ]
}

/// Marks the packets from a NAT address, because the reverse path filter finds the route to their
/// source only with the mark. A new connection that is not from an uplink is flagged as the site's.
fn from_range_rules() -> Vec<String> {
    let from_uplink = format!("iifname \"{HOST_PREFIX}*\" meta mark 0");
    vec![format!("{from_uplink} meta mark set {TO_NAT_ADDRESS:#x} accept"), flag_site_client()]
}

/// Builds the rules for the host's untracked packets to the range. Tunnel packets stay unmarked,
/// because they go to a peer, whose address may be in the range. The encrypted tunnel's are
/// untracked only if the operator exempts them. All other packets go on to `classify`.
fn untracked_rules(host: &HostRules) -> Vec<String> {
    let mut rules = vec![format!("udp dport {} accept", host.vxlan_port)];
    rules.extend(host.sealed_ports.iter().map(|port| format!("udp sport {port} accept")));
    rules.push("goto classify".into());
    rules
}

/// Builds the chains that set the mark before those of `weft-publish`, and clear it after them.
///
/// The first packet of every connection gets the mark. If `weft-publish` translates the packet to
/// a NAT address, the kernel skips the later NAT chains, so the mark stays. Otherwise the later
/// chain clears the mark, unless another program had set the same bit before ([`PREMARKED`]).
fn around_published_ports() -> [Chain; 4] {
    let mark = set_mark();
    let unmark = clear_mark();
    let before = vec![
        // Remember whether the packet already has the bit, and then set it.
        format!("meta nfproto ipv4 meta mark & {TO_NAT_ADDRESS:#x} != 0 {}", flag(PREMARKED)),
        format!("meta nfproto ipv4 {mark}"),
    ];
    let after = vec![
        // If the packet had the bit before, keep it and only clear the reminder.
        format!(
            "meta nfproto ipv4 ct mark & {PREMARKED:#x} != 0 ct mark set ct mark & {:#x} accept",
            !PREMARKED
        ),
        format!("meta nfproto ipv4 {unmark}"),
    ];

    [
        Chain::hooked(
            TABLE,
            "before-prerouting",
            ["nat", "prerouting", "dstnat - 6"],
            before.clone(),
        ),
        Chain::hooked(
            TABLE,
            "after-prerouting",
            ["nat", "prerouting", "dstnat - 4"],
            after.clone(),
        ),
        Chain::hooked(TABLE, "before-output", ["nat", "output", "-106"], before),
        Chain::hooked(TABLE, "after-output", ["nat", "output", "-104"], after),
    ]
}

fn set_mark() -> String {
    format!("meta mark set meta mark | {TO_NAT_ADDRESS:#x}")
}

fn clear_mark() -> String {
    format!("meta mark set meta mark & {:#x}", !TO_NAT_ADDRESS)
}

/// Returns the rule that sets [`SITE_CLIENT`] on a new connection that did not come from an uplink.
fn flag_site_client() -> String {
    format!("iifname != \"{HOST_PREFIX}*\" ct state new {}", flag(SITE_CLIENT))
}

/// Returns the rule that sets [`SITE_SERVER`] on a new connection that was translated without
/// [`TO_NAT_ADDRESS`], and so not by weft.
fn flag_site_server() -> String {
    format!(
        "ct status & (dnat | confirmed) == dnat meta mark & {TO_NAT_ADDRESS:#x} == 0 {}",
        flag(SITE_SERVER)
    )
}

/// Returns the statement that sets `bit` in the conntrack mark.
fn flag(bit: u32) -> String {
    format!("ct mark set ct mark | {bit:#x}")
}
