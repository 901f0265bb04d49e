//! Follows the guide for hosts behind NAT: two cloud hosts, and two home hosts that have the same
//! private address. Also follows its commands for Tailscale.

use std::{path::Path, sync::Arc, time::Duration};

use anyhow::{Context as _, ensure};
use weft_testbed::{Block, Container, Daemon, Docker, Host, IMAGE, Lab, Note, Stop, eventually};

const GUIDE: &str = "../docs/guides/encryption.md";
const TIMEOUT: Duration = Duration::from_mins(1);

#[test]
fn cloud_and_home_hosts_form_full_mesh() -> anyhow::Result<()> {
    let lab = build_sites()?;
    let blocks = guide_blocks(false)?;
    let (cluster, application) = blocks.split_first().context("the guide has no commands")?;
    follow(&lab, cluster)?;
    let _docker = Docker::start(&lab, 3)?;
    application.iter().try_for_each(|block| follow(&lab, block))?;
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

/// Imitates Tailscale's interface: a TUN device with a /32, an MTU of 1280 and routes in table 52.
#[test]
fn plain_network_runs_over_tun_device() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(2).build()?;
    let mut tunnels = Vec::new();
    for (near, far) in [(1, 2), (2, 1)] {
        let host = lab.host(near);
        let udp = format!("UDP4-DATAGRAM:{}:41641,bind=:41641", lab.host(far).address());
        let tun = format!("TUN:100.64.0.{near}/32,tun-name=tailscale0,iff-no-pi,iff-up");
        tunnels.push(Daemon::start(host, "socat", &["socat", &tun, &udp])?);
        eventually(TIMEOUT, "the tunnel is up", || {
            host.sh(&format!("ip route add 100.64.0.{far} dev tailscale0 table 52"))
        })?;
        host.sh("ip link set tailscale0 mtu 1280; ip rule add priority 5270 lookup 52")?;
    }
    guide_blocks(true)?.iter().try_for_each(|block| follow(&lab, block))?;
    let containers = lab.hosts().iter().map(attach).collect::<anyhow::Result<Vec<_>>>()?;
    every_pair_connects(&containers)?;
    eventually(TIMEOUT, "the MTU fits the tunnel", || {
        containers[0].sh("ip link show eth0 | grep 'mtu 1230'")
    })?;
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

/// Returns the guide's `sh` blocks that connect hosts: the one for Tailscale, or all others.
fn guide_blocks(for_tailscale: bool) -> anyhow::Result<Vec<Block>> {
    let mut blocks = Block::read(&Path::new(env!("CARGO_MANIFEST_DIR")).join(GUIDE))?;
    blocks.retain(|it| it.language == "sh" && it.text.contains("tailscale0") == for_tailscale);
    // The page's other blocks run on an ordinary cluster, in `documentation.rs`.
    blocks.retain(|block| block.notes.iter().any(|note| matches!(note, Note::NotRun(_))));
    Ok(blocks)
}

/// Runs one block. The lab has no SSH, systemd or registry, so it stands in for them.
fn follow(lab: &Lab, block: &Block) -> anyhow::Result<()> {
    let commands = block.commands();
    for (at, (index, command)) in commands.iter().enumerate() {
        let host = lab.host(*index);
        let server = format!("{IMAGE} sh -c 'touch /index.html; exec httpd -f'");
        let mut command = command.replace("nginx", &server);
        if let Some((_, join)) = command.split_once("weft token create | weft up") {
            let token = lab.host(1).weft("token create")?.ok()?;
            command = format!("echo {token} | weft join{join}");
        }
        let command = command.replace("weft up", "weft init");
        if command.starts_with("docker run") {
            eventually(TIMEOUT, "Docker has appnet", || host.sh("docker network inspect appnet"))?;
        }
        // A change may not have reached the host yet.
        eventually(TIMEOUT, &command, || {
            let printed = host.sh(&command)?;
            if at + 1 == commands.len() { block.check_output(&printed) } else { Ok(()) }
        })?;
        if command.contains("weft init") || command.contains("weft join") {
            host.start_agent()?;
        }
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
