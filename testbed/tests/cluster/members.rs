//! Node removal, CA recovery, cloned hosts, and the limits on what a container can do to its host.

use std::{
    fs,
    net::{IpAddr, SocketAddr, UdpSocket},
    time::Duration,
};

use anyhow::{Context as _, ensure};
use socket2::{Domain, Protocol, Socket, Type};
use weft_testbed::{Capture, Container, Lab, Stop, eventually, holds_for};

const TIMEOUT: Duration = Duration::from_mins(1);

#[test]
fn removed_node_stays_removed() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(5).build()?;
    lab.form_cluster_of(4)?;
    for network in ["app --subnet 10.40.0.0/24", "vault --encrypted"] {
        lab.host(1).weft(&format!("network create {network}"))?.ok()?;
    }
    let attach = |host: u8, network: &str| {
        let container = lab.host(host).container(&format!("{network}h{host}"))?;
        eventually(TIMEOUT, "the attach succeeds", || container.attach(network, ""))?;
        anyhow::Ok(container)
    };
    let near = [attach(2, "app")?, attach(2, "vault")?];
    let far = [attach(4, "app")?, attach(4, "vault")?];
    near[0].reaches("apph4", TIMEOUT)?;
    near[1].reaches("vaulth4", TIMEOUT)?;

    lab.host(2).weft("node rm h4")?.refused(1, &["not an issuer", "on h1"])?;
    lab.host(1).weft("node rm h4")?.refused(1, &["2 containers on h4", "--force"])?;
    lab.host(1).weft("node rm h4 --force")?.ok()?;
    let gone = |index: u8| {
        let host = lab.host(index);
        let nodes = host.weft("node ls")?.ok()?;
        ensure!(!nodes.contains(" h4 "), "{} still lists h4: {nodes}", host.name());
        let endpoints = host.weft("ps")?.ok()?;
        ensure!(
            !endpoints.contains("h4"),
            "{} still lists endpoints of h4: {endpoints}",
            host.name()
        );
        anyhow::Ok(())
    };
    eventually(TIMEOUT, "all other nodes have removed h4", || (1..=3).try_for_each(gone))?;
    for container in &near {
        ensure!(container.ping("apph4").is_err() && container.ping("vaulth4").is_err());
    }
    lab.host(1).weft("node rm h4")?.ok()?;
    eventually(TIMEOUT, "h4 reports its removal", || lab.host(4).finding("node-removed", &[]))?;

    // Restarting the removed node or the remaining nodes does not bring h4 back.
    for index in [4, 2, 1] {
        lab.host(index).stop_agent(Stop::Killed)?;
        lab.host(index).start_agent()?;
    }
    eventually(TIMEOUT, "h4 is refused again", || lab.host(4).finding("node-removed", &[]))?;
    holds_for(Duration::from_secs(3), "h4 stays removed", || (1..=3).try_for_each(gone))?;
    drop(far);

    // A new host can reuse the node name immediately.
    let (successor, token) = (lab.host(5), lab.host(1).weft("token create")?.ok()?);
    let address = successor.address();
    successor.weft(&format!("join {token} --name h4 --advertise {address}"))?.ok()?;
    successor.start_agent()?;
    eventually(TIMEOUT, "the new h4 is alive", || {
        let nodes = lab.host(2).weft("nodes")?.ok()?;
        ensure!(
            nodes.lines().any(|line| line.contains(" h4 ") && line.contains("alive")),
            "{nodes}"
        );
        Ok(())
    })?;
    lab.finish();
    Ok(())
}

