//! Overlay networks as seen from containers: reachability, isolation, MTU, DNS and egress.

use std::{net::IpAddr, time::Duration};

use anyhow::{Context as _, ensure};
use weft_testbed::{
    Attachment, Capture, Container, Lab, NetworkView, Pinger, eventually, transfer,
};

const TIMEOUT: Duration = Duration::from_mins(1);

#[test]
fn networks_are_connected_and_isolated() -> anyhow::Result<()> {
    let lab = Lab::cluster(3)?;
    lab.create_network("app --subnet 10.40.0.0/24 --subnet fd00:40::/64")?;
    lab.create_network("db --subnet 10.41.0.0/24 --subnet fd00:41::/64")?;
    let app = two_on_each_host(&lab, "app")?;
    let db = two_on_each_host(&lab, "db")?;

    for network in [&app, &db] {
        for (from, to) in pairs(network) {
            reaches_by_name_and_address(from, to)?;
        }
    }

    let echoes = "icmp[icmptype] == icmp-echo or icmp6[icmp6type] == 128";
    for (inside, outside) in [(&app, &db), (&db, &app)] {
        let captures = captures(&lab, outside, echoes)?;
        for (from, to) in inside.iter().flat_map(|from| outside.iter().map(move |to| (from, to))) {
            let network =
                to.attachments().pop().context("the container has no attachment")?.network;
            for name in [to.name().to_owned(), format!("{}.{network}", to.name())] {
                ensure!(from.resolve(&name).is_err(), "{} resolves {name}", from.name());
            }
        }
        let some = inside.iter().zip(outside).chain(inside.iter().zip(outside.iter().rev()));
        for (from, to) in some {
            for ip in to.attachments().iter().flat_map(Attachment::ips) {
                let answer = Pinger::open(from, ip)?.echo(1, Duration::from_millis(50))?;
                ensure!(answer.is_none(), "{} reaches {ip} of {}", from.name(), to.name());
            }
        }
        for (container, capture) in outside.iter().zip(captures) {
            let leaked = capture.stop("")?;
            ensure!(
                leaked.is_empty(),
                "{} received packets from the other network: {leaked:#?}",
                container.name()
            );
        }
    }
    lab.finish();
    Ok(())
}

#[test]
fn networks_with_same_subnet_are_isolated() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    lab.create_network("red --subnet 10.42.0.0/24")?;
    lab.create_network("blue --subnet 10.42.0.0/24")?;
    let (here, there) = (lab.host(1), lab.host(2));
    let red = [here.container("red1")?, there.container("red2")?];
    let blue = [here.container("blue1")?, there.container("blue2")?];
    for (network, [one, other]) in [("red", &red), ("blue", &blue)] {
        one.attach(network, "--ip 10.42.0.11")?;
        other.attach(network, "--ip 10.42.0.12")?;
    }

    let captures = captures(&lab, &blue, "icmp[icmptype] == icmp-echo")?;
    red[0].reaches("10.42.0.12", TIMEOUT)?;
    for capture in captures {
        let strays = capture.stop("")?;
        ensure!(strays.is_empty(), "blue received a ping from red: {strays:?}");
    }
    blue[0].reaches("10.42.0.12", TIMEOUT)?;
    lab.finish();
    Ok(())
}

#[test]
fn mtu_fits_smallest_underlay() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(3).mtu(2, 1400).build()?;
    lab.form_cluster()?;
    let app = lab.create_network("app --subnet 10.40.0.0/24 --subnet fd00:40::/64")?;
    ensure!(app.mtu_bytes == 1350, "expected 1400 minus 50 bytes of VXLAN over IPv4: {app:?}");
    let containers = one_on_each_host(&lab, "app")?;
    for container in &containers {
        eventually(TIMEOUT, &format!("{} has an MTU of 1350", container.name()), || {
            let link = container.sh("ip -o link show eth0")?;
            ensure!(link.contains("mtu 1350 "), "{link}");
            Ok(())
        })?;
    }

    let file = lab.dir().join("underlay.pcap");
    let capture = Capture::start(&lab.underlay_namespace(), "p1", "ip[6:2] & 0x3fff != 0", file)?;
    for (from, to) in
        pairs(&containers).filter(|(from, to)| from.name() == "c1" || to.name() == "c1")
    {
        for ip in to.on("app")?.ips() {
            from.reaches(&ip.to_string(), TIMEOUT)?;
            from.exec(&["ping", "-n", "-c2", "-i0.2", "-W30", "-s60000", &ip.to_string()])?.ok()?;
            transfer(from, to, ip, 5_000_000)?;
        }
    }
    // No VXLAN packet was fragmented on the underlay.
    let fragments = capture.stop("")?;
    ensure!(fragments.is_empty(), "{} outer fragments: {:?}", fragments.len(), fragments.first());
    lab.finish();
    Ok(())
}

