//! Changes to the underlay while the cluster is running.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use weft_testbed::{Capture, Host, Lab, Pair, Stop, eventually, holds_for};

/// Timeout for the hosts to detect a change.
const TIMEOUT: Duration = Duration::from_mins(1);

#[test]
fn address_change_and_blocked_port_are_detected() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    let (one, two) = (lab.host(1), lab.host(2));
    let (mut pairs, mut far) = (Vec::new(), Vec::new());
    for (network, options) in [("app", ""), ("secret", " --encrypted")] {
        lab.create_network(&format!("{network}{options}"))?;
        let container = two.container(&format!("{network}2"))?;
        let address =
            container.attach(network, "")?.ips().next().context("the container has no address")?;
        let client = one.container(&format!("{network}1"))?;
        client.attach(network, "")?;
        client.reaches(&address.to_string(), TIMEOUT)?;
        pairs.push((client, address.to_string()));
        far.push(container);
    }

    // Replace the address that h2 was configured to advertise.
    two.sh("ip addr flush dev eth0; ip addr add 10.99.0.62/24 dev eth0")?;
    for (client, address) in &pairs {
        client.reaches(address, TIMEOUT)?;
    }
    let nodes = one.weft_json("nodes")?.to_string();
    ensure!(nodes.contains("10.99.0.62") && !nodes.contains("10.99.0.12"), "{nodes}");

    // A firewall between the hosts blocks VXLAN but allows the control plane.
    lab.underlay_sh(
        "nft add table bridge fw
         nft add chain bridge fw through '{ type filter hook forward priority 0; }'
         nft add rule bridge fw through ether type ip udp dport 4789 drop",
    )?;
    for host in [one, two] {
        eventually(TIMEOUT, "a finding reports the blocked port", || {
            host.finding("vxlan-unreachable", &["network app", "4789"])
        })?;
    }
    lab.finish();
    Ok(())
}

#[test]
fn plain_traffic_never_leaves_chosen_interface() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(2).build()?;
    let (one, two) = (lab.host(1), lab.host(2));
    let start_vpn = || {
        let (near, far) = (one.namespace()?, two.namespace()?);
        let (near, far) = (near.display(), far.display());
        lab.underlay_sh(&format!("ip link add vpn0 netns {near} type veth peer vpn0 netns {far}"))?;
        // h1 chooses an address and no interface, so it must not have the address without the route.
        one.sh("ip link set vpn0 up; ip addr add 192.0.2.1/24 dev vpn0")?;
        two.sh("ip addr add 192.0.2.2/24 dev vpn0; ip link set vpn0 up")
    };
    one.weft("init --name h1 --advertise vpn0")?.refused(2, &["no address on vpn0"])?;
    start_vpn()?;
    one.weft("init --name h1 --advertise 192.0.2.1")?.ok()?;
    one.start_agent()?;
    let token = one.weft("token create")?.ok()?;
    two.weft(&format!("join {token} --name h2 --advertise vpn0"))?.ok()?;
    two.start_agent()?;
    // weft takes the addresses of this VPN for public ones.
    lab.create_network("app --encrypted=false")?;
    let pair = Pair::attach(&lab, "app", "walrus")?;
    let file = lab.dir().join("public.pcap");
    let public = Capture::start(&lab.underlay_namespace(), "br0", "udp port 4789", file)?;
    let is_cut = || {
        ensure!(pair.two.ping(&pair.near.to_string()).is_err(), "the VPN is down");
        Ok(())
    };

    // The address stays, but the default route now leads to the peer.
    two.sh("ip link set vpn0 down")?;
    is_cut()?;

    one.sh("ip addr flush dev vpn0; ip link del vpn0")?;
    eventually(TIMEOUT, "h1 reports the missing address", || {
        one.finding("underlay-missing", &["192.0.2.1", "vpn0"])
    })?;
    two.stop_agent(Stop::Killed)?;
    two.start_agent()?;
    two.finding("underlay-missing", &["192.0.2.2", "vpn0"])?;
    holds_for(Duration::from_secs(3), "the hosts stay disconnected", is_cut)?;

    start_vpn()?;
    pair.reach_each_other()?;
    let leaked = public.stop("")?;
    ensure!(leaked.is_empty(), "VXLAN on the public link: {leaked:?}");

    two.configure("advertise = \"192.0.2.0/24\"\nvxlan_port = 4790")?;
    two.stop_agent(Stop::Killed)?;
    two.start_agent()?;
    eventually(TIMEOUT, "h1 reports the different port", || {
        one.finding("setting-differs", &["vxlan_port", "4790 on h2"])
    })?;
    lab.finish();
    Ok(())
}

