//! The `weft-sim` command, which runs many simulated clusters in parallel.

#![expect(clippy::print_stdout, reason = "the command prints its results")]

use std::{
    ops::Range,
    process::ExitCode,
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering},
    },
    thread,
    time::Instant,
};

use clap::{Parser, ValueEnum};
use weft_sim::{Fault, Mutant, Options, explain, explain_balancing, run, run_balancing};

/// Run deterministic cluster simulations with injected faults.
#[derive(Debug, Parser)]
struct Arguments {
    /// Number of nodes in each cluster.
    #[arg(long, default_value_t = 5)]
    nodes: usize,
    /// Number of seeds to run, starting at `--from`.
    #[arg(long, default_value_t = 100)]
    seeds: u64,
    /// First seed to run.
    #[arg(long, default_value_t = 0)]
    from: u64,
    /// Run a single seed and print its event log.
    #[arg(long, conflicts_with_all = ["seeds", "from"])]
    seed: Option<u64>,
    /// Enable a deliberate bug that the checks should detect.
    #[arg(long)]
    mutant: Option<Mutant>,
    /// Enable each deliberate bug in turn, and fail if any goes undetected.
    #[arg(long, conflicts_with = "mutant")]
    mutants: bool,
    /// Simulate drains and balancing instead of the cluster's lifecycle. Their mutants imply this.
    #[arg(long, conflicts_with = "mutants")]
    balancing: bool,
}

impl Arguments {
    fn run(&self, seed: u64, mutant: Option<Mutant>) -> Result<(), Fault> {
        let options = Options { seed, hosts: self.nodes, mutant };
        if self.is_balancing(mutant) { run_balancing(options) } else { run(options) }
    }

    fn explain(&self, seed: u64) -> (Result<(), Fault>, String) {
        let options = Options { seed, hosts: self.nodes, mutant: self.mutant };
        if self.is_balancing(self.mutant) { explain_balancing(options) } else { explain(options) }
    }

    fn is_balancing(&self, mutant: Option<Mutant>) -> bool {
        self.balancing || mutant.is_some_and(Mutant::affects_balancing)
    }
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    if let Some(seed) = arguments.seed {
        let (outcome, events) = arguments.explain(seed);
        println!("{events}");
        return report(seed, outcome);
    }
    let seeds = arguments.from..arguments.from + arguments.seeds;
    if arguments.mutants {
        let mut found = true;
        for &mutant in Mutant::value_variants() {
            let name =
                mutant.to_possible_value().expect("no mutant is hidden from the command line");
            match first_fault(seeds.clone(), |seed| arguments.run(seed, Some(mutant))) {
                Some((seed, fault)) => println!("{}: seed {seed}: {}", name.get_name(), fault.what),
                None => {
                    println!("{}: not detected", name.get_name());
                    found = false;
                }
            }
        }
        return if found { ExitCode::SUCCESS } else { ExitCode::FAILURE };
    }
    let begun = Instant::now();
    let fault = first_fault(seeds, |seed| arguments.run(seed, arguments.mutant));
    let (count, nodes, took) = (arguments.seeds, arguments.nodes, begun.elapsed());
    match fault {
        None => {
            println!("{count} clusters of {nodes} nodes passed in {:.1} s", took.as_secs_f64());
            ExitCode::SUCCESS
        }
        Some((seed, fault)) => {
            let (again, events) = arguments.explain(seed);
            println!("{events}");
            assert_eq!(again, Err(fault), "seed {seed} is not deterministic");
            report(seed, again)
        }
    }
}

fn report(seed: u64, outcome: Result<(), Fault>) -> ExitCode {
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(Fault { at, what }) => {
            println!("seed {seed} failed at {:.3} s: {what}", at.as_secs_f64());
            ExitCode::FAILURE
        }
    }
}

/// Runs the seeds on all CPUs until one fails, and returns the lowest failing seed.
fn first_fault(
    seeds: Range<u64>,
    run_seed: impl Fn(u64) -> Result<(), Fault> + Sync,
) -> Option<(u64, Fault)> {
    let next = AtomicU64::new(seeds.start);
    let found: Mutex<Option<(u64, Fault)>> = Mutex::new(None);
    let threads = thread::available_parallelism().map_or(1, usize::from);
    thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= seeds.end {
                        return;
                    }
                    if let Err(fault) = run_seed(seed) {
                        next.store(seeds.end, Ordering::Relaxed);
                        let mut found = found.lock().expect("the result lock is not poisoned");
                        if found.as_ref().is_none_or(|(other, _)| seed < *other) {
                            *found = Some((seed, fault));
                        }
                    }
                }
            });
        }
    });
    found.into_inner().expect("the result lock is not poisoned")
}
