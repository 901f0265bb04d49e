//! Host-local networking: the bridge driver and the `host`, `none` and `container:` modes.

use std::time::Duration;

use anyhow::ensure;
use weft_testbed::{Lab, NetworkView, Stop, eventually};

const TIMEOUT: Duration = Duration::from_mins(1);

#[test]
fn bridge_network_is_local_to_its_host() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    lab.create_network("app --subnet 10.40.0.0/24")?;
    let (here, there) = (lab.host(1), lab.host(2));
    // Each host creates its own network, with the same name and subnets.
    let create = "network create -d bridge lan --subnet 10.60.0.0/24 --subnet fd00:60::/64";
    for host in [here, there] {
        host.weft(create)?.ok()?;
    }
    let lan = NetworkView::read(here, "lan")?;
    ensure!(
        lan.mtu_bytes == 1500,
        "a bridge network should have no encapsulation overhead: {lan:?}"
    );
    ensure!(lan.id != NetworkView::read(there, "lan")?.id, "{lan:?}");
    let listed = there.weft("network ls")?.ok()?;
    ensure!(listed.matches(" lan ").count() == 1, "{listed}");
    for predefined in ["bridge", "host", "none"] {
        let line = listed.lines().find(|line| line.contains(&format!(" {predefined} ")));
        ensure!(line.is_some_and(|line| line.contains(" local ")), "{predefined}: {listed}");
    }

    let (one, two) = (here.container("one")?, here.container("two")?);
    let far = there.container("far")?;
    for container in [&one, &two, &far] {
        container.attach("lan", "")?;
    }
    for ip in two.on("lan")?.ips() {
        one.pings(&ip.to_string())?;
    }
    one.pings("two")?;
    two.pings("one.lan")?;
    ensure!(one.resolve("far").is_err(), "a container on another host's bridge network resolves");
    // Egress goes through the host.
    one.pings(&there.address().to_string())?;
    far.attach("app", "--service www")?;

    // A running container joins an overlay network, then leaves the bridge network.
    one.attach("app", "")?;
    one.reaches("far", TIMEOUT)?;
    one.pings("two")?;
    let shown = here.weft_json("network inspect --verbose app")?;
    let has = |pointer: &str, value: &str| {
        let found = shown.pointer(pointer).and_then(|found| found.as_str());
        ensure!(found == Some(value), "{pointer} is {found:?}, expected {value}: {shown}");
        Ok(())
    };
    has("/0/Peers/0/Name", "h1")?;
    has("/0/Peers/1/IP", &there.address().to_string())?;
    has("/0/Services/www/Tasks/0/Name", "far")?;
    has("/0/Driver", "overlay")?;
    one.detach("lan")?;
    let neighbour = two.on("lan")?.ip4.expect("the network has an IPv4 subnet").to_string();
    ensure!(one.ping(&neighbour).is_err(), "the detached network is still reachable");
    one.pings("far")?;
    one.attach("lan", "")?;

    let refusal = here.weft("network rm lan")?;
    refusal.refused(1, &["lan", "one on h1", "two on h1"])?;
    let id = NetworkView::read(there, "lan")?.id;
    there.weft("network rm --force lan")?.ok()?;
    eventually(TIMEOUT, "the network is removed from h2", || {
        let left = there.weft("network ls")?.ok()?;
        ensure!(!left.contains(" lan "), "{left}");
        let namespaces = there.sh("ip netns list")?;
        ensure!(!namespaces.contains(&id[..12]), "{namespaces}");
        Ok(())
    })?;
    // Removing the network on h2 does not affect the network on h1.
    one.pings("two")?;
    there.weft(create)?.ok()?;
    lab.finish();
    Ok(())
}

#[test]
fn bridge_network_survives_agent_crash() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    let host = lab.host(1);
    host.weft("network create -d bridge lan --subnet 10.60.0.0/24")?.ok()?;
    let (one, two) = (host.container("one")?, host.container("two")?);
    for container in [&one, &two] {
        container.attach("lan", "")?;
    }
    let before = NetworkView::read(host, "lan")?;
    host.stop_agent(Stop::Killed)?;
    one.pings(&two.on("lan")?.ip4.expect("the network has an IPv4 subnet").to_string())?;
    host.start_agent()?;
    eventually(TIMEOUT, "names resolve again", || one.ping("two"))?;
    let after = NetworkView::read(host, "lan")?;
    ensure!((&before.id, &before.endpoints) == (&after.id, &after.endpoints), "{after:?}");
    // The restarted agent does not allocate addresses that are in use.
    let three = host.container("three")?;
    let ip = three.attach("lan", "")?.ip4;
    ensure!([&one, &two].iter().all(|other| other.on("lan").unwrap().ip4 != ip), "{ip:?}");
    lab.finish();
    Ok(())
}

