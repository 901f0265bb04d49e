//! `weft compose deploy`, which carries out a placement over SSH.
//!
//! A placement assigns each service to hosts. It takes effect through a generated Compose override
//! file, which lets each host start only its own services.
//!
//! A deployment flows one way, with a folder for each stage:
//!
//! 1. [`observe`] reads the project's directory and its hosts into plain [`facts`].
//! 2. [`plan`] is a pure function from those facts to a plan or a refusal.
//! 3. [`apply`] carries out the plan that the operator has seen.
//!
//! The first and the last reach each host's [executor](weft_executor) through [`connections`].

#[cfg(test)]
mod simulation;
pub(super) mod operate;
mod apply;
mod observe;
mod agent;
mod connections;
mod logins;
mod progress;
mod plan;
mod facts;

use std::{
    fs::File,
    io::Write as _,
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, bail, ensure};
use clap::Args;
use weft_api::client::Client;
use weft_executor::index;
use weft_shell::command;
use weft_terminal::{
    consent, duration, interrupt,
    output::{self, Output},
};

use self::{
    apply::Execution,
    connections::wait_for_locks,
    facts::{Facts, Options},
    logins::Logins,
    plan::{
        deployment::Deployment,
        hazards::{self, Hazard},
        placement,
        summary::Summary,
    },
};
use crate::{
    place::request::Request,
    read::{
        hosts::Readiness,
        program::{Program, ProjectOptions},
    },
};

/// Run a project on its hosts over SSH, and move services with their data
///
/// Builds the images whose sources have changed, gives each host the files and images that its services
/// need, and replaces each service one host at a time. A broken release stops at the first. The command
/// moves only the services that you name with --place, and those that must share their host. It deletes
/// no data.
///
/// The SSH user must be able to run docker, directly or through sudo without a password.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  weft compose deploy --place web=h2,h3
  weft compose deploy --pull web
  weft compose deploy --ssh 'ssh -l admin' --place db=h3 --dry-run")]
pub(super) struct Deploy {
    /// Pull, build and update only these services (default: all)
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    #[command(flatten)]
    project_options: ProjectOptions,
    /// Run a service on these hosts, separated by commas. Repeatable. Other services stay where they are
    /// unless they must share its host, and new ones run on this host
    #[arg(long, value_name = "SERVICE=HOSTS")]
    place: Vec<Request>,
    /// Pull the latest images, and build on the latest base images
    #[arg(long)]
    pull: bool,
    /// Do not ask. Without a terminal, you need this option to move data, to change its version or to
    /// accept a loss
    #[arg(long)]
    force: bool,
    /// Check the hosts, and show the plan without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Remove the containers of services that the project no longer has. Their data stays
    #[arg(long)]
    remove_orphans: bool,
    /// Time for a container to start working, or for another deployment to end
    #[arg(long, value_name = "TIME", value_parser = duration::parse, default_value = "5m")]
    timeout: Duration,
    /// Write the observed facts to this file as JSON. They include the project's variables
    #[arg(long, value_name = "FILE", hide = true)]
    record_facts: Option<PathBuf>,
    #[command(flatten)]
    logins: Logins,
}

impl Deploy {
    pub(super) async fn run(self, agent: &Client, out: &mut Output<'_>) -> anyhow::Result<()> {
        interrupt::watch();
        wait_for_locks(self.timeout, async || self.attempt(agent, out).await).await
    }

    /// Observes, plans and applies one deployment.
    async fn attempt(&self, agent: &Client, out: &mut Output<'_>) -> anyhow::Result<()> {
        let program = Program::find(self.project_options.clone())?;
        let options = self.options(&program);
        let (facts, connections) = observe::observe(agent, program, &self.logins, options).await?;
        if let Some(path) = &self.record_facts {
            record(&facts, path).with_context(|| format!("cannot write {}", path.display()))?;
        }

        let layout = facts.source.layout();
        let placement =
            placement::place(&layout, &facts.source.earlier, &facts.options, facts.fleet.local())?;
        let deployment = Deployment::plan(&facts, &placement)?;
        let summary = Summary::new(&deployment)?;
        summary.print(out)?;

        if !self.dry_run {
            self.require_consent(deployment.needs_consent())?;
            let consent = |hazards: &[Hazard]| {
                hazards.iter().for_each(|hazard| output::warn(format_args!("{hazard}")));
                self.require_consent(Some(hazards::TAKES_RISKS))
            };
            let execution = Execution { agent, timeout: self.timeout, consent: &consent };
            let outcome = apply::apply(&deployment, &connections, &execution).await;
            index::save(&facts.fleet.workspace.project);
            outcome?;
        }

        if !facts.fleet.unreachable.is_empty() {
            bail!(missed_hosts(&facts));
        }
        let result = if self.dry_run { "Checked" } else { "Deployed" };
        out.show(&summary, |out| {
            writeln!(out, "{result} project {}.", facts.fleet.workspace.project)
        })?;
        Ok(())
    }

    fn options(&self, program: &Program) -> Options {
        let suggested =
            |command| self.logins.add_to(program.with_project_options(command)).to_string();
        Options {
            services: self.services.clone(),
            place: self.place.clone(),
            pulls_all: self.pull,
            removes_orphans: self.remove_orphans,
            is_dry_run: self.dry_run,
            deploy_command: suggested(command!("weft compose deploy")),
            restart_command: suggested(command!("weft compose restart")),
            down_command: suggested(command!("weft compose down")),
            compose_command: program.plain_command().to_string(),
        }
    }

    /// Asks the operator to confirm, unless `--force` is given. Without a terminal, only a deployment
    /// without a risky effect may continue.
    fn require_consent(&self, risky_effect: Option<&str>) -> anyhow::Result<()> {
        if self.force {
            return Ok(());
        }
        if consent::is_interactive() {
            ensure!(
                interrupt::while_asking(|| consent::ask("Continue?"))?,
                "the deployment was declined, and no service has changed"
            );
        } else if let Some(effect) = risky_effect {
            bail!("this command would {effect}; repeat it on a terminal, or with --force");
        }
        Ok(())
    }
}

fn record(facts: &Facts, path: &Path) -> anyhow::Result<()> {
    let file = File::options().write(true).create(true).truncate(true).mode(0o600).open(path)?;
    Ok(serde_json::to_writer_pretty(file, facts)?)
}

/// Returns the error of a deployment that has left out the unreachable hosts.
fn missed_hosts(facts: &Facts) -> String {
    let fleet = &facts.fleet;
    let mut members =
        facts.source.state.hosts.iter().filter(|member| fleet.unreachable.contains(&member.id));

    // Only another pull gives those hosts the images that the others now have.
    let again = if facts.options.pulls_all { "repeat this command" } else { "deploy again" };
    // If a host's agent responds, only SSH has failed.
    let remedy = match members.find(|member| member.readiness != Readiness::Unreachable) {
        Some(member) => {
            format!("{again}, and pass its SSH destination with --host {}=USER@HOST", member.name)
        }
        None if fleet.unreachable.len() == 1 => format!("{again} when it is back"),
        None => format!("{again} when they are back"),
    };
    let verb = if fleet.unreachable.len() == 1 { "is" } else { "are" };
    format!(
        "cannot deploy on every host, because {} {verb} unreachable; {remedy}",
        fleet.names(&fleet.unreachable)
    )
}
