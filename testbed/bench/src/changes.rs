//! Benchmark of the agent's CPU time for one change, in a small and a large cluster.
//!
//! The two clusters run side by side and take turns, so other load on the machine affects both
//! alike. Each figure is a median, which omits the turns that coincide with a periodic resync.

mod apply;
mod dry_run;

use std::{fmt::Write as _, fs, iter::zip, time::Duration};

use anyhow::Context as _;
use serde_json::{Value, json};
use weft_testbed::{Host, Lab, pace};

use super::call;
use crate::report::{Figure, Target, percentile};

pub(crate) fn run() -> anyhow::Result<()> {
    let labs = [with_containers(20)?, with_containers(400)?];
    let attach = compare("attach_beside_400_containers", &labs, attach_and_detach)?;
    labs.into_iter().for_each(Lab::finish);

    let labs = [with_policies(200)?, with_policies(2000)?];
    let filtered = compare("attach_beside_2000_policies", &labs, attach_and_detach)?;
    labs.into_iter().for_each(Lab::finish);

    let labs = [with_networks(5)?, with_networks(50)?];
    let policy = compare("policy_in_50_networks", &labs, add_and_remove_policy)?;
    let service = compare("service_in_50_networks", &labs, update_service)?;
    labs.into_iter().for_each(Lab::finish);

    let mut figures = vec![attach, filtered, policy, service, apply::run()?];
    figures.extend(dry_run::run()?);
    super::check(&figures)
}

/// Builds a cluster with one network, and `count` containers on its first host.
fn with_containers(count: usize) -> anyhow::Result<Lab> {
    let lab = Lab::cluster(2)?;
    lab.create_network("n0 --subnet 10.100.0.0/20")?;
    let run = |n: &usize| format!("weft run --network n0 --name c{n} -d -- sleep 1d\n");
    for batch in (0..count).collect::<Vec<_>>().chunks(10) {
        lab.host(1).sh(&batch.iter().map(run).collect::<String>())?;
    }
    lab.host(2).sh(&run(&count))?;
    lab.host(1).sh("ip netns add spare")?;
    Ok(lab)
}

/// Builds a cluster with one network, and `count` policies between the containers of its second
/// host. Each policy allows or denies one port.
fn with_policies(count: usize) -> anyhow::Result<Lab> {
    let lab = with_containers(1)?;
    for group in 0..GROUPS {
        let options = format!("--network n0 --name g{group} --label group=g{group}");
        lab.host(2).weft(&format!("run {options} -d -- sleep 1d"))?.ok()?;
    }

    let mut text = "[network.n0]\n".to_owned();
    for n in 0..count {
        let action = ["allow", "deny"][n % 2];
        let from = n % GROUPS;
        let to = n / GROUPS % GROUPS;
        writeln!(text, "[[network.n0.policy]]\naction = \"{action}\"\nport = {}", 1000 + n)?;
        writeln!(text, "from = \"group=g{from}\"\nto = \"group=g{to}\"")?;
    }
    let path = lab.host(1).dir().join("policies.toml");
    fs::write(&path, text)?;
    lab.host(1).weft(&format!("apply -f {}", path.display()))?.ok()?;
    Ok(lab)
}

/// Builds a cluster of `count` networks. Each has four services with a published port, two policies,
/// and a container on each host.
fn with_networks(count: u16) -> anyhow::Result<Lab> {
    let lab = Lab::cluster(2)?;
    for n in 0..count {
        let network = format!("n{n}");
        lab.create_network(&network)?;
        for host in lab.hosts() {
            let options = format!("--network {network} --name {} --service s0", host.name());
            host.weft(&format!("run {options} --label role=x -d -- sleep 1d"))?.ok()?;
        }
        for k in 0..4 {
            let published = [json!({"protocol": "tcp", "port": 10_000 + 4 * n + k, "target": 80})];
            let service =
                json!({"name": format!("s{k}"), "network": network, "published": published});
            call(lab.host(1), "POST", "services", &service)?;
        }
        for port in [1, 2] {
            call(lab.host(1), "POST", &format!("networks/{network}/policies"), &policy(port))?;
        }
    }
    Ok(lab)
}

fn policy(port: usize) -> Value {
    let ports = [json!({"protocol": "tcp", "port": port})];
    json!({"action": "deny", "to": {"labels": {"role": "x"}}, "ports": ports})
}

fn attach_and_detach(host: &Host, _: usize) -> anyhow::Result<()> {
    let attach = json!({"network": "n0", "name": "spare", "sandbox": {"path": "/run/netns/spare"}});
    call(host, "POST", "endpoints", &attach)?;
    call(host, "DELETE", "endpoints/spare", &Value::Null).map(drop)
}

fn add_and_remove_policy(host: &Host, round: usize) -> anyhow::Result<()> {
    let name = call(host, "POST", "networks/n0/policies", &policy(100 + round))?;
    let name = name.as_str().context("the response is not the policy's name")?;
    call(host, "DELETE", &format!("networks/n0/policies/{name}"), &Value::Null).map(drop)
}

fn update_service(host: &Host, round: usize) -> anyhow::Result<()> {
    let prefer = ["local", "none"][round % 2];
    call(host, "PATCH", "services/s0?network=n0", &json!({"prefer": prefer})).map(drop)
}

/// Makes `change` on the first host of both labs, and returns the ratio of its costs.
#[expect(clippy::print_stdout, reason = "benchmarks print their results")]
fn compare(
    name: &'static str,
    labs: &[Lab; 2],
    change: fn(&Host, usize) -> anyhow::Result<()>,
) -> anyhow::Result<Figure> {
    // The samples of each lab and host, with the change and without.
    let (mut busy, mut idle) = <([[Vec<f64>; 2]; 2], [[Vec<f64>; 2]; 2])>::default();
    for round in 0..ROUNDS {
        for (turn, lab) in labs.iter().enumerate() {
            let before = cpu_millis(labs)?;
            change(lab.host(1), round)?;
            pace(AFTERMATH);
            for (at, (before, after)) in zip(before, cpu_millis(labs)?).enumerate() {
                let samples = if at / 2 == turn { &mut busy } else { &mut idle };
                samples[at / 2][at % 2].push(after - before);
            }
        }
    }
    let cost = |lab: usize, host: usize| {
        percentile(&busy[lab][host], 50.0) - percentile(&idle[lab][host], 50.0)
    };
    for (host, place) in ["this host", "the other host"].into_iter().enumerate() {
        println!("{name}, on {place}: {:.1} ms, against {:.1} ms", cost(1, host), cost(0, host));
    }
    Ok(Figure {
        name,
        value: cost(1, 0) / cost(0, 0),
        unit: "x",
        target: Target::AtMost(MAX_RATIO),
    })
}

fn cpu_millis(labs: &[Lab; 2]) -> anyhow::Result<Vec<f64>> {
    let hosts = labs.iter().flat_map(Lab::hosts);
    hosts.map(|host| Ok(host.agent_cpu_time()?.as_secs_f64() * 1e3)).collect()
}

const MAX_RATIO: f64 = 4.0;
/// The number of containers that the policies of [`with_policies`] select.
const GROUPS: usize = 20;
const ROUNDS: usize = 31;
/// The time in which the agents finish the work that follows a response.
const AFTERMATH: Duration = Duration::from_millis(250);
