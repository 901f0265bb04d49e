//! The options of `docker network create` and `docker run` behave as on Docker's own networks.

use std::{
    collections::BTreeSet,
    io::{Read as _, Write as _},
    net::{IpAddr, SocketAddr, TcpStream},
    time::Duration,
};

use anyhow::{Context as _, ensure};
use weft_testbed::{Docker, Engine as _, Host, eventually, in_network_namespace};

const TIMEOUT: Duration = Duration::from_mins(1);
const CREATE: &str = "network create -d weft --ipam-driver weft";

/// Returns the field `name` of a container's settings on `network`, from `docker inspect`.
fn field(docker: &Docker, container: &str, network: &str, name: &str) -> anyhow::Result<String> {
    let template = format!("{{{{(index .NetworkSettings.Networks \"{network}\").{name}}}}}");
    docker.run_args(&["inspect", "-f", &template, container])
}

#[test]
fn mismatched_options_are_rejected_with_hint() -> anyhow::Result<()> {
    let (lab, dockers) = Docker::on_cluster(2)?;
    let [one, two] = &dockers[..] else { unreachable!() };
    one.create_network("--subnet 10.78.0.0/24 --ip-range 10.78.0.128/29 -o weft.network=app ours")?;
    one.create_network("--internal --subnet 10.79.0.0/24 inner")?;
    one.create_network("--ipv6 --subnet 10.80.0.0/24 --subnet fd00:80::/64 dual")?;
    for name in ["app", "inner", "dual"] {
        let inspect = format!("network inspect {name}");
        eventually(TIMEOUT, &format!("h2 has network {name}"), || {
            lab.host(2).weft(&inspect)?.ok()
        })?;
    }
    for (options, words) in [
        ("-d weft bare", &["--ipam-driver weft"][..]),
        ("-o weft.network=app other --subnet 10.83.0.0/24", &["10.78.0.0/24"]),
        ("-o weft.network=app other --subnet 10.78.0.0/24 --gateway 10.78.0.9", &["10.78.0.1"]),
        (
            "-o weft.network=app other --subnet 10.78.0.0/24 --ip-range 10.78.0.64/29",
            &["--ip-range 10.78.0.128/29"],
        ),
        (
            "-o weft.network=app other --subnet 10.78.0.0/24 --aux-address nas=10.78.0.130",
            &["10.78.0.130", "--aux-address"],
        ),
        ("-o weft.network=app --internal other", &["without --internal"]),
        ("-o weft.network=inner open", &["with --internal"]),
        ("-o weft.network=dual other", &["--ipv6 --subnet fd00:80::/64"]),
        ("-o weft.network=app -o encrypted other", &["encrypted"]),
        ("-o weft.colour=red other", &["weft.colour=red", "weft.network"]),
    ] {
        let create = if options.starts_with("-d") { "network create" } else { CREATE };
        two.refuses(&format!("{create} {options}"), words)?;
    }

    // Docker does not pass the network name to the driver, so this mismatch is detected only later.
    lab.create_network("other --subnet 10.86.0.0/24")?;
    two.create_network("--subnet 10.87.0.0/24 other")?;
    eventually(TIMEOUT, "a finding reports the subnet mismatch", || {
        lab.host(2).finding("docker-network", &["--subnet 10.86.0.0/24"])
    })?;
    two.refuses("run --rm --network other weft-test true", &["--subnet 10.86.0.0/24"])?;
    two.run("network rm other")?;
    let status = lab.host(2).status()?["findings"].to_string();
    ensure!(!status.contains("10.86.0.0/24"), "{status}");
    lab.finish();
    Ok(())
}

