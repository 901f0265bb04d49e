//! Host ports published through the CNI `portMappings` capability.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener},
    thread,
};

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};
use weft_testbed::{By, Container, Daemon, Echo, Host, Lab, Stop, eventually};

use crate::{
    TIMEOUT,
    call::{Call, cluster, conf, local_endpoints},
};

/// The port on which the containers listen.
const TARGET: u16 = 7000;

/// Starts a container and links its namespace as `/run/netns/NAME`, for the plugin to attach.
fn container(lab: &Lab, index: u8, name: &str) -> anyhow::Result<Container> {
    let container = lab.host(index).container(name)?;
    lab.host(index).sh(&format!("ip netns attach {name} {}", container.pid()))?;
    Ok(container)
}

/// Returns a network configuration with port mappings, as a runtime passes it to the plugin.
fn with_ports(network: &str, mappings: &Value) -> Value {
    let mut conf = conf("1.1.0", network);
    conf["capabilities"] = json!({"portMappings": true});
    conf["runtimeConfig"] = json!({"portMappings": mappings});
    conf
}

/// Waits until `container` replies at the host address `at` to a client outside the cluster.
/// Returns the client address that the container sees.
fn reached(lab: &Lab, by: By, at: SocketAddr, container: &str) -> anyhow::Result<IpAddr> {
    eventually(TIMEOUT, &format!("{container} replies at {at}"), || {
        let answer = by.ask(&lab.underlay_namespace(), at)?;
        ensure!(answer.name == container, "{answer:?}");
        Ok(answer.client)
    })
}

/// Waits until `port` can be bound on `host`.
fn is_free(host: &Host, port: u16) -> anyhow::Result<()> {
    let bind = || host.inside(|| Ok(TcpListener::bind((Ipv4Addr::UNSPECIFIED, port))?));
    eventually(TIMEOUT, &format!("port {port} is free"), bind).map(drop)
}

#[test]
fn port_mapping_works_until_del() -> anyhow::Result<()> {
    let lab = cluster(2)?;
    lab.create_network("app --subnet 10.40.0.0/24 --subnet fd00:40::/64")?;
    lab.underlay_sh("ip address add fd98::1/64 dev br0 nodad")?;
    let (host, other) = (lab.host(1), lab.host(2));
    host.sh("ip address add fd98::11/64 dev eth0 nodad")?;
    let (web, late) = (container(&lab, 1, "web")?, container(&lab, 1, "late")?);
    let mapped = with_ports(
        "app",
        &json!([
            {"hostPort": 8080, "containerPort": TARGET, "protocol": "tcp"},
            {"hostPort": 8080, "containerPort": TARGET, "protocol": "udp"},
            {"hostPort": 8081, "containerPort": TARGET, "hostIP": "127.0.0.1"},
        ]),
    );
    let result = Call::new(host, "ADD", &mapped, "web").ok()?;
    let _served = Echo::start(&web, TARGET)?;
    let at = SocketAddr::new(host.address(), 8080);
    let v6 = SocketAddr::new("fd98::11".parse()?, 8080);
    for (at, client) in [(at, lab.router()), (v6, "fd98::1".parse()?)] {
        for by in [By::Tcp, By::Udp] {
            let seen = reached(&lab, by, at, "web")?;
            ensure!(seen == client, "{by:?} {at}: the client address is {seen}, expected {client}");
        }
    }
    let answer = By::Tcp.request(&other.namespace()?, at)?;
    ensure!(answer.client == other.address(), "{answer:?}");
    let elsewhere = SocketAddr::new(other.address(), 8080);
    ensure!(
        By::Tcp.ask(&lab.underlay_namespace(), elsewhere).is_err(),
        "the port is also published on h2"
    );
    let local = SocketAddr::from(([127, 0, 0, 1], 8081));
    eventually(TIMEOUT, "the host reaches the loopback port", || {
        By::Tcp.ask(&host.namespace()?, local)
    })?;
    let outer = SocketAddr::new(host.address(), 8081);
    ensure!(
        By::Tcp.ask(&lab.underlay_namespace(), outer).is_err(),
        "the loopback port is reachable from outside the host"
    );

    // A repeated ADD returns the same result. CHECK passes, unless it lists an unpublished port.
    let again = Call::new(host, "ADD", &mapped, "web").ok()?;
    ensure!(again == result, "{again}");
    Call::new(host, "CHECK", &mapped, "web").prev(&result).ok()?;
    let more = with_ports("app", &json!([{"hostPort": 8099, "containerPort": TARGET}]));
    Call::new(host, "CHECK", &more, "web").prev(&result).refused(101, "8099/tcp")?;

    // Published ports keep working while the agent is down.
    for how in [Stop::Killed, Stop::Gracefully] {
        host.stop_agent(how)?;
        By::Tcp
            .request(&lab.underlay_namespace(), at)
            .context("the port stopped working while the agent was down")?;
        host.start_agent()?;
        reached(&lab, By::Tcp, at, "web")?;
    }

    // If a port is in use, ADD fails with an error that names the port's user, and rolls back.
    let process = Daemon::start(host, "listener", &["socat", "TCP-LISTEN:8082,fork", "PIPE"])?;
    eventually(TIMEOUT, "socat listens", || host.sh("ss -tlnH 'sport = 8082' | grep -q 8082"))?;
    for (port, word) in [(8080, "container web in network app"), (8082, "socat")] {
        let mapping = json!([
            {"hostPort": 8090, "containerPort": TARGET},
            {"hostPort": port, "containerPort": TARGET},
        ]);
        let taken = with_ports("app", &mapping);
        Call::new(host, "ADD", &taken, "late").refused(100, word)?;
        ensure!(local_endpoints(host)? == 1, "a failed call left an endpoint");
    }
    drop(process);
    Call::new(host, "DEL", &mapped, "web").ok()?;
    is_free(host, 8080)?;
    Call::new(host, "ADD", &mapped, "late").ok()?;
    let _served = Echo::start(&late, TARGET)?;
    reached(&lab, By::Udp, at, "late")?;
    lab.finish();
    Ok(())
}

