//! The choices of a Docker user: real containers on weft, on Swarm's overlay and on a bridge.
//!
//! All three are user-defined networks, so Docker's DNS rules turn on conntrack in every container.

use std::net::SocketAddr;

use weft_testbed::{Container, Docker, Engine as _, Lab, Upstream, eventually};

use super::{
    CONTAINER_PORT, CONTROL, EGRESS_PORT, PUBLISHED_PORT, Report, Row, TIMEOUT, serve,
    tutorial::{DOMAIN, NETWORK, ready},
};
use crate::{docker::Daemons, path_cost::Path};

/// weft's network has the tutorial's policies. Host 3 is the external client and server.
pub(super) fn compare(report: &mut Report<2>) -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(3).build()?;
    let outside = lab.host(3).address();
    let _upstream = Upstream::start(&lab, move |_| vec![outside])?;
    lab.form_cluster_of(2)?;
    let daemons = Daemons::new(&lab)?;
    create_network(&lab, &daemons, "")?;
    between_hosts(&daemons, report)?;
    to_the_outside(&lab, &daemons.two, report)?;
    lab.finish();
    Ok(())
}

/// Creates weft's network with a default deny, and with further `options`.
pub(super) fn create_network(lab: &Lab, daemons: &Daemons, options: &str) -> anyhow::Result<()> {
    lab.host(1).weft(&format!("network create {NETWORK} --docker --icc=false {options}"))?.ok()?;
    for docker in [&daemons.one, &daemons.two] {
        eventually(TIMEOUT, "Docker has the network", || {
            docker.run(&format!("network inspect {NETWORK}"))
        })?;
    }
    for to in ["--to role=server", &format!("--to-domain {DOMAIN}")] {
        lab.host(1).weft(&format!("policy allow {NETWORK} --from role=client {to}"))?.ok()?;
    }
    lab.host(1).weft(&format!("policy deny {NETWORK} --to-cidr 0.0.0.0/0"))?.ok()?;
    Ok(())
}

/// Starts a client and a server on different hosts, whose names start with `prefix`.
pub(super) fn pair(
    Daemons { one, two }: &Daemons,
    name: &'static str,
    prefix: &str,
    network: &str,
) -> anyhow::Result<Path> {
    let client = start(one, &format!("{prefix}-client"), network, "--label role=client")?;
    let server = start(two, &format!("{prefix}-server"), network, "--label role=server")?;
    let address = two.address(server.name(), network)?;
    eventually(TIMEOUT, "the server replies to ping", || {
        one.run(&format!("exec {prefix}-client ping -c 1 -W 1 {address}"))
    })?;
    Path::between(name, &client, &server, SocketAddr::new(address, CONTAINER_PORT))
}

fn between_hosts(daemons: &Daemons, report: &mut Report<2>) -> anyhow::Result<()> {
    let rows = vec![
        Row::reference(pair(daemons, CONTROL, "control", "swarm")?),
        ready(pair(daemons, "between hosts", "weft", NETWORK)?, ("real_direct", [1.35, 1.25]))?,
    ];
    report.compare(pair(daemons, "Swarm's overlay", "swarm", "swarm")?, rows)
}

fn to_the_outside(lab: &Lab, docker: &Docker, report: &mut Report<2>) -> anyhow::Result<()> {
    const BRIDGE: &str = "Docker's bridge";
    docker.run("network create bridged")?;
    let publish = |offset| format!("--publish {}:{CONTAINER_PORT}", PUBLISHED_PORT + offset);
    let containers = [
        start(docker, "baseline", "bridged", &publish(0))?,
        start(docker, "copy", "bridged", &publish(1))?,
        start(docker, "proxy", NETWORK, "--label role=client")?,
    ];
    // The containers' image has no resolver library that the lab can call.
    let neighbour = lab.host(2).container("neighbour")?;
    neighbour.attach(NETWORK, "")?;
    serve(&neighbour, NETWORK, "proxy", &publish(2))?;
    let external = lab.host(3).namespace()?;
    let inbound = |name, at: u16| {
        let target = (lab.host(2).address(), PUBLISHED_PORT + at);
        Path::to(name, external.clone(), [&containers[usize::from(at)]], target)
    };
    let weft = ready(inbound("published port", 2)?, ("real_local", [0.85, 0.71]))?;
    report.compare(inbound(BRIDGE, 0)?, vec![Row::reference(inbound(CONTROL, 1)?), weft])?;

    let outbound = |name, at: u16| {
        let target = SocketAddr::new(lab.host(3).address(), EGRESS_PORT + at);
        anyhow::Ok(Path::plain(
            name,
            containers[usize::from(at)].namespace()?,
            external.clone(),
            target,
        ))
    };
    eventually(TIMEOUT, "the domain is admitted", || {
        docker.run(&format!("exec proxy ping -c 1 -W 1 {DOMAIN}"))
    })?;
    let weft = ready(outbound("egress by domain", 2)?, ("real_egress", [0.85, 0.70]))?;
    report.compare(outbound(BRIDGE, 0)?, vec![Row::reference(outbound(CONTROL, 1)?), weft])
}

fn start(docker: &Docker, name: &str, network: &str, options: &str) -> anyhow::Result<Container> {
    docker.container(name, &format!("--network {network} {options}"))?;
    docker.process(name)
}