#[test]
fn allocation_respects_ip_range_and_aux_addresses() -> anyhow::Result<()> {
    let (lab, dockers) = Docker::on_cluster(2)?;
    let [one, two] = &dockers[..] else { unreachable!() };
    let span = "--subnet 10.78.0.0/24 --gateway 10.78.0.254 --ip-range 10.78.0.128/29";
    let aux = "--aux-address nas=10.78.0.129 --aux-address printer=10.78.0.9";
    let mtu = "-o com.docker.network.driver.mtu=1300";
    for docker in &dockers {
        docker.create_network(&format!("{span} {aux} {mtu} app"))?;
    }
    // The range holds exactly seven usable addresses, shared by all hosts.
    let mut left: BTreeSet<IpAddr> =
        [128, 130, 131, 132, 133, 134, 135].map(|n| IpAddr::from([10, 78, 0, n])).into();
    for n in 0..7 {
        let docker = &dockers[n % 2];
        let name = format!("c{n}");
        docker.container(&name, "--network app")?;
        let ip = docker.address(&name, "app")?;
        ensure!(left.remove(&ip), "{name} got {ip}, expected one of {left:?}");
    }
    two.refuses("run --rm --network app weft-test true", &["app", "no free address"])?;
    for reserved in ["10.78.0.129", "10.78.0.9"] {
        for docker in &dockers {
            let line = format!("run --rm --network app --ip {reserved} weft-test true");
            docker.refuses(&line, &[reserved])?;
        }
    }
    // A static address can come from anywhere in the subnet.
    two.container("outside", "--network app --ip 10.78.0.77")?;
    one.finds("c0", "outside", &[IpAddr::from([10, 78, 0, 77])])?;
    one.reaches("c0", "c1")?;
    one.reaches("c0", "outside")?;
    let link = one.sh("c0", "ip -o link show eth0")?;
    ensure!(link.contains("mtu 1300"), "{link}");
    let template = "{{(index .IPAM.Config 0).Gateway}}";
    let gateway = one.run_args(&["network", "inspect", "app", "--format", template])?;
    ensure!(gateway == "10.78.0.254", "{gateway}");
    one.reaches("c0", &gateway)?;
    one.refuses("network rm app", &["endpoint"])?;
    lab.finish();
    Ok(())
}

/// Docker requests subnets in an endless loop while each offer overlaps a host route.
#[test]
fn subnet_overlapping_host_route_does_not_hang() -> anyhow::Result<()> {
    let (lab, dockers) = Docker::on_cluster(2)?;
    let [one, two] = &dockers[..] else { unreachable!() };
    lab.create_network("app --subnet 10.40.0.0/24")?;
    // weft first offers the subnet of the cluster's only network, which overlaps this route.
    one.host().sh("ip route add 10.40.0.0/24 dev eth0")?;
    one.create_network("app")?;
    two.create_network("app")?;
    for docker in &dockers {
        let name = docker.host().name();
        docker.container(name, "--network app")?;
        // Addresses come from the cluster network's subnet, whichever subnet Docker displays.
        let address = docker.address(name, "app")?.to_string();
        ensure!(address.starts_with("10.40.0."), "{address}");
    }
    two.finds("h2", "h1", &[one.address("h1", "app")?])?;
    eventually(TIMEOUT, "the container on h1 is reachable", || two.ping("h2", "h1"))?;

    // Docker 29 accepts a pool that overlaps a route, so the agent must know the route first.
    let declines_overlaps = one.run("version -f {{.Server.Version}}")?.as_str() < "27";
    let add_route = |range: &str| {
        one.host().sh(&format!("ip route add {range} dev eth0"))?;
        if !declines_overlaps {
            one.host().stop_agent(weft_testbed::Stop::Gracefully)?;
            one.host().start_agent()?;
        }
        anyhow::Ok(())
    };
    // A summary route over the preferred pool leads to another one.
    add_route("10.0.0.0/8")?;
    one.create_network("other")?;
    one.container("worker", "--network other")?;
    let address = one.address("worker", "other")?.to_string();
    ensure!(address.starts_with("172.16."), "{address}");

    // If host routes cover all pools, the command fails instead of looping.
    add_route("172.16.0.0/16")?;
    if declines_overlaps {
        one.try_run(&format!("{CREATE} more"))?.refused(1, &["--subnet"])?;
    }
    one.create_network("--subnet 100.100.0.0/24 more")?;
    one.container("web", "--network more")?;
    lab.finish();
    Ok(())
}

