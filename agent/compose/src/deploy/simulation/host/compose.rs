//! Compose 5 on a modelled host. It follows the override that weft has really written there.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, ensure};
use serde_json::Value;
use weft_executor::protocol::{
    Request,
    compose::{
        ControlServices, Dependencies, DryRun, DryRunResult, Invocation, Recreate, ServiceVerb, Up,
    },
    docker::CreateVolume,
};
use weft_host::container::{host_file::node_variable, naming};

use super::{
    Exchange, Extent, Host, Response,
    data::Data,
    docker::{Container, Network, State},
    images::Registry,
    respond, volume_path,
};
use crate::deploy::simulation::definition::{
    COMPOSE_FILE, Definition, ImageSource, Mount, OVERRIDE_FILE, PROJECT, Service,
};

/// The project as one host reads it.
struct Loaded {
    definition: Definition,
    /// The services that the override scales to zero.
    elsewhere: BTreeSet<String>,
    /// The driver of the project's network.
    driver: &'static str,
}

/// The files that a dry run sees in place of the host's own.
type NewFiles = BTreeMap<String, Vec<u8>>;

impl Host {
    pub(super) fn read_compose(&self, request: &Request) -> Option<Response> {
        Some(match request {
            Request::ReadConfiguration(request) => self
                .load(&request.invocation, &NewFiles::new())
                .and_then(|loaded| respond(self.document(&loaded).to_string())),
            Request::DryRun(request) => respond(match self.dry_run(request) {
                Ok(events) => DryRunResult::Events(events),
                Err(error) => DryRunResult::Failed(error.to_string()),
            }),
            _ => return None,
        })
    }

    pub(super) fn change_compose(
        &mut self,
        request: &Request,
        exchange: &Exchange<'_>,
    ) -> Option<Response> {
        let result = match request {
            Request::Up(request) => self.up(request, exchange.extent),
            Request::ControlServices(request) => self.control_services(request, exchange.extent),
            _ => return None,
        };
        Some(result.and_then(respond))
    }

    pub(super) fn definition(&self) -> anyhow::Result<Definition> {
        Ok(serde_json::from_str(self.text(COMPOSE_FILE).context("the project is missing")?)?)
    }

    /// Runs `docker compose up --detach`, which provides its own images.
    pub(crate) fn plain_up(&mut self, registry: &Registry) -> anyhow::Result<()> {
        let loaded = self.load(&Invocation::default(), &NewFiles::new())?;
        for service in &loaded.definition.services {
            if loaded.elsewhere.contains(&service.name) || self.image(&service.tag).is_some() {
                continue;
            }
            match service.source {
                ImageSource::Built => self.build_as(service, &service.tag)?,
                _ => drop(self.pull(&service.tag, registry)?),
            }
        }

        let up = Up {
            invocation: Invocation::default(),
            services: loaded.definition.services.into_iter().map(|service| service.name).collect(),
            dependencies: Dependencies::Included,
            recreate: Recreate::IfChanged,
            starts: true,
            is_quiet: false,
        };
        self.up(&up, Extent::Whole)
    }

    /// Runs `docker compose down`, which keeps all volumes.
    pub(crate) fn plain_down(&mut self) {
        self.containers.clear();
        self.network = None;
    }

    fn load(&self, invocation: &Invocation, new_files: &NewFiles) -> anyhow::Result<Loaded> {
        let read = |name: &str| match new_files.get(name) {
            Some(bytes) => str::from_utf8(bytes).ok(),
            None => self.text(name).map(String::as_str),
        };
        let definition =
            serde_json::from_str(read(COMPOSE_FILE).context("the project is missing")?)?;
        let override_text = match &invocation.files[..] {
            [] => read(OVERRIDE_FILE),
            [_] => None,
            // A third file only names stand-ins for the images that a dry run lacks.
            [_, name, ..] => Some(read(name).with_context(|| format!("{name} is missing"))?),
        };
        let Some(override_text) = override_text else {
            return Ok(Loaded { definition, elsewhere: BTreeSet::new(), driver: "bridge" });
        };

        let include = override_text.lines().find_map(|line| line.strip_prefix("include: "));
        let include: Value = serde_json::from_str(include.expect("an override includes a file"))?;
        let selection = include[0]["path"].as_str().and_then(read);

        let mut elsewhere = BTreeSet::new();
        for line in selection.context("the included file is missing")?.lines() {
            if let Some((name, template)) = line.split_once("\": {extends: ")
                && !template.contains(&node_variable(self.id))
            {
                elsewhere.insert(name.trim_start_matches([' ', '"']).to_owned());
            }
        }

        let driver = if override_text.contains("driver: weft") { "weft" } else { "bridge" };
        Ok(Loaded { definition, elsewhere, driver })
    }