#[test]
fn icc_false_allows_only_egress() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    let (host, outside) = (lab.host(1), lab.host(2).address().to_string());
    host.weft("network create -d bridge apart --subnet 10.60.0.0/24 --icc=false")?.ok()?;
    host.weft("network create -d bridge docker -o com.docker.network.bridge.enable_icc=false")?
        .ok()?;
    for network in ["apart", "docker"] {
        let (one, two) = (host.container("one")?, host.container("two")?);
        for container in [&one, &two] {
            container.attach(network, "")?;
            container.pings(&outside)?;
        }
        for (from, to) in [(&one, &two), (&two, &one)] {
            let ip = to.on(network)?.ip4.expect("the network has an IPv4 subnet").to_string();
            ensure!(from.ping(&ip).is_err(), "{} reaches {}", from.name(), to.name());
        }
        one.detach(network)?;
        two.detach(network)?;
    }
    let refused = [
        ("network create x -d bridge --encrypted", ["network x", "encrypt"]),
        ("network create x -d bridge -o multicast", ["multicast", "network x"]),
        ("network create host", ["host", "reserved"]),
        ("network create bridge -d bridge", ["bridge", "reserved"]),
    ];
    for (command, words) in refused {
        host.weft(command)?.refused(1, &words)?;
    }
    for driver in ["host", "none", "ipvlan", "tunnel"] {
        host.weft(&format!("network create x -d {driver}"))?.refused(2, &[driver])?;
    }
    lab.finish();
    Ok(())
}

#[test]
fn default_bridge_is_created_on_demand() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    let outside = lab.host(2).address();
    for name in ["bridge", "host", "none"] {
        let shown = lab.host(1).weft_json(&format!("network inspect {name}"))?;
        let named = shown.pointer("/0/Name").and_then(|name| name.as_str());
        ensure!(named == Some(name) && shown.pointer("/0/Scope").is_some(), "{shown}");
    }
    for host in lab.hosts() {
        let run = format!("run --network bridge --name web -- ping -n -c1 -W30 {outside}");
        host.weft(&run)?.ok()?;
        let bridge = NetworkView::read(host, "bridge")?;
        ensure!(bridge.subnets == ["10.48.0.0/24"], "{bridge:?}");
    }
    let ids = lab.hosts().iter().map(|host| Ok(NetworkView::read(host, "bridge")?.id));
    let ids = ids.collect::<anyhow::Result<Vec<_>>>()?;
    ensure!(ids[0] != ids[1], "{ids:?}");
    lab.finish();
    Ok(())
}

#[test]
fn run_supports_host_none_and_container_modes() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    lab.create_network("app --subnet 10.40.0.0/24")?;
    lab.create_network("db --subnet 10.41.0.0/24")?;
    let (here, there) = (lab.host(1), lab.host(2));
    let own = here.sh("readlink /proc/self/ns/net")?;
    let on_host =
        here.weft("run --network host --name tool -- readlink /proc/self/ns/net")?.ok()?;
    ensure!(on_host == own, "the namespace is {on_host}, expected {own}");
    ensure!(here.weft("run --network host --name tool -- hostname")?.ok()?.trim() == "tool");
    ensure!(here.sh("hostname")?.trim() == here.name(), "`weft run` changed the host's hostname");

    let links = here.weft("run --network none --name alone -- ip -o -br link")?.ok()?;
    ensure!(links.lines().count() == 1 && links.contains("LOOPBACK,UP"), "{links}");
    here.weft("run --network none --name alone -- ping -n -c1 -W30 127.0.0.1")?.ok()?;

    let far = there.container("far")?;
    far.attach("app", "")?;
    let web = here.weft("run --network app --name web -d -- sleep 600")?.ok()?;
    far.reaches("web", TIMEOUT)?;
    let beside = "run --network container:web --name beside";
    let addresses = here.weft(&format!("{beside} -- ip -o -4 addr show eth0"))?.ok()?;
    let web_on_app = NetworkView::read(here, "app")?;
    ensure!(addresses.contains("10.40.0."), "{addresses}");
    ensure!(web_on_app.endpoints == ["far", "web"], "{web_on_app:?}");
    here.weft(&format!("{beside} -- ping -n -c1 -W30 far"))?.ok()?;
    // When the container joins another network, processes that share its namespace see the
    // interface.
    here.weft("attach container:web --network db --name web")?.ok()?;
    let links = here.weft(&format!("{beside} -- ip -o -br link"))?.ok()?;
    ensure!(links.contains("eth0") && links.contains("eth1"), "{links}");
    ensure!(NetworkView::read(here, "db")?.endpoints == ["web"]);

    here.weft("run --network container:nobody --name x -- true")?.refused(1, &["nobody"])?;
    there.weft("run --network container:web --name x -- true")?.refused(1, &["web"])?;
    for args in
        ["host --network app", "none --ip 10.40.0.9", "container:web --mac 02:00:00:00:00:01"]
    {
        let refusal = here.weft(&format!("run --network {args} --name x -- true"))?;
        refusal.refused(1, &[args.split(' ').next().unwrap_or_default()])?;
    }
    // The endpoints last until the last process in the namespace exits, even if it is not the
    // first.
    let keeper = here.weft(&format!("{beside} -d -- sleep 600"))?.ok()?;
    here.sh(&format!("kill -KILL {web}"))?;
    far.pings("web")?;
    here.sh(&format!("kill -KILL {keeper}"))?;
    eventually(TIMEOUT, "the endpoints are removed after the last process exits", || {
        let app = NetworkView::read(there, "app")?;
        ensure!(app.endpoints == ["far"], "{app:?}");
        Ok(())
    })?;
    lab.finish();
    Ok(())
}

