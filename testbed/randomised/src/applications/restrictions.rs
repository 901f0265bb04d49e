//! Restrictions with bare names, followed by ordinary events, against the operator's intent.
//!
//! ```text
//!   generator ── Step ──► world ── accepted or refused ──► model
//!                           ▲                                │
//!                           └──── connections ◄── probes ◄───┘
//! ```
//!
//! The model learns only whether a command succeeded. What succeeded must hold after every later
//! step, apart from the exceptions in [`expectation`]. A container is just a network namespace with
//! Compose's labels, so a run needs no engine.

mod run;
mod generator;
mod world;
mod probes;
mod verdict;
mod expectation;
mod model;
mod step;
mod names;

use self::{generator::Generator, step::Step};
use super::Options;
use crate::harness::{self, Report, Run, Script, Suite};

pub(super) fn run(options: &Options) -> anyhow::Result<()> {
    harness::run(&Restrictions { keep_going: options.keep_going }, &options.runs, Vec::new())
}

struct Restrictions {
    /// Whether a run continues after a violation, and reports the first one of each kind.
    keep_going: bool,
}

impl Suite for Restrictions {
    type Step = Step;
    const NAME: &'static str = "restrictions";
    const SEEDS: u32 = 20;
    const LABS_PER_CPU: usize = 2;

    fn generate(&self, seed: u64, run: &Run) -> anyhow::Result<Report<Step>> {
        let mut generator = Generator::new(seed);
        run::run(run, self.keep_going, |model| generator.next(model))
    }

    fn replay(&self, script: &Script<Step>, run: &Run) -> anyhow::Result<Report<Step>> {
        let mut steps = script.steps.iter().cloned();
        run::run(run, self.keep_going, |_| steps.next())
    }
}
