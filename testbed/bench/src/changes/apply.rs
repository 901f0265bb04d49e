//! Benchmark of each agent's CPU time for `weft apply`, with a small file and one ten times as large.

use std::{fmt::Write as _, fs, iter::zip, time::Duration};

use anyhow::ensure;
use weft_testbed::{Lab, eventually, pace};

use crate::report::{Figure, Target, percentile};

const HOSTS: u8 = 3;
const ROUNDS: usize = 5;
const MAX_RATIO: f64 = 12.0;
const SMALL: Size = Size { services: 30, policies: 100 };
const LARGE: Size = Size { services: 300, policies: 1000 };
const TIMEOUT: Duration = Duration::from_mins(1);
/// The time in which the agents finish the work that follows a command.
const AFTERMATH: Duration = Duration::from_secs(2);

/// The number of objects in a file.
#[derive(Clone, Copy)]
struct Size {
    services: usize,
    policies: usize,
}

/// Returns the ratio of the two files' costs, for the host on which it is highest.
#[expect(clippy::print_stdout, reason = "benchmarks print their results")]
pub(super) fn run() -> anyhow::Result<Figure> {
    let mut small_runs = Vec::new();
    let mut large_runs = Vec::new();
    for _ in 0..ROUNDS {
        small_runs.push(cpu_millis_to_apply(SMALL)?);
        large_runs.push(cpu_millis_to_apply(LARGE)?);
    }

    let name = "apply_300_services";
    let mut highest_ratio: f64 = 0.0;
    for host in 0..usize::from(HOSTS) {
        let small = median_of_host(&small_runs, host);
        let large = median_of_host(&large_runs, host);
        println!("{name}, on host {}: {large:.0} ms, against {small:.0} ms", host + 1);
        highest_ratio = highest_ratio.max(large / small);
    }
    Ok(Figure { name, value: highest_ratio, unit: "x", target: Target::AtMost(MAX_RATIO) })
}

fn median_of_host(runs: &[Vec<f64>], host: usize) -> f64 {
    let samples: Vec<f64> = runs.iter().map(|run| run[host]).collect();
    percentile(&samples, 50.0)
}

/// Applies a file on the first host of a new cluster, and returns each agent's CPU time.
fn cpu_millis_to_apply(size: Size) -> anyhow::Result<Vec<f64>> {
    let lab = Lab::cluster(HOSTS)?;
    lab.create_network("app --subnet 10.100.0.0/20")?;
    // A host programs the services and policies only of the networks that it uses.
    for host in lab.hosts() {
        let options = format!("--network app --name {} --service s0", host.name());
        host.weft(&format!("run {options} -d -- sleep 1d"))?.ok()?;
    }
    let path = lab.host(1).dir().join("app.toml");
    fs::write(&path, manifest(size)?)?;
    pace(AFTERMATH);

    let before = cpu_millis(&lab)?;
    lab.host(1).weft(&format!("apply -f {}", path.display()))?.ok()?;
    pace(AFTERMATH);
    let after = cpu_millis(&lab)?;

    // Check the result only now, because the queries cost CPU time too.
    for host in lab.hosts() {
        eventually(TIMEOUT, "the host has all services", || {
            let count = host.weft_json("service ls")?.as_array().map_or(0, Vec::len);
            ensure!(count == size.services, "{} has {count}", host.name());
            Ok(())
        })?;
    }
    lab.finish();
    Ok(zip(before, after).map(|(before, after)| after - before).collect())
}

fn cpu_millis(lab: &Lab) -> anyhow::Result<Vec<f64>> {
    lab.hosts().iter().map(|host| Ok(host.agent_cpu_time()?.as_secs_f64() * 1e3)).collect()
}

/// Returns a file in which each policy denies one port between two of the services.
fn manifest(size: Size) -> anyhow::Result<String> {
    let mut text = "[network.app]\n".to_owned();
    for number in 0..size.services {
        writeln!(text, "[network.app.service.s{number}]\nport = [\"80\"]")?;
    }
    for port in 1..=size.policies {
        let from = port % size.services;
        let to = port * 7 % size.services;
        writeln!(text, "[[network.app.policy]]\naction = \"deny\"")?;
        writeln!(text, "from = \"s{from}\"\nto = \"s{to}\"\nport = {port}")?;
    }
    Ok(text)
}
