//! Names, lifetime, subnets and bandwidth limits of networks created through Docker.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use weft_testbed::{Clock, Docker, Engine as _, Host, Lab, Stop, eventually};

const TIMEOUT: Duration = Duration::from_mins(1);
/// The time for which an agent keeps a network after the last Docker daemon has removed it.
pub(crate) const RELEASE_GRACE: Duration = Duration::from_secs(30);

/// Builds a cluster of two hosts with Docker, whose clock the test can advance.
pub(crate) fn with_clock() -> anyhow::Result<(Lab, [Docker; 2], Clock)> {
    let lab = Lab::builder().hosts(2).build()?;
    let clock = Clock::install(&lab)?;
    lab.form_cluster()?;
    let dockers = [Docker::start(&lab, 1)?, Docker::start(&lab, 2)?];
    Ok((lab, dockers, clock))
}

#[test]
fn named_networks_created_in_opposite_orders_get_their_own_subnets() -> anyhow::Result<()> {
    let (lab, dockers) = Docker::on_cluster(2)?;
    let [one, two] = &dockers[..] else { unreachable!() };
    let create = |docker: &Docker, name: &str| {
        docker.create_network(&format!(
            "--ipam-opt weft.network={name} -o weft.network={name} {name}"
        ))
    };

    // The partition makes the race certain.
    lab.partition(&[1], &[2])?;
    create(one, "front")?;
    create(two, "back")?;
    lab.heal()?;
    eventually(TIMEOUT, "each host has the other's network", || {
        ensure!(has(one.host(), "back")? && has(two.host(), "front")?);
        Ok(())
    })?;
    create(one, "back")?;
    create(two, "front")?;

    for docker in &dockers {
        let subnets = docker.run("network inspect -f {{.IPAM.Config}} front back")?;
        let expected = ["10.36.160.0/20", "10.38.176.0/20"];
        ensure!(expected.iter().all(|subnet| subnets.contains(subnet)), "{subnets}");
    }
    lab.finish();
    Ok(())
}

#[test]
fn network_without_docker_flag_prints_a_remedy_that_works() -> anyhow::Result<()> {
    let (lab, dockers) = Docker::on_cluster(2)?;
    let host = lab.host(1);

    for (name, options) in [("appnet", ""), ("shop.example.com", "--internal")] {
        let created = host.weft(&format!("network create {name} {options} --format json"))?;
        let note = created.stderr.lines().find(|line| line.contains("Docker will not see"));
        let remedy = note.and_then(|note| note.split('`').nth(1));
        let remedy = remedy.with_context(|| format!("no remedy: {created}"))?.to_owned();
        serde_json::from_str::<serde_json::Value>(&created.ok()?)?;
        ensure!(dockers[0].run(&format!("network inspect {name}")).is_err());

        host.sh(&remedy)?;
        for docker in &dockers {
            let is_internal = eventually(TIMEOUT, "Docker has the network", || {
                docker.run(&format!("network inspect -f {{{{.Internal}}}} {name}"))
            })?;
            ensure!(is_internal.trim() == (options == "--internal").to_string(), "{is_internal}");
        }
    }

    for command in ["network create seen --docker", "docker network create bridged"] {
        let created = host.weft(command)?;
        ensure!(created.code == 0 && !created.stderr.contains("will not see"), "{created}");
    }
    lab.finish();
    Ok(())
}

/// Returns whether `network` exists according to the agent on `host`.
fn has(host: &Host, network: &str) -> anyhow::Result<bool> {
    Ok(host.weft(&format!("network inspect {network}"))?.code == 0)
}

/// Skips the grace period, and waits until `network` has been removed from the cluster.
fn ends(clock: &mut Clock, host: &Host, network: &str) -> anyhow::Result<()> {
    clock.advance(RELEASE_GRACE)?;
    eventually(TIMEOUT, &format!("{network} is removed"), || {
        ensure!(!has(host, network)?, "the network still exists");
        Ok(())
    })
}

#[test]
fn unusual_docker_names_work_across_hosts() -> anyhow::Result<()> {
    let (lab, dockers) = Docker::on_cluster(2)?;
    let [one, two] = &dockers[..] else { unreachable!() };
    let long = "x".repeat(60);
    let (branch, runner) = (format!("feature-{long}_default"), format!("runner-{long}-build"));
    for network in ["shop.example.com", "web_", &branch] {
        for docker in &dockers {
            docker.create_network(network)?;
        }
        one.container("job-", &format!("--network {network}"))?;
        one.container(&runner, &format!("--network {network} --hostname runner"))?;
        two.container("client", &format!("--network {network}"))?;
        two.finds("client", "job-", &[one.address("job-", network)?])?;
        // A long name is truncated to the 63 bytes of a DNS label.
        two.finds("client", &runner[..63], &[one.address(&runner, network)?])?;
        two.reaches("client", "job-")?;
        ensure!(has(lab.host(2), network)?, "network {network} does not exist on h2");
        for (docker, name) in [(one, "job-"), (one, &*runner), (two, "client")] {
            docker.run(&format!("rm -f {name}"))?;
        }
    }
    // Docker's names are case-sensitive, and may also collide with containers outside Docker.
    one.create_network("app")?;
    let other = lab.host(1).container("web")?;
    other.attach("app", "")?;
    one.container("web", "--network app")?;
    one.container("Web", "--network app")?;
    eventually(TIMEOUT, "web resolves to all three containers", || {
        let found = one.resolve("Web", "web")?;
        ensure!(found.len() == 3, "{found:?} {}", lab.host(1).weft_json("ps")?);
        Ok(())
    })?;
    lab.finish();
    Ok(())
}

