//! The result of reading or writing an override, and the order of the hosts. Performs no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    path::Path,
};

use serde::Serialize;
use weft_model::CollectTree as _;

use super::{layout::Layout, record::Hosts};
use crate::containers::compose::{
    advice::{Advice, some},
    data::is_of_host,
    project::{Dependency, Project},
};

#[derive(Default)]
pub(in crate::containers::compose) struct Outcome {
    /// The services of all hosts, with weft's settings.
    pub(in crate::containers::compose) project: Project,
    pub(in crate::containers::compose) hosts: Hosts,
    pub(in crate::containers::compose) advice: Vec<Advice>,
    pub(in crate::containers::compose) plan: Option<Plan>,
}

impl Outcome {
    /// Returns each host with its services.
    pub(in crate::containers::compose) fn rows(&self) -> impl Iterator<Item = [String; 2]> {
        let hosts: BTreeSet<&String> = self.hosts.values().flatten().collect_tree();
        hosts.into_iter().map(|it| [it.clone(), services_on(&self.hosts, it).join(", ")])
    }
}

#[derive(Default, Serialize)]
pub(in crate::containers::compose) struct Plan {
    file: String,
    /// The reason for each service that stays on this host.
    pinned: BTreeMap<String, &'static str>,
    /// The paths outside the project's directory that services on other hosts read.
    pub(super) paths: BTreeSet<String>,
    /// The line that `.env` needs before the commands run.
    pub(super) env: Option<String>,
    /// The commands, in the order in which they must run.
    pub(super) commands: Vec<Step>,
    /// The lines before the commands.
    #[serde(skip)]
    pub(super) introduction: Vec<String>,
}

impl Plan {
    pub(super) fn new(layout: &Layout<'_>, hosts: &Hosts, file: &Path, directory: &Path) -> Self {
        let staying = services_on(hosts, layout.surroundings.here());
        let leaving = hosts.keys().filter(|it| !staying.contains(&it.as_str()));
        let outside = leaving.flat_map(|it| &layout.project.services[it].volumes).filter(|it| {
            it.is_bind()
                && it.read_only
                && !is_of_host(it)
                && !Path::new(&it.source).starts_with(directory)
        });
        let pinned = staying.iter().filter(|it| layout.has_data_here(it));
        Self {
            file: file.display().to_string(),
            pinned: pinned.map(|it| (it.to_string(), "has data here")).collect_tree(),
            paths: outside.map(|it| it.source.clone()).collect_tree(),
            ..Self::default()
        }
    }

    pub(in crate::containers::compose) fn lines(&self) -> Vec<String> {
        let mut lines = [&[String::new()], &self.introduction[..]].concat();
        for steps in self.commands.chunk_by(|a, b| a.purpose == b.purpose && a.command == b.command)
        {
            let hosts = some(&Vec::from_iter(steps.iter().map(|it| &it.host)));
            let Step { purpose, command, .. } = &steps[0];
            lines.extend([
                String::new(),
                format!("On {hosts}, to {purpose}:"),
                format!("  {command}"),
            ]);
        }
        lines
    }
}

#[derive(Serialize)]
pub(super) struct Step {
    pub(super) host: String,
    /// The services that the command starts.
    pub(super) services: Vec<String>,
    pub(super) command: String,
    #[serde(skip)]
    purpose: String,
}

impl Step {
    pub(super) fn new(host: &str, purpose: impl Into<String>, command: impl fmt::Display) -> Self {
        Self {
            host: host.into(),
            services: Vec::new(),
            command: command.to_string(),
            purpose: purpose.into(),
        }
    }

    pub(super) fn starting(self, services: &[&str]) -> Self {
        Self { services: services.iter().map(ToString::to_string).collect(), ..self }
    }
}

pub(super) fn services_on<'a>(hosts: &'a Hosts, host: &str) -> Vec<&'a str> {
    hosts.iter().filter(|it| it.1.iter().any(|it| it == host)).map(|it| it.0.as_str()).collect()
}

/// Returns the dependencies of a host's services that run elsewhere.
pub(super) fn remote_needs<'a>(
    project: &'a Project,
    hosts: &Hosts,
    host: &str,
) -> Vec<(&'a str, &'a Dependency)> {
    let own = services_on(hosts, host);
    let all = own
        .iter()
        .flat_map(|it| &project.services[*it].depends_on)
        .map(|(name, it)| (name.as_str(), it));
    all.filter(|(name, _)| hosts.contains_key(*name) && !own.contains(name)).collect()
}

/// Returns the hosts, each after those that it depends on unless they form a cycle.
pub(super) fn order<'a>(project: &Project, hosts: &'a Hosts) -> Vec<&'a str> {
    let mut left = Vec::from_iter(hosts.values().flatten().collect_tree::<BTreeSet<_>>());
    let (mut ordered, mut started) = (Vec::new(), Vec::new());
    while !left.is_empty() {
        let is_ready = |host: &&String| {
            remote_needs(project, hosts, host).iter().all(|it| started.contains(&it.0))
        };
        let next = left.remove(left.iter().position(is_ready).unwrap_or(0));
        started.extend(services_on(hosts, next));
        ordered.push(next.as_str());
    }
    ordered
}
