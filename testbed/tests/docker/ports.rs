//! `docker run -p` for containers whose default route goes through weft's gateway.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr, TcpListener, TcpStream},
    thread,
    time::Duration,
};

use anyhow::{Context as _, ensure};
use weft_testbed::{
    By, Daemon, Docker, Echo, Engine as _, Lab, Stop, eventually, in_network_namespace,
};

const TIMEOUT: Duration = Duration::from_mins(1);
/// The port on which the containers listen.
const TARGET: u16 = 7000;
const LOCAL_BINDING: &str = "com.docker.network.bridge.host_binding_ipv4=127.0.0.1";

/// Builds a cluster with Docker on each host and the dual-stack network `out`, which uses weft's
/// gateway.
fn hosts(count: u8) -> anyhow::Result<(Lab, Vec<Docker>)> {
    let (lab, dockers) = Docker::on_cluster(count)?;
    lab.underlay_sh("ip address add fd98::1/64 dev br0 nodad")?;
    for (index, docker) in (1..).zip(&dockers) {
        docker.host().sh(&format!("ip address add fd98::1{index}/64 dev eth0 nodad"))?;
        let subnets = "--ipv6 --subnet 10.81.0.0/24 --subnet fd00:81::/64";
        docker.create_network(&format!("{subnets} -o weft.gateway=true out"))?;
    }
    Ok((lab, dockers))
}

