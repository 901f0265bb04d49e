//! A randomised test of unmodified applications. See `docs/internals/testing.md`.
//!
//! ```text
//!                       ┌─► one host with a Docker bridge ◄─┐
//!   generator ── Step ──┤                                   ├── clients ─► observation ─► judge
//!                       └─► three hosts with weft ◄─────────┘                  ▲
//!                                   └──────────────── weft status ─────────────┘
//! ```

mod restrictions;
mod generator;
mod run;
mod expected;
mod judge;
mod accepted;
mod world;
mod injection;
mod boot;
mod power_off;
mod store;
mod lock_down;
mod rare;
mod clients;
mod site;
mod observation;
mod model;
mod step;
mod incident;
mod project;

use self::step::{Script, Step};
use crate::harness::{self, Report, Run, Suite};

/// Run ordinary events on Compose projects under steady requests, on weft and on a Docker bridge
///
/// If WEFT_PREVIOUS names the binary of the previous release, every fourth seed starts with it.
/// Without seeds or files, also locks a project down, boots hosts that each have a proxy and a
/// backend, restarts Docker during outages, powers a host off, fails a replicated store over, and
/// checks that each expected failure still occurs.
#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Number of events in each seed, without the first deployment, the repairs and the incidents
    #[arg(long, default_value_t = 6)]
    events: usize,
    /// Kinds of event and features to leave out of seeds
    #[arg(long, value_delimiter = ',', value_parser = parse_feature)]
    without: Vec<String>,
    /// Instead, run restrictions and later events on light containers, and check the operator's intent
    #[arg(long, conflicts_with_all = ["events", "without"])]
    restrictions: bool,
    /// Continue after a violation, and report the first one of each kind
    #[arg(long, requires = "restrictions")]
    keep_going: bool,
    #[command(flatten)]
    runs: harness::Options,
}

pub(crate) fn run(options: &Options) -> anyhow::Result<()> {
    if options.restrictions {
        return restrictions::run(options);
    }

    let reproducers = expected::ALL.iter().map(|failure| (failure.name, failure.reproducer()));
    let fixed = reproducers.chain([
        ("rare-connections", rare::script()),
        ("lock-down", lock_down::script()),
        ("boot", boot::script()),
        ("boot-during-outage", boot::during_outage()),
        ("power-off", power_off::script()),
        ("store", store::script()),
    ]);
    harness::run(&Applications(options), &options.runs, fixed.collect())
}

struct Applications<'a>(&'a Options);

impl Suite for Applications<'_> {
    type Step = Step;
    const NAME: &'static str = "applications";
    const SEEDS: u32 = 20;
    // With more, a restart can take so long that Docker's resolver takes over.
    const LABS_PER_CPU: usize = 1;

    fn generate(&self, seed: u64, run: &Run) -> anyhow::Result<Report<Step>> {
        let mut without = self.0.without.clone();
        without.extend(run.previous.is_none().then(|| "previous".to_owned()));
        self.replay(&generator::script(seed, self.0.events, &without), run)
    }

    fn replay(&self, script: &Script, run: &Run) -> anyhow::Result<Report<Step>> {
        run::run(run, script)
    }
}

fn parse_feature(name: &str) -> Result<String, String> {
    let features = generator::optional_features();
    let found = features.iter().find(|feature| *feature == name);
    found.cloned().ok_or_else(|| format!("expected one of {}", features.join(", ")))
}
