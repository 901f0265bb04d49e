//! `weft compose check`, which reviews a project and writes the files that spread it.

mod placed;
mod report;
mod guards;
mod plan;
#[cfg(test)]
mod tests;

use std::path::PathBuf;

use clap::Args;
use weft_api::client::Client;
use weft_terminal::{
    findings::Unhealthy,
    output::{self, Output},
};

use self::plan::Plan;
use super::{
    place::{drift, layout::Layout, request::Request},
    read::{
        files::Files,
        host_state::HostState,
        program::{Program, ProjectOptions},
        project::Project,
    },
    review::{self, Outcome},
};

/// List what will behave differently on weft or on several hosts
///
/// Reads the output of `docker compose config` for all profiles. Each problem and note comes with the
/// change to make. Exits with status 5 if there is a problem.
///
/// With --write, it puts those changes and each service's hosts in an override file, and prints the
/// `weft compose deploy` command that applies it. It starts no container and copies no file.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  weft compose check --write --place worker=h2,h3 --place db=h3
  weft compose check -f compose.yaml -f compose.prod.yaml --format json")]
pub(super) struct Check {
    #[command(flatten)]
    project_options: ProjectOptions,
    /// Write or update the override file (default: compose.override.yaml)
    #[arg(long, value_name = "FILE")]
    write: Option<Option<PathBuf>>,
    /// Run a service on these hosts, separated by commas. Repeatable. Other services stay where they are,
    /// and new ones run on this host
    #[arg(long, value_name = "SERVICE=HOSTS", num_args = 0..=1, requires = "write")]
    place: Option<Vec<Request>>,
}

impl Check {
    pub(super) async fn run(self, agent: &Client, out: &mut Output<'_>) -> anyhow::Result<()> {
        // If weft has generated files for this project, review only the user's original files.
        let mut program = Program::find(self.project_options.clone())?;
        let found = match &self.write {
            Some(path) => Some(Files::for_writing(&program, path.clone())?),
            None => Files::find(&program)?,
        };
        let is_unplaced = found.as_ref().is_some_and(|files| files.earlier().is_empty());
        let files = found.filter(|files| self.write.is_some() || files.is_placed());
        if let Some(files) = &files {
            program.project_options.file.clone_from(&files.originals);
        }

        let mut project = program.project()?;
        let mut state = HostState::default();
        match state.read_cluster(agent).await {
            // A mere check works without the agent, but the written file depends on its networks.
            Err(error) if self.write.is_none() => {
                output::warn(format_args!("the other hosts and projects are not checked: {error}"))
            }
            result => result?,
        }
        state.read_host(&program, &project);
        state.complete(&mut project);

        let (mut outcome, plan) = match &files {
            None => (Outcome { project, ..Outcome::default() }, None),
            Some(files) => self.spread(agent, &program, files, &project, &mut state).await?,
        };

        review::add_advice(&mut outcome, &state);
        if is_unplaced && self.write.is_none() {
            // The other advice describes a project that is not spread, so this comes first.
            outcome.advice.splice(0..0, drift::missing_override(&outcome.project, &state));
        }
        report::print(&outcome, plan.as_ref(), out)?;
        match outcome.problem_count() {
            0 => Ok(()),
            _ => Err(Unhealthy(report::headline(&outcome)).into()),
        }
    }

    /// Checks an existing placement. With `--write`, writes a placement instead, and also returns
    /// the plan that applies it.
    async fn spread(
        &self,
        agent: &Client,
        program: &Program,
        files: &Files,
        project: &Project,
        state: &mut HostState,
    ) -> anyhow::Result<(Outcome, Option<Plan>)> {
        let hosts_read = state.read_hosts(agent, project).await;
        let layout = Layout::new(project, state, files.earlier());
        if self.write.is_none() {
            return Ok((placed::check(program, files, &layout)?, None));
        }

        // Only a new placement needs the list of hosts, so only it fails without the agent.
        hosts_read?;
        let (outcome, plan) =
            placed::write(agent, program, files, &layout, self.place.as_deref()).await?;
        Ok((outcome, Some(plan)))
    }
}
