//! Crashes of Docker daemons, agents and hosts while containers are running.

use std::{net::IpAddr, thread, time::Duration};

use anyhow::ensure;
use weft_testbed::{Docker, Engine as _, Lab, PingStream, Stop, eventually};

const TIMEOUT: Duration = Duration::from_mins(1);

#[test]
fn daemon_crash_recovers_and_removes_stale_endpoints() -> anyhow::Result<()> {
    let (lab, dockers) = Docker::on_cluster(2)?;
    let [one, two] = &dockers[..] else { unreachable!() };
    for docker in &dockers {
        docker.create_network("app")?;
    }
    one.container("web", "--network app --restart always")?;
    one.container("gone", "--network app")?;
    two.container("client", "--network app")?;
    two.reaches("client", "web")?;

    one.stop_daemon("KILL")?;
    one.start_daemon(&[])?;
    eventually(TIMEOUT, "web is reachable again", || two.ping("client", "web"))?;
    eventually(TIMEOUT, "the container `gone` no longer resolves", || {
        two.misses("client", "gone")
    })?;
    eventually(TIMEOUT, "only one endpoint remains on h1", || {
        let endpoints = lab.host(1).weft_json("ps")?;
        let own = endpoints.as_array().into_iter().flatten().filter(|e| e["node"] == "h1").count();
        ensure!(own == 1, "{endpoints}");
        Ok(())
    })?;

    // Containers stay connected through an agent crash, and the restarted agent serves Docker
    // again.
    lab.host(1).stop_agent(Stop::Killed)?;
    two.reaches("client", &one.address("web", "app")?.to_string())?;
    lab.host(1).start_agent()?;
    one.finds("web", "client", &[two.address("client", "app")?])?;
    one.container("late", "--network app")?;
    two.reaches("client", "late")?;
    lab.host(1).stop_agent(Stop::Gracefully)?;
    lab.host(1).start_agent()?;
    one.finds("web", "client", &[two.address("client", "app")?])?;
    lab.finish();
    Ok(())
}

#[test]
fn host_that_lost_its_state_recovers_its_docker_network() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    let (host, docker) = (lab.host(2), Docker::start(&lab, 2)?);
    host.weft("network create app --docker")?.ok()?;
    let peer = lab.host(1).container("peer")?;
    eventually(TIMEOUT, "h1 has the network", || peer.attach("app", ""))?;
    docker.container("web", "--network app")?;

    host.stop_agent(Stop::Gracefully)?;
    host.sh("rm -r /var/lib/weft")?;
    lab.host(1).weft("node rm h2")?.ok()?;
    lab.join(2)?;
    host.finding("container-unknown", &["docker network rm"])?;
    docker.run("rm -f web")?;
    docker.run("network rm app")?;
    eventually(TIMEOUT, "the agent recreates the network", || docker.run("network inspect app"))?;
    docker.container("web", "--network app")?;
    peer.reaches("web", TIMEOUT)?;
    host.weft("status --all --wait 60s")?.ok()?;
    lab.finish();
    Ok(())
}

#[test]
fn failed_dns_listener_is_reported_until_it_starts() -> anyhow::Result<()> {
    let (lab, dockers) = Docker::on_cluster(1)?;
    let (host, docker) = (lab.host(1), &dockers[0]);
    docker.create_network("app")?;
    docker.container("web", "--network app")?;
    let sandbox = docker.run("inspect --format {{.NetworkSettings.SandboxKey}} web")?;
    let ip = |args: &str| host.sh(&format!("nsenter --net={} ip {args}", sandbox.trim()));

    // Without a loopback address, the next agent cannot bind 127.0.0.11.
    host.stop_agent(Stop::Gracefully)?;
    ip("address flush dev lo")?;
    host.start_agent()?;
    eventually(TIMEOUT, "the failure is reported", || {
        host.finding("names-unanswered", &["container web", "DNS socket"])
    })?;

    ip("address add 127.0.0.1/8 dev lo")?;
    eventually(TIMEOUT, "the finding clears", || {
        ensure!(host.findings("names-unanswered")?.is_empty());
        Ok(())
    })?;
    lab.finish();
    Ok(())
}

#[test]
fn live_restore_keeps_names() -> anyhow::Result<()> {
    let (lab, dockers) = Docker::on_cluster(1)?;
    let [docker] = &dockers[..] else { unreachable!() };
    docker.stop_daemon("TERM")?;
    docker.start_daemon(&["--live-restore"])?;
    docker.create_network("app")?;
    docker.container("web", "--network app --network-alias www")?;
    let web = docker.address("web", "app")?.to_string();
    let is_named = |name: &str| {
        eventually(TIMEOUT, name, || {
            let found = lab.host(1).weft_json(&format!("resolve {name}"))?;
            ensure!(found.to_string().contains(&web), "{found}");
            Ok(())
        })
    };
    is_named("www")?;
    docker.stop_daemon("KILL")?;
    lab.host(1).stop_agent(Stop::Killed)?;
    lab.host(1).start_agent()?;
    is_named("www")?;
    docker.start_daemon(&["--live-restore"])?;
    docker.container("second", "--network app")?;
    docker.reaches("second", "www")?;
    docker.reaches("web", "second")?;
    docker.run("rm -f web second")?;
    docker.leaves_nothing()?;
    lab.finish();
    Ok(())
}

