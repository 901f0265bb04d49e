//! A randomised test of real clusters. See `docs/internals/testing.md`.
//!
//! ```text
//!   generator ── Step ──► world ──► agents, Docker, the kernel
//!       ▲                   │                   │
//!       └────── model ◄─────┘                   │
//!                 └─────────► check ◄───────────┘
//! ```

mod generator;
mod run;
mod check;
mod world;
mod listing;
mod traffic;
mod model;
mod step;
mod declarations;

use clap::builder::PossibleValuesParser;

use self::{
    generator::Generator,
    step::{Script, Step},
};
use crate::harness::{
    self, Report, Run, Suite, journal, locked, netns::Netns, node, outcome, server, sockets,
};

/// Run random operations and faults on real clusters, and compare them with a model
///
/// If WEFT_PREVIOUS names the binary of the previous release, one host runs it in every third seed.
#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Number of hosts in each lab
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u8).range(2..=9))]
    hosts: u8,
    /// Number of rounds of operations and faults, each followed by a check
    #[arg(long, default_value_t = 4)]
    rounds: u32,
    /// Kinds of step and features to leave out of seeds
    #[arg(long, value_delimiter = ',', value_parser = PossibleValuesParser::new(generator::optional_features()))]
    without: Vec<String>,
    #[command(flatten)]
    runs: harness::Options,
}

pub(crate) fn run(options: &Options) -> anyhow::Result<()> {
    harness::run(&Soak(options), &options.runs, Vec::new())
}

struct Soak<'a>(&'a Options);

impl Suite for Soak<'_> {
    type Step = Step;
    const NAME: &'static str = "soak";
    const SEEDS: u32 = 30;
    const LABS_PER_CPU: usize = 3;

    fn generate(&self, seed: u64, run: &Run) -> anyhow::Result<Report<Step>> {
        let mut without = self.0.without.clone();
        without.extend(run.previous.is_none().then(|| "previous".to_owned()));
        let mut generator = Generator::new(seed, self.0.hosts, self.0.rounds, without);
        run::run(run, &generator.setup.clone(), |world| {
            let running: Vec<_> = world.running().map(|node| node.number).collect();
            generator.next(&world.model(), &running)
        })
    }

    fn replay(&self, script: &Script, run: &Run) -> anyhow::Result<Report<Step>> {
        let mut steps = script.steps.iter().cloned();
        run::run(run, &script.setup, |_| steps.next())
    }
}
