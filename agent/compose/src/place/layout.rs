//! Finds the networks that move to weft, and the hosts that still lack them. Performs no I/O.

use std::{collections::BTreeSet, path::Path};

use weft_host::container::naming::is_one_off;
use weft_model::{CollectTree as _, Label, project_labels};

use crate::{
    read::{
        host_state::{HostState, keys},
        hosts::Host,
        mounts::is_of_host,
        project::{Link, Mount, Network, Project, Service},
        record::Record,
        yaml::read_entry,
    },
    review::conversion::obstacles,
};

/// A project, the state of its cluster, and the networks that the generated file converts to weft.
#[derive(Clone)]
pub(crate) struct Layout<'a> {
    pub(crate) project: &'a Project,
    pub(crate) state: &'a HostState,
    /// The body of the previously generated file, with which the project may be running.
    pub(crate) earlier: &'a str,
    /// The keys of the networks whose driver changes.
    pub(crate) converted: BTreeSet<&'a str>,
    /// The writable paths that services share without needing the same host, such as a script.
    pub(crate) untying_files: BTreeSet<&'a str>,
    /// Whether the generated file encrypts new networks, unless the project says otherwise.
    pub(crate) encrypts_new: bool,
}

impl<'a> Layout<'a> {
    pub(crate) fn new(project: &'a Project, state: &'a HostState, earlier: &'a str) -> Self {
        let mut layout = Self {
            project,
            state,
            earlier,
            converted: BTreeSet::new(),
            untying_files: BTreeSet::new(),
            encrypts_new: false,
        };
        layout.untying_files = layout.project_files();
        for key in project.networks.keys() {
            if layout.should_convert(key) {
                layout.converted.insert(key);
            }
        }
        layout
    }