#[test]
fn containers_return_after_power_failure() -> anyhow::Result<()> {
    let (lab, dockers) = Docker::on_cluster(2)?;
    let [one, two] = &dockers[..] else { unreachable!() };
    for docker in &dockers {
        docker.create_network("app")?;
    }
    one.container("web", "--network app --network-alias www --restart always")?;
    one.container("gone", "--network app")?;
    two.container("client", "--network app")?;
    two.finds("client", "www", &[one.address("web", "app")?])?;

    lab.host(1).power_off()?;
    eventually(TIMEOUT, "the failed host's names no longer resolve", || {
        two.misses("client", "www")
    })?;
    lab.power_on(1)?;
    lab.host(1).start_agent()?;
    one.start_daemon(&[])?;
    let web = eventually(TIMEOUT, "web is running", || one.address("web", "app"))?;
    two.finds("client", "www", &[web])?;
    two.reaches("client", "web")?;
    two.misses("client", "gone")?;
    lab.finish();
    Ok(())
}

#[test]
fn docker_dns_takes_over_only_from_an_agent_that_stays_away() -> anyhow::Result<()> {
    let (lab, dockers) = Docker::on_cluster(2)?;
    let [one, two] = &dockers[..] else { unreachable!() };
    for docker in &dockers {
        docker.create_network("app")?;
    }
    one.container("web", "--network app")?;
    one.container("near", "--network app --network-alias neighbour")?;
    two.container("far", "--network app")?;
    let (near, far) = (one.address("near", "app")?, two.address("far", "app")?);
    let patiently = "RES_OPTIONS='timeout:30 attempts:2' getent ahostsv4 far";
    for how in [Stop::Killed, Stop::Gracefully] {
        one.finds("web", "far", &[far])?;
        lab.host(1).stop_agent(how)?;
        // Docker's DNS server would deny the name at once.
        thread::scope(|scope| {
            let lookup = scope.spawn(|| one.sh("web", patiently));
            eventually(TIMEOUT, "the lookup waits", || one.sh("web", "ss -Hun | grep 11:53"))?;
            lab.host(1).start_agent()?;
            lookup.join().expect("the lookup should not panic")
        })?;
    }
    lab.host(1).freeze_agent(true)?;
    for name in ["near", "neighbour"] {
        one.finds("web", name, &[near])?;
    }
    one.misses("web", "far")?;
    lab.host(1).freeze_agent(false)?;
    one.finds("web", "far", &[far])?;
    one.sandbox_sh("web", "nft flush ruleset")?;
    one.finds("web", "far", &[far])?;
    lab.finish();
    Ok(())
}

#[test]
fn daemon_restart_restores_networks_and_containers() -> anyhow::Result<()> {
    let (lab, dockers) = Docker::on_cluster(2)?;
    let [one, two] = &dockers[..] else { unreachable!() };
    for docker in &dockers {
        docker.create_network("--subnet 10.40.0.0/24 app")?;
    }
    one.container("web", "--network app --network-alias www --restart always --ip 10.40.0.77")?;
    one.container("gone", "--network app")?;
    two.container("client", "--network app")?;
    let web: IpAddr = "10.40.0.77".parse()?;
    two.finds("client", "www", &[web])?;
    one.stop_daemon("TERM")?;
    for name in ["www", "gone"] {
        two.loses("client", name)?;
    }
    one.start_daemon(&[])?;
    two.finds("client", "www", &[web])?;
    eventually(TIMEOUT, "web is reachable", || two.ping("client", "web"))?;
    two.misses("client", "gone")?;
    one.run("start gone")?;
    two.finds("client", "gone", &[one.address("gone", "app")?])?;
    lab.finish();
    Ok(())
}

#[test]
fn agent_restart_delays_docker_but_not_traffic() -> anyhow::Result<()> {
    let (lab, dockers) = Docker::on_cluster(2)?;
    let [one, two] = &dockers[..] else { unreachable!() };
    for docker in &dockers {
        docker.create_network("app")?;
    }
    one.container("web", "--network app")?;
    two.container("client", "--network app")?;
    let web = one.address("web", "app")?;
    eventually(TIMEOUT, "web is reachable", || two.ping("client", "web"))?;
    let pings = PingStream::start(&two.process("client")?, web, Duration::from_millis(5))?;
    let host = one.host();
    for (how, name) in [(Stop::Killed, "late1"), (Stop::Gracefully, "late2")] {
        host.stop_agent(how)?;
        let sockets = host.sh("ls /run/docker/plugins")?;
        let left = sockets.lines().any(|name| name == "weft.sock");
        ensure!(left == matches!(how, Stop::Killed), "after {how:?}: {sockets}");
        let failed_attempts = || one.log_tail(1000).matches("Unable to connect to plugin").count();
        let before = failed_attempts();
        // Start the agent only after Docker has failed to connect to the plugin at least once.
        thread::scope(|scope| -> anyhow::Result<()> {
            let started = scope.spawn(|| one.container(name, "--network app"));
            eventually(TIMEOUT, "Docker tries to connect to the plugin", || {
                ensure!(failed_attempts() > before, "no new attempt in Docker's log");
                Ok(())
            })?;
            host.start_agent()?;
            started.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })?;
        two.finds("client", name, &[one.address(name, "app")?])?;
        two.reaches("client", name)?;
    }
    let summary = pings.stop()?;
    ensure!(summary.lost() == 0, "{summary:?}");

    // During a longer outage, Docker times out. The failed container must leave no state behind.
    host.stop_agent(Stop::Killed)?;
    one.try_run("run --name never --network app weft-test true")?.refused(125, &["weft"])?;
    host.start_agent()?;
    one.run("rm -f never web late1 late2")?;
    one.leaves_nothing()?;
    one.container("again", "--network app")?;
    two.finds("client", "again", &[one.address("again", "app")?])?;
    lab.finish();
    Ok(())
}
