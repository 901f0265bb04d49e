//! The things that an operator can do to the simulated project, and the results that they must have.

use std::{collections::BTreeSet, mem, path::PathBuf, time::Duration};

use super::{
    command,
    definition::{COMPOSE_FILE, Definition, ImageSource, Mount, OVERRIDE_FILE, Service},
    faults::Fault,
    host::images::{VERSION_FILE, image_of},
    invariants::{self, Wish},
    world::{Command, SharedWorld},
};
use crate::deploy::facts::Options;

/// The time after which every container has started, or is known to fail.
pub(super) const SETTLING_TIME: Duration = Duration::from_secs(30);
/// A broken service and its sidecar are refused in turn.
const MAX_REMEDIES: usize = 2;

#[derive(Clone)]
pub(super) struct Operator {
    pub(super) world: SharedWorld,
    pub(super) wish: Wish,
    /// The services that each command names with `--place`, until one succeeds.
    moving: BTreeSet<String>,
    /// Whether each command has `--pull`, until one succeeds.
    pulls: bool,
    /// Whether the directory or the registry has a broken version.
    pub(super) is_release_broken: bool,
    /// Whether `down` has separated anonymous volumes from their containers. A plain `up` would
    /// create empty ones, with or without weft.
    has_detached_volumes: bool,
}

/// The part of a service that gets a new version.
#[derive(Clone, Copy, Debug)]
pub(super) enum Edit {
    Setting,
    /// A new tag in the Compose file, or new sources.
    Image,
    /// A new image under the same tag.
    MovedTag,
    /// The editor replaces the file.
    Replace(Mount),
    /// The editor keeps the file's inode.
    Overwrite(Mount),
}

/// The end of a command.
pub(super) struct Ending {
    pub(super) result: anyhow::Result<()>,
    pub(super) was_interrupted: bool,
    pub(super) plan: String,
}

impl Operator {
    /// Writes the project, whose services all belong on the first host so far.
    pub(super) fn new(world: SharedWorld, definition: Definition) -> Self {
        let services = definition.services.clone();
        let mut operator = Self {
            world,
            wish: Wish { definition, hosts: [].into(), images: [].into() },
            moving: BTreeSet::new(),
            pulls: false,
            is_release_broken: false,
            has_detached_volumes: false,
        };

        for service in &services {
            operator.note(format!("{service:?}"));
            operator.publish(service, "1");
            for path in service.mounts.iter().filter_map(|mount| service.versioned_file(*mount)) {
                operator.world.lock().hosts[0].replace_file(path, "1");
            }
            if service.owner().is_none() {
                operator.wish.hosts.insert(service.name.clone(), ["h1".into()].into());
            }
        }
        operator.save_definition();
        operator
    }

    /// Adds a service without mounts to the project. The caller must place it.
    pub(super) fn add(&mut self, service: &Service) {
        self.note(format!("ADD {service:?}"));
        self.publish(service, "1");
        self.wish.definition.services.push(service.clone());
        self.save_definition();
    }

    pub(super) fn declare_files(&mut self, paths: Vec<PathBuf>) {
        self.note(format!("DECLARE {paths:?}"));
        self.wish.definition.declared_files = paths;
        self.save_definition();
    }

    pub(super) fn place(&mut self, service: &str, hosts: BTreeSet<String>) {
        self.wish.hosts.insert(service.into(), hosts);
        self.moving.insert(service.into());
    }

    pub(super) fn edit(&mut self, name: &str, edit: Edit, version: &str) {
        self.note(format!("EDIT {name}: {edit:?} to {version}"));
        let mut service = self.wish.definition.service(name).clone();
        match edit {
            Edit::Setting => service.setting = version.into(),
            Edit::Image | Edit::MovedTag if service.source == ImageSource::Built => {
                self.publish(&service, version);
            }
            Edit::Image => {
                service.tag = format!("{name}:{version}");
                self.publish(&service, version);
            }
            Edit::MovedTag => {
                self.publish(&service, version);
                self.pulls = true;
            }
            Edit::Replace(mount) => {
                let path = service.versioned_file(mount).unwrap();
                self.world.lock().hosts[0].replace_file(path, version);
            }
            Edit::Overwrite(mount) => {
                let path = service.versioned_file(mount).unwrap();
                self.world.lock().hosts[0].overwrite_file(&path, version);
            }
        }

        let mut services = self.wish.definition.services.iter_mut();
        let stored = services.find(|stored| stored.name == name).unwrap();
        if *stored != service {
            *stored = service;
            self.save_definition();
        }
    }

    /// Runs one command for `services`, or else for the whole project.
    pub(super) async fn deploy(&mut self, services: &[&str], fault: Option<Fault>) -> Ending {
        let mut place = Vec::new();
        for service in &self.moving {
            let hosts = Vec::from_iter(self.wish.hosts[service].iter().cloned());
            place.push(format!("{service}={}", hosts.join(",")));
        }
        self.note(format!("DEPLOY {services:?} --place {place:?} --pull={}", self.pulls));
        let options = Options {
            services: services.iter().map(|name| (*name).into()).collect(),
            place: place.iter().map(|request| request.parse().unwrap()).collect(),
            pulls_all: self.pulls,
            ..Options::default()
        };

        let served = self.services_to_keep_up();
        self.world.lock().command = Command { fault, served, ..Command::default() };
        self.world.lock().hosts.iter_mut().for_each(|host| host.stopped.clear());
        let result = command::deploy(&self.world, &self.wish.definition, options).await;

        if let Err(error) = &result {
            self.note(format!("the command fails: {error:#}"));
        }
        let Command { was_interrupted, plan, .. } = mem::take(&mut self.world.lock().command);
        Ending { result, was_interrupted, plan }
    }

