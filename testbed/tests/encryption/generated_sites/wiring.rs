//! Builds a site's links and routers in a lab.
//!
//! ```text
//!   br0, the Internet ──┬────────────┬─────────────┬──     The provider routes between the
//!                     eth0         eth0          eth0      public addresses, and drops packets
//!                    public     NAT router      gateway    from or to any others.
//!                    member        eth1          eth1
//!                             lan0 ──┴─┬─   lan1 ──┴─┬─
//!                                    eth1          eth1
//!                                   member         guest
//! ```
//!
//! The routers that are not members are the lab's last hosts. A VPN is a LAN whose spokes send
//! everything through the hub, so the capture does not see its packets.

use std::{fmt::Write as _, sync::Arc};

use weft_testbed::{Host, Lab};

use super::site::{Lan, Member, Ports, PublicAddress, Role, Router, Site};

/// Creates the lab, and connects all hosts. Starts no agent.
pub(super) fn build(site: &Site) -> anyhow::Result<Lab> {
    let hosts = site.members.len() + separate_routers(site).count();
    let lab = Lab::builder().hosts(hosts.try_into()?).build()?;
    lab.underlay_sh(PROVIDER)?;
    lab.underlay_sh("ip link add nowhere type bridge")?;
    for lan in 0..site.lans.len() {
        lab.underlay_sh(&format!("ip link add lan{lan} up type bridge mcast_snooping 0"))?;
    }

    for (host, lan) in separate_routers(site) {
        lab.host(host).sh(&format!("{BOOT}; nft '{ROUTER_CHAINS}'; {FORWARD}"))?;
        plug_into_lan(&lab, host, lan)?;
        let address = site.lans[lan].ip(Lan::ROUTER_BYTE);
        lab.host(host).sh(&format!("ip address add {address}/24 dev eth1"))?;
        configure_router(&lab, site, lan)?;
    }
    for member in &site.members {
        connect(&lab, site, member)?;
    }
    Ok(lab)
}

/// Connects a member that has just booted.
pub(super) fn connect(lab: &Lab, site: &Site, member: &Member) -> anyhow::Result<()> {
    let host = lab.host(member.host);
    host.sh(BOOT)?;
    match member.role {
        Role::Gateway => host.sh(&format!("nft '{GATEWAY_RULES}'; {FORWARD}"))?,
        Role::Hub => host.sh(FORWARD)?,
        _ => String::new(),
    };

    configure_public_link(lab, member)?;
    if let Some(lan) = member.lan() {
        plug_into_lan(lab, member.host, lan)?;
    }
    configure_private_link(lab, site, member)
}

pub(super) fn power_off(lab: &Lab, member: &Member) -> anyhow::Result<()> {
    // The namespace outlives the host for a while, and the lab removes only `eth0`.
    if member.private.is_some() {
        lab.host(member.host).sh("ip link del eth1")?;
    }
    lab.host(member.host).power_off()
}

/// Moves the member's links to a bridge that is down. The host still has a carrier.
pub(super) fn isolate(lab: &Lab, member: &Member) -> anyhow::Result<()> {
    lab.underlay_sh(&format!("ip link set p{} master nowhere", member.host))?;
    if member.private.is_some() {
        lab.underlay_sh(&format!("ip link set q{} master nowhere", member.host))?;
    }
    Ok(())
}

pub(super) fn end_isolation(lab: &Lab, member: &Member) -> anyhow::Result<()> {
    lab.underlay_sh(&format!("ip link set p{} master br0", member.host))?;
    if let Some(lan) = member.lan() {
        lab.underlay_sh(&format!("ip link set q{} master lan{lan}", member.host))?;
    }
    Ok(())
}

/// Gives `eth0` the member's public address and the default route, if it has such a link.
pub(super) fn configure_public_link(lab: &Lab, member: &Member) -> anyhow::Result<()> {
    match member.local_public() {
        Some(address) => set_public_addresses(lab, lab.host(member.host), &[address]),
        None => Ok(()),
    }
}

/// Gives `eth1` the member's private address and its routes, if it has such a link.
pub(super) fn configure_private_link(
    lab: &Lab,
    site: &Site,
    member: &Member,
) -> anyhow::Result<()> {
    let Some(private) = member.private else { return Ok(()) };
    let lan = &site.lans[private.lan];
    let address = site.private_ip(private);
    let router = lan.ip(Lan::ROUTER_BYTE);

    let mut script = String::from("ip -4 address flush dev eth1\n");
    if member.role == Role::Spoke {
        writeln!(script, "ip address add {address}/24 dev eth1 noprefixroute")?;
        writeln!(script, "ip route replace {}/24 via {router} dev eth1 onlink", lan.ip(0))?;
    } else {
        writeln!(script, "ip address add {address}/24 dev eth1")?;
    }
    if member.local_public().is_none() {
        writeln!(script, "ip route replace default via {router}")?;
    }
    lab.host(member.host).sh(&script).map(drop)
}

