//! The containers, volumes and network on a modelled host.
//!
//! A container keeps the image and the settings with which it was created. At each start, it reads
//! the files that its host has then. Every service apart from a job has `restart: unless-stopped`.

use std::collections::BTreeMap;

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};
use time::{OffsetDateTime, format_description::well_known::Rfc3339};
use weft_executor::protocol::{
    Request,
    docker::{Bridge, ContainerVerb, Containers, ControlContainers, CreateVolume, Volume},
};

use super::{Exchange, Extent, Host, Response, SECOND, data::Data, respond, volume_path};
use crate::deploy::simulation::definition::{
    BROKEN, CRASHES_AFTER, EXITS, Mount, NETWORK, PROJECT, Role, Service,
};

/// The time for which a health check must fail before Docker calls a container unhealthy.
const UNHEALTHY_AFTER: i64 = 15 * SECOND;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Network {
    pub(crate) id: u64,
    pub(crate) driver: &'static str,
}

#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Container {
    pub(crate) id: u64,
    /// The settings with which it was created.
    pub(crate) service: Service,
    /// The ID of its image.
    pub(crate) image: String,
    pub(crate) volumes: BTreeMap<Mount, String>,
    /// The ID of its network, or of the container whose namespace it uses.
    pub(super) attachment: u64,
    pub(crate) state: State,
}

#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) enum State {
    Created,
    Running(Run),
    Exited { code: i32, started: i64 },
}

/// A container from one start to its end.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Run {
    pub(crate) id: u64,
    /// The ID of the run that owns its network namespace.
    namespace: u64,
    pub(crate) started: i64,
    /// The text of its mounted file at the start, unless that was missing.
    pub(crate) configuration: Option<String>,
    pub(crate) crashes: u64,
    pub(crate) is_drained: bool,
}

/// The state of the program in a running container.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Condition {
    Starting,
    Works,
    /// It has failed since this Unix time.
    Fails(i64),
}

impl Container {
    pub(crate) fn run(&self) -> Option<&Run> {
        match &self.state {
            State::Running(run) => Some(run),
            State::Created | State::Exited { .. } => None,
        }
    }

    pub(crate) fn status(&self) -> &'static str {
        match self.state {
            State::Created => "created",
            State::Running(_) => "running",
            State::Exited { .. } => "exited",
        }
    }
}

impl Host {
    pub(super) fn read_docker(&self, request: &Request) -> Option<Response> {
        Some(match request {
            Request::ListContainers(_) => respond(self.listing()),
            Request::ReadLog(_) => respond(""),
            Request::InspectBridge(_) => {
                respond(Bridge { interface: "br0".into(), subnets: Vec::new() })
            }
            _ => return None,
        })
    }

    pub(super) fn change_docker(
        &mut self,
        request: &Request,
        exchange: &Exchange<'_>,
    ) -> Option<Response> {
        let result = match request {
            Request::ControlContainers(request) => self.control(request, exchange.extent),
            Request::CreateVolume(request) => {
                self.create_volume(request.clone());
                Ok(())
            }
            Request::RemoveVolume(request) => self.remove_volume(&request.name),
            Request::RemoveNetwork(_) => self.remove_network(),
            _ => return None,
        };
        Some(result.and_then(respond))
    }

    /// Returns `None` unless the container runs.
    pub(crate) fn condition(&self, container: &Container) -> Option<Condition> {
        let run = container.run()?;
        let service = &container.service;
        let is_broken = |text: Option<&String>| text.is_none_or(|text| text.contains(BROKEN));

        if container.image.contains(BROKEN)
            || service.setting.contains(BROKEN)
            || (service.mounts.contains(&Mount::File) && is_broken(run.configuration.as_ref()))
        {
            return Some(Condition::Fails(run.started));
        }
        if service.mounts.contains(&Mount::Directory) {
            let page = self.file(service.versioned_file(Mount::Directory)?);
            if is_broken(page.and_then(|page| page.text.as_ref())) {
                return Some(Condition::Fails(
                    page.map_or(0, |page| page.changed).max(run.started),
                ));
            }
        }

        let ready = run.started + service.startup_seconds * SECOND;
        if let Some(seconds) = service.setting.strip_prefix(CRASHES_AFTER) {
            let crash = ready + seconds.parse::<i64>().unwrap() * SECOND;
            if self.now >= crash {
                return Some(Condition::Fails(crash));
            }
        }
        Some(if self.now < ready { Condition::Starting } else { Condition::Works })
    }

