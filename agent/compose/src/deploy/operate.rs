//! The everyday commands, which reach a project's containers on all of its hosts.
//!
//! Each finds the hosts that have the named services, and logs in as a deployment does. `ps`, `logs`
//! and `exec` only [launch](Installation::launch) a command there. `restart` and `down` take the
//! deployment's [lock](Installation::lock).

pub(crate) mod down;
pub(crate) mod exec;
pub(crate) mod logs;
pub(crate) mod ps;
pub(crate) mod restart;

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Context as _, bail, ensure};
use clap::Args;
use weft_api::client::Client;
use weft_executor::{
    Connection,
    protocol::{
        data::{Content, ProbePaths},
        system::Foreground,
    },
};
use weft_model::{CollectTree as _, NodeId};
use weft_remote::{Attached, Disconnected, Input};
use weft_terminal::{
    interrupt,
    output::{self, join_with_and},
};

use super::{
    connections::{Access, Connections},
    facts::{fleet::Fleet, host::Host, records::Slot},
    logins::Logins,
    observe::{
        hosts::{connect, connect_here},
        workspace,
    },
    plan::guards,
};
use crate::{
    place::{drift, installation, layout::Layout, placement::Earlier},
    read::{
        files::{Files, NO_FILES},
        host_state::HostState,
        hosts,
        program::{Program, ProjectOptions},
        project::Project,
        record::Nodes,
    },
};

/// The time for which a command waits for a lock, or for a container to work again.
const TIMEOUT: Duration = Duration::from_mins(5);

/// The options that select a project and reach its hosts.
#[derive(Args, Debug)]
struct Target {
    #[command(flatten)]
    project_options: ProjectOptions,
    #[command(flatten)]
    logins: Logins,
}

/// A project, and its containers as the agents report them.
struct Installation<'a> {
    access: Access<'a>,
    program: Program,
    project: Project,
    state: HostState,
    earlier: Earlier,
    /// The hosts with another installation of the same name.
    foreign: Nodes,
    /// The services that the operator has named, or else all, including orphans.
    services: BTreeSet<String>,
}

impl<'a> Installation<'a> {
    /// Fails if the project has no service or container for one of `names`.
    async fn load(agent: &Client, target: &'a Target, names: &[String]) -> anyhow::Result<Self> {
        let mut program = Program::find(target.project_options.clone())?;
        let files = Files::find(&program)?.context(NO_FILES)?;
        program.project_options.file.clone_from(&files.originals);
        let project = program.project()?;

        let mut state = HostState { endpoints: agent.endpoints().await?, ..HostState::default() };
        state.read_hosts(agent, &project).await?;
        target.logins.check(&state.hosts)?;

        // The override belongs to another installation if `-p` has changed the name.
        let mut earlier = Earlier::read(&files);
        earlier.record.take_if(|record| record.project != project.name);
        if files.earlier().is_empty()
            && let Some(advice) = drift::missing_override(&project, &state)
        {
            output::warn(format_args!("{}; {}", advice.problem, advice.remedy));
        }

        let nodes = agent.nodes().await?;
        let foreign = earlier.foreign(&Layout::new(&project, &state, files.earlier()));
        let mut installation = Self {
            access: Access { logins: &target.logins, nodes, project: project.name.clone() },
            foreign: installation::ids(foreign),
            services: BTreeSet::new(),
            program,
            project,
            state,
            earlier,
        };
        installation.services = installation.select(names)?;
        Ok(installation)
    }

    /// Returns the hosts that have one of the selected services, starting with this one.
    fn hosts(&self) -> Vec<&hosts::Host> {
        let members = self.members();
        members.filter(|host| self.services.iter().any(|name| self.is_on(name, host))).collect()
    }

    /// Returns whether the service belongs on the host, or has a container there.
    fn is_on(&self, service: &str, host: &hosts::Host) -> bool {
        self.places(service, host.id) || host.containers_of(service).next().is_some()
    }

    /// Returns whether the service belongs on the host. Without a placement, that is this one.
    fn places(&self, service: &str, host: NodeId) -> bool {
        let placed = self.earlier.hosts_of(service);
        let is_placed = placed.map_or_else(|| self.is_here(host), |hosts| hosts.contains(&host));
        is_placed && self.project.services.contains_key(service)
    }