#[test]
fn issuer_or_backup_replaces_first_host() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(6).build()?;
    lab.form_cluster_of(3)?;
    let backup = lab.host(1).weft("backup")?.ok()?;
    ensure!(
        lab.host(2).weft("token create")?.code == 1,
        "h2 created a token without being an issuer"
    );
    lab.host(1).weft("issuer add h2")?.ok()?;
    let token = eventually(TIMEOUT, "h2 is an issuer", || lab.host(2).weft("token create")?.ok())?;
    let declined = lab.host(2).weft_on_terminal("node rm h1", "n")?;
    ensure!(declined.code == 1 && declined.stdout.contains("weft backup"), "{declined}");
    lab.host(1).power_off()?;

    let join = |index: u8, token: &str| {
        let host = lab.host(index);
        let (name, address) = (host.name(), host.address());
        host.weft(&format!("join {token} --name {name} --advertise {address}"))?.ok()?;
        host.start_agent()
    };
    join(4, &token)?;
    let removed = eventually(TIMEOUT, "the dead host is removed", || {
        let ran = lab.host(2).weft("node rm h1")?;
        ensure!(ran.code == 0, "{ran}");
        Ok(ran)
    })?;
    ensure!(removed.stderr.contains("h1 had the cluster CA key"), "{removed}");
    let file = lab.dir().join("backup");
    fs::write(&file, backup)?;
    let remedy = "issuer add h2 --authority-key";
    lab.host(2).finding("ca-key-removed", &[remedy])?;
    lab.host(2).weft(&format!("{remedy} {}", file.display()))?.ok()?;
    ensure!(lab.host(2).findings("ca-key-removed")?.is_empty());
    let sees = |index: u8, names: &[&str]| {
        eventually(TIMEOUT, &format!("h{index} sees {names:?}"), || {
            let nodes = lab.host(index).weft_json("node ls")?;
            let nodes = nodes.as_array().context("the node list is not an array")?;
            let alive = nodes.iter().filter(|node| node["state"] == "alive");
            let alive: Vec<_> = alive.filter_map(|node| node["name"].as_str()).collect();
            ensure!(alive == names && nodes.len() == names.len(), "{nodes:?}");
            Ok(())
        })
    };
    sees(3, &["h2", "h3", "h4"])?;

    // Restore the cluster CA on another host, which then revokes the issuer role of h2.
    let heir = lab.host(5);
    let (file, address) = (file.display(), heir.address());
    heir.weft(&format!("init --restore {file} --name h1 --advertise {address}"))?.ok()?;
    heir.start_agent()?;
    sees(3, &["h1", "h2", "h3", "h4"])?;
    heir.weft("issuer rm h2")?.ok()?;
    eventually(TIMEOUT, "h2 is no longer an issuer", || {
        let ran = lab.host(2).weft("token create")?;
        ensure!(ran.code == 1, "{ran:?}");
        Ok(())
    })?;
    join(6, &heir.weft("token create")?.ok()?)?;
    for index in [4, 6] {
        lab.host(index).stop_agent(Stop::Killed)?;
        lab.host(index).start_agent()?;
        sees(index, &["h1", "h2", "h3", "h4", "h6"])?;
    }
    lab.finish();
    Ok(())
}

#[test]
fn cloned_host_exits_without_disruption() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(4).build()?;
    lab.form_cluster_of(3)?;
    lab.host(1).weft("network create app --subnet 10.40.0.0/24")?.ok()?;
    let attached = |index: u8| {
        let container = lab.host(index).container(&format!("c{index}"))?;
        eventually(TIMEOUT, "the attach succeeds", || container.attach("app", ""))?;
        anyhow::Ok(container)
    };
    let (one, _two) = (attached(1)?, attached(2)?);
    one.reaches("c2", TIMEOUT)?;

    let (original, copy) = (lab.host(2), lab.host(4));
    let shared = lab.dir().join("copy");
    let shared = shared.display();
    // `cp` fails if the running agent renames a temporary file during the copy.
    eventually(TIMEOUT, "the state directory is copied", || {
        original.sh(&format!("rm -rf {shared}; cp -a /var/lib/weft {shared}"))
    })?;
    let address = copy.address();
    copy.sh(&format!("rm -rf /var/lib/weft; cp -a {shared} /var/lib/weft"))?;
    copy.sh(&format!("echo '{{\"ip\":\"{address}\"}}' >/var/lib/weft/advertise.json"))?;
    let ended = copy.exec(&["timeout", "20", "weft", "agent"])?;
    ensure!(ended.code == 6 && ended.stderr.contains("weft join"), "{ended:?}");
    for index in [1, 2] {
        eventually(TIMEOUT, "the clone is reported", || {
            lab.host(index).finding("identity-copied", &[])
        })?;
    }
    one.pings("c2")?;
    lab.finish();
    Ok(())
}

#[test]
fn agent_rejects_outdated_state_copy() -> anyhow::Result<()> {
    let lab = Lab::cluster(3)?;
    lab.create_network("app --subnet 10.40.0.0/24")?;
    let (host, copy) = (lab.host(2), lab.dir().join("copy"));
    let copy = copy.display();
    host.stop_agent(Stop::Gracefully)?;
    host.sh(&format!("cp -a /var/lib/weft {copy}"))?;
    host.start_agent()?;
    let [one, two] = [1, 2].map(|index| lab.host(index).container(&format!("c{index}")));
    let (one, two) = (one?, two?);
    one.attach("app", "")?;
    two.attach("app", "")?;
    one.reaches("c2", TIMEOUT)?;

    host.stop_agent(Stop::Killed)?;
    host.sh(&format!("rm -rf /var/lib/weft/*; cp -a {copy}/. /var/lib/weft/"))?;
    let ended = host.exec(&["timeout", "20", "weft", "agent"])?;
    ensure!(ended.code == 6 && ended.stderr.contains("old copy"), "{ended:?}");
    one.pings(&two.on("app")?.ip4.context("no IPv4 address")?.to_string())?;
    lab.finish();
    Ok(())
}