#[test]
fn network_lifetime_follows_docker_daemons() -> anyhow::Result<()> {
    let (lab, dockers, mut clock) = with_clock()?;
    let [one, two] = &dockers;
    for docker in &dockers {
        docker.create_network("app")?;
        docker.container("web", "--network app")?;
    }
    one.create_network("-o weft.keep=true kept")?;
    one.run("run --rm --network kept weft-test true")?;
    one.run("rm -f web")?;
    one.run("network rm app kept")?;
    ensure!(has(lab.host(1), "app")?, "the network was removed while h2 still uses it");
    two.run("stop -t 0 web")?;
    // Docker on h2 still lists the network, but has no running container on it.
    one.create_network("app")?;
    one.run("run --rm --network app weft-test true")?;
    one.run("network rm app")?;
    ends(&mut clock, lab.host(1), "app")?;
    ensure!(has(lab.host(1), "kept")?, "a network with weft.keep=true was removed");
    eventually(TIMEOUT, "h2 learns of the removal", || {
        ensure!(!has(lab.host(2), "app")?);
        Ok(())
    })?;
    two.run("start web")?;
    one.create_network("app")?;
    one.container("client", "--network app")?;
    one.finds("client", "web", &[two.address("web", "app")?])?;
    one.reaches("client", "web")?;
    for (docker, name) in [(one, "client"), (two, "web")] {
        docker.run(&format!("rm -f {name}"))?;
        docker.run("network rm app")?;
    }
    // A new network can reuse the name before the old network has expired.
    two.create_network("--subnet 10.78.0.0/24 -o encrypted app")?;
    two.run("run --rm --network app weft-test true")?;
    two.run("network rm app")?;
    // So can one that only chooses clear text.
    two.create_network("--subnet 10.78.0.0/24 -o encrypted=false app")?;
    two.run("run --rm --network app weft-test true")?;
    let export = lab.host(2).weft("export")?.ok()?;
    ensure!(export.contains("encrypted = false"), "{export}");
    two.run("network rm app")?;
    ends(&mut clock, lab.host(2), "app")?;
    lab.finish();
    Ok(())
}

#[test]
fn docker_follows_the_removal_of_a_synced_network() -> anyhow::Result<()> {
    let (lab, [one, two], mut clock) = with_clock()?;
    let lists = |docker: &Docker, names: &str| {
        eventually(TIMEOUT, &format!("Docker lists {names:?}"), || {
            let listed = docker.run("network ls --filter driver=weft --format {{.Name}}")?;
            ensure!(listed.replace('\n', " ") == names, "{listed}");
            Ok(())
        })
    };
    let weft = |args: &str| lab.host(1).weft(args)?.ok();
    // A user's Docker network under another name does not stand in for the synced one.
    weft("network create app")?;
    one.create_network("-o weft.network=app project")?;
    weft("network update app --docker")?;
    one.script("docker network rm app && docker network inspect app")?.ok()?;
    weft("network create old --docker")?;
    survives_pruning(&two, "old")?;
    lists(&one, "app old project")?;
    lists(&two, "app old")?;
    one.container("web", "--network project")?;
    one.container("client", "--network app")?;
    one.reaches("client", "web")?;
    one.run("rm -f web client")?;

    // The tombstones expire before Docker on h2 returns.
    two.stop_daemon("TERM")?;
    weft("network rm app old --force")?;
    lists(&one, "")?;
    eventually(TIMEOUT, "h2 has the tombstones", || {
        ensure!(!has(lab.host(2), "app")? && !has(lab.host(2), "old")?);
        Ok(())
    })?;
    clock.advance(Duration::from_secs(90))?;
    let new = weft("network create app --docker --encrypted")?;
    eventually(TIMEOUT, "h2 has the new network, and the tombstones have expired", || {
        lab.host(2).weft(&format!("network inspect {new}"))?.ok()?;
        for host in lab.hosts() {
            let state = std::fs::read(host.dir().join("lib/weft/state.json"))?;
            let removed = &serde_json::from_slice::<serde_json::Value>(&state)?["removed"];
            ensure!(removed.as_object().is_some_and(|it| it.is_empty()), "{removed}");
        }
        Ok(())
    })?;
    two.start_daemon(&[])?;
    lists(&two, "app")?;
    two.container("web", "--network app")?;
    one.container("client", "--network app")?;
    one.reaches("client", "web")?;
    weft("status --all --wait 60s")?;
    lab.finish();
    Ok(())
}