#[test]
fn static_addresses_are_assigned_or_conflict_reported() -> anyhow::Result<()> {
    let (lab, dockers) = Docker::on_cluster(2)?;
    let [one, two] = &dockers[..] else { unreachable!() };
    for docker in &dockers {
        docker.create_network("--ipv6 --subnet 10.80.0.0/24 --subnet fd00:80::/64 dual")?;
        docker.create_network("--subnet 10.81.0.0/24 app")?;
    }
    let (v4, v6): (IpAddr, IpAddr) = ("10.80.0.77".parse()?, "fd00:80::77".parse()?);
    one.container("both", &format!("--network dual --ip {v4} --ip6 {v6}"))?;
    two.container("any", "--network dual")?;
    two.container("six", "--network dual --ip6 fd00:80::1234")?;
    let any: IpAddr = field(two, "any", "dual", "GlobalIPv6Address")?.parse()?;
    ensure!(any.to_string().starts_with("fd00:80::"), "{any}");
    two.finds("any", "both", &[v4, v6])?;
    one.finds("both", "any", &[two.address("any", "dual")?, any])?;
    for address in [v4.to_string(), v6.to_string()] {
        eventually(TIMEOUT, &format!("{address} is reachable"), || two.ping("any", &address))?;
    }
    for address in [any.to_string(), "fd00:80::1234".into()] {
        eventually(TIMEOUT, &format!("{address} is reachable"), || one.ping("both", &address))?;
    }
    for address in [format!("--ip {v4}"), format!("--ip6 {v6}")] {
        for docker in &dockers {
            let line = format!("run --rm --network dual {address} weft-test true");
            docker.refuses(&line, &["both"])?;
        }
    }
    // Static addresses survive a restart, and also work with `docker network connect`.
    one.run("restart -t 0 both")?;
    two.finds("any", "both", &[v4, v6])?;
    two.container("late", "--network app")?;
    two.run("network connect --ip 10.80.0.99 --ip6 fd00:80::99 dual late")?;
    one.finds("both", "late", &["10.80.0.99".parse()?, "fd00:80::99".parse()?])?;
    eventually(TIMEOUT, "the container `late` is reachable", || one.ping("both", "fd00:80::99"))?;
    // A released address can be allocated again.
    one.run("rm -f both")?;
    eventually(TIMEOUT, "the address is free again", || {
        two.run(&format!("run --rm --network dual --ip6 {v6} weft-test true"))
    })?;
    lab.finish();
    Ok(())
}

#[test]
fn egress_uses_docker_unless_weft_gateway_is_set() -> anyhow::Result<()> {
    let (lab, dockers) = Docker::on_cluster(2)?;
    let [one, two] = &dockers[..] else { unreachable!() };
    for docker in &dockers {
        docker.create_network("--subnet 10.78.0.0/24 app")?;
        docker.create_network("--subnet 10.81.0.0/24 -o weft.gateway=true out")?;
    }
    one.container("web", "--network app -p 8090:80")?;
    let serve = "mkdir -p /www && echo hello >/www/x && httpd -f -p 80 -h /www";
    one.run_args(&["exec", "-d", "web", "sh", "-c", serve])?;
    let published = SocketAddr::new(one.host().address(), 8090);
    for from in [two.host(), one.host()] {
        eventually(TIMEOUT, &format!("the published port responds to {}", from.name()), || {
            let output = fetch(from, published)?;
            ensure!(output.contains("hello"), "{output}");
            Ok(())
        })?;
    }
    let router = lab.router().to_string();
    one.reaches("web", &router)?;
    one.container("o1", "--network out")?;
    two.container("o2", "--network out")?;
    let routes = one.sh("o1", "ip route")?;
    let through_weft = routes.contains("default via 10.81.0.1 dev eth0");
    ensure!(through_weft && !routes.contains("eth1"), "{routes}");
    one.reaches("o1", &router)?;
    one.reaches("o1", "o2")?;
    lab.finish();
    Ok(())
}

#[test]
fn internal_and_encrypted_options_apply() -> anyhow::Result<()> {
    let (lab, dockers) = Docker::on_cluster(2)?;
    let [one, two] = &dockers[..] else { unreachable!() };
    for docker in &dockers {
        docker.create_network("--internal --subnet 10.79.0.0/24 inner")?;
        docker.create_network("--subnet 10.82.0.0/24 -o encrypted sealed")?;
        let host = docker.host().name();
        docker.container(&format!("i-{host}"), "--network inner")?;
        docker.container(&format!("s-{host}"), "--network sealed")?;
    }
    one.reaches("i-h1", "i-h2")?;
    two.reaches("i-h2", "i-h1")?;
    let routes = one.sh("i-h1", "ip route")?;
    ensure!(!routes.contains("default"), "{routes}");
    for beyond in [lab.router(), two.host().address()] {
        ensure!(
            one.ping("i-h1", &beyond.to_string()).is_err(),
            "the internal network reaches {beyond}"
        );
    }
    eventually(TIMEOUT, "the encrypted network carries traffic", || one.ping("s-h1", "s-h2"))?;
    let sealed = lab.host(1).weft_json("network inspect sealed")?;
    let encrypted =
        sealed.pointer("/0/Weft/encrypted").context("the output has no `encrypted` field")?;
    ensure!(encrypted == true, "{sealed}");
    lab.finish();
    Ok(())
}

/// Fetches `/x` from `server`, connecting from the network namespace of `host`.
fn fetch(host: &Host, server: SocketAddr) -> anyhow::Result<String> {
    in_network_namespace(&host.namespace()?, || {
        let mut stream = TcpStream::connect_timeout(&server, TIMEOUT)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.write_all(b"GET /x HTTP/1.0\r\n\r\n")?;
        let mut output = String::new();
        stream.read_to_string(&mut output)?;
        Ok(output)
    })
}