#[test]
fn containers_survive_ca_rotation_and_state_loss() -> anyhow::Result<()> {
    let lab = Lab::cluster(3)?;
    lab.create_network("app --subnet 10.40.0.0/24")?;
    let [one, two] = [1, 2].map(|index| lab.host(index).container(&format!("c{index}")));
    let (one, two) = (one?, two?);
    let first = one.attach("app", "")?.ip4;
    let second = two.attach("app", "")?.ip4.context("no IPv4 address")?;
    one.reaches("c2", TIMEOUT)?;

    lab.host(1).weft("authority replace")?.ok()?;
    eventually(TIMEOUT, "every node has retired the old CA", || {
        for index in 1..=3 {
            let listed = lab.host(index).weft("authority ls")?.ok()?;
            ensure!(listed.lines().count() == 2, "h{index}: {listed}");
        }
        Ok(())
    })?;
    one.pings("c2")?;

    let host = lab.host(2);
    host.stop_agent(Stop::Killed)?;
    host.sh("rm -rf /var/lib/weft/*")?;
    eventually(TIMEOUT, "h2 is removed", || lab.host(1).weft("node rm h2")?.ok())?;
    let token = lab.host(1).weft("token create")?.ok()?;
    host.weft(&format!("join {token} --name h2 --advertise {}", host.address()))?.ok()?;
    host.start_agent()?;
    host.finding("container-unknown", &[&second.to_string()])?;
    two.reaches(&first.context("no IPv4 address")?.to_string(), TIMEOUT)?;

    // The orphaned address stays reserved: a new container gets another, and c2 regains it on
    // attach.
    let third = host.container("c3")?;
    let other = eventually(TIMEOUT, "a new container attaches", || third.attach("app", ""))?;
    ensure!(other.ip4 != Some(second), "{other:?}");
    let again = eventually(TIMEOUT, "c2 attaches again", || two.attach("app", ""))?;
    ensure!(again.ip4 == Some(second), "{again:?}");
    one.reaches("c2", TIMEOUT)?;
    let orphans = host.findings("container-unknown")?;
    ensure!(orphans.is_empty(), "{orphans:?}");
    lab.finish();
    Ok(())
}

#[test]
fn container_cannot_spoof_icmp_or_exhaust_conntrack() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(2).build()?;
    // The default depends on the machine's memory.
    lab.host(1).configure("connection_limit = 16384")?;
    lab.form_cluster()?;
    lab.create_network("app --subnet 10.40.0.0/24")?;
    let container = lab.host(1).container("c1")?;
    container.attach("app", "")?;
    let [host, other] = [1, 2].map(|index| lab.host(index).address());
    container.pings(&other.to_string())?;

    // Send a forged "fragmentation needed" error to the host, and an unsolicited echo reply.
    let file = lab.dir().join("echo.pcap");
    let capture = Capture::start(&lab.host(2).namespace()?, "eth0", "icmp[0] == 0", file)?;
    let mut quoted = vec![0x45, 0, 0, 28, 0, 0, 0, 0, 64, 17, 0, 0];
    quoted.extend(octets(host)?);
    quoted.extend(octets(other)?);
    quoted.extend([6790_u16, 6790, 8, 0].map(u16::to_be_bytes).concat());
    send_icmp(&container, host, [3, 4], 576, &quoted)?;
    send_icmp(&container, other, [0, 0], 1, b"no answer")?;
    let route = lab.host(1).sh(&format!("ip route get {other}"))?;
    ensure!(!route.contains("mtu"), "{route}");
    container.pings(&other.to_string())?;
    let own = container.on("app")?.ip4.context("no IPv4 address")?.to_string();
    let seen = capture.stop("")?;
    ensure!(
        seen.iter().all(|line| !line.contains(&own)),
        "container address {own} leaked onto the underlay: {seen:#?}"
    );

    let entries = || -> anyhow::Result<u32> {
        Ok(lab.host(1).sh("cat /proc/sys/net/netfilter/nf_conntrack_count")?.trim().parse()?)
    };
    let before = entries()?;
    container.inside(|| {
        let socket = UdpSocket::bind("0.0.0.0:0")?;
        for port in 10_000..32_000 {
            // Sends are expected to fail once the container reaches its connection limit.
            let _ = socket.send_to(b"x", SocketAddr::new(lab.router(), port));
        }
        Ok(())
    })?;
    let taken = entries()? - before;
    ensure!(
        (16_000..17_000).contains(&taken),
        "the container created {taken} conntrack entries on the host"
    );
    lab.finish();
    Ok(())
}

fn octets(ip: IpAddr) -> anyhow::Result<[u8; 4]> {
    match ip {
        IpAddr::V4(ip) => Ok(ip.octets()),
        IpAddr::V6(_) => anyhow::bail!("{ip} is not an IPv4 address"),
    }
}

/// Sends an ICMP message with an arbitrary type, code and body (RFC 792).
fn send_icmp(
    from: &Container,
    to: IpAddr,
    [kind, code]: [u8; 2],
    rest: u32,
    body: &[u8],
) -> anyhow::Result<()> {
    let mut message = vec![kind, code, 0, 0];
    message.extend(rest.to_be_bytes());
    message.extend(body);
    let words = message
        .chunks(2)
        .map(|pair| u32::from(pair[0]) << 8 | u32::from(*pair.get(1).unwrap_or(&0)));
    let sum: u32 = words.sum();
    let sum = !((sum & 0xffff) + (sum >> 16)) as u16;
    message[2..4].copy_from_slice(&sum.to_be_bytes());
    from.inside(|| {
        let socket = Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::ICMPV4))?;
        socket.send_to(&message, &SocketAddr::new(to, 0).into())?;
        Ok(())
    })
}
