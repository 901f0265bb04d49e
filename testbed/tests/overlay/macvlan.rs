//! Macvlan networks, which put containers on a host's LAN next to machines that do not run weft.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use weft_testbed::{Lab, Lan, eventually};

const TIMEOUT: Duration = Duration::from_mins(1);
/// Timeout for namespace cleanup, which the kernel serialises across the whole machine.
const CLEANUP_TIMEOUT: Duration = Duration::from_mins(1);

#[test]
fn containers_appear_on_parent_link() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    let (host, other) = (lab.host(1), lab.host(2));
    let lan = Lan::beside(host)?;
    host.sh("ip addr add 10.70.0.2/24 dev lan0; ip link set lan0 mtu 1400")?;
    let before = lan.belongings()?;
    host.weft(Lan::CREATE)?.ok()?;
    let shown = host.weft_json("network inspect lan")?;
    for (pointer, value) in [
        ("/0/Driver", "macvlan"),
        ("/0/Scope", "local"),
        ("/0/Options/parent", "lan0"),
        ("/0/Options/macvlan_mode", "bridge"),
        ("/0/IPAM/Config/0/Gateway", "10.70.0.1"),
        // The host's own address is reserved.
        ("/0/IPAM/Config/0/AuxiliaryAddresses/host", "10.70.0.2"),
    ] {
        let found = shown.pointer(pointer).and_then(|found| found.as_str());
        ensure!(found == Some(value), "{pointer} is {found:?}, expected {value}: {shown}");
    }
    let listed = host.weft("network ls")?.ok()?;
    let line = listed
        .lines()
        .find(|line| line.contains(" lan "))
        .context("`weft network ls` does not list lan")?;
    ensure!(line.contains(" macvlan ") && line.contains(" local "), "{listed}");
    ensure!(
        !other.weft("network ls")?.ok()?.contains(" lan "),
        "h2 lists a network that is local to h1"
    );

    let [one, two] = lan.pair("lan")?;
    let attached = one.on("lan")?;
    ensure!(attached.mtu_bytes == 1400, "{attached:?}");
    ensure!(attached.ip4 == Some("10.70.0.64".parse()?), "{attached:?}");
    ensure!(
        two.on("lan")?.ip4 == Some("10.70.0.66".parse()?),
        "allocation should skip the reserved 10.70.0.65"
    );
    ensure!(attached.resolvers == ["127.0.0.11".parse::<std::net::IpAddr>()?], "{attached:?}");
    Lan::meet(&one, &two, "lan")?;
    one.pings("two")?;
    two.pings("one.lan")?;
    for container in [&one, &two] {
        container.pings("10.70.0.1")?;
        container.pings("fd00:70::1")?;
        // An off-link address is reached through the LAN's own gateway.
        container.pings("198.51.100.7")?;
    }
    let neighbours = lan.machine("ip neigh show dev eth0")?;
    for attached in [one.on("lan")?, two.on("lan")?] {
        for ip in attached.ips() {
            let wanted = format!("{ip} lladdr {}", attached.mac);
            ensure!(neighbours.contains(&wanted), "no {wanted} in {neighbours}");
        }
    }
    lan.machine(&format!("ping -n -c 1 -W 10 {}", two.on("lan")?.ip4.context("no IPv4 address")?))?;
    // Port 53 stays free for a DNS server in the container.
    one.sh("python3 -c 'import socket
s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM); s.bind((\"0.0.0.0\", 53))'")?;

    let mac = "02:70:00:00:00:99";
    let mut run: Vec<_> = "run --network lan --ip 10.70.0.9 --name task --mac".split(' ').collect();
    run.extend([mac, "--", "sh", "-ec"]);
    run.push("ping -n -c1 -W30 10.70.0.1 >/dev/null; getent ahostsv4 two");
    let output = host.weft_args(&run)?.ok()?;
    ensure!(output.starts_with("10.70.0.66 "), "{output}");
    ensure!(lan.machine("ip neigh show 10.70.0.9")?.contains(mac));

    // MAC addresses must be unique on the parent link, across all networks.
    host.weft("network create -d macvlan -o parent=lan0 --subnet 10.71.0.0/24 more")?.ok()?;
    let taken = two.on("lan")?.mac;
    let three = host.container("three")?;
    three.try_attach("more", &format!("--mac {taken}"))?.refused(1, &[&taken, "two", "lan0"])?;
    let own = host.sh("ip -o link show lan0")?;
    let own = own.split_whitespace().skip_while(|word| *word != "link/ether").nth(1);
    let own = own.context("lan0 has no MAC address")?;
    three.try_attach("more", &format!("--mac {own}"))?.refused(1, &[own, "in use"])?;
    ensure!(three.sh("ip -o link")?.lines().count() == 1, "the failed attach left an interface");
    host.weft("network rm more")?.ok()?;

    host.weft("network rm lan")?.refused(1, &["lan", "one on h1", "two on h1"])?;
    one.detach("lan")?;
    ensure!(one.sh("ip -o link")?.lines().count() == 1, "the detach left an interface");
    host.weft("network rm --force lan")?.ok()?;
    eventually(CLEANUP_TIMEOUT, "all interfaces and namespaces are removed", || {
        let left = lan.belongings()?;
        ensure!(left == before, "got {left}, expected {before}");
        ensure!(
            two.sh("ip -o link")?.lines().count() == 1,
            "the network removal left an interface"
        );
        Ok(())
    })?;
    lab.finish();
    Ok(())
}

