//! Runs a few of the seeds from `make sim`, and every seed that has exposed a bug.

use std::thread;

use weft_sim::{Mutant, Options, explain, run};

#[test]
fn clusters_survive_injected_faults() {
    thread::scope(|scope| {
        for first in [0, 1] {
            scope.spawn(move || (first..SEEDS).step_by(2).for_each(|seed| assert_passes(5, seed)));
        }
    });
}

#[test]
fn regression_seeds_pass() {
    REGRESSION_SEEDS.into_iter().for_each(|(hosts, seed)| assert_passes(hosts, seed));
}

#[test]
fn same_seed_reproduces_same_failure() {
    let options = Options { seed: 3, hosts: 3, mutant: Some(Mutant::LeavesPorts) };
    let outcome = run(options);
    assert!(outcome.is_err(), "the leaked port should be detected");
    assert_eq!(explain(options).0, outcome);
}

fn assert_passes(hosts: usize, seed: u64) {
    let options = Options { seed, hosts, mutant: None };
    if let Err(fault) = run(options) {
        let (_, events) = explain(options);
        panic!("seed {seed} with {hosts} nodes failed: {fault:?}\n{events}");
    }
}

/// Number of seeds that a debug build runs in a few seconds.
const SEEDS: u64 = 4;

/// Node count and seed of each run that has exposed a bug.
const REGRESSION_SEEDS: [(usize, u64); 5] = [(5, 4), (5, 12), (5, 24), (5, 476), (5, 478)];
