//! A host does not become a router because weft needs IP forwarding.

use std::{sync::Arc, time::Duration};

use anyhow::ensure;
use weft_testbed::{Container, Docker, Host, Lab, Lan, Stop, eventually};

use super::{products::make_files_private, scene::TIMEOUT};

/// Adds a LAN behind the host, and a machine on a second link that routes to it through the host.
fn neighbours(host: &Arc<Host>) -> anyhow::Result<()> {
    let lan = Lan::beside(host)?;
    host.sh("sysctl -qw net.ipv4.ip_forward=0 net.ipv6.conf.all.forwarding=0
             ip netns add other
             ip link add lan1 up type veth peer name eth0 netns other
             ip address add 10.70.0.2/24 dev lan0; ip address add fd00:70::2/64 dev lan0 nodad
             ip address add 10.72.0.2/24 dev lan1; ip address add fd00:72::2/64 dev lan1 nodad
             ip -n other link set eth0 up
             ip -n other address add 10.72.0.1/24 dev eth0
             ip -n other address add fd00:72::1/64 dev eth0 nodad
             ip -n other route add default via 10.72.0.2
             ip -n other route add default via fd00:72::2")?;
    for gateway in ["10.70.0.2", "fd00:70::2"] {
        lan.machine(&format!("ip route add default via {gateway}"))?;
    }
    Ok(())
}

fn routes(host: &Host, to: &str) -> anyhow::Result<String> {
    host.sh(&format!("ip netns exec other ping -n -c 1 -W 0.3 {to}"))
}

const LAN: [&str; 2] = ["10.70.0.1", "fd00:70::1"];

/// Starts a container, and waits until it reaches the LAN over IPv4 and IPv6.
fn container_with_egress(lab: &Lab) -> anyhow::Result<Container> {
    lab.create_network("app --ipv6")?;
    let client = lab.host(1).container("client")?;
    client.attach("app", "")?;
    LAN.iter().try_for_each(|ip| client.reaches(ip, TIMEOUT))?;
    Ok(client)
}

#[test]
fn host_routes_for_neighbours_only_once_operator_enables_it() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    let host = lab.host(1);
    neighbours(host)?;
    let client = container_with_egress(&lab)?;
    ensure!(host.findings("forwarding-reset")?.is_empty(), "the first change is reported");
    host.stop_agent(Stop::Killed)?;
    host.start_agent()?;
    host.weft("status --wait 30s")?.ok()?;

    // A hardening tool runs again. The timeout is too short for the next full resync.
    let sysctls = ["net.ipv4.ip_forward", "net.ipv6.conf.all.forwarding"];
    host.sh(&format!("sysctl -qw {}=0", sysctls.join("=0 ")))?;
    for (ip, sysctl) in LAN.into_iter().zip(sysctls) {
        client.reaches(ip, Duration::from_secs(15))?;
        eventually(TIMEOUT, "the reset is reported", || {
            host.finding("forwarding-reset", &[sysctl])
        })?;
        ensure!(routes(host, ip).is_err(), "the host routes to {ip}");
    }
    host.sh("sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1")?;
    for ip in LAN {
        eventually(TIMEOUT, "the host routes", || routes(host, ip))?;
    }
    eventually(TIMEOUT, "the finding clears", || {
        ensure!(host.findings("forwarding-reset")?.is_empty());
        Ok(())
    })?;
    lab.finish();
    Ok(())
}

#[test]
fn uninstall_hands_forwarding_back() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(1).build()?;
    let host = lab.host(1);
    make_files_private(host, "")?;
    lab.form_cluster()?;
    neighbours(host)?;
    let _client = container_with_egress(&lab)?;
    let forwarding = || host.sh("sysctl -n net.ipv4.ip_forward net.ipv6.conf.all.forwarding");
    host.stop_agent(Stop::Gracefully)?;
    let postrm = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/package/debian/weft.postrm");
    host.sh(&format!("sh {postrm} upgrade"))?;
    ensure!(forwarding()? == "2\n2", "a stop or an upgrade changed forwarding");

    host.weft("uninstall")?.ok()?;
    ensure!(forwarding()? == "0\n0", "forwarding is still on");
    host.sh("sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1")?;
    for ip in LAN {
        eventually(TIMEOUT, "the host routes", || routes(host, ip))?;
    }
    host.weft("uninstall")?.ok()?;
    ensure!(forwarding()? == "1\n1", "the operator's setting was changed");
    lab.finish();
    Ok(())
}

#[test]
fn forwarding_on_single_interfaces_is_kept() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    let host = lab.host(1);
    neighbours(host)?;
    host.sh("sysctl -qw net.ipv4.conf.lan0.forwarding=1 net.ipv4.conf.lan1.forwarding=1")?;
    let _client = container_with_egress(&lab)?;
    host.stop_agent(Stop::Killed)?;
    host.start_agent()?;
    host.weft("status --wait 30s")?.ok()?;
    eventually(TIMEOUT, "the host routes", || routes(host, LAN[0]))?;
    lab.finish();
    Ok(())
}

#[test]
#[ignore = "slow: run `make test-firewalls`"]
fn docker_sets_its_policy_when_it_starts_after_weft() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    let host = lab.host(1);
    neighbours(host)?;
    let client = container_with_egress(&lab)?;
    let docker = Docker::start(&lab, 1)?;
    let forward = host.sh("iptables -S FORWARD")?;
    ensure!(forward.contains("-P FORWARD DROP"), "{forward}");
    docker.container("bridged", "")?;
    docker.process("bridged")?.reaches(LAN[0], TIMEOUT)?;
    client.reaches(LAN[0], TIMEOUT)?;
    ensure!(routes(host, LAN[0]).is_err(), "the host routes for its neighbours");
    lab.finish();
    Ok(())
}
