//! A randomised test of real clusters. See `docs/internals/soak.md`.
//!
//! ```text
//!   generator ── Step ──► world ──► agents, Docker, the kernel
//!       ▲                   │                   │
//!       └────── model ◄─────┘                   │
//!                 └─────────► check ◄───────────┘
//! ```

mod check;
mod declarations;
mod generator;
mod journal;
mod listing;
mod model;
mod node;
mod outcome;
mod run;
mod server;
mod shrink;
mod sockets;
mod step;
mod traffic;
mod world;

use std::{
    fs,
    path::{Path, PathBuf},
    sync::{Mutex, MutexGuard, PoisonError},
    thread,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use clap::builder::PossibleValuesParser;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use self::{
    generator::Generator,
    journal::Journal,
    run::{Report, Runner},
    step::Script,
    world::World,
};

/// Run random operations and faults on real clusters, and compare them with a model
///
/// If WEFT_PREVIOUS names the binary of the previous release, one host runs it in every third seed.
#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Seeds, ranges of seeds such as 1-30, or files of recorded steps [default: new random seeds]
    #[arg(value_name = "SEED|FIRST-LAST|FILE", value_parser = parse_inputs)]
    inputs: Vec<Inputs>,
    /// Number of new random seeds
    #[arg(long, default_value_t = 30, conflicts_with = "inputs", value_parser = clap::value_parser!(u32).range(1..))]
    count: u32,
    /// Number of labs to run at a time [default: three for each CPU]
    #[arg(long, short, value_parser = clap::value_parser!(u16).range(1..))]
    jobs: Option<u16>,
    /// Number of hosts in each lab
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u8).range(2..=9))]
    hosts: u8,
    /// Number of rounds of operations and faults, each followed by a check
    #[arg(long, default_value_t = 4)]
    rounds: u32,
    /// Kinds of step and features to leave out of seeds
    #[arg(long, value_delimiter = ',', value_parser = PossibleValuesParser::new(generator::optional_features()))]
    without: Vec<String>,
    /// Seconds that the cluster may take to pass each phase of a check
    #[arg(long, default_value_t = 90)]
    timeout: u32,
    /// Directory for the steps, logs and kernel state of failed runs
    #[arg(long, default_value = "target/soak")]
    out: PathBuf,
    /// Reduce each failed run to the steps that matter
    #[arg(long)]
    shrink: bool,
    /// Keep the lab of a failed run for inspection
    #[arg(long)]
    hold: bool,
    /// Print each step
    #[arg(long, short)]
    verbose: bool,
}

#[derive(Clone, Debug)]
struct Inputs(Vec<Input>);

#[derive(Clone, Debug)]
enum Input {
    Seed(u64),
    File(PathBuf, Script),
}

pub(crate) fn run(options: &Options) -> anyhow::Result<()> {
    // A check opens hundreds of connections at once, and this process holds both of their ends.
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files })?;
    let previous = std::env::var_os("WEFT_PREVIOUS").map(fs::canonicalize).transpose();
    let runner = Runner {
        previous: previous.context("cannot find the binary in WEFT_PREVIOUS")?,
        timeout: Duration::from_secs(options.timeout.into()),
        evidence: None,
        hold: options.hold,
    };
    let mut inputs: Vec<_> = options.inputs.iter().flat_map(|it| it.0.clone()).collect();
    if inputs.is_empty() {
        // Consecutive seeds cover the combinations of faults, Docker and releases evenly.
        let first = u64::from(rand::random::<u32>());
        inputs.extend((first..first + u64::from(options.count)).map(Input::Seed));
    }
    let results = in_parallel(&inputs, options.jobs(), |input| options.run_one(&runner, input));
    let mut failed = Vec::new();
    for (input, result) in inputs.iter().zip(results) {
        match result {
            Some(report) if report.violations.is_empty() => continue,
            Some(report) if options.shrink => options.shrink(&runner, input, report)?,
            _ => {}
        }
        failed.push(input.name());
    }
    anyhow::ensure!(
        failed.is_empty(),
        "{} of {} runs failed: {}",
        failed.len(),
        inputs.len(),
        failed.join(", ")
    );
    Ok(())
}