/// Starts an echo server in a Docker container.
fn echo(docker: &Docker, container: &str) -> anyhow::Result<Echo> {
    Echo::start(&docker.process(container)?, TARGET)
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

/// Checks that Docker has no NAT rule for `port` and runs no docker-proxy on its host.
fn check_docker_does_not_publish(docker: &Docker, port: u16) -> anyhow::Result<()> {
    let script = format!(
        "iptables -t nat -S | grep -w {port} || true; ps -eo args= | grep '[d]ocker-proxy' || true"
    );
    let found = docker.host().sh(&script)?;
    ensure!(found.is_empty(), "Docker also publishes port {port}: {found}");
    Ok(())
}

#[test]
fn existing_network_moves_to_the_gateway_one_container_at_a_time() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(2).build()?;
    lab.form_cluster_of(1)?;
    let (one, two) = (lab.host(1), lab.host(2));
    let apply = |keys: &str| {
        let file = format!("[network.old]\n{keys}\nservice.web.port = 7000");
        one.sh(&format!("echo '{file}' | weft apply -f -"))
    };
    // h1 has no Docker, and h2 joins later.
    one.weft("network create fresh --docker")?.ok()?;
    apply(r#"subnet = "10.32.16.0/24""#)?;
    one.weft("network create old --docker")?.refused(1, &["weft network update old --docker"])?;
    lab.join(2)?;
    let docker = Docker::start(&lab, 2)?;
    let option = r#"{{index .Options "weft.gateway"}}"#;
    eventually(TIMEOUT, "Docker on h2 has the network, with the gateway", || {
        ensure!(docker.run_args(&["network", "inspect", "fresh", "--format", option])? == "true");
        two.weft("service inspect web")?.ok()
    })?;
    two.weft("docker network create old --encrypted")?.refused(1, &["already exists"])?;
    two.weft("docker network create old")?.ok()?;

    docker.container("web", "--network old -p 8080:7000")?;
    let check = |is_gateway: bool| {
        let _served = echo(&docker, "web")?;
        reached(&lab, By::Tcp, (two.address(), 8080).into(), "web")?;
        docker.reaches("web", &lab.router().to_string())?;
        let (routes, ports) = (docker.sh("web", "ip route")?, two.weft("port web")?.ok()?);
        let found = [routes.contains("default via 10.32.16.1"), ports.contains("8080")];
        ensure!(found == [is_gateway; 2], "{routes}\n{ports}");
        Ok(())
    };
    ensure!(apply("docker = true")? == "update network old: docker");
    eventually(TIMEOUT, "h2 has the setting", || {
        ensure!(two.sh("weft export")?.matches("docker = true").count() == 2);
        Ok(())
    })?;
    check(false)?;
    docker.run("restart -t 0 web")?;
    check(true)?;
    ensure!(one.sh("weft export | weft apply -f -")? == "no changes");
    two.weft("network update old --no-docker")?.ok()?;
    docker.run("restart -t 0 web")?;
    check(false)?;
    one.weft("status --all --wait 60s")?.ok()?;
    lab.finish();
    Ok(())
}

#[test]
fn published_port_preserves_client_address_until_stop() -> anyhow::Result<()> {
    let (lab, dockers) = hosts(2)?;
    let [one, two] = &dockers[..] else { unreachable!() };
    let ports = "-p 8080:7000 -p 8080:7000/udp -p 127.0.0.1:8081:7000 -p 7000";
    one.container("web", &format!("--network out {ports}"))?;
    let served = echo(one, "web")?;
    let (v4, v6) = (one.host().address(), "fd98::11".parse::<IpAddr>()?);
    for (ip, client) in [(v4, lab.router()), (v6, "fd98::1".parse()?)] {
        for by in [By::Tcp, By::Udp] {
            let seen = reached(&lab, by, SocketAddr::new(ip, 8080), "web")?;
            ensure!(seen == client, "{by:?} {ip}: the client address is {seen}, expected {client}");
        }
    }
    check_docker_does_not_publish(one, 8080)?;

    // h2 and its containers can connect to the port on h1, but h2 does not publish the port itself.
    let at = SocketAddr::new(v4, 8080);
    let answer = By::Tcp.request(&two.host().namespace()?, at)?;
    ensure!(answer.client == two.host().address(), "{answer:?}");
    two.container("client", "--network out")?;
    By::Tcp
        .request(&two.process("client")?.namespace()?, at)
        .context("the port is unreachable from a container on h2")?;
    let elsewhere = SocketAddr::new(two.host().address(), 8080);
    ensure!(
        By::Tcp.ask(&lab.underlay_namespace(), elsewhere).is_err(),
        "the port is also published on h2"
    );

    // Port 8081 is bound to loopback only, and `-p 7000` gets an ephemeral host port.
    let here = one.host().namespace()?;
    By::Tcp.request(&here, SocketAddr::from(([127, 0, 0, 1], 8081)))?;
    let local = SocketAddr::new(v4, 8081);
    ensure!(
        By::Tcp.ask(&lab.underlay_namespace(), local).is_err(),
        "the loopback port is reachable from outside the host"
    );
    let shown = one.host().weft("port web 7000/tcp")?.ok()?;
    let any: Vec<u16> = shown
        .lines()
        .filter(|line| line.starts_with("0.0.0.0:"))
        .filter_map(|line| line.rsplit(':').next()?.parse().ok())
        .filter(|port| *port != 8080)
        .collect();
    let [any] = any[..] else { anyhow::bail!("{shown}") };
    reached(&lab, By::Tcp, SocketAddr::new(v4, any), "web")?;

    // A restart creates a new network namespace with the same published ports.
    drop(served);
    one.run("restart -t 0 web")?;
    let served = echo(one, "web")?;
    reached(&lab, By::Tcp, at, "web")?;
    drop(served);
    one.run("stop -t 0 web")?;
    // After the container stops, Docker's bridge driver can use the ports immediately.
    let own = "--network bridge -p 8080:7000 -p 8080:7000/udp";
    one.container("next", own)?;
    let _served = echo(one, "next")?;
    reached(&lab, By::Tcp, at, "next")?;
    one.refuses("start web", &["8080", "docker-proxy"])?;
    one.run("rm -f next")?;
    start_after_failure(one, "web")?;
    let _served = echo(one, "web")?;
    reached(&lab, By::Udp, at, "web")?;
    lab.finish();
    Ok(())
}

#[test]
fn port_conflict_names_owner_and_rolls_back() -> anyhow::Result<()> {
    let (lab, dockers) = hosts(1)?;
    let [docker] = &dockers[..] else { unreachable!() };
    let host = docker.host();
    docker.container("web", "--network out -p 8080:7000")?;
    host.weft("service create shop --network out --vip none")?.ok()?;
    host.weft("publish shop 7000 --port 8081")?.ok()?;
    let _process = Daemon::start(host, "listener", &["socat", "TCP-LISTEN:8082,fork", "PIPE"])?;
    eventually(TIMEOUT, "socat listens", || host.sh("ss -tlnH 'sport = 8082' | grep -q 8082"))?;
    docker.container("own", "--network bridge -p 8083:7000")?;
    for (options, words) in [
        ("-p 8080:7000", &["0.0.0.0:8080/tcp", "container web", "network out"][..]),
        ("-p 8081:7000", &["8081", "service shop", "network out"]),
        ("-p 8082:7000", &["8082", "socat"]),
        ("-p 8083:7000", &["8083", "docker-proxy"]),
        ("-p 8084:7000 -p 8080:7001", &["8080", "container web", "network out"]),
        ("-p 8085:7000/sctp", &["7000/sctp", "tcp and udp"]),
    ] {
        let line = format!("run -d --init --name late --network out {options} weft-test sleep 99");
        docker.refuses(&line, words)?;
        let state = docker.run("inspect -f {{.State.Status}}/{{.State.Pid}} late")?;
        ensure!(state == "created/0", "{options}: {state}");
        let known =
            docker.run_args(&["network", "inspect", "-f", "{{json .Containers}}", "out"])?;
        ensure!(known.contains("web") && !known.contains("late"), "{options}: {known}");
        let endpoints = host.weft("ps")?.ok()?;
        ensure!(!endpoints.contains("late"), "{options}: {endpoints}");
        docker.run("rm late")?;
    }
    // Port 8084 is free, because the failed request that included it was rolled back.
    docker.container("late", "--network out -p 8084:7000 -p 8086:7000 -p 8080-8089:7001")?;
    let _served = echo(docker, "late")?;
    reached(&lab, By::Tcp, SocketAddr::new(host.address(), 8084), "late")?;
    // From a range, weft picks the first port that is neither in use nor requested by the
    // container.
    let shown = host.weft("port late 7001")?.ok()?;
    ensure!(shown.starts_with("0.0.0.0:8085"), "{shown}");
    // A container that failed to start succeeds once the port is free.
    docker.run("create --init --name waits --network out -p 8080:7000 weft-test sleep 1000000")?;
    docker.refuses("start waits", &["container web", "network out"])?;
    docker.run("rm -f web")?;
    start_after_failure(docker, "waits")?;
    let _served = echo(docker, "waits")?;
    reached(&lab, By::Tcp, SocketAddr::new(host.address(), 8080), "waits")?;
    lab.finish();
    Ok(())
}

#[test]
fn ports_survive_agent_and_daemon_crashes() -> anyhow::Result<()> {
    let (lab, dockers) = hosts(1)?;
    let [docker] = &dockers[..] else { unreachable!() };
    let host = docker.host();
    let at = |port| SocketAddr::new(host.address(), port);
    docker.container("web", "--network out -p 8080:7000 --restart always")?;
    docker.container("lost", "--network out -p 8081:7000")?;
    let served = echo(docker, "web")?;
    reached(&lab, By::Tcp, at(8080), "web")?;
    for how in [Stop::Killed, Stop::Gracefully] {
        host.stop_agent(how)?;
        By::Tcp
            .request(&lab.underlay_namespace(), at(8080))
            .context("the port stopped working while the agent was down")?;
        host.start_agent()?;
        reached(&lab, By::Tcp, at(8080), "web")?;
        let line = "run --rm --network out -p 8080:7000 weft-test true";
        docker.refuses(line, &["container web", "network out"])?;
    }

    // A killed daemon does not notify the plugin, but the lost container's port must be released.
    drop(served);
    docker.stop_daemon("KILL")?;
    docker.start_daemon(&[])?;
    docker.container("next", "--network out -p 8081:7000")?;
    let _next = echo(docker, "next")?;
    reached(&lab, By::Tcp, at(8081), "next")?;
    let running = || docker.run("inspect -f {{.State.Running}} web");
    eventually(TIMEOUT, "web is running again", || {
        let running = running()?;
        ensure!(running == "true", "{running}");
        Ok(())
    })?;
    let _served = echo(docker, "web")?;
    reached(&lab, By::Tcp, at(8080), "web")?;

    // `docker rm` waits for a stopped agent, which then releases the port.
    host.stop_agent(Stop::Killed)?;
    thread::scope(|scope| {
        let removed = scope.spawn(|| docker.run("rm -f next"));
        host.start_agent()?;
        removed.join().expect("the `docker rm` thread should not panic")
    })?;
    docker.container("last", "--network out -p 8081:7000")?;
    let _last = echo(docker, "last")?;
    reached(&lab, By::Tcp, at(8081), "last")?;
    lab.finish();
    Ok(())
}

#[test]
fn ports_survive_live_restore() -> anyhow::Result<()> {
    let (lab, dockers) = hosts(1)?;
    let [docker] = &dockers[..] else { unreachable!() };
    let at = SocketAddr::new(docker.host().address(), 8080);
    docker.stop_daemon("TERM")?;
    docker.start_daemon(&["--live-restore"])?;
    docker.container("web", "--network out -p 8080:7000")?;
    let served = echo(docker, "web")?;
    reached(&lab, By::Tcp, at, "web")?;
    docker.stop_daemon("KILL")?;
    By::Tcp
        .request(&lab.underlay_namespace(), at)
        .context("the port stopped working while dockerd was down")?;
    docker.host().stop_agent(Stop::Killed)?;
    docker.host().start_agent()?;
    docker.start_daemon(&["--live-restore"])?;
    ensure!(
        reached(&lab, By::Tcp, at, "web")? == lab.router(),
        "the client's source address was not preserved"
    );
    docker.refuses("run --rm --network out -p 8080:7000 weft-test true", &["container web"])?;
    drop(served);
    docker.run("rm -f web")?;
    docker.container("next", "--network out -p 8080:7000")?;
    let _served = echo(docker, "next")?;
    reached(&lab, By::Tcp, at, "next")?;
    lab.finish();
    Ok(())
}

#[test]
fn ports_follow_gateway_network() -> anyhow::Result<()> {
    let (lab, dockers) = hosts(1)?;
    let [docker] = &dockers[..] else { unreachable!() };
    let at = SocketAddr::new(docker.host().address(), 8080);
    docker.create_network("--subnet 10.78.0.0/24 app")?;
    docker.container("web", "--network app -p 8080:7000")?;
    let _served = echo(docker, "web")?;
    let outside = lab.router();
    // weft takes over the published port from Docker while the container is on the network `out`.
    reached(&lab, By::Tcp, at, "web")?;
    ensure!(
        check_docker_does_not_publish(docker, 8080).is_err(),
        "Docker does not publish the port"
    );
    docker.run("network connect out web")?;
    ensure!(
        reached(&lab, By::Tcp, at, "web")? == outside,
        "the client's source address was not preserved"
    );
    check_docker_does_not_publish(docker, 8080)?;
    docker.run("network disconnect out web")?;
    reached(&lab, By::Tcp, at, "web")?;
    ensure!(
        check_docker_does_not_publish(docker, 8080).is_err(),
        "Docker did not resume publishing the port"
    );

    // With two gateway networks, the port works through whichever one Docker selects.
    docker.create_network("--subnet 10.82.0.0/24 -o weft.gateway=true beyond")?;
    for network in ["out", "beyond"] {
        docker.run(&format!("network connect {network} web"))?;
    }
    for network in ["out", "beyond"] {
        ensure!(
            reached(&lab, By::Tcp, at, "web")? == outside,
            "the client's source address was not preserved"
        );
        check_docker_does_not_publish(docker, 8080)?;
        docker.run(&format!("network disconnect {network} web"))?;
    }
    lab.finish();
    Ok(())
}

/// Replies from a published service follow the container's default route, whether it goes through
/// Docker's bridge or weft's gateway.
#[test]
fn published_service_works_with_either_gateway() -> anyhow::Result<()> {
    let (lab, dockers) = hosts(1)?;
    let [docker] = &dockers[..] else { unreachable!() };
    docker.create_network("--subnet 10.78.0.0/24 app")?;
    let clients = [("app", 8090, None), ("out", 8091, Some(lab.router()))];
    for (network, port, client) in clients {
        let host = docker.host();
        host.weft(&format!("service create {network}-web --network {network} --vip none"))?.ok()?;
        host.weft(&format!("publish {network}-web {TARGET} --port {port}"))?.ok()?;
        let name = format!("in-{network}");
        docker
            .container(&name, &format!("--network {network} --label weft.service={network}-web"))?;
        let _served = echo(docker, &name)?;
        let seen = reached(&lab, By::Tcp, SocketAddr::new(host.address(), port), &name)?;
        ensure!(client.is_none_or(|client| client == seen), "{network}: {seen}");
    }
    lab.finish();
    Ok(())
}

#[test]
fn network_options_select_host_addresses() -> anyhow::Result<()> {
    let (lab, dockers) = Docker::on_cluster(1)?;
    let (docker, host) = (&dockers[0], lab.host(1));
    let sources: [IpAddr; 2] = ["10.99.0.25".parse()?, "fd98::25".parse()?];
    lab.underlay_sh("ip address add fd98::1/64 dev br0 nodad")?;
    // The kernel does not choose a deprecated address by itself.
    host.sh("ip address add 10.99.0.25/24 dev eth0; ip address add fd98::11/64 dev eth0 nodad
             ip address add fd98::25/64 dev eth0 nodad preferred_lft 0")?;
    docker.create_network(
        "--ipv6 --subnet 10.81.0.0/24 --subnet fd00:81::/64 -o weft.gateway=true \
         -o com.docker.network.host_ipv4=10.99.0.25 -o com.docker.network.host_ipv6=fd98::25 mail",
    )?;
    host.weft(&format!("docker network create -o weft.gateway=true -o {LOCAL_BINDING} db"))?
        .ok()?;
    docker.container("mail", "--network mail")?;
    docker.container("db", "--network db -p 8080:7000 -p 0.0.0.0:8081:7000")?;
    let ports = host.weft("port db 7000/tcp")?.ok()?;
    let ports: BTreeSet<_> = ports.lines().collect();
    ensure!(ports == ["127.0.0.1:8080", "0.0.0.0:8081"].into(), "{ports:?}");

    let listen = || Ok(TcpListener::bind("[::]:25")?);
    let server = in_network_namespace(&lab.underlay_namespace(), listen)?;
    let source = |container: &str, to: IpAddr| {
        let (namespace, to) = (docker.process(container)?.namespace()?, SocketAddr::new(to, 25));
        in_network_namespace(&namespace, || Ok(TcpStream::connect_timeout(&to, TIMEOUT)?))?;
        anyhow::Ok(server.accept()?.1.ip().to_canonical())
    };
    for is_restarted in [false, true] {
        if is_restarted {
            host.stop_agent(Stop::Killed)?;
            host.start_agent()?;
        }
        host.weft("status --wait 30s")?.ok()?;
        let seen = [source("mail", lab.router())?, source("mail", "fd98::1".parse()?)?];
        ensure!(seen == sources, "{seen:?}");
        ensure!(source("db", lab.router())? == host.address(), "another network's source changed");
    }
    lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs Docker 24 or later: run `make test-engines-next`"]
fn daemons_default_binding_applies() -> anyhow::Result<()> {
    let (lab, dockers) = hosts(1)?;
    let (docker, host) = (&dockers[0], lab.host(1));
    let restart = || {
        docker.stop_daemon("TERM")?;
        docker.start_daemon(&["--default-network-opt", &format!("bridge={LOCAL_BINDING}")])
    };
    let is_bound = |container: &str, expected: &str| {
        eventually(TIMEOUT, &format!("{container} has the port {expected}"), || {
            let ports = host.weft(&format!("port {container} 7000/tcp"))?.ok()?;
            ensure!(ports.lines().next() == Some(expected), "{ports}");
            Ok(())
        })
    };
    docker.container("before", "--network out -p 8080:7000")?;
    is_bound("before", "0.0.0.0:8080")?;
    restart()?;
    docker.container("db", "--network out --restart always -p 8081:7000")?;
    is_bound("db", "127.0.0.1:8081")?;
    // Docker starts this container before its API responds.
    restart()?;
    is_bound("db", "127.0.0.1:8081")?;
    docker.create_network(
        "-o weft.gateway=true -o com.docker.network.bridge.host_binding_ipv4=0.0.0.0 public",
    )?;
    docker.container("web", "--network public -p 8082:7000")?;
    is_bound("web", "0.0.0.0:8082")?;
    eventually(TIMEOUT, "the agent has removed its temporary network", || {
        let networks = docker.run("network ls")?;
        ensure!(!networks.contains("weft_default"), "{networks}");
        Ok(())
    })?;
    lab.finish();
    Ok(())
}

/// Docker 29 disconnects a container whose start has failed, also from a bridge.
fn start_after_failure(docker: &Docker, name: &str) -> anyhow::Result<()> {
    if docker.run_args(&["inspect", "-f", "{{len .NetworkSettings.Networks}}", name])? == "0" {
        docker.run(&format!("network connect out {name}"))?;
    }
    docker.run(&format!("start {name}")).map(drop)
}
