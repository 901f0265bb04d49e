//! Follows the guide for hosts behind NAT: two cloud hosts, and two home hosts that have the same
//! private address.

use std::{path::Path, sync::Arc, time::Duration};

use anyhow::{Context as _, ensure};
use weft_testbed::{Block, Container, Host, Lab, Stop, eventually};

const GUIDE: &str = "../docs/guides/nat-and-vpns.md";
const TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn cloud_and_home_hosts_form_full_mesh() -> anyhow::Result<()> {
    let lab = build_sites()?;
    follow_guide(&lab)?;
    let containers = lab.hosts()[..4].iter().map(attach).collect::<anyhow::Result<Vec<_>>>()?;
    every_pair_connects(&containers)?;
    path_is(lab.host(1), "h2", "direct 172.31.0.12:")?;
    path_is(lab.host(2), "h1", "direct 172.31.0.11:")?;
    for home in [3, 4] {
        path_is(lab.host(home), "h1", "direct 203.0.113.11:")?;
        path_is(lab.host(home), "h2", "direct 203.0.113.12:")?;
    }
    // The home routers preserve ports, so the addresses that the cloud hosts observe are usable.
    path_is(lab.host(3), "h4", "direct 203.0.113.7:")?;

    // Without a direct path, the restarted agent needs a relay even for its first handshake.
    lab.host(6).sh("ip route add blackhole 203.0.113.7")?;
    lab.host(4).stop_agent(Stop::Killed)?;
    lab.host(4).start_agent()?;
    path_is(lab.host(4), "h3", "relay via")?;
    every_pair_connects(&containers)?;
    for host in &lab.hosts()[..4] {
        let copied = host.findings("identity-copied")?;
        ensure!(copied.is_empty(), "{}: {copied:?}", host.name());
    }
    lab.finish();
    Ok(())
}

/// Builds the guide's hosts. h5 is the cloud's gateway, and h6 and h7 are the home routers.
fn build_sites() -> anyhow::Result<Lab> {
    let lab = Lab::builder().hosts(7).build()?;
    for (router, lan) in [(5, "172.31.0.1"), (6, "192.168.1.1"), (7, "192.168.1.1")] {
        lab.host(router).sh(&format!(
            "echo 1 >/proc/sys/net/ipv4/ip_forward
             ip addr flush dev eth0; ip addr add 203.0.113.{router}/24 dev eth0
             ip link add lan up type bridge; ip addr add {lan}/24 dev lan
             for setting in /proc/sys/net/bridge/bridge-nf-call-*; do
               [ ! -e $setting ] || echo 0 >$setting
             done
             nft '{ROUTER_CHAINS}'"
        ))?;
    }
    // The cloud hosts can also reach each other's public address.
    for last in [11, 12] {
        let (public, private) = (format!("203.0.113.{last}"), format!("172.31.0.{last}"));
        lab.host(5).sh(&format!(
            "ip addr add {public}/24 dev eth0
             nft add rule ip nat pre ip daddr {public} dnat to {private}
             nft add rule ip nat post ip saddr {private} snat to {public}"
        ))?;
    }
    for router in [6, 7] {
        lab.host(router).sh("nft add rule ip nat post oifname eth0 masquerade")?;
    }
    let hosts = [
        (1, 5, "172.31.0", 11),
        (2, 5, "172.31.0", 12),
        (3, 6, "192.168.1", 10),
        (4, 7, "192.168.1", 10),
    ];
    for (index, router, lan, last) in hosts {
        let (host, router) = (lab.host(index), lab.host(router));
        lab.underlay_sh(&format!("ip link set p{index} netns {}", router.namespace()?.display()))?;
        router.sh(&format!("ip link set p{index} master lan up"))?;
        host.sh(&format!(
            "ip addr flush dev eth0; ip addr add {lan}.{last}/24 dev eth0
             ip route add default via {lan}.1"
        ))?;
    }
    Ok(lab)
}

/// Empty NAT chains, and a firewall that drops unsolicited packets to the router itself.
const ROUTER_CHAINS: &str = "add table ip nat
    add chain ip nat pre { type nat hook prerouting priority -100; }
    add chain ip nat post { type nat hook postrouting priority 100; }
    add chain ip nat in { type filter hook input priority 0; policy drop; }";

/// Runs the guide's `sh` blocks. The lab has neither SSH nor systemd, so it stands in for both.
fn follow_guide(lab: &Lab) -> anyhow::Result<()> {
    const TOKEN: &str = "ssh 203.0.113.11 weft token create";
    let blocks = Block::read(&Path::new(env!("CARGO_MANIFEST_DIR")).join(GUIDE))?;
    let blocks = blocks.iter().filter(|block| block.language == "sh");
    for (index, mut command) in blocks.flat_map(Block::commands) {
        let host = lab.host(index);
        if command.contains(TOKEN) {
            let token = lab.host(1).weft("token create")?.ok()?;
            command = command.replace(TOKEN, &format!("echo {token}"));
        }
        if command.contains("weft up") {
            let command = command.replace("weft up --token-file", "weft join --token-file");
            let command = command.replace("weft up", "weft init");
            eventually(TIMEOUT, &command, || host.sh(&command))?;
            host.start_agent()?;
            continue;
        }
        // A change may not have reached the host yet.
        eventually(TIMEOUT, &command, || host.sh(&command))?;
    }
    Ok(())
}

fn attach(host: &Arc<Host>) -> anyhow::Result<Container> {
    let container = host.container(&format!("on-{}", host.name()))?;
    container.attach("appnet", "")?;
    Ok(container)
}

/// Pings between all `containers`, with packets that exceed the MTU.
fn every_pair_connects(containers: &[Container]) -> anyhow::Result<()> {
    for to in containers {
        let ip = to.on("appnet")?.ip4.context("no IPv4 address")?.to_string();
        for from in containers {
            eventually(TIMEOUT, &format!("{} reaches {}", from.name(), to.name()), || {
                from.exec(&["ping", "-n", "-c1", "-W1", "-s3000", &ip])?.ok()
            })?;
        }
    }
    Ok(())
}

fn path_is(host: &Host, peer: &str, path: &str) -> anyhow::Result<()> {
    eventually(TIMEOUT, &format!("the path from {} to {peer} is {path}", host.name()), || {
        let status = host.exec(&["weft", "status", "--details"])?.stdout;
        let has_path = |line: &str| line.starts_with(peer) && line.contains(path);
        ensure!(status.lines().any(has_path), "{status}");
        Ok(())
    })
}
