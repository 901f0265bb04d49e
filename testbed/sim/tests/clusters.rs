//! Runs the first seeds of `make sim`, some planted bugs, and the crowded networks.

use std::thread;

use weft_sim::{Mutant, Options, crowd, explain, run};

#[test]
fn clusters_survive_injected_faults() {
    thread::scope(|scope| {
        for first in [0, 1] {
            scope.spawn(move || (first..SEEDS).step_by(2).for_each(|seed| assert_passes(5, seed)));
        }
    });
}

#[test]
fn planted_lifecycle_bugs_are_found() {
    // Each search starts at a seed that has found the bug, which keeps the test short.
    for (mutant, first) in [
        (Mutant::SkipsQuarantine, 6),
        (Mutant::SkipsRenewal, 0),
        (Mutant::RefusesExpired, 0),
        (Mutant::SkipsSuccession, 3),
        (Mutant::DropsRemovals, 12),
        (Mutant::TrustsRetiredCa, 0),
        (Mutant::NeedsIssuer, 0),
        (Mutant::HidesFailedPublication, 0),
        (Mutant::IgnoresOldTombstones, 3),
        (Mutant::PublishesNoCopies, 0),
        (Mutant::TakesHostForAgent, 0),
        (Mutant::IgnoresPathProbes, 1),
        (Mutant::UndoesApply, 7),
        (Mutant::LastWriterWins, 1),
        (Mutant::ForgetsPredecessors, 1),
        (Mutant::ForgetsEncryption, 0),
    ] {
        let fails = |&seed: &u64| run(Options { seed, hosts: 5, mutant: Some(mutant) }).is_err();
        let found = (first..first + 100).find(fails);
        let seed = found.unwrap_or_else(|| panic!("{mutant:?} was not detected"));
        // The mutant must be the cause. Another test runs the first seeds without one.
        if seed >= SEEDS {
            assert_passes(5, seed);
        }
    }
}

#[test]
fn same_seed_reproduces_same_failure() {
    let options = Options { seed: 3, hosts: 3, mutant: Some(Mutant::LeavesPorts) };
    let outcome = run(options);
    assert!(outcome.is_err(), "the leaked port should be detected");
    assert_eq!(explain(options).0, outcome);
}

#[test]
fn network_takes_more_hosts_than_it_has_blocks() {
    crowd(Options { seed: 1, hosts: 40, mutant: None }, &["10.78.0.0/24"]).unwrap();
}

#[test]
#[ignore = "slow: run `make sim`"]
fn default_network_takes_500_hosts() {
    crowd(Options { seed: 1, hosts: 500, mutant: None }, &[]).unwrap();
}

fn assert_passes(hosts: usize, seed: u64) {
    let options = Options { seed, hosts, mutant: None };
    if let Err(fault) = run(options) {
        let (_, events) = explain(options);
        panic!("seed {seed} with {hosts} nodes failed: {fault:?}\n{events}");
    }
}

const SEEDS: u64 = 20;
