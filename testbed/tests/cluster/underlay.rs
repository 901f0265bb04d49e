//! Changes to the underlay while the cluster is running.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use weft_testbed::{Capture, Lab, Pair, Stop, eventually, holds_for};

/// Timeout for the hosts to detect a change.
const TIMEOUT: Duration = Duration::from_secs(60);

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
    lab.create_network("app")?;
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