#[test]
fn up_returns_once_docker_has_the_synced_networks() -> anyhow::Result<()> {
    let (lab, dockers) = Docker::on_cluster(2)?;
    let two = lab.host(2);
    two.stop_agent(Stop::Gracefully)?;
    for name in ["a", "b", "c"] {
        lab.host(1).weft(&format!("network create {name} --docker"))?.ok()?;
    }
    two.start_agent()?;
    dockers[1].script("weft up && docker network inspect a b c")?.ok()?;
    lab.finish();
    Ok(())
}

/// Checks that a synced network exists without any wait, at first and after each prune.
fn survives_pruning(docker: &Docker, network: &str) -> anyhow::Result<()> {
    let inspect = format!("docker network inspect {network}");
    docker
        .script(&format!("{inspect}; for n in 1 2 3; do docker network prune -f; {inspect}; done"))?
        .ok()?;
    docker.container("idle", &format!("--network {network}"))?;
    docker.run("stop -t 0 idle")?;
    docker.run("network prune -f")?;
    let (host, remedy) = (docker.host(), format!("network connect {network} idle"));
    eventually(TIMEOUT, "the stopped container is reported", || {
        host.finding("container-stranded", &[&remedy])
    })?;
    ensure!(docker.run("start idle").is_err(), "the finding is false");
    docker.run(&remedy)?;
    docker.run("start idle")?;
    eventually(TIMEOUT, "the finding clears", || {
        ensure!(host.findings("container-stranded")?.is_empty());
        Ok(())
    })?;
    docker.run("rm -f idle").map(drop)
}

#[test]
fn docker_gwbridge_avoids_cluster_subnets() -> anyhow::Result<()> {
    let (lab, dockers) = Docker::on_cluster(2)?;
    let [one, two] = &dockers[..] else { unreachable!() };
    for (docker, name) in [(one, "aa"), (two, "bb")] {
        // Use the subnet that Docker would choose for docker_gwbridge by default.
        docker.create_network("--subnet 172.18.0.0/16 first")?;
        docker.container(name, "--network first")?;
        docker.reaches(name, &lab.router().to_string())?;
    }
    one.reaches("aa", "bb")?;
    two.reaches("bb", "aa")?;
    let shown = one.run("network inspect docker_gwbridge")?;
    ensure!(!shown.contains("172.18."), "{shown}");
    lab.finish();
    Ok(())
}

#[test]
fn local_network_name_conflict_is_reported() -> anyhow::Result<()> {
    let (lab, dockers) = Docker::on_cluster(2)?;
    let [one, two] = &dockers[..] else { unreachable!() };
    two.run("network create shop")?;
    one.create_network("shop")?;
    eventually(TIMEOUT, "h1 shows the name conflict on h2", || {
        lab.host(2).finding("docker-network", &["local Docker network"])?;
        let status = lab.host(1).weft("status")?.stdout;
        ensure!(status.contains("docker network rm shop"), "{status}");
        Ok(())
    })?;
    two.run("network rm shop")?;
    lab.host(1).weft("status --all --wait 60s")?.ok()?;
    lab.finish();
    Ok(())
}

#[test]
fn bandwidth_limits_apply_per_network_and_container() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    let docker = Docker::start(&lab, 1)?;
    docker.create_network("-o weft.bandwidth=in=8mbit,out=2mbit app")?;
    docker.container("web", "--network app")?;
    docker.container("own", "--network app --label weft.bandwidth=5mbit")?;
    let inside = lab.host(1).sh("ls /run/netns")?;
    for (container, received, sent) in [("web", "8Mbit", "2Mbit"), ("own", "5Mbit", "5Mbit")] {
        eventually(TIMEOUT, &format!("{container} has a bandwidth limit"), || {
            let shown = docker.sandbox_sh(container, "tc qdisc show dev eth0")?;
            ensure!(shown.contains(&format!("rate {sent}")), "{shown}");
            let shown = lab.host(1).sh(&format!("ip netns exec {inside} tc qdisc show"))?;
            ensure!(shown.contains(&format!("rate {received}")), "{shown}");
            Ok(())
        })?;
    }
    docker.refuses(
        "network create -d weft --ipam-driver weft -o weft.bandwidth=much other",
        &["weft.bandwidth=much", "10mbit"],
    )?;
    lab.finish();
    Ok(())
}