/// Gives the router of `lan` its public addresses and NAT rules, and clears its mappings.
pub(super) fn configure_router(lab: &Lab, site: &Site, lan: usize) -> anyhow::Result<()> {
    let Some((host, _)) = separate_routers(site).find(|(_, routed)| *routed == lan) else {
        return Ok(());
    };

    let mut addresses = Vec::new();
    let mut rules = String::from("flush table ip router\n");
    if let Router::Nat { ports, public } = site.lans[lan].router {
        let flags = if ports == Ports::Changed { "fully-random" } else { "" };
        writeln!(rules, "add rule ip router post oifname eth0 masquerade {flags}")?;
        addresses.push(public);
    }
    for member in site.members_on(lan).filter(|member| member.role == Role::OneToOne) {
        let (Some(public), Some(private)) = (member.public, member.private) else { continue };
        let outer = public.ip();
        let inner = site.private_ip(private);
        writeln!(rules, "add rule ip router pre ip daddr {outer} dnat to {inner}")?;
        writeln!(rules, "add rule ip router post ip saddr {inner} snat to {outer}")?;
        addresses.push(public);
    }

    let router = lab.host(host);
    router.exec(&["nft", &rules])?.ok()?;
    set_public_addresses(lab, router, &addresses)?;
    forget_connections(router)
}

pub(super) fn forget_connections(host: &Host) -> anyhow::Result<()> {
    host.sh("conntrack -F").map(drop)
}

/// Returns the lab's index and the LAN of each router that is not a member.
pub(super) fn separate_routers(site: &Site) -> impl Iterator<Item = (u8, usize)> {
    let first = site.members.last().map_or(1, |member| member.host + 1);
    let is_separate = |lan: &usize| !matches!(site.lans[*lan].router, Router::Member { .. });
    (first..).zip((0..site.lans.len()).filter(is_separate))
}

/// Replaces the addresses of `eth0`, and routes through the provider of the first.
fn set_public_addresses(
    lab: &Lab,
    host: &Arc<Host>,
    addresses: &[PublicAddress],
) -> anyhow::Result<()> {
    let mut script = String::from("ip -4 address flush dev eth0; ip link set eth0 up\n");
    for address in addresses {
        lab.underlay_sh(&format!("ip address replace {}/30 dev br0", address.provider()))?;
        writeln!(script, "ip address add {}/30 dev eth0", address.ip())?;
    }
    if let Some(first) = addresses.first() {
        writeln!(script, "ip route replace default via {}", first.provider())?;
    }
    host.sh(&script).map(drop)
}

/// Adds an `eth1` that keeps its MAC address across reboots.
fn plug_into_lan(lab: &Lab, host: u8, lan: usize) -> anyhow::Result<()> {
    let namespace = lab.host(host).namespace()?;
    lab.underlay_sh(&format!(
        "ip link add q{host} up master lan{lan} type veth \
            peer name eth1 address 02:97:00:00:00:{host:02x} netns {}",
        namespace.display()
    ))?;
    lab.host(host).sh("ip link set eth1 up").map(drop)
}

/// Makes the underlay's namespace the provider's router. The reverse-path filter drops private
/// sources, and the blackhole route drops private destinations without an ICMP error. The bridge
/// would otherwise take its MAC address from a port, and change it when that host goes away.
const PROVIDER: &str = "ip link set br0 address 02:96:00:00:00:01
    ip route add blackhole default
    cd /proc/sys/net/ipv4
    echo 1 >ip_forward
    for interface in all br0; do
      echo 1 >conf/$interface/rp_filter; echo 0 >conf/$interface/send_redirects
    done";

/// Removes the lab's own address, and sets what a namespace would inherit from the machine.
const BOOT: &str = "ip -4 address flush dev eth0; ip link set eth0 down
    cd /proc/sys/net/ipv4
    echo 0 >ip_forward; echo 2 >conf/all/rp_filter
    for interface in all default; do echo 0 >conf/$interface/send_redirects; done";

const FORWARD: &str = "echo 1 >/proc/sys/net/ipv4/ip_forward";

/// Empty NAT chains, and a firewall that drops unsolicited packets to the router itself.
const ROUTER_CHAINS: &str = "add table ip router
    add chain ip router pre { type nat hook prerouting priority -100; }
    add chain ip router post { type nat hook postrouting priority 100; }
    add chain ip router in { type filter hook input priority 0; policy drop; }";

const GATEWAY_RULES: &str = "add table ip gateway
    add chain ip gateway post { type nat hook postrouting priority 100; }
    add rule ip gateway post iifname eth1 oifname eth0 masquerade";
