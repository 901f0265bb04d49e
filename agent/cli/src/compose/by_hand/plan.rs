//! The commands that `weft compose check --write` prints, also as JSON. Performs no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    path::Path,
};

use serde::Serialize;

use crate::{
    common::output::join_with_and,
    compose::{
        place::layout::Layout,
        read::{
            mounts::is_of_host,
            project::Mount,
            record::{Hosts, services_on},
        },
    },
};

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