    /// Returns the run whose endpoint gets a container's traffic. A sidecar loses it with its owner.
    pub(crate) fn endpoint_of<'a>(&'a self, container: &'a Container) -> Option<&'a Run> {
        let owner = match container.service.owner() {
            Some(owner) => self.containers.get(owner)?,
            None => container,
        };
        owner.run().filter(|run| container.run().is_some_and(|own| own.namespace == run.id))
    }

    /// Returns the path on the host at which a container has a mount.
    pub(crate) fn source_of(&self, container: &Container, mount: Mount) -> String {
        match container.service.bound_path(mount) {
            Some(path) => self.directory.join(path).display().to_string(),
            None => volume_path(&container.volumes[&mount]),
        }
    }

    /// Ends the jobs that are done, and restarts the containers that have crashed.
    pub(crate) fn run_containers(&mut self) {
        let mut ended = Vec::new();
        let can_end = |container: &&Container| {
            !container.service.has_check || container.service.setting.contains(CRASHES_AFTER)
        };
        for container in self.containers.values().filter(can_end) {
            let Some(run) = container.run().filter(|run| self.now >= run.started + SECOND) else {
                continue;
            };
            let has_failed = matches!(self.condition(container), Some(Condition::Fails(_)));
            if container.service.role == Role::Job || container.service.setting.contains(EXITS) {
                let state = State::Exited { code: has_failed.into(), started: run.started };
                ended.push(Container { state, ..container.clone() });
            } else if has_failed {
                // Its owner may have stopped, in which case a sidecar stays in its old namespace.
                let fresh = Run { started: self.now, crashes: run.crashes + 1, ..run.clone() };
                let configuration = self.configuration_of(&container.service);
                let state = State::Running(Run { configuration, ..fresh });
                ended.push(Container { state, ..container.clone() });
            }
        }

        for container in ended {
            self.containers.insert(container.service.name.clone(), container);
        }
    }

    /// Restarts the containers that were running.
    pub(crate) fn boot(&mut self) {
        self.is_on = true;
        let mut running: Vec<_> = self.containers.values().cloned().collect();
        running.retain(|container| container.run().is_some());
        running.sort_by_key(|container| container.service.owner().is_some());

        for Container { service, .. } in running {
            self.stop(&service.name);
            if service.role != Role::Job {
                // A container that cannot start stays stopped.
                let _ = self.start(&service.name);
            }
        }
    }

    pub(super) fn start(&mut self, name: &str) -> anyhow::Result<()> {
        let container = self.containers.get(name).context("no such container")?.clone();
        if container.run().is_some() {
            return Ok(());
        }

        let id = self.next_serial();
        let namespace = match container.service.owner() {
            Some(owner) => {
                let owner =
                    self.containers.get(owner).filter(|owner| owner.id == container.attachment);
                owner.and_then(Container::run).context("cannot join the network namespace")?.id
            }
            None => {
                let network = self.network.filter(|network| network.id == container.attachment);
                network.map(|_| id).context("the container's network is missing")?
            }
        };
        for mount in container.service.mounts.iter().filter(|mount| mount.holds_rows()) {
            self.mount(&container, *mount)?;
        }

        let configuration = self.configuration_of(&container.service);
        let run =
            Run { id, namespace, started: self.now, configuration, crashes: 0, is_drained: false };
        self.containers.insert(name.into(), Container { state: State::Running(run), ..container });
        Ok(())
    }

    pub(super) fn stop(&mut self, name: &str) {
        if let Some(container) = self.containers.get_mut(name)
            && let Some(run) = container.run()
        {
            container.state = State::Exited { code: 0, started: run.started };
            self.stopped.push(name.into());
        }
    }

    /// Stops and removes a container, but not its volumes.
    pub(super) fn remove(&mut self, name: &str) -> Option<Container> {
        self.stop(name);
        self.containers.remove(name)
    }

    pub(super) fn create_volume(&mut self, request: CreateVolume) {
        let CreateVolume { name, labels, options } = request;
        if !self.volumes.contains_key(&name) {
            self.data.insert(volume_path(&name), Data::Empty);
            self.volumes
                .insert(name.clone(), Volume { name, driver: "local".into(), options, labels });
        }
    }

    pub(crate) fn listing(&self) -> Containers {
        let inspections = self.containers.values().map(|container| self.inspect(container));
        Containers { observed: self.now, inspections: inspections.collect() }
    }

    fn configuration_of(&self, service: &Service) -> Option<String> {
        self.text(service.versioned_file(Mount::File)?).cloned()
    }

    fn mount(&mut self, container: &Container, mount: Mount) -> anyhow::Result<()> {
        let source = self.source_of(container, mount);
        let is_usable = match container.volumes.get(&mount) {
            Some(name) => !self.volumes[name].is_placeholder() && self.data.contains_key(&source),
            None => *self.data.entry(source.clone()).or_insert(Data::Empty) != Data::Placeholder,
        };
        ensure!(is_usable, "cannot mount {source}");
        Ok(())
    }