#[test]
fn agent_starts_and_finds_new_interface_during_churn() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(1).build()?;
    let host = lab.host(1);
    // A dump of this many links takes several messages, so a change can interrupt it.
    host.sh("for i in $(seq 150); do echo link add a$i type veth peer b$i; done | ip -batch -")?;
    host.sh(
        "(while ip link add x type veth peer y && ip link del x; do :; done) >/dev/null 2>&1 </dev/null &",
    )?;
    lab.form_cluster()?;
    lab.create_network("app")?;
    let container = host.container("web")?;
    container.attach("app", "")?;
    container.reaches(&lab.router().to_string(), TIMEOUT)?;

    host.sh("ip link set a1 up; ip addr add 192.0.2.1/24 dev a1")?;

    // With a longer deadline, the periodic resync would hide a lost event.
    eventually(Duration::from_secs(20), "VXLAN is accepted on the new interface", || {
        host.sh("nft list set inet weft underlay | grep -w a1")
    })?;
    lab.finish();
    Ok(())
}

fn uses_address(host: &Host, address: &str) -> anyhow::Result<()> {
    eventually(TIMEOUT, &format!("the underlay address is {address}"), || {
        let vtep = &host.status()?["node"]["vtep"];
        ensure!(vtep == address, "it is {vtep}");
        Ok(())
    })
}

#[test]
fn only_a_new_node_takes_the_source_of_the_default_route() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(3).build()?;
    let route = format!("ip route replace default via {}", lab.router());
    // Without a route, h3 begins with its first address, as a node of release 0.5.0 does.
    for (index, init, expected) in [
        (1, format!("{route}; weft init"), "10.99.0.11"),
        (2, format!("{route}; weft init --advertise eth0"), "10.99.0.12"),
        (3, "weft init".into(), "10.19.0.5"),
    ] {
        let host = lab.host(index);
        host.sh(&format!(
            "ip addr flush dev eth0; ip addr add 10.19.0.5/16 dev eth0
             ip addr add {}/24 dev eth0; {init}",
            host.address()
        ))?;
        host.start_agent()?;
        uses_address(host, expected)?;
        eventually(TIMEOUT, "the address is stored", || host.sh("ls /var/lib/weft/underlay.json"))?;
        host.stop_agent(Stop::Gracefully)?;
        host.sh(&route)?;
        host.start_agent()?;
        uses_address(host, expected)?;
    }
    lab.finish();
    Ok(())
}

#[test]
fn host_returns_from_a_floating_address() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(1).build()?;
    let (host, own, floating) = (lab.host(1), "10.99.0.11", "10.99.0.100");
    host.sh(&format!(
        "sysctl -qw net.ipv4.conf.all.promote_secondaries=1
         ip addr add {floating}/24 dev eth0; weft init --name h1"
    ))?;
    host.start_agent()?;
    uses_address(host, own)?;
    for (change, expected) in [("del", floating), ("add", own)] {
        host.sh(&format!("ip addr {change} {own}/24 dev eth0"))?;
        uses_address(host, expected)?;
        host.stop_agent(Stop::Gracefully)?;
        host.start_agent()?;
        ensure!(host.status()?["node"]["vtep"] == expected, "a restart left {expected}");
    }
    lab.finish();
    Ok(())
}

