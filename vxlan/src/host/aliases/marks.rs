//! The host's `inet weft-aliases` table, which marks the packets that go to an IPv4 alias.
//!
//! Other machines at the site may use the same addresses. Their connections get a conntrack mark,
//! and all others count as weft's. A weft connection that predates the table therefore keeps
//! working.
//!
//! The table is separate, so that it survives a rollback until 0.3.0 has restored its own routes.

use ipnet::IpNet;

use crate::{
    HostRules,
    sys::nft::{Chain, Ruleset, Side, Table, in_range},
    tables::uplink::HOST_PREFIX,
};

pub(super) const TABLE: Table = Table::inet("weft-aliases");

/// The packet mark bit that selects the routes to the aliases.
pub(crate) const TO_ALIAS: u32 = 0x1000_0000;
/// The conntrack mark bit of a connection whose client is in the range, but is no alias.
pub(crate) const SITE_CLIENT: u32 = 0x0200_0000;
/// The conntrack mark bit of a connection that another program has translated into the range.
const SITE_SERVER: u32 = 0x8000_0000;
/// The conntrack mark bit of a connection whose first packet got [`TO_ALIAS`] from another program.
const PREMARKED: u32 = 0x0100_0000;

/// The priority of the earliest chain that sets [`TO_ALIAS`].
pub(crate) const FIRST_MARK_PRIORITY: i32 = -110;

/// Builds the table for the IPv4 alias range `range`. With `hides_mark`, received packets lose the
/// mark before they are routed.
pub(super) fn rules(range: IpNet, host: &HostRules, hides_mark: bool) -> Ruleset {
    let mut chains = vec![
        Chain::new(TABLE, "classify", classify_rules(range)),
        Chain::new(TABLE, "to-range", to_range_rules(range)),
        Chain::new(TABLE, "from-range", from_range_rules()),
        Chain::new(TABLE, "untracked", untracked_rules(host)),
    ];
    chains.extend(around_published_ports());

    let from = in_range(Side::Source, range);
    let to = in_range(Side::Destination, range);
    let prerouting = vec![format!("{to} goto to-range"), format!("{from} goto from-range")];
    chains.push(Chain::hooked(
        TABLE,
        "prerouting",
        ["filter", "prerouting", "dstnat + 10"],
        prerouting,
    ));

    // Mark a local packet before NAT, which reroutes it.
    let output = vec![
        format!("ip daddr {range} ct state untracked goto untracked"),
        "ct state untracked accept".into(),
        "goto classify".into(),
    ];
    let priority = FIRST_MARK_PRIORITY.to_string();
    chains.push(Chain::hooked(TABLE, "output", ["route", "output", &priority], output));

    // Clear the mark after routing, because other firewalls may compare the whole mark.
    let unmark = clear_mark();
    let uplink =
        |side: &str| format!("{side} \"{HOST_PREFIX}*\" meta nfproto ipv4 {unmark} accept");
    let clear = vec![uplink("iifname"), format!("{to} {unmark}")];
    let forward = [vec![uplink("oifname")], clear.clone()].concat();
    chains.push(Chain::hooked(TABLE, "forward", ["filter", "forward", "raw"], forward));

    let postrouting = vec![format!("ip daddr {range} fib saddr type local {}", flag_site_server())];
    chains.push(Chain::hooked(
        TABLE,
        "postrouting",
        ["nat", "postrouting", "srcnat - 10"],
        postrouting,
    ));

    if hides_mark {
        chains.push(Chain::hooked(TABLE, "hide", ["filter", "prerouting", "dstnat + 11"], clear));
    }
    Ruleset::new(Vec::new(), chains)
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

/// Marks the packets from an alias, because the reverse path filter looks up their source with the mark.
fn from_range_rules() -> Vec<String> {
    let from_uplink = format!("iifname \"{HOST_PREFIX}*\" meta mark 0");
    vec![format!("{from_uplink} meta mark set {TO_ALIAS:#x} accept"), flag_site_client()]
}

/// Leaves tunnel packets unmarked. They are untracked too, and a peer may have an address in the range.
fn untracked_rules(host: &HostRules) -> Vec<String> {
    let mut rules = vec![format!("udp dport {} accept", host.vxlan_port)];
    rules.extend(host.sealed_ports.iter().map(|port| format!("udp sport {port} accept")));
    rules.push("goto classify".into());
    rules
}

/// Builds the chains that set the mark before those of `weft-publish`, and clear it after them.
///
/// A translation skips the later NAT chains, so the first packet keeps the mark only if it is for a
/// published port.
fn around_published_ports() -> [Chain; 4] {
    let mark = set_mark();
    let unmark = clear_mark();
    let before = vec![
        format!("meta nfproto ipv4 meta mark & {TO_ALIAS:#x} != 0 {}", flag(PREMARKED)),
        format!("meta nfproto ipv4 {mark}"),
    ];
    let after = vec![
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
    format!("meta mark set meta mark | {TO_ALIAS:#x}")
}

fn clear_mark() -> String {
    format!("meta mark set meta mark & {:#x}", !TO_ALIAS)
}

/// Returns the rule that sets [`SITE_CLIENT`] on a new connection that did not come from an uplink.
fn flag_site_client() -> String {
    format!("iifname != \"{HOST_PREFIX}*\" ct state new {}", flag(SITE_CLIENT))
}

/// Returns the rule that sets [`SITE_SERVER`] on a new connection that was translated without
/// [`TO_ALIAS`], and so not by weft.
fn flag_site_server() -> String {
    format!(
        "ct status & (dnat | confirmed) == dnat meta mark & {TO_ALIAS:#x} == 0 {}",
        flag(SITE_SERVER)
    )
}

/// Returns the statement that sets `bit` in the conntrack mark.
fn flag(bit: u32) -> String {
    format!("ct mark set ct mark | {bit:#x}")
}