    fn control(&mut self, request: &ControlContainers, extent: Extent) -> anyhow::Result<()> {
        let count = if extent == Extent::Part { 1 } else { usize::MAX };
        for name in request.names.iter().take(count) {
            let mut containers = self.containers.values();
            let container =
                containers.find(|container| container.service.container_name() == *name);
            let container =
                container.with_context(|| format!("no such container: {name}"))?.clone();

            let service = &container.service.name;
            match request.verb {
                ContainerVerb::Start => self.start(service)?,
                ContainerVerb::Stop => self.stop(service),
                ContainerVerb::Restart => {
                    self.stop(service);
                    self.start(service)?;
                }
                ContainerVerb::Remove => {
                    ensure!(container.run().is_none(), "{name} is running");
                    self.remove(service);
                }
            }
        }
        Ok(())
    }

    fn remove_volume(&mut self, name: &str) -> anyhow::Result<()> {
        let mut mounted = self.containers.values().flat_map(|container| container.volumes.values());
        ensure!(!mounted.any(|volume| volume == name), "the volume {name} is in use");
        self.volumes.remove(name).with_context(|| format!("no such volume: {name}"))?;
        self.data.remove(&volume_path(name));
        Ok(())
    }

    fn remove_network(&mut self) -> anyhow::Result<()> {
        let network = self.network.context("no such network")?;
        let mut running = self.containers.values().filter(|container| container.run().is_some());
        ensure!(
            running.all(|container| container.attachment != network.id),
            "the network is in use"
        );
        self.network = None;
        Ok(())
    }

    fn inspect(&self, container: &Container) -> Value {
        let service = &container.service;
        let mut inspection = json!({
            "Id": format!("{:064x}", container.id),
            "Name": format!("/{}", service.container_name()),
            "Image": container.image,
            "Config": {"Image": service.tag, "Labels": {
                "com.docker.compose.project": PROJECT,
                "com.docker.compose.project.working_dir": self.directory,
                "com.docker.compose.service": service.name,
                "com.docker.compose.oneoff": "False",
            }},
            "RestartCount": container.run().map_or(0, |run| run.crashes),
        });
        inspection["State"] = self.inspect_state(container);
        inspection["Mounts"] =
            service.mounts.iter().map(|mount| self.inspect_mount(container, *mount)).collect();
        if service.owner().is_none() {
            inspection["NetworkSettings"]["Networks"][NETWORK] = json!({});
        }
        inspection
    }

    fn inspect_state(&self, container: &Container) -> Value {
        let mut state = json!({"Status": container.status()});
        match &container.state {
            State::Created => {}
            State::Running(run) => state["StartedAt"] = timestamp(run.started).into(),
            State::Exited { code, started } => {
                state["StartedAt"] = timestamp(*started).into();
                state["ExitCode"] = (*code).into();
            }
        }

        if let Some(condition) = self.condition(container).filter(|_| container.service.has_check) {
            let exit_code = u8::from(condition != Condition::Works);
            state["Health"] = json!({
                "Status": self.health_of(container),
                "Log": [{"Start": timestamp(self.now), "ExitCode": exit_code}],
            });
        }
        state
    }

    /// Returns the result of Docker's health check, which is slow to notice a failure.
    pub(crate) fn health_of(&self, container: &Container) -> &'static str {
        let started = container.run().map_or(0, |run| run.started);
        match self.condition(container).filter(|_| container.service.has_check) {
            Some(Condition::Starting) => "starting",
            Some(Condition::Fails(since)) if self.now - since >= UNHEALTHY_AFTER => "unhealthy",
            Some(Condition::Fails(since)) if since == started => "starting",
            Some(Condition::Fails(_) | Condition::Works) | None => "healthy",
        }
    }

    fn inspect_mount(&self, container: &Container, mount: Mount) -> Value {
        let mut inspection = json!({
            "Type": "bind",
            "Source": self.source_of(container, mount),
            "Destination": mount.target(),
            "RW": mount.holds_rows(),
        });
        if let Some(name) = container.volumes.get(&mount) {
            inspection["Type"] = "volume".into();
            inspection["Driver"] = "local".into();
            inspection["Name"] = name.as_str().into();
        }
        inspection
    }
}

fn timestamp(nanoseconds: i64) -> String {
    OffsetDateTime::from_unix_timestamp_nanos(nanoseconds.into()).unwrap().format(&Rfc3339).unwrap()
}