#[test]
fn mtu_shrinks_when_smaller_host_participates() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(3).mtu(3, 1400).build()?;
    lab.form_cluster_of(2)?;
    let first = lab.host(1);
    first.weft("network create app --subnet 10.40.0.0/24 --subnet fd00:40::/64")?.ok()?;
    let one = first.container("c1")?;
    let two = lab.host(2).container("c2")?;
    for container in [&one, &two] {
        let attached = container.attach("app", "")?;
        ensure!(
            attached.mtu_bytes == 1450,
            "expected 1500 minus 50 bytes of VXLAN over IPv4: {attached:?}"
        );
    }
    one.reaches("c2", TIMEOUT)?;

    lab.join(3)?;
    lab.wait_all_alive(TIMEOUT)?;
    let link = one.sh("ip -o link show eth0")?;
    ensure!(link.contains("mtu 1450 "), "h3 has no container on the network: {link}");
    let three = lab.host(3).container("c3")?;
    let attached = three.attach("app", "")?;
    ensure!(
        attached.mtu_bytes == 1350,
        "expected 1400 minus 50 bytes of VXLAN over IPv4: {attached:?}"
    );
    for container in [&one, &two] {
        eventually(TIMEOUT, &format!("{} has the new MTU", container.name()), || {
            let link = container.sh("ip -o link show eth0")?;
            ensure!(link.contains("mtu 1350 "), "{link}");
            Ok(())
        })?;
    }
    for (from, to) in [(&one, &three), (&three, &two), (&two, &one)] {
        from.reaches(to.name(), TIMEOUT)?;
        for ip in to.on("app")?.ips() {
            from.exec(&["ping", "-n", "-c1", "-W30", "-s60000", &ip.to_string()])?.ok()?;
            transfer(from, to, ip, 1_000_000)?;
        }
    }
    lab.finish();
    Ok(())
}

#[test]
fn standard_tools_show_overlay_state() -> anyhow::Result<()> {
    let lab = Lab::cluster(3)?;
    let app = lab.create_network("app --subnet 10.40.0.0/24 --subnet fd00:40::/64")?;
    ensure!(app.mtu_bytes == 1450, "expected 1500 minus 50 bytes of VXLAN over IPv4: {app:?}");
    let containers = one_on_each_host(&lab, "app")?;
    let [one, two, _] = &containers[..] else { anyhow::bail!("expected three containers") };
    let (near, far) = (one.on("app")?, two.on("app")?);
    let (near_ip, far_ip) =
        (near.ip4.context("no IPv4 address")?, far.ip4.context("no IPv4 address")?);
    one.reaches(&far_ip.to_string(), TIMEOUT)?;

    let file = lab.dir().join("vxlan.pcap");
    let capture = Capture::start(&lab.underlay_namespace(), "p1", "udp port 4789", file)?;
    one.pings(&far_ip.to_string())?;
    let decoded = capture.stop("")?.join("\n");
    for word in [
        format!("vni {}", app.vni),
        "10.99.0.12.4789: VXLAN".to_owned(),
        format!("{near_ip} > {far_ip}: ICMP echo request"),
        format!("{far_ip} > {near_ip}: ICMP echo reply"),
    ] {
        ensure!(
            decoded.contains(&word),
            "the tcpdump output does not contain {word:?}:\n{decoded}"
        );
    }

    let host = lab.host(1);
    let fdb = app.sh(host, "bridge fdb show dev vx0")?;
    ensure!(has_line(&fdb, &[&far.mac, "dst 10.99.0.12", "self"]), "{fdb}");
    let neighbours = app.sh(host, "ip neigh show dev vx0")?;
    for ip in far.ips() {
        let line = [&format!("{ip} lladdr {}", far.mac), "PERMANENT"];
        ensure!(has_line(&neighbours, &line), "{neighbours}");
    }
    let link = app.sh(host, "ip -d link show vx0")?;
    for word in [&format!("vxlan id {}", app.vni), "nolearning", "proxy", "dstport 4789"] {
        ensure!(link.contains(word), "vx0 lacks {word:?}: {link}");
    }
    let rules = host.sh("nft list ruleset")?;
    ensure!(rules.contains("weft"), "{rules}");
    lab.finish();
    Ok(())
}

