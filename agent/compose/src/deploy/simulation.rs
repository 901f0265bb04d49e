//! Deploys generated projects to modelled hosts, and interrupts the commands.
//!
//! Every request that changes a host is a *step*. A fault fails a step before, during or after its
//! effect, and may also end the login or the command. The operator then repeats the command, perhaps
//! after a reboot, a plain `up` or a change of mind. The [`invariants`] must hold throughout.
//!
//! `WEFT_DEPLOY_SEEDS=FIRST+COUNT` selects the seeds. A single seed that fails prints its log.

mod scenario;
mod operator;
mod command;
mod cluster;
mod world;
mod invariants;
mod faults;
mod host;
mod definition;

use std::{
    env,
    ops::Range,
    panic::{self, AssertUnwindSafe},
};

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use tokio::runtime;

use self::{
    definition::Definition,
    faults::{Coverage, DIRECTORY_KINDS, KINDS},
    operator::Operator,
    scenario::Scenario,
    world::{SharedWorld, World},
};

const SEEDS: Range<u64> = 0..100;
const EXHAUSTIVE_SEEDS: Range<u64> = 0..2;
const SURPRISE_SEEDS: Range<u64> = 0..8;
const VARIABLE: &str = "WEFT_DEPLOY_SEEDS";

type Generator = fn(&mut StdRng) -> Definition;

#[test]
fn seeds_pass() {
    let coverage = run_seeds(SEEDS, Definition::random, Scenario::run);

    expect_interrupted(&coverage, KINDS);
}

#[test]
fn every_step_of_a_move_can_be_interrupted() {
    let coverage = run_seeds(
        EXHAUSTIVE_SEEDS,
        Definition::with_data_directory,
        Scenario::interrupt_every_step,
    );

    expect_interrupted(&coverage, DIRECTORY_KINDS);
}

#[test]
fn release_is_staged_although_the_override_is_written() {
    run_seeds(SURPRISE_SEEDS, Definition::with_mounted_file, Scenario::break_file_with_override);
}

#[test]
fn worker_that_exits_stops_the_release() {
    run_seeds(SURPRISE_SEEDS, Definition::random, Scenario::end_worker);
}

#[test]
fn late_crash_fails_the_command() {
    run_seeds(SURPRISE_SEEDS, Definition::random, Scenario::crash_late);
}

#[test]
fn edit_on_a_host_hides_no_change() {
    run_seeds(SURPRISE_SEEDS, Definition::with_mounted_file, Scenario::edit_on_host);
}

#[test]
fn declared_files_reach_every_replica() {
    run_seeds(SURPRISE_SEEDS, Definition::with_writable_files, Scenario::declare_files);
}

#[test]
fn earlier_release_needs_no_build_or_transfer() {
    run_seeds(SURPRISE_SEEDS, Definition::with_build, Scenario::go_back);
}

/// Checks that the default seeds have interrupted a step of each of `kinds`.
fn expect_interrupted(coverage: &Coverage, kinds: &[&'static str]) {
    let missed = coverage.missed(kinds);
    assert!(
        missed.is_empty() || env::var_os(VARIABLE).is_some(),
        "no seed has interrupted {missed:?}"
    );
}

fn run_seeds(
    default: Range<u64>,
    generate: Generator,
    play: impl AsyncFn(&mut Scenario),
) -> Coverage {
    let seeds = env::var(VARIABLE).map_or(default, |text| {
        let (first, count) = text.split_once('+').unwrap_or((&text, "1"));
        let first = first.parse().unwrap();
        first..first + count.parse::<u64>().unwrap()
    });

    let mut coverage = Coverage::default();
    let mut failures = String::new();
    for seed in seeds.clone() {
        let Run { world, failure } = simulate(seed, generate, &play);
        coverage.add(world.coverage);
        if let Some(failure) = failure {
            if seeds.end - seeds.start == 1 {
                failures += &world.log;
            }
            failures += &format!("{VARIABLE}={seed}: {failure}\n");
        }
    }

    assert!(failures.is_empty(), "\n{failures}");
    coverage
}

/// The end of a simulation.
struct Run {
    world: World,
    /// The message of the broken invariant, or of any other panic.
    failure: Option<String>,
}

fn simulate(seed: u64, generate: Generator, play: &impl AsyncFn(&mut Scenario)) -> Run {
    let scratch = tempfile::tempdir().unwrap();
    let directory = scratch.path().canonicalize().unwrap().join(definition::PROJECT);
    let runtime =
        runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    let _context = runtime.enter();

    let mut random = StdRng::seed_from_u64(seed);
    let world = SharedWorld::new(World::new(random.random_range(2..=3), &directory));
    let operator = Operator::new(world.clone(), generate(&mut random));
    let mut scenario = Scenario::new(operator, random);
    let result = panic::catch_unwind(AssertUnwindSafe(|| runtime.block_on(play(&mut scenario))));

    let failure = result.err().map(|payload| match payload.downcast::<String>() {
        Ok(message) => *message,
        Err(payload) => (*payload.downcast_ref::<&str>().unwrap_or(&"a panic")).into(),
    });
    Run { world: world.lock().clone(), failure }
}