    fn document(&self, loaded: &Loaded) -> Value {
        let mut document = loaded.definition.document(&self.directory);
        document["networks"]["default"]["driver"] = loaded.driver.into();
        for name in &loaded.elsewhere {
            document["services"][name]["scale"] = 0.into();
        }
        document
    }

    fn dry_run(&self, request: &DryRun) -> anyhow::Result<String> {
        let loaded = self.load(&request.invocation, &request.new_files)?;
        let mut replaced = BTreeSet::new();
        let mut events = String::new();
        for service in loaded.selected(&request.services) {
            let Some(container) = self.containers.get(&service.name) else { continue };
            let event = if loaded.elsewhere.contains(&service.name) {
                "Removing"
            } else if self.is_outdated(container, service)
                || service.owner().is_some_and(|owner| replaced.contains(owner))
            {
                replaced.insert(service.name.as_str());
                "Recreate"
            } else if container.run().is_some() {
                "Running"
            } else {
                continue;
            };
            events += &format!(" Container {} {event}\n", service.container_name());
        }
        Ok(events)
    }

    fn is_outdated(&self, container: &Container, service: &Service) -> bool {
        let owner = service.owner().and_then(|owner| self.containers.get(owner));
        container.service != *service
            || self.image(&service.tag).is_none_or(|image| image.id != container.image)
            || owner.is_some_and(|owner| owner.id != container.attachment)
    }

    fn up(&mut self, request: &Up, extent: Extent) -> anyhow::Result<()> {
        let loaded = self.load(&request.invocation, &NewFiles::new())?;
        let id = self.next_serial();
        let network = *self.network.get_or_insert(Network { id, driver: loaded.driver });
        ensure!(network.driver == loaded.driver, "the network has another driver");

        let mut created = Vec::new();
        for service in loaded.selected(&request.services) {
            if loaded.elsewhere.contains(&service.name) {
                self.remove(&service.name);
                continue;
            }

            let is_kept = self.containers.get(&service.name).is_some_and(|container| match request
                .recreate
            {
                Recreate::Never => true,
                Recreate::IfChanged => !self.is_outdated(container, service),
                Recreate::Always => false,
            });
            if !is_kept {
                self.create(service, network)?;
            }
            created.push(&service.name);
        }

        if request.starts && extent == Extent::Whole {
            created.into_iter().try_for_each(|name| self.start(name))?;
        }
        Ok(())
    }

    /// Replaces the service's container, whose anonymous volumes pass to the new one.
    fn create(&mut self, service: &Service, network: Network) -> anyhow::Result<()> {
        let image = self.image(&service.tag);
        let image = image.with_context(|| format!("no such image: {}", service.tag))?.id.clone();
        let attachment = match service.owner() {
            Some(owner) => self.containers.get(owner).context("the owner has no container")?.id,
            None => network.id,
        };

        let mut volumes = self.remove(&service.name).map_or_default(|old| old.volumes);
        for &mount in &service.mounts {
            if mount == Mount::NamedVolume {
                volumes.insert(mount, service.volume());
            } else if mount.is_anonymous() {
                volumes.entry(mount).or_insert_with(|| format!("{:064x}", self.next_serial()));
            }
        }
        for (mount, name) in &volumes {
            let mut request = CreateVolume { name: name.clone(), ..CreateVolume::default() };
            if *mount == Mount::NamedVolume {
                request.labels.insert(naming::PROJECT.into(), PROJECT.into());
            }
            self.create_volume(request);

            // An image has files at these two targets, and Docker copies them to an empty volume.
            let is_populated = matches!(mount, Mount::NamedVolume | Mount::ImageVolume);
            if let Some(data @ Data::Empty) = self.data.get_mut(&volume_path(name))
                && is_populated
                && !self.volumes[name].is_placeholder()
            {
                *data = Data::FromImage;
            }
        }

        let id = self.next_serial();
        let container = Container {
            id,
            service: service.clone(),
            image,
            volumes,
            attachment,
            state: State::Created,
        };
        self.containers.insert(service.name.clone(), container);
        Ok(())
    }

    fn control_services(
        &mut self,
        request: &ControlServices,
        extent: Extent,
    ) -> anyhow::Result<()> {
        let count = if extent == Extent::Part { 1 } else { usize::MAX };
        request.services.iter().take(count).for_each(|name| self.stop(name));

        if request.verb != ServiceVerb::Stop && extent == Extent::Whole {
            for service in self.definition()?.services {
                if request.services.contains(&service.name) {
                    self.start(&service.name)?;
                }
            }
        }
        Ok(())
    }
}

impl Loaded {
    /// Returns the services with the given `names`, each after its dependencies.
    fn selected<'a>(&'a self, names: &'a [String]) -> impl Iterator<Item = &'a Service> {
        self.definition.services.iter().filter(|service| names.contains(&service.name))
    }
}
