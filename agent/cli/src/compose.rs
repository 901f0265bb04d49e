//! `weft compose check`, which reviews a Compose project before it runs on several hosts.

mod data;
mod networking;
mod advice;
mod project;

use std::{
    env,
    ffi::OsString,
    io::Write as _,
    path::{Path, PathBuf},
    process::{self, Stdio},
};

use anyhow::{Context as _, ensure};
use clap::{Args, Subcommand};
use serde_json::json;
use weft_host::container::volumes::is_local_directory;
use weft_model::CollectTree as _;

use self::{
    advice::{Advice, Level},
    networking::{Drivers, Surroundings},
    project::Project,
};
use super::{
    Client, escape,
    output::{self, Output},
    status::Unhealthy,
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
/// Reads the output of `docker compose config` for all profiles, and changes nothing. Each problem
/// and note comes with the change to make. Exits with status 5 if there is a problem.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  weft compose check
  weft compose check -f compose.yaml -f compose.prod.yaml --format json")]
struct Check {
    /// Compose file, or - for standard input. Repeat it for overrides (default: as for Compose)
    #[arg(long, short, value_name = "FILE")]
    file: Vec<PathBuf>,
    /// Project name (default: as for Compose)
    #[arg(long, short, value_name = "NAME")]
    project_name: Option<String>,
    /// File with the variables for interpolation (default: .env)
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
}

impl Compose {
    pub(super) async fn run(self, agent: &Client, out: &mut Output<'_>) -> anyhow::Result<()> {
        let Command::Check(check) = self.command;
        let is_stopped = env::var_os("DOCKER_HOST").is_none() && docker_awaits_activation();
        let project = check.project(is_stopped)?;
        let endpoints = match agent.get("/v1/endpoints").await {
            Ok(endpoints) => endpoints,
            Err(error) => {
                output::warn(format_args!("the names of other projects are not checked: {error}"));
                Vec::new()
            }
        };
        let drivers = if is_stopped { None } else { network_drivers() };
        if drivers.is_none() && project.networks.values().any(|network| network.external) {
            output::warn("external networks are not checked, because Docker is not reachable");
        }
        let is_local = |path: &Path| is_local_directory(Path::new("/proc/self"), path);
        let mut all = data::check(&project, &is_local);
        all.extend(networking::check(&project, &Surroundings { drivers, endpoints }));
        show(&project, all, out)
    }
}

impl Check {
    fn project(&self, is_docker_stopped: bool) -> anyhow::Result<Project> {
        let files = self.file.iter().map(|file| ("--file", OsString::from(file)));
        let variables = self.env_file.iter().map(|file| ("--env-file", file.into()));
        let name = self.project_name.iter().map(|name| ("--project-name", name.into()));
        let mut compose = compose_command()?;
        for (option, value) in files.chain(variables).chain(name) {
            compose.arg(option).arg(value);
        }
        if is_docker_stopped {
            // Compose would ping the daemon, and thereby start it.
            compose.env("DOCKER_HOST", "unix:///dev/null");
        }
        compose.args(["--profile", "*", "config", "--format", "json"]);
        let ran = compose.stdin(Stdio::inherit()).stderr(Stdio::inherit()).output();
        let ran = ran.context("cannot run Compose")?;
        ensure!(ran.status.success(), "cannot read the project: `docker compose config` failed");
        serde_json::from_slice(&ran.stdout)
            .context("cannot parse the output of `docker compose config`")
    }
}

/// Returns Docker's Compose plugin, or else the standalone program. Version 1 cannot print JSON.
fn compose_command() -> anyhow::Result<process::Command> {
    let command = |words: &[&str]| {
        let mut command = process::Command::new(words[0]);
        command.args(&words[1..]);
        command
    };
    let is_usable = |words: &&[&str]| {
        let version = stdout(command(words).args(["version", "--short"]));
        version.is_some_and(|version| !version.starts_with("1."))
    };
    let found = [&["docker", "compose"][..], &["docker-compose"]].into_iter().find(is_usable);
    found.map(command).context("cannot find Docker Compose 2 or later; install its plugin")
}

/// Returns whether a `docker` command would start a stopped daemon. Uses `systemctl`, because
/// only root can see which process has the socket.
fn docker_awaits_activation() -> bool {
    let is_active =
        |unit: &str| stdout(process::Command::new("systemctl").args(["is-active", unit])).is_some();
    is_active("docker.socket") && !is_active("docker.service")
}

fn network_drivers() -> Option<Drivers> {
    let arguments = ["network", "ls", "--format", "{{.Driver}} {{.Name}}"];
    let text = stdout(process::Command::new("docker").args(arguments))?;
    let networks = text.lines().filter_map(|line| line.split_once(' '));
    Some(networks.map(|(driver, name)| (name.to_owned(), driver.to_owned())).collect_tree())
}

fn stdout(command: &mut process::Command) -> Option<String> {
    let ran = command.output().ok().filter(|ran| ran.status.success())?;
    String::from_utf8(ran.stdout).ok()
}

/// Prints the advice, problems first. Fails with [`Unhealthy`] if there is a problem.
fn show(project: &Project, mut all: Vec<Advice>, out: &mut Output<'_>) -> anyhow::Result<()> {
    all.sort_by_key(|advice| advice.severity);
    let problems = all.iter().filter(|advice| advice.severity == Level::Problem).count();
    let headline = match problems {
        0 => format!("No problems found in project {}.", project.name),
        1 => format!("1 problem found in project {}.", project.name),
        _ => format!("{problems} problems found in project {}.", project.name),
    };
    out.show(&json!({"project": project.name, "findings": all}), |out| {
        writeln!(out, "{headline}")?;
        all.iter().try_for_each(|Advice { severity, problem, remedy, .. }| {
            let (problem, remedy) = (escape::line(problem), escape::line(remedy));
            writeln!(out, "\n{}: {problem}\n  → {remedy}", severity.as_str())
        })
    })?;
    if problems == 0 { Ok(()) } else { Err(Unhealthy(headline).into()) }
}
