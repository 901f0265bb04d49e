//! The simulated project, and the document that Compose would print for it.

use std::path::{Path, PathBuf};

use rand::{RngExt as _, rngs::StdRng, seq::IndexedRandom as _};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

pub(super) const PROJECT: &str = "shop";
pub(super) const NETWORK: &str = "shop_default";
pub(super) const COMPOSE_FILE: &str = "compose.yaml";
pub(super) const OVERRIDE_FILE: &str = "compose.override.yaml";
pub(super) const SELECTION_FILE: &str = "compose.override.hosts.yaml";
/// A container fails if its image, its setting or one of its files has this word in its version.
pub(super) const BROKEN: &str = "broken";
/// With this prefix and a number as its setting, a container works for that many seconds after each
/// start, and then crashes.
pub(super) const CRASHES_AFTER: &str = "crashes-after-";
/// With this word in its setting, a container without a check exits with status 0.
pub(super) const EXITS: &str = "exits";

/// The content of [`COMPOSE_FILE`]. Each service follows those that it depends on.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct Definition {
    pub(super) services: Vec<Service>,
    /// The paths under `files` in `x-weft`.
    pub(super) declared_files: Vec<PathBuf>,
}

#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct Service {
    pub(super) name: String,
    pub(super) role: Role,
    pub(super) tag: String,
    pub(super) source: ImageSource,
    /// The version of its environment.
    pub(super) setting: String,
    pub(super) mounts: Vec<Mount>,
    /// Whether its mounts of files lack `:ro`.
    pub(super) can_write_files: bool,
    pub(super) dependencies: Vec<Dependency>,
    /// With a health check, a broken container is unhealthy. Without one, it keeps restarting.
    pub(super) has_check: bool,
    pub(super) startup_seconds: i64,
}

#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(super) enum Role {
    /// Runs on one host, and keeps writing rows to each of its mounts.
    Database,
    /// Runs on one host, and exits.
    Job,
    /// Runs on at least two hosts.
    Replicated,
    /// Uses the network namespace of this service.
    Sidecar(String),
}

#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(super) enum ImageSource {
    Registry,
    /// The operator loads the image on the first host.
    Private,
    Built,
}

#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub(super) enum Mount {
    NamedVolume,
    AnonymousVolume,
    /// An anonymous volume that only the image declares.
    ImageVolume,
    DataDirectory,
    /// A file that the container reads when it starts.
    File,
    /// A directory that the container reads all the time.
    Directory,
}

#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct Dependency {
    service: String,
    condition: String,
    restart: bool,
}

impl Definition {
    pub(super) fn random(random: &mut StdRng) -> Self {
        let mut services = vec![Service::database("db", random)];
        if random.random_bool(0.2) {
            services.push(Service::database("queue", random));
        }

        let mut web = Service::replicated("web", random);
        web.depend_on("db", "service_healthy", random);
        if random.random_bool(0.3) {
            let mut job = Service::new("migrate", Role::Job, random);
            job.depend_on("db", "service_healthy", random);
            web.depend_on("migrate", "service_completed_successfully", random);
            services.push(job);
        }
        if random.random_bool(0.25) {
            services.push(Service::replicated("api", random));
            web.depend_on("api", "service_started", random);
        }
        services.push(web);

        if random.random_bool(0.25) {
            let mut sidecar = Service::new("proxy", Role::Sidecar("web".into()), random);
            let condition = "service_started".into();
            sidecar.dependencies =
                vec![Dependency { service: "web".into(), condition, restart: true }];
            services.push(sidecar);
        }
        Self { services, declared_files: Vec::new() }
    }

    /// Returns a random project whose database also keeps rows in a directory.
    pub(super) fn with_data_directory(random: &mut StdRng) -> Self {
        let mut definition = Self::random(random);
        let mounts = &mut definition.services[0].mounts;
        if !mounts.contains(&Mount::DataDirectory) {
            mounts.push(Mount::DataDirectory);
        }
        definition
    }

    /// Returns a random project whose service `web` mounts a file.
    pub(super) fn with_mounted_file(random: &mut StdRng) -> Self {
        let mut definition = Self::random(random);
        for service in &mut definition.services {
            if service.name == "web" && !service.mounts.contains(&Mount::File) {
                service.mounts.push(Mount::File);
            }
        }
        definition
    }

    /// Returns a random project whose service `web` can write a file and a directory, without a
    /// declaration.
    pub(super) fn with_writable_files(random: &mut StdRng) -> Self {
        let mut definition = Self::random(random);
        for service in definition.services.iter_mut().filter(|service| service.name == "web") {
            service.mounts = vec![Mount::File, Mount::Directory];
            service.can_write_files = true;
            service.has_check = true;
        }
        definition
    }

    /// Returns a random project whose service `web` is built.
    pub(super) fn with_build(random: &mut StdRng) -> Self {
        loop {
            let definition = Self::random(random);
            if definition.service("web").source == ImageSource::Built {
                return definition;
            }
        }
    }

    pub(super) fn service(&self, name: &str) -> &Service {
        let service = self.services.iter().find(|service| service.name == name);
        service.unwrap_or_else(|| panic!("the project has no service {name}"))
    }

    /// Returns the output of `docker compose config`, without an override.
    pub(super) fn document(&self, directory: &Path) -> Value {
        let mut document =
            json!({"name": PROJECT, "networks": {"default": {"name": NETWORK}}, "volumes": {}});
        if !self.declared_files.is_empty() {
            document["x-weft"] = json!({"files": self.declared_files});
        }
        for service in &self.services {
            document["services"][&service.name] = service.document(directory);
            if service.mounts.contains(&Mount::NamedVolume) {
                document["volumes"][&service.name] = json!({"name": service.volume()});
            }
        }
        document
    }
}

