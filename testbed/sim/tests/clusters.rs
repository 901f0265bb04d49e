//! Runs the first seeds of `make sim`, some planted bugs, and the crowded networks.

use std::thread;

use weft_sim::{
    BALANCING_SEEDS, Mutant, Options, crowd, explain, explain_balancing, run, run_balancing,
};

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
        (Mutant::SkipsQuarantine, 1),
        (Mutant::SkipsRenewal, 0),
        (Mutant::RefusesExpired, 0),
        (Mutant::SkipsSuccession, 3),
        (Mutant::DropsRemovals, 3),
        (Mutant::TrustsRetiredCa, 0),
        (Mutant::NeedsIssuer, 1),
        (Mutant::HidesFailedPublication, 0),
        (Mutant::IgnoresOldTombstones, 3),
        (Mutant::PublishesNoCopies, 1),
        (Mutant::TakesHostForAgent, 2),
        (Mutant::IgnoresPathProbes, 2),
        (Mutant::UndoesApply, 23),
        (Mutant::LastWriterWins, 1),
        (Mutant::ForgetsPredecessors, 0),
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
fn clients_use_working_backends_in_every_incident() {
    (0..BALANCING_SEEDS).for_each(assert_balances);
}

#[test]
fn planted_balancing_bugs_are_found() {
    // Each search starts at a seed that has found the bug, which keeps the test short.
    for (mutant, first, symptom) in [
        (Mutant::DropsLastBackend, 0, "leads nowhere"),
        (Mutant::NeedsIcmpError, 6, "leads to only"),
        (Mutant::IgnoresFailedPaths, 10, "instead of"),
        (Mutant::IgnoresFailedTunnels, 9, "instead of"),
        (Mutant::ForgetsFailovers, 2, "was replaced"),
        (Mutant::StoresHealthFirst, 39, "instead of"),
        (Mutant::AbandonsSlowPorts, 16, "has not opened a port"),
        (Mutant::AcknowledgesEarly, 18, "before applying it"),
        (Mutant::TrustsNewSuccessor, 19, "leads to only []"),
        (Mutant::ForgetsWithdrawals, 10, "was replaced"),
        (Mutant::SkipsGeneration, 22, "has no agent"),
        (Mutant::ElectsPerNetwork, 24, "has its writer on"),
        (Mutant::IgnoresNetworkNames, 24, "share a subnet"),
    ] {
        let found = (first..first + 200).find(|&seed| {
            let outcome = run_balancing(Options { seed, hosts: 3, mutant: Some(mutant) });
            outcome.is_err_and(|fault| fault.what.contains(symptom))
        });
        let seed = found.unwrap_or_else(|| panic!("{mutant:?} was not detected"));

        // The mutant must be the cause. Another test runs the first seeds without one.
        if seed >= BALANCING_SEEDS {
            assert_balances(seed);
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

fn assert_balances(seed: u64) {
    let options = Options { seed, hosts: 3, mutant: None };
    if let Err(fault) = run_balancing(options) {
        let (_, events) = explain_balancing(options);
        panic!("balancing seed {seed} failed: {fault:?}\n{events}");
    }
}

const SEEDS: u64 = 20;
