//! Runs, replays and shrinks the randomised tests of real clusters.

mod run;
pub(crate) mod journal;
pub(crate) mod node;
pub(crate) mod server;
pub(crate) mod sockets;
pub(crate) mod netns;
pub(crate) mod outcome;
pub(crate) mod shrink;
mod script;
pub(crate) mod site_plan;
pub(crate) mod filter;

use std::{
    fs,
    ops::RangeInclusive,
    path::{Path, PathBuf},
    sync::{Mutex, MutexGuard, PoisonError},
    thread,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use self::journal::Journal;
pub(crate) use self::{
    run::{Report, Run},
    script::{Replayable, Script},
};

/// A randomised test. Its methods fail only if the lab cannot be built or saved.
pub(crate) trait Suite: Sync {
    type Step: Replayable;
    /// The name of the default directory for failed runs, below `target`.
    const NAME: &'static str;
    /// The default number of new seeds.
    const SEEDS: u32;
    const LABS_PER_CPU: usize;

    /// Takes the steps that `seed` chooses in a new lab, up to the first violation.
    fn generate(&self, seed: u64, run: &Run) -> anyhow::Result<Report<Self::Step>>;

    /// Takes the steps of `script` in a new lab, up to the first violation.
    fn replay(&self, script: &Script<Self::Step>, run: &Run) -> anyhow::Result<Report<Self::Step>>;
}

#[derive(Debug, clap::Args)]
#[group(skip)]
pub(crate) struct Options {
    /// Seeds, ranges of seeds such as 1-30, or files of recorded steps [default: new random seeds]
    #[arg(value_name = "SEED|FIRST-LAST|FILE", value_parser = parse_inputs)]
    inputs: Vec<Inputs>,
    /// Number of new random seeds
    #[arg(long, conflicts_with = "inputs", value_parser = clap::value_parser!(u32).range(1..))]
    count: Option<u32>,
    /// Number of labs to run at a time [default: by the number of CPUs]
    #[arg(long, short, value_parser = clap::value_parser!(u16).range(1..))]
    jobs: Option<u16>,
    /// Seconds that the cluster may take to pass each phase of a check
    #[arg(long, default_value_t = 90)]
    timeout: u32,
    /// Directory for the steps, logs and kernel state of failed runs [default: below target]
    #[arg(long)]
    out: Option<PathBuf>,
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
enum Inputs {
    Seeds(RangeInclusive<u64>),
    File(PathBuf),
}

#[derive(Debug)]
enum Input<S: Replayable> {
    Seed(u64),
    /// A script, with the path or name that identifies it.
    Script(PathBuf, Script<S>),
}

/// Runs the seeds and files in `options`. Without any, runs the named `scripts` and new seeds.
pub(crate) fn run<T: Suite>(
    suite: &T,
    options: &Options,
    scripts: Vec<(&str, Script<T::Step>)>,
) -> anyhow::Result<()> {
    // A check opens hundreds of connections at once, and this process holds both of their ends.
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files })?;
    let mut inputs = Vec::new();
    for input in &options.inputs {
        match input {
            Inputs::Seeds(seeds) => inputs.extend(seeds.clone().map(Input::Seed)),
            Inputs::File(path) => inputs.push(Input::Script(path.clone(), Script::load(path)?)),
        }
    }
    if inputs.is_empty() {
        inputs.extend(scripts.into_iter().map(|(name, script)| Input::Script(name.into(), script)));
        // Consecutive seeds cover the combinations of faults, Docker and releases evenly.
        let (first, count) = (u64::from(rand::random::<u32>()), options.count.unwrap_or(T::SEEDS));
        inputs.extend((first..first + u64::from(count)).map(Input::Seed));
    }
    let previous = std::env::var_os("WEFT_PREVIOUS").map(fs::canonicalize).transpose();
    let default_jobs = || T::LABS_PER_CPU * thread::available_parallelism().map_or(1, usize::from);
    let runner = Runner {
        suite,
        options,
        previous: previous.context("cannot find the binary in WEFT_PREVIOUS")?,
        out: options.out.clone().unwrap_or_else(|| Path::new("target").join(T::NAME)),
        jobs: options.jobs.map_or_else(default_jobs, usize::from),
    };
    let results = in_parallel(&inputs, runner.jobs, |input| runner.run_one(input));
    let mut failed = Vec::new();
    for (input, result) in inputs.iter().zip(results) {
        match result {
            Some(report) if report.violations.is_empty() => continue,
            Some(report) if options.shrink => runner.shrink(input, report)?,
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

struct Runner<'a, T> {
    suite: &'a T,
    options: &'a Options,
    previous: Option<PathBuf>,
    out: PathBuf,
    jobs: usize,
}

#[expect(clippy::print_stdout, reason = "the command prints the result of each run")]
impl<T: Suite> Runner<'_, T> {
    /// Runs `input` and prints the result. Returns `None` if the lab failed.
    fn run_one(&self, input: &Input<T::Step>) -> Option<Report<T::Step>> {
        let (name, dir, start) = (input.name(), input.directory(&self.out), Instant::now());
        let run = Run {
            journal: Journal::new(self.options.verbose.then(|| name.clone())),
            evidence: Some(dir.clone()),
            hold: self.options.hold,
            ..self.quiet_run()
        };
        println!("{name}: started");
        let report = match input {
            Input::Script(_, script) => self.suite.replay(script, &run),
            Input::Seed(seed) => self.suite.generate(*seed, &run),
        };
        let report = report.inspect_err(|error| println!("{name}: FAILED: {error:#}")).ok()?;
        let verdict = if report.violations.is_empty() { "passed" } else { "FAILED" };
        let mut lines = vec![format!(
            "{name}: {verdict} after {:.0?}: {}",
            start.elapsed(),
            run.journal.summary()
        )];
        lines.extend(
            report.violations.iter().take(3).map(|it| format!("  {}: {}", it.kind, it.detail)),
        );
        lines.extend(
            report.violations.first().map(|_| format!("  steps and logs: {}", dir.display())),
        );
        println!("{}", lines.join("\n"));
        Some(report)
    }

    fn shrink(&self, input: &Input<T::Step>, report: Report<T::Step>) -> anyhow::Result<()> {
        let (name, kind) = (input.name(), &report.violations[0].kind);
        let (before, file) =
            (report.script.steps.len(), input.directory(&self.out).join("shrunk.jsonl"));
        let replay = |candidate: &Script<T::Step>| {
            let report = self.suite.replay(candidate, &self.quiet_run());
            let report = report
                .inspect_err(|error| println!("{name}: an attempt did not run: {error:#}"))
                .ok()?;
            report.violations.iter().any(|it| it.kind == *kind).then_some(report.script)
        };
        let shrunk = shrink::shrink(report.script, self.jobs, replay, |smaller| {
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

    fn quiet_run(&self) -> Run {
        Run {
            journal: Journal::default(),
            previous: self.previous.clone(),
            timeout: Duration::from_secs(self.options.timeout.into()),
            evidence: None,
            hold: false,
        }
    }
}

impl<S: Replayable> Input<S> {
    fn name(&self) -> String {
        match self {
            Self::Seed(seed) => format!("seed {seed}"),
            Self::Script(path, _) => path.display().to_string(),
        }
    }

    /// Returns the directory for the run's results. A replay never overwrites its own file.
    fn directory(&self, out: &Path) -> PathBuf {
        match self {
            Self::Seed(seed) => out.join(seed.to_string()),
            Self::Script(path, _) => {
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
            Ok(Inputs::Seeds(first..=last))
        }
        (Ok(_), Ok(_)) => Err(format!("a range must have 1 to {MAX_SEEDS} seeds")),
        _ => Ok(Inputs::File(text.into())),
    }
}

/// Maps `items` on `jobs` threads, and returns the results in order.
pub(crate) fn in_parallel<T: Sync, R: Send>(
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

pub(crate) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

const MAX_SEEDS: u64 = 1_000_000;