#[expect(clippy::print_stdout, reason = "the command prints the result of each run")]
impl Options {
    /// Runs `input` and prints the result. Returns `None` if the lab failed.
    fn run_one(&self, runner: &Runner, input: &Input) -> Option<Report> {
        let (name, dir, start) = (input.name(), input.directory(&self.out), Instant::now());
        let runner = Runner { evidence: Some(dir.clone()), ..runner.clone() };
        let journal = Journal::new(self.verbose.then(|| name.clone()));
        let report = match input {
            Input::File(_, script) => runner.replay(script, &journal),
            Input::Seed(seed) => {
                let mut without = self.without.clone();
                without.extend(runner.previous.is_none().then(|| "previous".to_owned()));
                let mut generator = Generator::new(*seed, self.hosts, self.rounds, without);
                let setup = generator.setup.clone();
                println!("{name}: started with {}", serde_json::json!(setup));
                runner.run(&setup, &journal, |world: &World| {
                    let running: Vec<_> = world.running().map(|node| node.number).collect();
                    generator.next(&world.model(), &running)
                })
            }
        };
        let report = report.inspect_err(|error| println!("{name}: FAILED: {error:#}")).ok()?;
        let verdict = if report.violations.is_empty() { "passed" } else { "FAILED" };
        let mut lines =
            vec![format!("{name}: {verdict} after {:.0?}: {}", start.elapsed(), journal.summary())];
        lines.extend(
            report.violations.iter().take(3).map(|it| format!("  {}: {}", it.kind, it.detail)),
        );
        lines.extend(
            report.violations.first().map(|_| format!("  steps and logs: {}", dir.display())),
        );
        println!("{}", lines.join("\n"));
        Some(report)
    }

    fn shrink(&self, runner: &Runner, input: &Input, report: Report) -> anyhow::Result<()> {
        let (name, kind) = (input.name(), &report.violations[0].kind);
        let (before, file) =
            (report.script.steps.len(), input.directory(&self.out).join("shrunk.jsonl"));
        let runner = Runner { hold: false, ..runner.clone() };
        let replay = |candidate: &Script| {
            let report = runner.replay(candidate, &Journal::default());
            let report = report
                .inspect_err(|error| println!("{name}: an attempt did not run: {error:#}"))
                .ok()?;
            report.violations.iter().any(|it| it.kind == *kind).then_some(report.script)
        };
        let shrunk = shrink::shrink(report.script, self.jobs(), replay, |smaller| {
            println!("{name}: {} steps also fail with {kind}", smaller.steps.len());
            // This keeps the progress of an interrupted run. The final write reports errors.
            let _ = fs::write(&file, smaller.text());
        });
        fs::write(&file, shrunk.text())
            .with_context(|| format!("cannot write {}", file.display()))?;
        let after = shrunk.steps.len();
        print!(
            "{name}: shrunk from {before} to {after} steps in {}\n{}",
            file.display(),
            shrunk.text()
        );
        Ok(())
    }

    fn jobs(&self) -> usize {
        let default = || 3 * thread::available_parallelism().map_or(1, usize::from);
        self.jobs.map_or_else(default, usize::from)
    }
}

impl Input {
    fn name(&self) -> String {
        match self {
            Self::Seed(seed) => format!("seed {seed}"),
            Self::File(path, _) => path.display().to_string(),
        }
    }

    /// Returns the directory for the run's results. A replay never overwrites its own file.
    fn directory(&self, out: &Path) -> PathBuf {
        match self {
            Self::Seed(seed) => out.join(seed.to_string()),
            Self::File(path, _) => {
                let path = path.strip_prefix(out).unwrap_or(path).with_extension("");
                out.join(format!(
                    "replay-{}",
                    path.to_string_lossy().trim_matches('/').replace('/', "-")
                ))
            }
        }
    }
}

fn parse_inputs(text: &str) -> Result<Inputs, String> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    match (first.parse::<u64>(), last.parse::<u64>()) {
        (Ok(first), Ok(last)) if last.checked_sub(first).is_some_and(|span| span < MAX_SEEDS) => {
            Ok(Inputs((first..=last).map(Input::Seed).collect()))
        }
        (Ok(_), Ok(_)) => Err(format!("a range must have 1 to {MAX_SEEDS} seeds")),
        _ => {
            let script = Script::load(Path::new(text)).map_err(|error| format!("{error:#}"))?;
            Ok(Inputs(vec![Input::File(text.into(), script)]))
        }
    }
}

/// Maps `items` on `jobs` threads, and returns the results in order.
fn in_parallel<T: Sync, R: Send>(
    items: &[T],
    jobs: usize,
    work: impl Fn(&T) -> R + Sync,
) -> Vec<R> {
    let (queue, results) = (Mutex::new(items.iter().enumerate()), Mutex::new(Vec::new()));
    let next = || locked(&queue).next();
    thread::scope(|scope| {
        for _ in 0..jobs.min(items.len()) {
            scope.spawn(|| {
                while let Some((index, item)) = next() {
                    let result = work(item);
                    locked(&results).push((index, result));
                }
            });
        }
    });
    let mut results = results.into_inner().unwrap_or_else(PoisonError::into_inner);
    results.sort_by_key(|(index, _)| *index);
    results.into_iter().map(|(_, result)| result).collect()
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

const MAX_SEEDS: u64 = 1_000_000;
