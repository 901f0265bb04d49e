//! `weft compose check`, which reviews a Compose project and writes the file that spreads it.

mod spread;
mod replicas;
mod data;
mod networking;
mod ports;
mod conversion;
mod surroundings;
mod program;
mod advice;
mod project;

use std::{
    io::Write as _,
    path::{Path, PathBuf},
};

use clap::{Args, Subcommand};
use serde_json::json;
use weft_host::container::volumes::is_local_directory;

use self::{
    advice::{Advice, Level},
    program::{Program, Sources},
    project::Project,
    spread::Plan,
    surroundings::Surroundings,
};
use crate::{
    Client,
    common::{escape, findings::Unhealthy, output::Output},
};

/// Check a Compose project before you run it on several hosts
#[derive(Args, Debug)]
pub(crate) struct Compose {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Check(Check),
}

/// List what will behave differently on weft or on several hosts
///
/// Reads the output of `docker compose config` for all profiles. Each problem and note comes with the
/// change to make. Exits with status 5 if there is a problem.
///
/// With --write, it puts those changes in an override file, lists what remains, and prints the command
/// to run on each host. It starts no container and copies no file.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  weft compose check --write
  weft compose check -f compose.yaml -f compose.prod.yaml --format json")]
struct Check {
    #[command(flatten)]
    sources: Sources,
    /// Write an override file that spreads the project over the hosts (default: compose.weft.yaml, beside
    /// the first file)
    #[arg(long, value_name = "FILE")]
    write: Option<Option<PathBuf>>,
}

impl Compose {
    pub(crate) async fn run(self, agent: &Client, out: &mut Output<'_>) -> anyhow::Result<()> {
        let Command::Check(Check { sources, write }) = self.command;
        let mut program = Program::find(sources)?;
        let target = write.map(|path| spread::prepare(&mut program, path)).transpose()?;
        let mut project = program.project()?;
        let surroundings = Surroundings::read(agent, &project, program.is_docker_stopped).await;
        surroundings.complete(&mut project);
        let plan = target
            .map(|path| spread::write(&mut program, &path, &mut project, &surroundings))
            .transpose()?;

        let is_local = |path: &Path| is_local_directory(Path::new("/proc/self"), path);
        let mut all = data::check(&project, &is_local);
        all.extend(replicas::check(&project, &all));
        all.extend(networking::check(&project, &surroundings));
        show(&project, all, plan, out)
    }
}

/// Prints the advice, problems first. Fails with [`Unhealthy`] if there is a problem.
fn show(
    project: &Project,
    mut all: Vec<Advice>,
    mut plan: Option<Plan>,
    out: &mut Output<'_>,
) -> anyhow::Result<()> {
    all.extend(plan.iter_mut().flat_map(|plan| plan.advice.drain(..)));
    let verdicts = replicas::verdicts(project);
    all.sort_by_key(|advice| advice.severity);
    let problems = all.iter().filter(|advice| advice.severity == Level::Problem).count();
    let headline = match problems {
        0 => format!("No problems found in project {}.", project.name),
        1 => format!("1 problem found in project {}.", project.name),
        _ => format!("{problems} problems found in project {}.", project.name),
    };
    out.show(
        &json!({"project": project.name, "findings": all, "services": verdicts, "plan": plan}),
        |out| {
            writeln!(out, "{headline}")?;
            all.iter().try_for_each(|Advice { severity, problem, remedy, .. }| {
                let (problem, remedy) = (escape::line(problem), escape::line(remedy));
                writeln!(out, "\n{}: {problem}\n  → {remedy}", severity.as_str())
            })?;
            let lines =
                replicas::lines(&verdicts).into_iter().chain(plan.iter().flat_map(Plan::lines));
            lines.into_iter().try_for_each(|line| writeln!(out, "{}", escape::line(&line)))
        },
    )?;
    if problems == 0 { Ok(()) } else { Err(Unhealthy(headline).into()) }
}