#[test]
fn ports_publish_once_and_reject_invalid_mappings() -> anyhow::Result<()> {
    let lab = cluster(1)?;
    let host = lab.host(1);
    lab.create_network("app --subnet 10.40.0.0/24")?;
    lab.create_network("db --subnet 10.41.0.0/24")?;
    lab.create_network("inner --subnet 10.42.0.0/24 --internal")?;
    let web = container(&lab, 1, "web")?;
    let mapping = json!([{"hostPort": 8080, "containerPort": TARGET, "protocol": "tcp"}]);
    // Runtimes pass all of a container's port mappings to each of its networks.
    let (app, db) = (with_ports("app", &mapping), with_ports("db", &mapping));
    Call::new(host, "ADD", &app, "web").ok()?;
    for _ in 0..2 {
        Call::new(host, "ADD", &db, "web").ifname("eth1").ok()?;
    }
    let _served = Echo::start(&web, TARGET)?;
    let at = SocketAddr::new(host.address(), 8080);
    ensure!(
        reached(&lab, By::Tcp, at, "web")? == lab.router(),
        "the client's source address was not preserved"
    );
    let shown = host.weft("port web")?.ok()?;
    ensure!(shown.trim() == "7000/tcp -> 0.0.0.0:8080", "{shown}");
    // The ports are released with the network that first published them.
    Call::new(host, "DEL", &app, "web").ok()?;
    is_free(host, 8080)?;
    Call::new(host, "DEL", &db, "web").ifname("eth1").ok()?;

    // go-cni calls ADD for all networks at once.
    for _ in 0..4 {
        let both = [(&app, "eth0"), (&db, "eth1")];
        thread::scope(|scope| {
            let adds = both.map(|(conf, ifname)| {
                scope.spawn(move || Call::new(host, "ADD", conf, "web").ifname(ifname).ok())
            });
            let mut adds = adds.into_iter();
            adds.try_for_each(|add| add.join().expect("the ADD thread should not panic").map(drop))
        })?;
        reached(&lab, By::Tcp, at, "web")?;
        for (conf, ifname) in both {
            Call::new(host, "DEL", conf, "web").ifname(ifname).ok()?;
        }
        is_free(host, 8080)?;
    }

    let internal = with_ports("inner", &mapping);
    Call::new(host, "ADD", &internal, "web").refused(7, "internal")?;
    let sctp = json!([{"hostPort": 8080, "containerPort": TARGET, "protocol": "sctp"}]);
    Call::new(host, "ADD", &with_ports("app", &sctp), "web").refused(2, "7000/sctp")?;
    let none = json!([{"hostPort": 0, "containerPort": TARGET}]);
    Call::new(host, "ADD", &with_ports("app", &none), "web").refused(7, "port 0")?;
    ensure!(local_endpoints(host)? == 0, "an endpoint was not removed");
    lab.finish();
    Ok(())
}

/// Imitates a host boot, or a job that starts many tasks.
#[test]
fn forty_concurrent_adds_with_ports_succeed() -> anyhow::Result<()> {
    let lab = cluster(2)?;
    let host = lab.host(1);
    for network in ["app", "db"] {
        lab.create_network(network)?;
    }
    host.sh("for n in $(seq 40); do ip netns add box$n; done")?;
    thread::scope(|scope| {
        let adds = (1..=40).map(|n: u16| {
            scope.spawn(move || {
                let mapping = json!([{"hostPort": 9000 + n, "containerPort": TARGET}]);
                let network = if n.is_multiple_of(2) { "app" } else { "db" };
                Call::new(host, "ADD", &with_ports(network, &mapping), &format!("box{n}")).ok()
            })
        });
        let adds: Vec<_> = adds.collect();
        adds.into_iter()
            .try_for_each(|add| add.join().expect("the ADD thread should not panic").map(drop))
    })?;
    ensure!(
        local_endpoints(host)? == 40,
        "only {} containers are attached",
        local_endpoints(host)?
    );
    lab.finish();
    Ok(())
}
