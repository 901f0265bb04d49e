//! Benchmark of `weft apply --dry-run`, with a small file and one ten times as large.
//!
//! The command and the agent take turns, so the duration covers the CPU time of both.

use std::{fs, time::Instant};

use weft_testbed::{Host, Lab};

use crate::report::{Figure, Target, percentile};

const ROUNDS: usize = 5;
const MAX_RATIO: f64 = 15.0;

pub(super) fn run() -> anyhow::Result<[Figure; 2]> {
    let lab = Lab::cluster(2)?;
    lab.create_network("app --subnet 10.100.0.0/16")?;

    let service = |n: usize| format!("[network.app.service.s{n}]\n");
    let network = |n: usize| format!("[network.n{n}]\n");
    let figures = [
        compare("dry_run_3000_services", lab.host(1), 3000, service)?,
        compare("dry_run_300_networks", lab.host(1), 300, network)?,
    ];
    lab.finish();
    Ok(figures)
}

/// Returns the ratio of the durations for a file with `count` tables, and for one with a tenth.
#[expect(clippy::print_stdout, reason = "benchmarks print their results")]
fn compare(
    name: &'static str,
    host: &Host,
    count: usize,
    table: fn(usize) -> String,
) -> anyhow::Result<Figure> {
    let small = median_millis(host, &(0..count / 10).map(table).collect::<String>())?;
    let large = median_millis(host, &(0..count).map(table).collect::<String>())?;
    println!("{name}: {large:.0} ms, against {small:.0} ms");
    Ok(Figure { name, value: large / small, unit: "x", target: Target::AtMost(MAX_RATIO) })
}

fn median_millis(host: &Host, manifest: &str) -> anyhow::Result<f64> {
    let path = host.dir().join("dry-run.toml");
    fs::write(&path, manifest)?;

    let mut samples = Vec::new();
    for _ in 0..ROUNDS {
        let began = Instant::now();
        host.weft(&format!("apply --dry-run -f {}", path.display()))?.ok()?;
        samples.push(began.elapsed().as_secs_f64() * 1e3);
    }
    Ok(percentile(&samples, 50.0))
}
