//! Reads the state of the host and the cluster in which a project would start.

mod inspections;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, anyhow, ensure};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use weft_api::{
    client::Client,
    types::{DefaultEncryption, EndpointStatus, NetworkStatus, PolicyStatus},
};
use weft_host::container::{
    docker_config::DockerConfig,
    engine::ContainerInspect,
    labels::BINDING_OPTION,
    naming::{PROJECT, SERVICE},
    volumes::{has_content, is_local_directory, is_on_shared_storage},
};
use weft_model::{ClusterId, CollectTree as _};
use weft_terminal::output;

use super::{
    declarations::{self, Declarations},
    docker::Docker,
    hosts::{self, Host},
    program::Program,
    project::{Mount, Network, Project, Service, Volume},
};

/// The name of this host if the agent does not respond.
const THIS_HOST: &str = "this host";

#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct HostState {
    /// The driver of each of Docker's networks, by name. `None` if Docker does not respond.
    pub(crate) drivers: Option<BTreeMap<String, String>>,
    pub(crate) docker_version: String,
    /// The daemon's default address for published ports.
    pub(crate) binding: Option<String>,
    /// Docker's inspections of the project's networks, by name.
    pub(crate) docker_networks: BTreeMap<String, Value>,
    /// Docker's inspections of the project's containers.
    #[serde(with = "inspections")]
    pub(crate) containers: Vec<ContainerInspect>,
    /// The configuration of each service's image, if this host has it.
    pub(crate) images: BTreeMap<String, Value>,
    /// The names of Docker's volumes on this host, and the writable mounted paths that have
    /// content.
    pub(crate) stored: BTreeSet<String>,
    pub(crate) has_public_ipv6: bool,
    /// The services whose profiles are off on this host.
    pub(crate) disabled: BTreeSet<String>,
    /// The mounted paths that are directories on this host's own storage, or missing.
    pub(crate) directories: BTreeSet<String>,
    /// The mounted paths that are regular files.
    pub(crate) files: BTreeSet<String>,
    /// The mounted paths in which services can write only to what `x-weft` declares as files. The
    /// fields `stored`, `directories` and `files` omit them.
    pub(crate) declared_files: BTreeSet<String>,
    /// The mounted paths that are on network storage.
    pub(crate) shared_paths: BTreeSet<String>,
    /// The other names of each writable path, which result from following its symbolic links.
    pub(crate) resolved_paths: BTreeMap<String, BTreeSet<PathBuf>>,
    pub(crate) default_encryption: DefaultEncryption,
    pub(crate) cluster: Option<ClusterId>,
    /// This host, followed by the other members. Empty until [`Self::read_hosts`] has succeeded.
    pub(crate) hosts: Vec<Host>,
    pub(crate) endpoints: Vec<EndpointStatus>,
    pub(crate) networks: Vec<NetworkStatus>,
    /// Only a deployment reads these.
    pub(crate) policies: Vec<PolicyStatus>,
}

impl HostState {
    /// Reads as much of this host as possible, and prints a warning for each part that is missing.
    pub(crate) fn read_host(&mut self, program: &Program, project: &Project) {
        let mut read_docker = || self.read_docker(Docker::PLAIN, Docker::PLAIN.version()?, project);
        if program.is_docker_stopped || read_docker().is_err() {
            output::warn(
                "images, volumes and external networks are not checked, because Docker is not \
                 reachable",
            );
        } else if let Err(error) = self.read_binding() {
            output::warn(format_args!(
                "Docker's default address for ports is not checked: {error}"
            ));
        }

        if let Err(error) = self.read_files(program, project) {
            output::warn(format_args!("the checks are incomplete: {error:#}"));
        }
    }