#[test]
fn macvlan_mode_controls_reachability() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    let host = lab.host(1);
    let lan = Lan::beside(host)?;
    let create = |mode: &str| host.weft(&format!("{} -o macvlan_mode={mode}", Lan::CREATE))?.ok();
    for mode in ["private", "vepa"] {
        create(mode)?;
        let [one, two] = lan.pair("lan")?;
        for container in [&one, &two] {
            container.pings("10.70.0.1")?;
        }
        ensure!(
            Lan::meet(&one, &two, "lan").is_err(),
            "the containers reach each other in {mode} mode"
        );
        ensure!(
            Lan::meet(&two, &one, "lan").is_err(),
            "the containers reach each other in {mode} mode"
        );
        // Names resolve even if the containers cannot reach each other.
        ensure!(
            one.resolve("two")?.contains(&two.on("lan")?.ip4.context("no IPv4 address")?.into())
        );
        host.weft("network rm --force lan")?.ok()?;
    }
    // Turn the LAN machine into a switch with hairpin mode, which VEPA requires.
    host.sh("ip netns exec machine sh -ec '
         ip link add sw type bridge
         ip link add gw type veth peer name gwport
         ip addr flush dev eth0
         ip link set eth0 master sw
         ip link set gwport master sw
         ip addr add 10.70.0.1/24 dev gw
         for link in sw gw gwport; do ip link set $link up; done
         bridge link set dev eth0 hairpin on'")?;
    create("vepa")?;
    let [one, two] = lan.pair("lan")?;
    eventually(TIMEOUT, "the containers reach each other through the switch", || {
        one.ping(&two.on("lan")?.ip4.context("no IPv4 address")?.to_string())
    })?;
    host.weft("network rm --force lan")?.ok()?;
    create("private")?;
    for container in [&one, &two] {
        container.attach("lan", "")?;
        eventually(TIMEOUT, "the gateway is reachable", || container.ping("10.70.0.1"))?;
    }
    ensure!(one.ping(&two.on("lan")?.ip4.context("no IPv4 address")?.to_string()).is_err());
    host.weft("network rm --force lan")?.ok()?;

    create("passthru")?;
    let attached = one.attach("lan", "")?;
    eventually(TIMEOUT, "the gateway is reachable", || one.ping("10.70.0.1"))?;
    ensure!(lan.machine("ip neigh show 10.70.0.64")?.contains(&attached.mac));
    two.try_attach("lan", "")?.refused(1, &["lan0", "one", "passthru"])?;
    host.weft("network create -d macvlan -o parent=lan0 --subnet 10.71.0.0/24 more")?
        .refused(1, &["lan0", "lan", "passthru"])?;
    one.detach("lan")?;
    two.attach("lan", "")?;
    eventually(TIMEOUT, "the gateway is reachable", || two.ping("10.70.0.1"))?;
    lab.finish();
    Ok(())
}

#[test]
fn macvlan_combines_with_other_drivers() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    let host = lab.host(1);
    let lan = Lan::beside(host)?;
    host.weft(Lan::CREATE)?.ok()?;
    host.weft("network create -d macvlan -o parent=lan0 --subnet 10.71.0.0/24 second")?.ok()?;
    host.weft("network create -d bridge inner --subnet 10.60.0.0/24")?.ok()?;
    lab.create_network("app --subnet 10.40.0.0/24")?;
    let far = lab.host(2).container("far")?;
    far.attach("app", "")?;
    let [one, two] = lan.pair("lan")?;
    let default_route_via = |gateway: &str| {
        let route = one.sh("ip route show default")?;
        ensure!(route.starts_with(&format!("default via {gateway} ")), "{route}");
        ensure!(route.lines().count() == 1, "{route}");
        Ok(())
    };
    default_route_via("10.70.0.1")?;
    one.attach("app", "--gw-priority 3")?;
    default_route_via("10.40.0.1")?;
    one.reaches("far", TIMEOUT)?;
    one.pings("two")?;
    one.pings("10.70.0.1")?;
    one.attach("inner", "")?;
    default_route_via("10.40.0.1")?;
    one.attach("second", "--gw-priority 9")?;
    default_route_via("10.71.0.1")?;
    two.attach("second", "")?;
    Lan::meet(&one, &two, "second")?;
    one.detach("second")?;
    eventually(TIMEOUT, "the default route returns to app", || default_route_via("10.40.0.1"))?;
    one.detach("app")?;
    one.detach("inner")?;
    eventually(TIMEOUT, "the default route returns to lan", || default_route_via("10.70.0.1"))?;
    one.pings("198.51.100.7")?;
    one.pings("two")?;
    // After a container leaves its first network, DNS keeps working for its remaining network.
    two.detach("lan")?;
    ensure!(two.resolve("one").is_err(), "a name on the detached network still resolves");
    one.attach("second", "")?;
    eventually(TIMEOUT, "names on the remaining network resolve", || two.ping("one"))?;
    two.detach("second")?;
    ensure!(two.sh("ip -o link")?.lines().count() == 1);

    let run = "run --network app --network lan,gw-priority=1 --name task";
    let routes = host.weft(&format!("{run} -- ip route show default"))?.ok()?;
    ensure!(routes.starts_with("default via 10.70.0.1 "), "{routes}");
    for name in ["far", "one"] {
        host.weft(&format!("{run}-{name} -- ping -n -c1 -W30 {name}"))?.ok()?;
    }
    lab.finish();
    Ok(())
}
