//! The `weft-testbed` binary, which runs the demo, the benchmarks and the randomised tests, and
//! removes leftover labs.

mod applications;
mod demo;
mod benches;
mod soak;
mod randomised;

use std::process::ExitCode;

use clap::Parser;
use weft_testbed::sweep;

/// Run weft clusters in network namespaces on this machine
#[derive(Debug, Parser)]
enum Command {
    /// Run a three-host demo of gossip, DNS, encryption and load balancing
    Demo {
        /// Leave the lab running after the demo
        #[arg(long)]
        keep: bool,
    },
    /// Run a three-host demo of HTTPS ingress with Docker, Traefik and an ACME test server
    DemoIngress,
    Bench(benches::all::Options),
    BenchAgent(benches::agent::Options),
    /// Compare the CPU time of one change in a small and a large cluster
    BenchChanges,
    BenchChurn(benches::agent::churn::Options),
    /// Measure the time from an attach until another host resolves and reaches the container
    BenchConverge,
    /// Compare weft with Docker Swarm's overlay network
    BenchDocker,
    BenchDockerApi(benches::docker_api::Options),
    BenchGoodput(benches::goodput::Options),
    BenchIngress(benches::ingress::Options),
    BenchLatency(benches::sealed::latency::Options),
    BenchOutages(benches::outages::Options),
    BenchPaths(benches::paths::Options),
    /// Compare throughput with a hand-configured VXLAN overlay
    BenchPlain,
    BenchPolicy(benches::policy::Options),
    BenchScale(benches::agent::scale::Options),
    BenchSealed(benches::sealed::Options),
    Soak(soak::Options),
    Applications(applications::Options),
    /// Remove labs whose process has exited
    Sweep,
}

#[expect(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a command-line tool prints to the terminal"
)]
fn main() -> ExitCode {
    let done = match Command::parse() {
        Command::Demo { keep } => demo::run(keep),
        Command::DemoIngress => demo::ingress::run(),
        Command::Bench(options) => benches::all::run(&options),
        Command::BenchAgent(options) => benches::agent::run(&options),
        Command::BenchChanges => benches::changes::run(),
        Command::BenchChurn(options) => benches::agent::churn::run(&options),
        Command::BenchConverge => benches::converge::run(),
        Command::BenchDocker => benches::docker::run(),
        Command::BenchDockerApi(options) => benches::docker_api::run(&options),
        Command::BenchGoodput(options) => benches::goodput::run(&options),
        Command::BenchIngress(options) => benches::ingress::run(&options),
        Command::BenchLatency(options) => benches::sealed::latency::run(&options),
        Command::BenchOutages(options) => benches::outages::run(&options),
        Command::BenchPaths(options) => benches::paths::run(&options),
        Command::BenchPlain => benches::plain::run(),
        Command::BenchPolicy(options) => benches::policy::run(&options),
        Command::BenchScale(options) => benches::agent::scale::run(&options),
        Command::BenchSealed(options) => benches::sealed::run(&options),
        Command::Soak(options) => soak::run(&options),
        Command::Applications(options) => applications::run(&options),
        Command::Sweep => sweep(&std::env::temp_dir()).map(|swept| {
            for dir in swept {
                println!("removed {}", dir.display());
            }
        }),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("weft-testbed: {error:#}");
            ExitCode::FAILURE
        }
    }
}