    /// Reads everything, or fails. A deployment must not mistake a failed reading for a missing
    /// volume or network.
    pub(crate) async fn read_all(
        agent: &Client,
        program: &Program,
        project: &Project,
    ) -> anyhow::Result<Self> {
        let mut state = Self::default();
        state.read_cluster(agent).await?;
        state.policies = agent.policies(None).await?;

        ensure!(!program.is_docker_stopped, "Docker is not running on this host; start it");
        Docker::for_deployment()
            .and_then(|(docker, version)| state.read_docker(docker, version, project))
            .map_err(|error| {
                anyhow!(
                    "cannot inspect this host's Docker: {error:#}; start it, and run this command \
                     as a user who can reach it"
                )
            })?;

        // Only a network that is new on weft takes the daemon's default address for ports.
        if let Err(error) = state.read_binding() {
            let mut own = project.networks.values().filter(|network| !network.external);
            ensure!(
                own.all(|network| state.existing_driver(network) == Some("weft")),
                "cannot read Docker's default address for ports: {error}; correct Docker's \
                 configuration, or run this command as root"
            );
        }

        state.read_files(program, project)?;
        Ok(state)
    }

    /// Reads the project's containers, volumes and networks on each member of the cluster.
    pub(crate) async fn read_hosts(
        &mut self,
        agent: &Client,
        project: &Project,
    ) -> anyhow::Result<()> {
        let mut nodes = agent.nodes().await?;
        // Sort this host first, and the others by name.
        nodes.sort_by(|a, b| b.this.cmp(&a.this).then_with(|| a.name.cmp(&b.name)));
        self.cluster = Some(agent.status().await?.cluster);
        self.hosts = hosts::read(agent, project, &nodes, &self.endpoints).await;

        let mut absent = agent.members().await?;
        absent.retain(|member| nodes.iter().all(|node| node.id != member.id));
        self.hosts.extend(absent.iter().map(Host::absent));
        Ok(())
    }

    /// Returns the name of this host.
    pub(crate) fn here(&self) -> &str {
        self.hosts.first().map_or(THIS_HOST, |host| &host.name)
    }