#[test]
fn host_does_not_return_to_an_address_that_floats() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(2).build()?;
    lab.form_cluster_of(1)?;
    let (one, two, own) = (lab.host(1), lab.host(2), "10.99.0.62");
    let floating = format!("{}/24 dev eth0", two.address());
    two.weft(&format!("join {} --name h2", one.weft("token create")?.ok()?))?.ok()?;
    two.start_agent()?;
    let stored = |test| eventually(TIMEOUT, test, || two.sh(&format!("cd /var/lib/weft; {test}")));
    two.sh(&format!(
        "sysctl -qw net.ipv4.conf.all.promote_secondaries=1; ip addr add {own}/24 dev eth0"
    ))?;
    stored("grep 'sole.: *false' underlay.json")?;
    two.sh(&format!("ip addr del {floating}"))?;
    stored("grep from underlay-fallbacks.json")?;
    one.sh(&format!("ip addr add {floating}"))?;
    stored("! grep from underlay-fallbacks.json")?;
    one.sh(&format!("ip addr del {floating}"))?;
    two.sh(&format!("ip addr add {floating}"))?;
    two.stop_agent(Stop::Gracefully)?;
    two.start_agent()?;
    uses_address(two, own)?;
    lab.finish();
    Ok(())
}

#[test]
fn ipv6_only_host_takes_a_stable_address_and_recommends_ipv6() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(1).build()?;
    let host = lab.host(1);
    host.sh("ip addr flush dev eth0 scope global
        sysctl -qw net.ipv6.conf.eth0.disable_ipv6=0 net.ipv6.conf.eth0.accept_dad=0
        sysctl -qw net.ipv6.conf.eth0.use_tempaddr=2
        ip addr add 2001:db8::11/64 dev eth0 mngtmpaddr
        ip addr add 2001:db8::12/64 dev eth0 preferred_lft 0
        ip -6 route replace default via 2001:db8::1
        ip addr show dev eth0 | grep temporary; weft init --name h1")?;
    host.start_agent()?;
    uses_address(host, "2001:db8::11")?;

    for (network, is_advised) in [("app", true), ("dual --ipv6", false), ("db --internal", false)] {
        let ran = host.weft(&format!("network create {network}"))?;
        ensure!(ran.code == 0 && ran.stderr.contains("--ipv6") == is_advised, "{ran}");
    }
    let client = host.container("client")?;
    client.attach("app", "")?;
    for command in ["check", "trace client 203.0.113.7:80"] {
        let ran = host.weft(command)?;
        ensure!(ran.stdout.contains("--ipv6"), "{ran}");
    }
    host.sh("ip addr add 10.99.0.11/24 dev eth0; ip route add default via 10.99.0.1 table 7")?;
    eventually(TIMEOUT, "the advice ends", || {
        let ran = host.weft("check")?;
        ensure!(!ran.stdout.contains("--ipv6"), "{ran}");
        Ok(())
    })?;
    lab.finish();
    Ok(())
}

/// `docker compose down` removes a project's bridge just before `up` asks weft for its subnet.
#[test]
fn new_subnet_is_checked_against_the_current_routes() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    let host = lab.host(1);
    let create = "network create app --subnet 10.71.0.0/24";
    host.sh(&format!(
        "ip route add 10.0.0.0/8 via 10.99.0.1
        weft {create}; weft export >/run/app.toml; weft network rm app"
    ))?;
    for command in [create, "apply -f /run/app.toml"] {
        host.sh("ip link add old up type bridge; ip addr add 10.71.0.1/24 dev old")?;
        let ran = host.weft(command)?;
        ensure!(ran.code != 0 && ran.stderr.contains("overlaps route"), "{ran}");
        host.sh(&format!("ip link del old && weft {command} && weft network rm app"))?;
    }
    lab.finish();
    Ok(())
}