#[test]
fn unattached_containers_are_listed_locally() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    lab.create_network("app --subnet 10.40.0.0/24")?;
    let (here, there) = (lab.host(1), lab.host(2));
    here.weft("run --network app --name web -d -- sleep 600")?.ok()?;
    let mut pids = Vec::new();
    for (network, name) in [("host", "tool"), ("none", "batch"), ("container:web", "debug")] {
        let pid =
            here.weft(&format!("run --network {network} --name {name} -d -- sleep 600"))?.ok()?;
        let shown = here.weft("ps")?.ok()?;
        let row = shown.lines().find(|line| line.contains(&format!(" {name} ")));
        ensure!(row.is_some_and(|row| row.contains(network) && row.contains("h1")), "{shown}");
        let listed = here.weft_json(&format!("ps --network {network}"))?;
        ensure!(listed[0]["name"] == name, "{listed}");
        ensure!(listed[0]["pid"] == pid.parse::<u32>()?, "expected pid {pid}: {listed}");
        pids.push(pid);
    }
    eventually(TIMEOUT, "h2 lists web", || there.sh("weft ps | grep -w web"))?;
    let taken = here.weft("run --network none --name tool -- true")?;
    taken.refused(1, &["tool", "--network host", &pids[0]])?;
    ensure!(
        there.weft_json("ps")?.as_array().map(Vec::len) == Some(1),
        "h2 lists containers that are local to h1"
    );

    // These containers survive an agent restart and are listed again afterwards.
    here.stop_agent(Stop::Killed)?;
    here.start_agent()?;
    ensure!(here.weft_json("ps --node h1")?.as_array().map(Vec::len) == Some(4));
    here.sh(&format!("kill -KILL {}", pids.join(" ")))?;
    eventually(TIMEOUT, "the exited containers are no longer listed", || {
        let shown = here.weft_json("ps")?;
        ensure!(shown.as_array().map(Vec::len) == Some(1), "{shown}");
        Ok(())
    })?;
    here.weft("run --network none --name tool -- true")?.ok()?;

    let listed = here.weft_json("network ls")?;
    let listed = listed.as_array().into_iter().flatten();
    let names: Vec<_> = listed.map(|network| network["name"].as_str().unwrap_or("?")).collect();
    ensure!(names == ["app", "bridge", "host", "none"], "{names:?}");
    lab.finish();
    Ok(())
}

#[test]
fn default_route_follows_gw_priority() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    let (host, outside) = (lab.host(1), lab.host(2).address().to_string());
    lab.create_network("app --subnet 10.40.0.0/24 --subnet fd00:40::/64")?;
    lab.create_network("inner --subnet 10.41.0.0/24 --internal")?;
    host.weft("network create -d bridge lan --subnet 10.60.0.0/24")?.ok()?;
    let box1 = host.container("box1")?;
    let default_route_via = |gateway: &str| {
        let routes = box1.sh("ip route show default; ip -6 route show default")?;
        let v4: Vec<_> = routes.lines().filter(|line| !line.contains("fd00:")).collect();
        match v4.as_slice() {
            [route] if route.contains(&format!("via {gateway} ")) => Ok(()),
            _ => anyhow::bail!("expected a single default route via {gateway}: {routes}"),
        }
    };
    box1.attach("app", "")?;
    box1.attach("inner", "--gw-priority 100")?;
    default_route_via("10.40.0.1")?;
    // Attaching a network with a higher priority moves a running container's default route.
    box1.attach("lan", "--gw-priority 7")?;
    default_route_via("10.60.0.1")?;
    box1.pings(&outside)?;
    let v6 = box1.sh("ip -6 route show default")?;
    ensure!(
        v6.contains("via fd00:40::1 "),
        "the IPv6 default route should stay on the only IPv6 network: {v6}"
    );
    box1.detach("lan")?;
    eventually(TIMEOUT, "the default route returns to app", || default_route_via("10.40.0.1"))?;
    box1.pings(&outside)?;
    box1.attach("lan", "--gw-priority 0")?;
    default_route_via("10.40.0.1")?;
    box1.detach("app")?;
    eventually(TIMEOUT, "the default route moves to lan", || default_route_via("10.60.0.1"))?;
    box1.pings(&outside)?;
    // A default route that weft did not install is left unchanged.
    box1.sh("ip route replace default via 10.60.0.77")?;
    box1.attach("app", "--gw-priority 9")?;
    default_route_via("10.60.0.77")?;

    let run = "run --network app --network lan,gw-priority=1 --name task";
    let routes = host.weft(&format!("{run} -- ip route show default"))?.ok()?;
    ensure!(routes.starts_with("default via 10.60.0.1 "), "{routes}");
    host.weft(&format!("{run} --network inner,weight=3 -- true"))?.refused(1, &["weight=3"])?;
    lab.finish();
    Ok(())
}
