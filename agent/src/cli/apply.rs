use std::{
    io::Write as _,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, anyhow};
use clap::Args;
use serde_json::json;
use weft_model::Chain;

use super::{
    Client,
    manifest::{self, Current, Problem, Step},
    output::{self, Output},
    read_input,
};

/// Create and update networks, services and policies from a file
///
/// The file is TOML, as `weft export` prints it. Its keys are the options of `weft network create`,
/// `weft service create` and `weft policy deny`. The command validates the whole file first, and
/// reverses its changes if the agent refuses one of them.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  weft apply -f shop.toml --dry-run
  weft apply -f shop.toml --prune")]
pub(super) struct Apply {
    /// File to apply, or - for standard input
    #[arg(long, short, value_name = "FILE")]
    file: PathBuf,
    /// Print the changes without making them
    #[arg(long)]
    dry_run: bool,
    /// Remove the objects that `weft apply` created for the same owner and that the file no longer
    /// declares
    #[arg(long)]
    prune: bool,
}

/// Print the networks, services and policies as a file for `weft apply`
///
/// The file includes this host's local networks, and omits services that come from labels.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  weft export > cluster.toml")]
pub(super) struct Export;

impl Apply {
    pub(super) async fn run(self, agent: &Client, out: &mut Output<'_>) -> anyhow::Result<()> {
        let Self { file, dry_run, prune } = self;
        let text = read_input(&file).with_context(|| format!("cannot read {}", file.display()))?;
        let rejected = |problems| {
            anyhow!("cannot apply the file; nothing was changed\n{}", list(&file, problems))
        };
        let manifest = manifest::read(&text).map_err(rejected)?;
        let current = Current::fetch(agent).await?;
        let steps = manifest::plan(&manifest, &current, prune).map_err(rejected)?;
        if !dry_run {
            run_all(&steps, agent, &file).await?;
        }
        Ok(out.show(&json!({"dry_run": dry_run, "changes": steps}), |out| {
            steps.iter().try_for_each(|step| writeln!(out, "{step}"))?;
            match (steps.len(), dry_run) {
                (0, _) => writeln!(out, "no changes"),
                (_, true) => writeln!(out, "dry run: nothing was changed"),
                (_, false) => Ok(()),
            }
        })?)
    }
}

/// Runs `steps` in order. If one fails, reverses the earlier ones.
async fn run_all(steps: &[Step], agent: &Client, file: &Path) -> anyhow::Result<()> {
    let mut done = Vec::new();
    for step in steps {
        let error = match step.run(agent).await {
            Ok(reverse) => {
                done.push((step, reverse));
                continue;
            }
            Err(error) => error,
        };
        let mut outcome = "nothing was changed";
        for (step, reverse) in done.into_iter().rev() {
            let why = match reverse {
                Some(reverse) => reverse.run(agent).await.err(),
                None => Some(anyhow!("removing a network is permanent")),
            };
            if let Some(why) = why {
                output::warn(format_args!("cannot reverse `{step}`: {}", Chain(why.as_ref())));
                outcome = "it was partly applied";
            }
        }
        let problem = Problem { line: step.line, message: format!("cannot {step}") };
        let problem = list(file, vec![problem]);
        return Err(error.context(format!("cannot apply the file; {outcome}\n{problem}")));
    }
    Ok(())
}

/// Formats problems as compilers do, one `FILE:LINE: MESSAGE` on each line.
fn list(file: &Path, mut problems: Vec<Problem>) -> String {
    problems.sort();
    let lines = problems.into_iter().map(|Problem { line, message }| match line {
        Some(line) => format!("{}:{line}: {message}", file.display()),
        None => format!("{}: {message}", file.display()),
    });
    lines.collect::<Vec<_>>().join("\n")
}

impl Export {
    pub(super) async fn run(self, agent: &Client, out: &mut Output<'_>) -> anyhow::Result<()> {
        let current = Current::fetch(agent).await?;
        let text = manifest::write(&current);
        // The API accepts a few values that the command-line syntax cannot express.
        if let Err(problems) = manifest::read(&text) {
            let problems = list(Path::new("output"), problems);
            output::warn(format_args!("edit these lines before you apply the file:\n{problems}"));
        }
        let table: toml::Table = text.parse()?;
        Ok(out.show(&table, |out| out.verbatim().write_all(text.as_bytes()))?)
    }
}