    /// Returns the dormant services: those whose profiles are off, which have no container, and
    /// which no other service starts as its dependency. A container that has never started does
    /// not count, because a deployment creates one to move a service's volumes.
    pub(crate) fn dormant<'a>(&self, project: &'a Project) -> BTreeSet<&'a str> {
        let may_start = |name: &str| {
            !self.disabled.contains(name) || self.hosts.iter().any(|host| host.has_run(name))
        };

        let mut dormant: BTreeSet<_> = project.service_names().collect_tree();
        let mut active = project.services_where(|name, _| may_start(name));
        while let Some(name) = active.pop() {
            if dormant.remove(name) {
                active.extend(project.services[name].required_dependencies());
            }
        }
        dormant
    }

    /// Returns whether a mounted path is a directory on this host's own storage.
    pub(crate) fn is_local(&self, path: &Path) -> bool {
        path.to_str().is_some_and(|path| self.directories.contains(path))
    }

    /// Returns a writable path, followed by its other names.
    pub(crate) fn names_of<'a>(&'a self, path: &'a str) -> impl Iterator<Item = &'a Path> {
        let resolved = self.resolved_paths.get(path).into_iter().flatten();
        [Path::new(path)].into_iter().chain(resolved.map(PathBuf::as_path))
    }

    /// Adds the volumes and ports that only the images declare.
    pub(crate) fn complete(&self, project: &mut Project) {
        for (name, service) in &mut project.services {
            let Some(image) = self.images.get(name) else { continue };
            service.has_image = true;
            service.expose.extend(keys(&image["ExposedPorts"]).map(|port| port.as_str().into()));

            for target in keys(&image["Volumes"]).cloned() {
                if !has_mount_at(service, Path::new(&target)) {
                    let anonymous = Mount { kind: "volume".into(), target, ..Mount::default() };
                    service.volumes.push(anonymous);
                }
            }
        }
    }

    /// Returns the network's driver, or `None` for an external network that Docker does not list.
    pub(crate) fn driver<'a>(&'a self, network: &'a Network) -> Option<&'a str> {
        if network.external {
            self.existing_driver(network)
        } else {
            Some(network.driver.as_deref().unwrap_or("bridge"))
        }
    }

    pub(crate) fn existing_driver(&self, network: &Network) -> Option<&str> {
        self.drivers.as_ref()?.get(&network.name).map(String::as_str)
    }

    /// Returns whether the network uses weft's driver. If Docker does not respond, an external
    /// network is assumed to use it.
    pub(crate) fn is_weft(&self, network: &Network) -> bool {
        match self.driver(network) {
            Some(driver) => driver == "weft" || driver.starts_with("weft-swarm"),
            None => self.drivers.is_none(),
        }
    }

    pub(crate) fn in_cluster(&self, network: &Network) -> Option<&NetworkStatus> {
        self.networks.iter().find(|status| status.network.name.as_str() == network.cluster_name())
    }

    /// Returns the default host address for the network's published ports. It comes from the
    /// Compose file, or else the existing network, or else Docker's configuration.
    pub(crate) fn binding_of<'a>(&'a self, network: &'a Network) -> Option<&'a str> {
        let declared = network.driver_opts.get(BINDING_OPTION).map(String::as_str);
        let inspection = self.docker_networks.get(&network.name);
        let existing = inspection.and_then(|network| network["Options"][BINDING_OPTION].as_str());
        declared.or(existing).or(self.binding.as_deref())
    }

    pub(crate) fn containers_of<'a>(
        &'a self,
        service: &'a str,
    ) -> impl Iterator<Item = &'a ContainerInspect> {
        self.containers.iter().filter(move |container| container.label(SERVICE) == Some(service))
    }

    /// Returns whether a container of the service on this host has a named or anonymous volume.
    pub(crate) fn mounts_volume(&self, service: &str) -> bool {
        self.containers_of(service)
            .flat_map(|container| &container.mounts)
            .any(|mount| mount.kind == "volume")
    }

    /// Reads the endpoints, the networks and the default encryption from the agent.
    pub(crate) async fn read_cluster(&mut self, agent: &Client) -> anyhow::Result<()> {
        self.endpoints = agent.endpoints().await?;
        self.networks = agent.networks().await?;
        self.default_encryption = agent.default_encryption().await?;
        Ok(())
    }

    /// Reads the networks, volumes, containers and images from Docker.
    fn read_docker(
        &mut self,
        docker: Docker,
        version: String,
        project: &Project,
    ) -> anyhow::Result<()> {
        let networks = docker.run(&["network", "ls", "--format", "{{.Name}} {{.Driver}}"])?;
        self.docker_version = version;
        self.stored.extend(docker.run(&["volume", "ls", "-q"])?.lines().map(Into::into));

        let filter = format!("label={PROJECT}={}", project.name);
        let ids = docker.run(&["ps", "-aq", "--filter", &filter])?;
        let containers = docker.inspect_all("container", &Vec::from_iter(ids.lines()))?;
        // Skip a container that has been removed since the listing.
        for inspection in containers.into_iter().flatten() {
            self.containers.push(ContainerInspect::decode(inspection, inspections::NEEDS)?);
        }

        let tags: Vec<_> = project.service_names().map(|name| project.image_of(name)).collect();
        let images =
            docker.inspect_all("image", &Vec::from_iter(tags.iter().map(String::as_str)))?;
        for (name, image) in project.service_names().zip(images) {
            self.images.extend(image.map(|mut image| (name.to_owned(), image["Config"].take())));
        }

        let names: Vec<_> = project.networks.values().map(|network| &*network.name).collect();
        for (name, inspection) in names.iter().zip(docker.inspect_all("network", &names)?) {
            self.docker_networks.extend(inspection.map(|inspection| ((*name).into(), inspection)));
        }

        // Set `drivers` last, because other code takes `Some` to mean that Docker has responded to
        // all of the requests above.
        let networks = networks.lines().filter_map(|line| line.rsplit_once(' '));
        self.drivers =
            Some(networks.map(|(name, driver)| (name.into(), driver.into())).collect_tree());
        Ok(())
    }

    fn read_binding(&mut self) -> Result<(), String> {
        let address = DockerConfig::read()?.default_binding()?;
        self.binding = address.map(|address| address.to_string());
        Ok(())
    }

    /// Reads the parts that need neither the agent nor Docker.
    fn read_files(&mut self, program: &Program, project: &Project) -> anyhow::Result<()> {
        if !project.document[declarations::KEY].is_null() {
            let directory = program.directory()?.canonicalize()?;
            self.add_declared_files(project, &directory);
        }
        self.read_paths(project);
        self.has_public_ipv6 = has_public_ipv6().context("cannot list this host's addresses")?;
        self.disabled = program.disabled_services(project)?;
        Ok(())
    }

    /// Invalid declarations count as none, so that `ps` and `logs` still work. A deployment refuses
    /// them.
    pub(crate) fn add_declared_files(&mut self, project: &Project, directory: &Path) {
        let Ok(declarations) = Declarations::read(project, directory) else { return };
        let mut writable = project.writable_paths();
        writable.retain(|path| !directory.starts_with(path));

        let mounts = project.services.values().flat_map(|service| &service.volumes);
        for mount in mounts.filter(|mount| mount.is_bind()) {
            let above = writable.iter().filter(|path| Path::new(&mount.source).starts_with(path));
            let mut names = above.map(|path| resolutions(Path::new(path))).peekable();
            let is_declared = names.peek().is_some()
                && names.all(|names| names.iter().any(|name| declarations.has_only_files(name)));
            if is_declared {
                self.declared_files.insert(mount.source.clone());
            }
        }
    }

    /// Classifies the mounted host paths by their storage and their content.
    fn read_paths(&mut self, project: &Project) {
        let mounts = project.services.values().flat_map(|service| &service.volumes);
        let binds = mounts.filter(|mount| mount.is_bind()).map(|mount| &mount.source);
        let devices = project.volumes.values().filter_map(Volume::device);

        let process = Path::new("/proc/self");
        for path in binds.chain(devices) {
            if is_on_shared_storage(process, Path::new(path)) {
                self.shared_paths.insert(path.clone());
            } else if is_local_directory(process, Path::new(path))
                && !self.declared_files.contains(path)
            {
                self.directories.insert(path.clone());
            }
        }

        for source in project.writable_paths() {
            if self.declared_files.contains(source) {
                continue;
            }

            let path = Path::new(source);
            // Count an unreadable path as filled, because a database's directory is often readable
            // only by its owner.
            if has_content(path).unwrap_or(true) {
                self.stored.insert(source.into());
            }
            if path.is_file() && !self.shared_paths.contains(source) {
                self.files.insert(source.into());
            }
            self.resolved_paths.insert(source.into(), resolutions(path));
        }
    }
}

pub(crate) fn keys(object: &Value) -> impl Iterator<Item = &String> {
    object.as_object().into_iter().flat_map(|map| map.keys())
}

fn has_mount_at(service: &Service, target: &Path) -> bool {
    let volumes = service.volumes.iter().map(|mount| mount.target.as_str());
    let temporary = service.tmpfs.iter().filter_map(|entry| entry.split(':').next());
    volumes.chain(temporary).any(|mounted| Path::new(mounted) == target)
}

fn has_public_ipv6() -> io::Result<bool> {
    match fs::read_to_string("/proc/net/if_inet6") {
        // Each line starts with an address in hexadecimal, and public ones are in 2000::/3.
        Ok(addresses) => Ok(addresses.lines().any(|line| line.starts_with(['2', '3']))),
        // A kernel without IPv6 lacks the file.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

/// Returns the other names of `path`. Each results from resolving the symbolic links in one of its
/// prefixes.
fn resolutions(path: &Path) -> BTreeSet<PathBuf> {
    let mut names = BTreeSet::new();
    for ancestor in path.ancestors() {
        if let Ok(mut name) = ancestor.canonicalize() {
            name.extend(path.components().skip(ancestor.components().count()));
            names.insert(name);
        }
    }
    names
}