#[test]
fn ipv6_underlay_carries_both_families() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(3).underlay_v6().build()?;
    lab.form_cluster()?;
    let app = lab.create_network("app --subnet 10.40.0.0/24 --subnet fd00:40::/64")?;
    ensure!(app.mtu_bytes == 1430, "expected 1500 minus 70 bytes of VXLAN over IPv6: {app:?}");
    let containers = one_on_each_host(&lab, "app")?;
    for (from, to) in pairs(&containers) {
        reaches_by_name_and_address(from, to)?;
    }
    let [one, two, _] = &containers[..] else { anyhow::bail!("expected three containers") };
    for ip in two.on("app")?.ips() {
        transfer(one, two, ip, 5_000_000)?;
        one.exec(&["ping", "-n", "-c1", "-W30", "-s60000", &ip.to_string()])?.ok()?;
    }
    lab.finish();
    Ok(())
}

#[test]
fn egress_is_masqueraded_unless_internal() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    lab.create_network("app --subnet 10.40.0.0/24")?;
    lab.create_network("vault --subnet 10.41.0.0/24 --internal")?;
    let open = lab.host(1).container("open")?;
    let closed = lab.host(1).container("closed")?;
    open.attach("app", "")?;
    closed.attach("vault", "")?;

    let router = lab.router().to_string();
    open.reaches(&router, TIMEOUT)?;
    let file = lab.dir().join("egress.pcap");
    let capture = Capture::start(&lab.underlay_namespace(), "p1", "icmp", file)?;
    open.pings(&router)?;
    ensure!(closed.ping(&router).is_err(), "a container on an internal network reaches {router}");
    let seen = capture.stop("")?;
    let translated = seen.iter().filter(|line| line.contains("10.99.0.11 > 10.99.0.1: ICMP echo"));
    ensure!(translated.count() == 1 && seen.len() == 2, "{seen:#?}");
    lab.finish();
    Ok(())
}

#[test]
fn vxlan_from_non_members_is_dropped() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    let app = lab.create_network("app --subnet 10.40.0.0/24")?;
    let victim = lab.host(1).container("victim")?;
    let outsider = lab.host(1).container("outsider")?;
    let victim_at = victim.attach("app", "")?;
    lab.create_network("other --subnet 10.41.0.0/24")?;
    outsider.attach("other", "")?;
    let ip = victim_at.ip4.context("no IPv4 address")?;

    // Inject VXLAN frames with the victim's VNI and MAC from a container on another network, and
    // from the underlay router, which is not a cluster member.
    let file = lab.dir().join("victim.pcap");
    let capture = Capture::start(&victim.namespace()?, "eth0", "icmp or arp", file)?;
    let inject = format!(
        "ip link add bad type vxlan id {} dstport 4789 remote 10.99.0.11
         ip address add 10.40.0.250/24 dev bad
         ip link set bad up
         ip neigh replace {ip} lladdr {} dev bad
         ping -n -c2 -i0.2 -W1 {ip} && exit 1 || true
         ip link del bad",
        app.vni, victim_at.mac,
    );
    outsider.sh(&inject)?;
    lab.underlay_sh(&inject)?;
    let arrived = capture.stop(&format!("dst host {ip}"))?;
    ensure!(arrived.is_empty(), "injected frames arrived: {arrived:#?}");
    lab.finish();
    Ok(())
}

#[test]
fn second_network_keeps_default_route() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    lab.create_network("app --subnet 10.40.0.0/24")?;
    lab.create_network("db --subnet 10.41.0.0/24")?;
    let (here, there) = (lab.host(1), lab.host(2));
    let (web, keys) = (there.container("web")?, there.container("keys")?);
    web.attach("app", "")?;
    keys.attach("db", "")?;

    let both = here.container("both")?;
    both.attach("app", "")?;
    both.attach("db", "")?;
    for name in ["web", "keys", "web.app", "keys.db.weft.internal"] {
        both.reaches(name, TIMEOUT)?;
    }
    let routes = both.sh("ip route show default")?;
    ensure!(routes.trim() == "default via 10.40.0.1 dev eth0 proto static", "{routes}");

    let guest = here.container("guest")?;
    guest
        .sh("ip link add uplink type veth peer name far && ip addr add 192.0.2.1/24 dev uplink")?;
    guest.sh("ip link set uplink up && ip route add default via 192.0.2.254 dev uplink")?;
    guest.attach("app", "")?;
    guest.reaches("web", TIMEOUT)?;
    let routes = guest.sh("ip route show default")?;
    ensure!(routes.trim().starts_with("default via 192.0.2.254 dev uplink"), "{routes}");
    lab.finish();
    Ok(())
}

