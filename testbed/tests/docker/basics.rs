//! Basic networking with Docker, using a real daemon and an agent on each host.

use std::{collections::BTreeSet, fs, os::unix::fs::MetadataExt as _, time::Duration};

use anyhow::ensure;
use weft_testbed::{Docker, Engine as _, Lab, eventually};

const TIMEOUT: Duration = Duration::from_mins(1);

/// Follows the scenario of Docker's networking tutorial. Three of four containers share one
/// network, and one of the three also shares a second network with the fourth.
#[test]
fn names_and_traffic_are_scoped_to_networks() -> anyhow::Result<()> {
    let (lab, dockers) = Docker::on_cluster(2)?;
    let [one, two] = &dockers[..] else { unreachable!() };
    for docker in &dockers {
        docker.create_network("alpine-net")?;
        docker.create_network("--subnet 10.77.0.0/24 other-net")?;
    }
    // Docker's FORWARD policy and bridge filtering are active, and must not affect weft's bridges.
    let guarded = "iptables -S FORWARD; cat /proc/sys/net/bridge/bridge-nf-call-iptables";
    let guarded = one.host().sh(guarded)?;
    ensure!(guarded.contains("-P FORWARD DROP") && guarded.ends_with('1'), "{guarded}");
    for placed in [[one; 4], [one, two, two, one]] {
        run_isolation_scenario(&lab, placed)?;
    }
    lab.finish();
    Ok(())
}

/// Runs the scenario with one container on each of the daemons in `placed`.
fn run_isolation_scenario(lab: &Lab, placed: [&Docker; 4]) -> anyhow::Result<()> {
    let [one, two, three, four] = placed;
    one.container("alpine1", "--network alpine-net")?;
    two.container("alpine2", "--network alpine-net --network-alias second")?;
    three.container("alpine3", "--network other-net --ip 10.77.0.33")?;
    four.container("alpine4", "--network alpine-net --mac-address 02:42:0a:00:00:44")?;
    four.run("network connect --alias both other-net alpine4")?;

    let (a1, a2) = (one.address("alpine1", "alpine-net")?, two.address("alpine2", "alpine-net")?);
    let (a3, a4) = (three.address("alpine3", "other-net")?, four.address("alpine4", "alpine-net")?);
    let b4 = four.address("alpine4", "other-net")?;
    ensure!(a3.to_string() == "10.77.0.33", "{a3}");
    let router = lab.router().to_string();
    for (docker, container, names) in [
        (one, "alpine1", &[("alpine2", a2), ("second", a2), ("alpine4", a4)][..]),
        (two, "alpine2", &[("alpine1", a1), ("alpine4.alpine-net", a4)]),
        (three, "alpine3", &[("alpine4", b4), ("both", b4)]),
        (four, "alpine4", &[("alpine1", a1), ("alpine2", a2), ("alpine3", a3)]),
    ] {
        for (name, address) in names {
            docker.finds(container, name, &[*address])?;
            docker.reaches(container, name)?;
        }
        // Each container has egress to the underlay.
        docker.reaches(container, &router)?;
    }
    for (docker, container, name) in
        [(one, "alpine1", "alpine3"), (two, "alpine2", "alpine3"), (three, "alpine3", "alpine1")]
    {
        docker.misses(container, name)?;
    }
    ensure!(one.ping("alpine1", &a3.to_string()).is_err(), "the networks are not isolated");
    ensure!(three.ping("alpine3", &a1.to_string()).is_err(), "the networks are not isolated");
    let mac = four.sh("alpine4", "ip link show eth0")?;
    ensure!(mac.contains("02:42:0a:00:00:44"), "{mac}");

    // Disconnecting a running container removes only that network's interface and names.
    four.run("network disconnect other-net alpine4")?;
    three.loses("alpine3", "both")?;
    four.finds("alpine4", "alpine1", &[a1])?;
    ensure!(
        four.ping("alpine4", &a3.to_string()).is_err(),
        "alpine4 still reaches the disconnected network"
    );
    four.reaches("alpine4", "alpine2")?;

    // Renaming a container updates DNS.
    two.run("rename alpine2 renamed")?;
    one.finds("alpine1", "renamed", &[a2])?;
    one.loses("alpine1", "alpine2")?;

    for (docker, name) in placed.into_iter().zip(["alpine1", "renamed", "alpine3", "alpine4"]) {
        docker.run(&format!("rm -f {name}"))?;
    }
    placed.into_iter().try_for_each(|docker| docker.leaves_nothing())
}

#[test]
fn lab_hosts_have_their_own_docker_configuration() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(2).build()?;
    let identify = "stat -c %d:%i /etc/docker";

    let machine = fs::metadata("/etc/docker")?;
    let directories = BTreeSet::from([
        format!("{}:{}", machine.dev(), machine.ino()),
        lab.host(1).sh(identify)?,
        lab.host(2).sh(identify)?,
    ]);

    ensure!(directories.len() == 3, "/etc/docker is shared: {directories:?}");
    lab.finish();
    Ok(())
}

#[test]
fn names_follow_container_stop_and_start() -> anyhow::Result<()> {
    let (lab, dockers) = Docker::on_cluster(2)?;
    let [one, two] = &dockers[..] else { unreachable!() };
    for docker in &dockers {
        docker.create_network("app")?;
    }
    one.container("web", "--network app --network-alias www")?;
    two.container("client", "--network app")?;
    for ends in ["stop -t 0 web", "kill web"] {
        two.finds("client", "www", &[one.address("web", "app")?])?;
        one.run(ends)?;
        for name in ["web", "www"] {
            two.loses("client", name)?;
        }
        one.leaves_nothing()?;
        one.run("start web")?;
        two.finds("client", "web", &[one.address("web", "app")?])?;
        two.reaches("client", "www")?;
    }
    one.run("restart -t 0 web")?;
    two.finds("client", "www", &[one.address("web", "app")?])?;
    two.reaches("client", "web")?;
    // A container that exits on its own also loses its name.
    one.run("run --rm --name once --network app weft-test true")?;
    two.loses("client", "once")?;
    lab.finish();
    Ok(())
}

#[test]
fn network_is_created_and_removed_in_every_daemon() -> anyhow::Result<()> {
    let (lab, dockers) = Docker::on_cluster(2)?;
    let [one, two] = &dockers[..] else { unreachable!() };
    lab.host(1).weft("docker network create my.app --subnet 10.84.0.0/24 --internal")?.ok()?;
    one.container("web", "--network my.app")?;
    eventually(TIMEOUT, "Docker on h2 has the network", || two.run("network inspect my.app"))?;
    let shown = two.run("network inspect my.app")?;
    ensure!(shown.contains("10.84.0.0/24") && shown.contains("\"Internal\": true"), "{shown}");
    two.container("client", "--network my.app")?;
    two.reaches("client", "web")?;
    lab.host(2).weft("network rm my.app")?.refused(1, &["web on h1", "client on h2"])?;
    for (docker, name) in [(one, "web"), (two, "client")] {
        docker.run(&format!("rm -f {name}"))?;
    }
    eventually(TIMEOUT, "the unused network can be removed", || {
        lab.host(2).weft("network rm my.app")?.ok()
    })?;
    for docker in &dockers {
        eventually(TIMEOUT, "Docker has removed the network", || {
            let networks = docker.run("network ls --format {{.Name}}")?;
            ensure!(!networks.lines().any(|name| name == "my.app"), "{networks}");
            Ok(())
        })?;
    }
    lab.finish();
    Ok(())
}
