//! Benchmarks that run on labs. Each prints `RESULT` lines, which `all` collects into a report.

mod all;
mod changes;
mod converge;
mod docker_api;
mod agent;
mod goodput;
mod ingress;
mod outages;
mod paths;
mod docker;
mod plain;
mod policy;
mod domains;
mod sealed;
mod chart;
mod path_cost;
mod report;

use std::{
    process::ExitCode,
    thread::{self, ScopedJoinHandle},
};

use anyhow::ensure;
use clap::Parser;
use serde_json::Value;
use weft_testbed::{Host, api_call};

use self::report::Figure;

/// Measure weft in network namespaces on this machine
#[derive(Debug, Parser)]
enum Command {
    Bench(all::Options),
    BenchAgent(agent::Options),
    BenchApps(sealed::apps::Options),
    /// Compare the CPU time of one change in a small and a large cluster
    BenchChanges,
    BenchChurn(agent::churn::Options),
    /// Measure the time from an attach until another host resolves and reaches the container
    BenchConverge,
    /// Compare weft with Docker Swarm's overlay network
    BenchDocker,
    BenchDockerApi(docker_api::Options),
    BenchGoodput(goodput::Options),
    BenchIngress(ingress::Options),
    BenchLatency(sealed::latency::Options),
    BenchOutages(outages::Options),
    BenchPaths(paths::Options),
    /// Compare throughput with a hand-configured VXLAN overlay
    BenchPlain,
    BenchPolicy(policy::Options),
    BenchScale(agent::scale::Options),
    BenchSealed(sealed::Options),
}

#[expect(clippy::print_stderr, reason = "a command-line tool prints to the terminal")]
fn main() -> ExitCode {
    let done = match Command::parse() {
        Command::Bench(options) => all::run(&options),
        Command::BenchAgent(options) => agent::run(&options),
        Command::BenchApps(options) => sealed::apps::run(&options),
        Command::BenchChanges => changes::run(),
        Command::BenchChurn(options) => agent::churn::run(&options),
        Command::BenchConverge => converge::run(),
        Command::BenchDocker => docker::run(),
        Command::BenchDockerApi(options) => docker_api::run(&options),
        Command::BenchGoodput(options) => goodput::run(&options),
        Command::BenchIngress(options) => ingress::run(&options),
        Command::BenchLatency(options) => sealed::latency::run(&options),
        Command::BenchOutages(options) => outages::run(&options),
        Command::BenchPaths(options) => paths::run(&options),
        Command::BenchPlain => plain::run(),
        Command::BenchPolicy(options) => policy::run(&options),
        Command::BenchScale(options) => agent::scale::run(&options),
        Command::BenchSealed(options) => sealed::run(&options),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("weft-bench: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Prints the results, and fails if one has regressed beyond its bound.
#[expect(clippy::print_stdout, reason = "benchmarks print their results")]
fn check(figures: &[Figure]) -> anyhow::Result<()> {
    figures.iter().for_each(|figure| println!("{figure}"));
    let worse: Vec<_> = figures.iter().filter(|it| !it.met()).map(|it| it.name).collect();
    ensure!(worse.is_empty(), "these results have regressed: {}", worse.join(", "));
    Ok(())
}

/// Sends a request that must succeed to the agent's API, and returns the response's body.
fn call(host: &Host, method: &str, path: &str, body: &Value) -> anyhow::Result<Value> {
    let body = if body.is_null() { String::new() } else { body.to_string() };
    let answer = api_call(host, method, &format!("/v1/{path}"), &body)?;
    ensure!(answer.status < 300, "{method} {path} failed: {answer:?}");
    Ok(answer.body)
}

/// Runs `work` for all `items` at once, and returns the results in their order.
fn in_parallel<T: Sync, R: Send>(
    items: &[T],
    work: impl Fn(&T) -> anyhow::Result<R> + Sync,
) -> anyhow::Result<Vec<R>> {
    thread::scope(|scope| {
        let threads: Vec<_> = items.iter().map(|item| scope.spawn(|| work(item))).collect();
        threads.into_iter().map(join).collect()
    })
}

/// Waits for a thread, and passes on its panic.
fn join<T>(thread: ScopedJoinHandle<'_, T>) -> T {
    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}