    /// Returns the converted networks that still have another driver on `host`.
    pub(crate) fn bridges(&self, host: &Host) -> Vec<&'a String> {
        let is_here = host.name == self.state.here();
        self.converted_names()
            .filter(|name| {
                let has_other_driver = host.driver_of(name).is_some_and(|driver| driver != "weft");
                has_other_driver || (is_here && self.is_local_bridge(name))
            })
            .collect()
    }

    pub(crate) fn is_on_bridge(&self, host: &Host) -> bool {
        !self.bridges(host).is_empty()
    }

    /// Returns whether a container of the service `name` on `host` lacks one of its weft networks.
    /// A stopped container is ignored if the service has a profile, because a plain `up` does not
    /// start it.
    pub(crate) fn lacks_network(&self, name: &str, host: &Host) -> bool {
        let Some(service) = self.project.services.get(name) else { return false };
        let needed = self.weft_networks(name);

        host.containers_of(name)
            .filter(|container| container.is_running() || service.profiles.is_empty())
            .any(|container| !needed.is_subset(&container.networks))
    }

    /// Returns Docker's names for those of a service's networks that span hosts.
    pub(crate) fn weft_networks(&self, name: &str) -> BTreeSet<String> {
        let keys =
            self.project.services.get(name).into_iter().flat_map(|service| service.networks.keys());
        let spanning = keys.filter(|key| self.spans_hosts(key));
        spanning.map(|key| self.project.networks[key].name.clone()).collect_tree()
    }

    /// Returns whether this host has a volume of the service, or content in a writable path.
    pub(crate) fn has_data_here(&self, name: &str) -> bool {
        let mounts = &self.project.services[name].volumes;
        mounts.iter().any(|mount| self.is_stored_here(mount)) || self.state.mounts_volume(name)
    }

    /// Returns whether the network `key` uses weft's driver, or will with the generated file.
    pub(crate) fn spans_hosts(&self, key: &str) -> bool {
        self.converted.contains(key)
            || self.project.networks.get(key).is_some_and(|network| self.state.is_weft(network))
    }

    /// Returns whether `key` is an external network that no host has, which is often a typo.
    pub(crate) fn is_missing(&self, key: &str) -> bool {
        let Some(network) = self.project.networks.get(key) else { return false };
        let is_missing_here = self.state.drivers.is_some() && self.state.driver(network).is_none();
        is_missing_here
            && self.state.hosts.iter().all(|host| host.driver_of(&network.name).is_none())
    }

    /// Returns whether the label `weft.links` can replace the service's links.
    pub(crate) fn replaces_links(&self, service: &Service) -> bool {
        let is_replaceable = |Link { target, alias }: Link<'_>| {
            let fits_label = target.parse::<Label>().is_ok() && alias.parse::<Label>().is_ok();
            target == alias || (fits_label && service.external_links.is_empty())
        };

        !service.networks.is_empty()
            && service.networks.keys().all(|key| self.spans_hosts(key))
            && service.links().all(is_replaceable)
    }

    /// Returns the containers outside the project that converting the network would affect. Those
    /// on the Docker network would be cut off, and those on a weft network with the same name would
    /// be connected. The result is empty if the network is already converted.
    pub(crate) fn outside_containers(&self, network: &Network) -> Vec<&'a str> {
        let mut endpoints: Vec<_> = self.state.endpoints.iter().collect();
        endpoints.retain(|endpoint| endpoint.network.as_str() == network.name);

        // The network is already converted if the project has containers on the weft network, or if
        // this host's Docker has it with weft's driver.
        let has_joined = endpoints
            .iter()
            .flat_map(|endpoint| project_labels(&endpoint.labels).into_values())
            .any(|project| project == self.project.name);
        if has_joined || self.state.existing_driver(network) == Some("weft") {
            return Vec::new();
        }

        let mut names = Vec::new();
        if let Some(inspection) = self.state.docker_networks.get(&network.name) {
            let attached = &inspection["Containers"];
            for id in keys(attached).filter(|id| !self.is_stopped_by_compose(id)) {
                names.extend(attached[id]["Name"].as_str());
            }
        }
        names.extend(endpoints.into_iter().map(|endpoint| endpoint.name.as_str()));
        names
    }

    /// Returns the paths that are declared as files, and the single files whose services are already
    /// on different hosts.
    fn project_files(&self) -> BTreeSet<&'a str> {
        let separated = Record::parse(self.earlier).map_or_default(|record| record.shared_files);
        let writable = self.project.writable_paths();

        let mut files: BTreeSet<_> =
            self.state.declared_files.iter().map(String::as_str).collect_tree();
        for mount in self.project.services.values().flat_map(Service::writable_mounts) {
            let source = &mount.source;
            let is_separated =
                self.state.files.contains(source) && separated.contains(&mount.target);
            let is_in_writable_directory =
                writable.iter().any(|path| path != source && Path::new(source).starts_with(path));
            if is_separated && !is_in_writable_directory {
                files.insert(source.as_str());
            }
        }
        files
    }

    /// Returns whether the generated file switches the network `key` to weft's drivers.
    fn should_convert(&self, key: &str) -> bool {
        let network = &self.project.networks[key];
        let has_replaceable_driver = match network.driver.as_deref() {
            None | Some("bridge" | "overlay") => true,
            Some("weft") => network.ipam.driver.as_deref() != Some("weft"),
            Some(_) => false,
        };
        let is_used = !self.project.members(key).is_empty();
        if !has_replaceable_driver || network.external || !is_used {
            return false;
        }
        if !obstacles(self.project, key).is_empty() {
            return false;
        }

        // Do not convert a network that containers outside the project use, unless the previously
        // generated file has converted it already.
        let was_converted = read_entry(self.earlier, "networks", key).is_some();
        was_converted || self.outside_containers(network).is_empty()
    }

    fn converted_names(&self) -> impl Iterator<Item = &'a String> {
        self.converted.iter().map(|key| &self.project.networks[*key].name)
    }

    fn is_local_bridge(&self, name: &str) -> bool {
        let inspection = self.state.docker_networks.get(name);
        inspection.is_some_and(|network| network["IPAM"]["Driver"] != "weft")
    }

    fn is_stored_here(&self, mount: &Mount) -> bool {
        let stored = &self.state.stored;
        match self.project.volume_of(mount) {
            Some(volume) => stored.contains(&volume.name),
            None => !mount.read_only && !is_of_host(mount) && stored.contains(&mount.source),
        }
    }

    /// Returns whether `docker compose stop` covers a container. It skips orphans and one-offs.
    fn is_stopped_by_compose(&self, id: &str) -> bool {
        self.project
            .service_names()
            .flat_map(|name| self.state.containers_of(name))
            .filter(|container| !container.config.labels.as_ref().is_some_and(is_one_off))
            .any(|container| container.id == id)
    }
}
