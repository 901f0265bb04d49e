//! `weft-testbed`: the demonstration, the benchmarks and the clean-up.

mod benches;
mod demo;

use std::process::ExitCode;

use clap::Parser;
use weft_testbed::sweep;

/// Several hosts on one machine, with real kernels' namespaces and real agents
#[derive(Debug, Parser)]
enum Command {
    /// Three hosts, networks, names and pings
    Demo {
        /// Leave the lab up
        #[arg(long)]
        keep: bool,
    },
    Bench(benches::all::Options),
    BenchAgent(benches::agent::Options),
    /// From attach on one host to resolved and reached on another
    BenchConverge,
    /// Docker's containers on weft against its own overlay in swarm mode
    BenchDocker,
    BenchIngress(benches::ingress::Options),
    /// Throughput against the same topology made by hand
    BenchPlain,
    BenchSealed(benches::sealed::Options),
    /// Take down labs whose process has ended
    Sweep,
}

#[expect(clippy::print_stdout, clippy::print_stderr, reason = "a program for a terminal")]
fn main() -> ExitCode {
    let done = match Command::parse() {
        Command::Demo { keep } => demo::run(keep),
        Command::Bench(options) => benches::all::run(&options),
        Command::BenchAgent(options) => benches::agent::run(&options),
        Command::BenchConverge => benches::converge::run(),
        Command::BenchDocker => benches::docker::run(),
        Command::BenchIngress(options) => benches::ingress::run(&options),
        Command::BenchPlain => benches::plain::run(),
        Command::BenchSealed(options) => benches::sealed::run(&options),
        Command::Sweep => sweep(&std::env::temp_dir()).map(|swept| {
            for dir in swept {
                println!("took down {}", dir.display());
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