impl Service {
    fn new(name: &str, role: Role, random: &mut StdRng) -> Self {
        let sources = [ImageSource::Registry, ImageSource::Private, ImageSource::Built];
        let source = *sources.choose(random).unwrap();
        let is_built = source == ImageSource::Built;
        Self {
            name: name.into(),
            role,
            tag: if is_built { format!("{PROJECT}-{name}") } else { format!("{name}:1") },
            source,
            setting: "1".into(),
            mounts: Vec::new(),
            can_write_files: false,
            dependencies: Vec::new(),
            has_check: false,
            startup_seconds: 1,
        }
    }

    fn database(name: &str, random: &mut StdRng) -> Self {
        let stores =
            [Mount::NamedVolume, Mount::AnonymousVolume, Mount::ImageVolume, Mount::DataDirectory];
        let count = random.random_range(1..=2);
        let mounts = stores.sample(random, count).copied().collect();
        Self { mounts, has_check: true, ..Self::new(name, Role::Database, random) }
    }

    fn replicated(name: &str, random: &mut StdRng) -> Self {
        let mut service = Self::new(name, Role::Replicated, random);
        service.mounts = vec![Mount::File, Mount::Directory];
        service.mounts.retain(|_| random.random_bool(0.7));

        // Only a check can reveal a broken directory, or a start that outlasts a drain.
        if service.mounts.contains(&Mount::Directory) || random.random_bool(0.5) {
            service.has_check = true;
            service.startup_seconds = *[1, 1, 14].choose(random).unwrap();
        }
        service
    }

    /// Returns a service that has no port, no check and no dependents.
    pub(super) fn worker(random: &mut StdRng) -> Self {
        Self::new("worker", Role::Replicated, random)
    }

    fn depend_on(&mut self, service: &str, condition: &str, random: &mut StdRng) {
        let restart = service != "migrate" && random.random_bool(0.3);
        self.dependencies.push(Dependency {
            service: service.into(),
            condition: condition.into(),
            restart,
        });
    }

    pub(super) fn owner(&self) -> Option<&str> {
        match &self.role {
            Role::Sidecar(owner) => Some(owner),
            _ => None,
        }
    }

    pub(super) fn is_replicated(&self) -> bool {
        matches!(self.role, Role::Replicated | Role::Sidecar(_))
    }

    pub(super) fn container_name(&self) -> String {
        format!("{PROJECT}-{}-1", self.name)
    }

    pub(super) fn volume(&self) -> String {
        format!("{PROJECT}_{}", self.name)
    }

    /// Returns the relative path of a bind mount, or `None` for a volume.
    pub(super) fn bound_path(&self, mount: Mount) -> Option<PathBuf> {
        let ending = match mount {
            Mount::DataDirectory => "-state",
            Mount::File => ".conf",
            Mount::Directory => "-site",
            Mount::NamedVolume | Mount::AnonymousVolume | Mount::ImageVolume => return None,
        };
        Some(format!("{}{ending}", self.name).into())
    }

    /// Returns the relative path of the file whose version a mount gives to the container.
    pub(super) fn versioned_file(&self, mount: Mount) -> Option<PathBuf> {
        match mount {
            Mount::File => self.bound_path(mount),
            Mount::Directory => Some(self.bound_path(mount)?.join("index.html")),
            _ => None,
        }
    }

    pub(super) fn build_context(&self) -> PathBuf {
        format!("{}-sources", self.name).into()
    }

    fn document(&self, directory: &Path) -> Value {
        let mut document = json!({"environment": {"SETTING": self.setting}});
        match self.source {
            ImageSource::Registry => document["image"] = self.tag.as_str().into(),
            ImageSource::Private => {
                document["image"] = self.tag.as_str().into();
                document["pull_policy"] = "never".into();
            }
            ImageSource::Built => {
                let context = directory.join(self.build_context());
                document["build"] = json!({"context": context, "dockerfile": "Dockerfile"});
            }
        }
        match self.owner() {
            Some(owner) => document["network_mode"] = format!("service:{owner}").into(),
            None => document["networks"] = json!({"default": null}),
        }
        if self.name == "web" {
            document["labels"] = json!({"weft.publish": "80"});
        }

        for Dependency { service, condition, restart } in &self.dependencies {
            document["depends_on"][service] =
                json!({"condition": condition, "restart": restart, "required": true});
        }

        let declared = self.mounts.iter().filter(|mount| **mount != Mount::ImageVolume);
        document["volumes"] =
            declared.map(|mount| self.mount_document(*mount, directory)).collect();
        document
    }

    fn mount_document(&self, mount: Mount, directory: &Path) -> Value {
        let mut document = json!({"type": "volume", "target": mount.target()});
        if let Some(path) = self.bound_path(mount) {
            document["type"] = "bind".into();
            document["source"] = json!(directory.join(path));
            document["read_only"] = (!mount.holds_rows() && !self.can_write_files).into();
        } else if mount == Mount::NamedVolume {
            document["source"] = self.name.as_str().into();
        }
        document
    }
}

impl Mount {
    pub(super) fn target(self) -> &'static str {
        match self {
            Self::NamedVolume => "/data/named",
            Self::AnonymousVolume => "/data/anonymous",
            Self::ImageVolume => "/data/image",
            Self::DataDirectory => "/data/bound",
            Self::File => "/etc/app.conf",
            Self::Directory => "/srv",
        }
    }

    pub(super) fn holds_rows(self) -> bool {
        !matches!(self, Self::File | Self::Directory)
    }

    pub(super) fn is_anonymous(self) -> bool {
        matches!(self, Self::AnonymousVolume | Self::ImageVolume)
    }
}
