//! The result of reading or writing an override, and the order of the hosts. Performs no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    path::Path,
};

use serde::Serialize;

pub(crate) use super::record::services_on;
use super::{
    layout::Layout,
    record::{Hosts, used_hosts},
};
use crate::containers::compose::{
    advice::{Advice, Level, join_with_and},
    mounts::is_of_host,
    project::{Dependency, Mount, Project},
};

#[derive(Default)]
pub(crate) struct Outcome {
    /// The services of all hosts, with weft's settings.
    pub(crate) project: Project,
    pub(crate) hosts: Hosts,
    pub(crate) advice: Vec<Advice>,
    pub(crate) plan: Option<Plan>,
}

impl Outcome {
    /// Returns each host with its services.
    pub(crate) fn rows(&self) -> impl Iterator<Item = [String; 2]> {
        let hosts = used_hosts(&self.hosts).into_iter();
        hosts.map(|host| [host.clone(), services_on(&self.hosts, host).join(", ")])
    }

    pub(crate) fn problem_count(&self) -> usize {
        self.advice.iter().filter(|advice| advice.severity == Level::Problem).count()
    }
}

#[derive(Default, Serialize)]
pub(crate) struct Plan {
    file: String,
    /// The reason for each service that stays on this host.
    pinned: BTreeMap<String, &'static str>,
    /// The paths outside the project's directory that services on other hosts read.
    pub(crate) paths: BTreeSet<String>,
    /// The line that `.env` needs before the commands run.
    pub(crate) env: Option<String>,
    /// The commands, in the order in which they must run.
    pub(crate) commands: Vec<Step>,
    /// The explanatory text that is printed before the commands.
    #[serde(skip)]
    pub(crate) introduction: Vec<String>,
}

impl Plan {
    /// Creates a plan without commands. It lists the services that stay on this host with their
    /// data, and the outside paths that the other services read.
    pub(crate) fn new(layout: &Layout<'_>, hosts: &Hosts, file: &Path, directory: &Path) -> Self {
        let staying = services_on(hosts, layout.state.here());
        let mut plan = Self { file: file.display().to_string(), ..Self::default() };

        for name in hosts.keys() {
            if !staying.contains(&name.as_str()) {
                let mounts = layout.project.services[name].volumes.iter();
                let inputs = mounts.filter(|mount| is_outside_input(mount, directory));
                plan.paths.extend(inputs.map(|mount| mount.source.clone()));
            } else if layout.has_data_here(name) {
                plan.pinned.insert(name.clone(), "has data here");
            }
        }
        plan
    }

    /// Returns the plan as text. Consecutive steps that differ only in their host are merged.
    pub(crate) fn lines(&self) -> Vec<String> {
        let mut lines = vec![String::new()];
        lines.extend_from_slice(&self.introduction);

        for steps in self.commands.chunk_by(Step::has_same_action) {
            let hosts = join_with_and(steps.iter().map(|step| &step.host));
            lines.push(String::new());
            lines.push(format!("On {hosts}, to {}:", steps[0].purpose));
            lines.push(format!("  {}", steps[0].command));
        }
        lines
    }
}

/// Returns whether a mount reads the user's files from outside the project's `directory`.
fn is_outside_input(mount: &Mount, directory: &Path) -> bool {
    mount.is_bind()
        && mount.read_only
        && !is_of_host(mount)
        && !Path::new(&mount.source).starts_with(directory)
}

#[derive(Serialize)]
pub(crate) struct Step {
    pub(crate) host: String,
    /// The services that the command starts.
    pub(crate) services: Vec<String>,
    pub(crate) command: String,
    #[serde(skip)]
    pub(crate) purpose: String,
}

impl Step {
    pub(crate) fn new(host: &str, purpose: impl Into<String>, command: impl fmt::Display) -> Self {
        Self {
            host: host.into(),
            services: Vec::new(),
            command: command.to_string(),
            purpose: purpose.into(),
        }
    }

    pub(crate) fn starting(self, services: &[&str]) -> Self {
        Self { services: services.iter().map(ToString::to_string).collect(), ..self }
    }

    fn has_same_action(&self, other: &Self) -> bool {
        self.purpose == other.purpose && self.command == other.command
    }
}

/// Returns the dependencies of a host's services that run elsewhere.
pub(crate) fn remote_needs<'a>(
    project: &'a Project,
    hosts: &Hosts,
    host: &str,
) -> Vec<(&'a str, &'a Dependency)> {
    let local = services_on(hosts, host);
    local
        .iter()
        .flat_map(|name| &project.services[*name].depends_on)
        .map(|(needed, dependency)| (needed.as_str(), dependency))
        .filter(|(needed, _)| hosts.contains_key(*needed) && !local.contains(needed))
        .collect()
}

/// Returns the hosts, each after those that it depends on unless they form a cycle.
pub(crate) fn order<'a>(project: &Project, hosts: &'a Hosts) -> Vec<&'a str> {
    let mut waiting = Vec::from_iter(used_hosts(hosts));
    let mut ordered = Vec::new();
    let mut started = Vec::new();

    while !waiting.is_empty() {
        let ready = waiting.iter().position(|host| {
            remote_needs(project, hosts, host).iter().all(|(needed, _)| started.contains(needed))
        });
        // In a cycle no host is ready, so take the first.
        let next = waiting.remove(ready.unwrap_or(0));
        started.extend(services_on(hosts, next));
        ordered.push(next.as_str());
    }
    ordered
}