    /// Runs a command for the whole project. If it refuses to move data until a broken service is
    /// fixed or an empty start is chosen, follows that advice, and repeats it.
    pub(super) async fn deploy_as_advised(&mut self, fault: Option<Fault>) -> Ending {
        for _ in 0..MAX_REMEDIES {
            let ending = self.deploy(&[], fault.clone()).await;
            let Err(error) = &ending.result else { return ending };
            let message = error.to_string();

            if let Some((_, advice)) =
                message.split_once("correct it first with `weft compose deploy ")
            {
                let moving = mem::take(&mut self.moving);
                self.deploy(&[advice.split('`').next().unwrap()], None).await;
                self.moving = moving;
            } else if message.contains("is missing from its host") {
                // A database that has never started has no data. Any lost row breaks an invariant.
                for answer in message.lines().filter_map(|line| line.strip_prefix("  touch ")) {
                    self.world.lock().hosts[0].replace_file(answer, "");
                }
            } else {
                return ending;
            }
        }
        self.deploy(&[], fault).await
    }

    /// Checks that a command for a good release has succeeded, and has achieved the whole wish.
    pub(super) fn expect_success(&mut self, ending: &Ending) {
        if let Err(error) = &ending.result {
            panic!("no convergence: an undisturbed command has failed: {error:#}");
        }
        invariants::check_converged(&self.world.lock().hosts, &self.wish);
        self.moving.clear();
        self.pulls = false;
        self.has_detached_volumes = false;
    }

    pub(super) async fn expect_no_change(&mut self) {
        let before = self.world.lock().hosts.clone();
        let ending = self.deploy(&[], None).await;
        self.expect_success(&ending);
        invariants::check_unchanged(&before, &self.world.lock().hosts);
    }

    pub(super) fn plain_up(&self, host: usize) {
        let mut world = self.world.lock();
        // Until the first host has an override, weft takes any other host's containers for a separate
        // installation, and refuses.
        let is_recognised = host == 0 || world.hosts[0].file(OVERRIDE_FILE).is_some();
        if world.hosts[host].is_on && is_recognised && !self.has_detached_volumes {
            let registry = world.registry.clone();
            let result = world.hosts[host].plain_up(&registry);
            world.note(format!(
                "PLAIN UP on h{}: {:?}",
                host + 1,
                result.map_err(|error| error.to_string())
            ));
            world.tick();
        }
    }

    pub(super) fn plain_down(&mut self, host: usize) {
        self.note(format!("PLAIN DOWN on h{}", host + 1));
        let host = &mut self.world.lock().hosts[host];
        let mut mounts = host.containers.values().flat_map(|container| &container.service.mounts);
        self.has_detached_volumes |= mounts.any(|mount| mount.is_anonymous());
        host.plain_down();
    }

    pub(super) fn power_off(&self, host: usize) {
        self.note(format!("POWER OFF h{}", host + 1));
        self.world.lock().hosts[host].is_on = false;
    }

    pub(super) fn boot(&self, host: usize) {
        self.note(format!("BOOT h{}", host + 1));
        self.world.lock().hosts[host].boot();
        self.world.lock().tick();
    }

    pub(super) async fn wait(&self, duration: Duration) {
        tokio::time::sleep(duration).await;
        self.world.lock().tick();
    }

    /// Returns the replicated services that work now, unless the command has a reason to end that.
    fn services_to_keep_up(&self) -> Vec<String> {
        let hosts = &self.world.lock().hosts;
        let is_on_bridge = hosts[0].network.is_some_and(|network| network.driver == "bridge");
        if self.is_release_broken || is_on_bridge {
            return Vec::new();
        }

        let replicated =
            self.wish.definition.services.iter().filter(|service| service.is_replicated());
        let names = replicated.map(|service| service.name.clone());
        names.filter(|name| invariants::is_served(hosts, name)).collect()
    }

    /// Makes a version of the service's image available under its tag.
    fn publish(&mut self, service: &Service, version: &str) {
        let image = image_of(service, version);
        self.wish.images.insert(service.name.clone(), image.id.clone());

        let mut world = self.world.lock();
        match service.source {
            ImageSource::Registry => world.registry.push(&service.tag, image),
            ImageSource::Private => world.hosts[0].add_image(image, &service.tag),
            ImageSource::Built => {
                let context = service.build_context();
                world.hosts[0].replace_file(context.join("Dockerfile"), "FROM scratch\nCOPY . /\n");
                world.hosts[0].replace_file(context.join(VERSION_FILE), version);
            }
        }
    }

    fn save_definition(&self) {
        let text = serde_json::to_string(&self.wish.definition).unwrap();
        self.world.lock().hosts[0].replace_file(COMPOSE_FILE, &text);
    }

    pub(super) fn note(&self, text: String) {
        let mut world = self.world.lock();
        world.tick();
        world.note(text);
    }
}
