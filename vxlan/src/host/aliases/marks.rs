//! The host's `inet weft-aliases` table, which marks the packets that go to an IPv4 alias.
//!
//! The site may use the same addresses. Conntrack marks identify the site's connections, not weft's,
//! so a connection that is older than the table keeps working.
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
    let mark = format!("meta mark set meta mark | {TO_ALIAS:#x}");
    let unmark = format!("meta mark set meta mark & {:#x}", !TO_ALIAS);
    let flag = |bit: u32| format!("ct mark set ct mark | {bit:#x}");
    let site_server = format!(
        "ct status & (dnat | confirmed) == dnat meta mark & {TO_ALIAS:#x} == 0 {}",
        flag(SITE_SERVER)
    );
    let classify = vec![
        format!(
            "ct direction reply ct original ip saddr {range} ct mark & {SITE_CLIENT:#x} == 0 {mark}"
        ),
        format!(
            "ct direction original ct status dnat ct reply ip saddr {range} \
             ct mark & {SITE_SERVER:#x} == 0 {mark}"
        ),
        // The operator may exempt a server of the host from conntrack.
        format!("ip daddr {range} ct state invalid,untracked {mark}"),
    ];
    let [from, to] = [Side::Source, Side::Destination].map(|side| in_range(side, range));
    let prerouting = vec![format!("{to} goto to-range"), format!("{from} goto from-range")];
    let site_client = format!("iifname != \"{HOST_PREFIX}*\" ct state new {}", flag(SITE_CLIENT));
    // NAT has already set the destination, so these need not read the addresses from conntrack.
    let to_range = vec![
        format!("{from} {site_client}"),
        format!("ct direction reply ct mark & {SITE_CLIENT:#x} == 0 {mark} accept"),
        site_server.clone(),
        format!(
            "ct status dnat ct direction original ct mark & {SITE_SERVER:#x} == 0 {mark} accept"
        ),
        format!("ct state invalid,untracked {mark}"),
    ];
    // The kernel's reverse path filter looks up the source with the packet's mark.
    let from_uplink = format!("iifname \"{HOST_PREFIX}*\" meta mark 0");
    let from_range = vec![format!("{from_uplink} meta mark set {TO_ALIAS:#x} accept"), site_client];
    // Tunnel packets are untracked too, and a peer may have an address in the range.
    let sealed = host.sealed_ports.iter().map(|port| format!("udp sport {port}"));
    let tunnels = [format!("udp dport {}", host.vxlan_port)].into_iter().chain(sealed);
    let untracked = tunnels.map(|tunnel| format!("{tunnel} accept"));
    let untracked = untracked.chain(["goto classify".into()]).collect();
    let output = vec![
        format!("ip daddr {range} ct state untracked goto untracked"),
        "ct state untracked accept".into(),
        "goto classify".into(),
    ];
    let hooked = |name, hook, rules| Chain::hooked(TABLE, name, hook, rules);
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
    let uplink =
        |side: &str| format!("{side} \"{HOST_PREFIX}*\" meta nfproto ipv4 {unmark} accept");
    let clear = vec![uplink("iifname"), format!("{to} {unmark}")];
    let hide =
        hides_mark.then(|| hooked("hide", ["filter", "prerouting", "dstnat + 11"], clear.clone()));
    let mut chains = vec![
        Chain::new(TABLE, "classify", classify),
        Chain::new(TABLE, "to-range", to_range),
        Chain::new(TABLE, "from-range", from_range),
        Chain::new(TABLE, "untracked", untracked),
        // These enclose the chains of `weft-publish`. A translation skips the later NAT chains, so
        // the first packet keeps the mark only if it is for a published port.
        hooked("before-prerouting", ["nat", "prerouting", "dstnat - 6"], before.clone()),
        hooked("after-prerouting", ["nat", "prerouting", "dstnat - 4"], after.clone()),
        hooked("before-output", ["nat", "output", "-106"], before),
        hooked("after-output", ["nat", "output", "-104"], after),
        Chain::hooked(TABLE, "prerouting", ["filter", "prerouting", "dstnat + 10"], prerouting),
        // NAT reroutes a local packet, and needs the mark for that.
        Chain::hooked(
            TABLE,
            "output",
            ["route", "output", &FIRST_MARK_PRIORITY.to_string()],
            output,
        ),
        // The packet has been routed, and other firewalls may compare the whole mark.
        hooked("forward", ["filter", "forward", "raw"], [vec![uplink("oifname")], clear].concat()),
        hooked(
            "postrouting",
            ["nat", "postrouting", "srcnat - 10"],
            vec![format!("ip daddr {range} fib saddr type local {site_server}")],
        ),
    ];
    chains.extend(hide);
    Ruleset::new(Vec::new(), chains)
}
