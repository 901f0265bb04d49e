//! Edits a project at random, breaks it, moves its services and interrupts its deployments. After
//! each deployment, every container must equal the one that plain Compose runs on a single host, and
//! no host may have more of the project than it needs.
//!
//! h1 has the directory and the login to a private registry, h2 and h3 have different image stores,
//! and h4 is the single host. Every seed's project has each kind of service and file. The seed
//! selects its settings, edits, placements and faults, and `WEFT_DEPLOY_SEED` repeats a run.

mod operator;
mod leaks;
mod project;
mod containers;

use std::env;

use anyhow::Context as _;
use rand::{SeedableRng as _, rngs::StdRng, seq::SliceRandom as _};

use self::{
    operator::{Change, Operator, Round},
    project::{BROKEN_RELEASES, EDITS},
};

/// The hosts of the deployed project.
const HOSTS: [usize; 3] = [1, 2, 3];
const SINGLE_HOST: usize = 4;

/// With more edits, the restart for one would hide that a deployment has missed another.
const EDITS_PER_ROUND: usize = 3;
/// The replicas move last, because a broken release needs a second replica that it can spare.
const ROUNDS: [Round; 3] = [
    Round { broken_releases: &[], changes: &[Change::OnlyEdits] },
    Round { broken_releases: &BROKEN_RELEASES, changes: &[Change::MoveDatabase, Change::Pull] },
    Round { broken_releases: &[], changes: &[Change::MoveEverything] },
];

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn every_host_runs_what_the_directory_says() -> anyhow::Result<()> {
    let seed = match env::var("WEFT_DEPLOY_SEED") {
        Ok(text) if !text.is_empty() => text.parse().context("invalid WEFT_DEPLOY_SEED")?,
        _ => rand::random(),
    };
    let mut random = StdRng::seed_from_u64(seed);
    let mut edits = EDITS;
    edits.shuffle(&mut random);

    let mut operator = Operator::start(random).with_context(|| format!("seed {seed}"))?;
    run(&mut operator, &edits)
        .with_context(|| format!("seed {seed}, after:\n{}", operator.history()))?;
    operator.finish();
    Ok(())
}

fn run(operator: &mut Operator, edits: &[&str]) -> anyhow::Result<()> {
    operator.spread()?;

    for (round, edits) in ROUNDS.iter().zip(edits.chunks(EDITS_PER_ROUND)) {
        operator.play(round, edits)?;
    }
    Ok(())
}