#[test]
fn names_aliases_and_ids_resolve_both_ways() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    lab.create_network("app --subnet 10.40.0.0/24 --subnet fd00:40::/64")?;
    let web = lab.host(1).container("web")?;
    let client = lab.host(2).container("asker")?;
    client.attach("app", "")?;
    let given = web.attach("app", "--alias www --alias static")?;
    client.reaches("web", TIMEOUT)?;
    let endpoints = lab.host(2).weft_json("ps")?;
    let endpoints = endpoints.as_array().context("the endpoint list is not an array")?;
    let shown = endpoints.iter().find(|endpoint| endpoint["name"] == "web").context("web")?;
    let id: String =
        shown["id"].as_str().context("the endpoint has no id")?.chars().take(12).collect();

    let mut wanted: Vec<IpAddr> = given.ips().collect();
    wanted.sort();
    for label in ["web", "www", "static", &id] {
        for name in [label.to_owned(), format!("{label}.app"), format!("{label}.app.weft.internal")]
        {
            let mut found = client.resolve(&name)?;
            found.sort();
            ensure!(found == wanted, "{name} resolves to {found:?}, expected {wanted:?}");
        }
    }
    for ip in wanted {
        let found = client.exec(&["getent", "hosts", &ip.to_string()])?.ok()?;
        ensure!(found.contains("web.app.weft.internal"), "{ip} resolves to {found}");
    }
    lab.finish();
    Ok(())
}

#[test]
fn run_attaches_until_command_exits() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    lab.create_network("app --subnet 10.40.0.0/24")?;
    let (here, there) = (lab.host(1), lab.host(2));
    let pid = here.weft("run --network app --name web --alias www -d -- sleep 600")?.ok()?;
    let web = Container::running(here, "web", pid.parse()?);
    eventually(TIMEOUT, "a command on h2 reaches web", || {
        there.weft("run --network app --name once -- ping -n -c1 -W2 www.app")?.ok()
    })?;
    let exit = there.weft("run --network app --name twice -- sh -c false")?;
    ensure!(exit.code == 1, "`weft run` did not pass on the command's exit code: {exit}");
    eventually(TIMEOUT, "the endpoints of exited commands are removed", || {
        let app = NetworkView::read(here, "app")?;
        ensure!(app.endpoints == ["web"], "{app:?}");
        Ok(())
    })?;
    web.kill();
    eventually(TIMEOUT, "the endpoint of the killed command is removed", || {
        let app = NetworkView::read(there, "app")?;
        ensure!(app.endpoints.is_empty(), "{app:?}");
        Ok(())
    })?;
    lab.finish();
    Ok(())
}

fn reaches_by_name_and_address(from: &Container, to: &Container) -> anyhow::Result<()> {
    let attachment = to.attachments().pop().context("the container has no attachment")?;
    from.reaches(to.name(), TIMEOUT)?;
    let v6 = ["ping", "-6", "-n", "-c1", "-W30", to.name()];
    from.exec(&v6)?.ok()?;
    for ip in attachment.ips() {
        let answer = Pinger::open(from, ip)?.echo(1, TIMEOUT)?;
        ensure!(answer.is_some(), "{} does not reach {ip}", from.name());
    }
    let mut resolved = from.resolve(to.name())?;
    let mut given: Vec<IpAddr> = attachment.ips().collect();
    resolved.sort();
    given.sort();
    ensure!(resolved == given, "{} resolves {} to {resolved:?}", from.name(), to.name());
    Ok(())
}

fn two_on_each_host(lab: &Lab, network: &str) -> anyhow::Result<Vec<Container>> {
    let mut containers = Vec::new();
    for host in lab.hosts() {
        for number in 1..=2 {
            let container = host.container(&format!("{network}-{}-{number}", host.name()))?;
            container.attach(network, "")?;
            containers.push(container);
        }
    }
    Ok(containers)
}

/// Attaches one container per host: `c1` on `h1`, `c2` on `h2` and so on.
fn one_on_each_host(lab: &Lab, network: &str) -> anyhow::Result<Vec<Container>> {
    let mut containers = Vec::new();
    for (host, number) in lab.hosts().iter().zip(1..) {
        let container = host.container(&format!("c{number}"))?;
        container.attach(network, "")?;
        containers.push(container);
    }
    Ok(containers)
}

fn pairs(containers: &[Container]) -> impl Iterator<Item = (&Container, &Container)> {
    let pairs = containers.iter().flat_map(|from| containers.iter().map(move |to| (from, to)));
    pairs.filter(|(from, to)| from.name() != to.name())
}

/// Starts a capture on `eth0` of each container.
fn captures(lab: &Lab, of: &[Container], filter: &str) -> anyhow::Result<Vec<Capture>> {
    let start = |container: &Container| {
        let file = lab.dir().join(format!("{}.pcap", container.name()));
        Capture::start(&container.namespace()?, "eth0", filter, file)
    };
    of.iter().map(start).collect()
}

fn has_line(text: &str, words: &[&str]) -> bool {
    text.lines().any(|line| words.iter().all(|word| line.contains(word)))
}