    fn is_here(&self, host: NodeId) -> bool {
        self.state.hosts[0].id == host
    }

    /// Starts a Compose command on `host`, without a lock.
    fn launch(
        &self,
        host: &hosts::Host,
        command: &Foreground,
        input: Input,
    ) -> anyhow::Result<Attached> {
        weft_executor::launch(self.access.shell(host)?, host.id, command, input)
    }

    /// Takes the deployment lock of this host and of those with the selected services. Fails during
    /// an unfinished move.
    fn lock(&self) -> anyhow::Result<(Fleet, Connections)> {
        interrupt::watch();
        let files = Files::for_writing(&self.program, None)?;
        let workspace = workspace::read(&self.program, &files, &self.project)?;

        let members = &self.state.hosts;
        let involved = installation::ids(self.hosts());
        let mut connections = Connections::default();
        let mut fleet = connect_here(&self.access, members, workspace, &mut connections)?;
        connect(&self.access, members, &involved, &mut fleet, &mut connections)?;

        for host in fleet.hosts.values() {
            ensure!(
                !self.has_unfinished_move(host, connections.to(host.id))?,
                "a move is unfinished on {}; finish it with `weft compose deploy`, or name the \
                 service's present host there with --place",
                host.name
            );
        }
        Ok((fleet, connections))
    }

    /// Returns whether a deployment has stopped before all services and data had reached their hosts.
    fn has_unfinished_move(&self, host: &Host, connection: &Connection) -> anyhow::Result<bool> {
        let Some(pending) = &host.deployment.pending else { return Ok(false) };
        let placed = self.earlier.record.as_ref().map(|record| &record.services);
        for (service, hosts) in &pending.requests {
            let is_installed = placed.and_then(|placed| placed.get(service)) == Some(hosts);
            let is_left_behind = !hosts.contains(&host.id) && host.member.runs(service);
            if self.project.services.contains_key(service) && (!is_installed || is_left_behind) {
                return Ok(true);
            }
        }

        // A record can name a copy that has since been attached, so look whether it exists.
        let parked = host.copies.values().filter_map(|copies| copies.path(Slot::Parked));
        let paths: Vec<_> = parked.cloned().collect();
        let probes = connection.call(ProbePaths { directory: host.directory.clone(), paths })?;
        Ok(host.deployment.left_bridge
            || probes.iter().any(|probe| probe.content != Content::Missing))
    }

    fn members(&self) -> impl Iterator<Item = &hosts::Host> {
        self.state.hosts.iter().filter(|host| !self.foreign.contains(&host.id))
    }

    fn select(&self, names: &[String]) -> anyhow::Result<BTreeSet<String>> {
        let containers = self.members().flat_map(|host| &host.part.containers);
        let mut known: BTreeSet<String> = self.project.services.keys().cloned().collect_tree();
        known.extend(containers.map(|container| container.service.clone()));

        for name in names {
            ensure!(
                known.contains(name),
                "project {} has no service {name}; it has {}",
                self.project.name,
                join_with_and(&known)
            );
        }
        Ok(if names.is_empty() { known } else { names.iter().cloned().collect_tree() })
    }
}

/// The hosts on which a command has failed. It continues on the others, and fails at the end.
#[derive(Default)]
struct Failures(Vec<String>);

impl Failures {
    fn of_unreachable(fleet: &Fleet) -> Self {
        let names = fleet.sorted_names(&fleet.unreachable);
        Self(names.iter().map(|name| guards::unreachable(name)).collect())
    }

    /// Returns the value of a step on `host`, or else remembers its error.
    fn note<T>(&mut self, host: &str, result: anyhow::Result<T>) -> Option<T> {
        match result {
            Ok(value) => return Some(value),
            Err(error) if error.is::<Disconnected>() => self.0.push(guards::unreachable(host)),
            Err(error) => self.0.push(format!("failed on {host}: {error:#}")),
        }
        None
    }

    /// Prints the failures so far, for a command that may never reach its end.
    fn warn(&self) {
        self.0.iter().for_each(output::warn);
    }

    fn into_result(self) -> anyhow::Result<()> {
        if !self.0.is_empty() {
            bail!("{}", self.0.join("\n"));
        }
        Ok(())
    }
}
