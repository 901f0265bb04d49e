//! The parts of `docker compose config --format json` that the checks read.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    path::{Path, PathBuf},
};

use anyhow::Context as _;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use weft_model::Labels;

/// The name prefix of the profiles in `compose.weft.yaml`.
const PROFILE_PREFIX: &str = "weft-";
/// The conditions in `depends_on` for which Compose waits.
pub(crate) const HEALTHY: &str = "service_healthy";
pub(crate) const COMPLETED: &str = "service_completed_successfully";
/// The key under which the document keeps [`Project::separator`]. Compose ignores an extension.
const SEPARATOR_KEY: &str = "x-weft-separator";

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Project {
    pub(crate) name: String,
    pub(crate) services: BTreeMap<String, Service>,
    pub(crate) networks: BTreeMap<String, Network>,
    pub(crate) volumes: BTreeMap<String, Volume>,
    pub(crate) secrets: Value,
    pub(crate) configs: Value,
    /// Compose's whole output, in which each `$` is doubled.
    #[serde(skip)]
    pub(crate) document: Value,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Service {
    pub(crate) image: String,
    pub(crate) container_name: Option<String>,
    pub(crate) profiles: Vec<String>,
    /// The declared dependencies, and those that Compose derives from `links`, `network_mode` and
    /// `volumes_from`.
    pub(crate) depends_on: BTreeMap<String, Dependency>,
    pub(crate) links: Vec<String>,
    pub(crate) network_mode: Option<String>,
    pub(crate) networks: BTreeMap<String, Option<Attachment>>,
    pub(crate) mac_address: Option<String>,
    pub(crate) ports: Vec<Port>,
    pub(crate) volumes: Vec<Mount>,
    pub(crate) volumes_from: Vec<String>,
    pub(crate) labels: Labels,
    pub(crate) build: Option<Value>,
    pub(crate) pull_policy: String,
    pub(crate) platform: Option<String>,
    pub(crate) pid: Option<String>,
    pub(crate) ipc: Option<String>,
    pub(crate) userns_mode: String,
    pub(crate) external_links: Vec<String>,
    pub(crate) expose: Vec<Value>,
    pub(crate) tmpfs: Vec<String>,
    pub(crate) devices: Vec<Value>,
    pub(crate) deploy: Value,
    pub(crate) gpus: Value,
    pub(crate) runtime: Option<String>,
    pub(crate) security_opt: Vec<String>,
    pub(crate) use_api_socket: bool,
    pub(crate) extra_hosts: Value,
    pub(crate) logging: Value,
    pub(crate) scale: Option<u32>,
    pub(crate) secrets: Vec<Value>,
    pub(crate) configs: Vec<Value>,
    /// Whether the override that weft generates for `--place` assigns this service to hosts.
    #[serde(skip)]
    pub(crate) has_hosts: bool,
    /// Whether `volumes` and `expose` include those of the image.
    #[serde(skip)]
    pub(crate) has_image: bool,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Dependency {
    /// Whether the dependency is required. `None` before Compose 2.20, where every dependency is.
    pub(crate) required: Option<bool>,
    pub(crate) condition: String,
    pub(crate) restart: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Attachment {
    pub(crate) aliases: Vec<String>,
    pub(crate) ipv4_address: Option<String>,
    pub(crate) ipv6_address: Option<String>,
    pub(crate) mac_address: Option<String>,
    pub(crate) interface_name: Option<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Port {
    pub(crate) target: u16,
    pub(crate) published: Option<String>,
    pub(crate) protocol: String,
    pub(crate) host_ip: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Mount {
    #[serde(rename = "type")]
    pub(crate) kind: String,
    /// The key of a volume or the path on the host. It is empty for an anonymous volume.
    pub(crate) source: String,
    pub(crate) target: String,
    pub(crate) read_only: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Network {
    pub(crate) name: String,
    pub(crate) external: bool,
    pub(crate) internal: bool,
    pub(crate) enable_ipv6: bool,
    pub(crate) driver: Option<String>,
    pub(crate) driver_opts: BTreeMap<String, String>,
    pub(crate) ipam: Ipam,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Ipam {
    pub(crate) driver: Option<String>,
    pub(crate) config: Vec<Pool>,
}

#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Pool {
    pub(crate) subnet: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) gateway: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) ip_range: Option<String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) aux_addresses: BTreeMap<String, String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Volume {
    pub(crate) name: String,
    pub(crate) external: bool,
    pub(crate) driver: Option<String>,
    pub(crate) driver_opts: BTreeMap<String, String>,
}

pub(crate) struct FixedAddress<'a> {
    pub(crate) service: &'a str,
    pub(crate) ip: IpAddr,
}

/// An entry of `links`. The alias defaults to the target's name.
#[derive(Clone, Copy)]
pub(crate) struct Link<'a> {
    pub(crate) target: &'a str,
    pub(crate) alias: &'a str,
}

impl Project {
    /// Parses the output of `docker compose config`, in JSON or in YAML.
    pub(crate) fn parse(text: &str) -> anyhow::Result<Self> {
        let failure = "cannot parse the output of `docker compose config`";
        let document = if text.starts_with('{') {
            serde_json::from_str(text).context(failure)?
        } else {
            yaml_serde::from_str(text).context(failure)?
        };
        Self::from_document(document).context(failure)
    }

    /// Returns the cluster's name for the network `key`, as a value for a Compose file. A default
    /// name follows the project's, so that the file also works under another project name.
    pub(crate) fn portable_network_name(&self, key: &str) -> String {
        let name = self.networks[key].cluster_name();
        if name == format!("{}_{key}", self.name) {
            return format!("${{COMPOSE_PROJECT_NAME}}_{key}");
        }
        name.into()
    }

    pub(crate) fn from_document(document: Value) -> serde_json::Result<Self> {
        let mut project = Self::deserialize(&document)?;
        project.document = document;
        project.unescape_paths();
        Ok(project)
    }

    /// Returns the document with every path that is in the directory `from` moved to `to`.
    pub(crate) fn document_in(&self, from: &Path, to: &Path) -> Value {
        let mut document = self.document.clone();
        let escaped = |path: &Path| path.to_string_lossy().trim_end_matches('/').replace('$', "$$");
        replace_prefix(&mut document, &escaped(from), &escaped(to));
        document
    }

    /// Adds the definitions that `other` has, such as the services of a profile.
    pub(crate) fn merged(mut self, other: &Self) -> serde_json::Result<Self> {
        for section in ["services", "networks", "volumes", "secrets", "configs"] {
            for (name, definition) in other.document[section].as_object().into_iter().flatten() {
                self.document[section][name] = definition.clone();
            }
        }
        Self::from_document(self.document)
    }

    /// Returns the files of a service's secrets and configs.
    pub(crate) fn attached_files(&self, service: &Service) -> impl Iterator<Item = PathBuf> {
        let secrets = service.secrets.iter().map(|reference| (reference, &self.secrets));
        let configs = service.configs.iter().map(|reference| (reference, &self.configs));
        secrets.chain(configs).filter_map(|(reference, definitions)| {
            file_of(&definitions[reference["source"].as_str()?])
        })
    }

    /// Returns the files of all secrets.
    pub(crate) fn secret_files(&self) -> impl Iterator<Item = PathBuf> {
        self.secrets.as_object().into_iter().flatten().filter_map(|(_, secret)| file_of(secret))
    }

    pub(crate) fn services(&self) -> impl Iterator<Item = (&str, &Service)> {
        self.services.iter().map(|(name, service)| (name.as_str(), service))
    }

    pub(crate) fn service_names(&self) -> impl Iterator<Item = &str> {
        self.services.keys().map(String::as_str)
    }

    /// Returns the names of the services that pass `test`.
    pub(crate) fn services_where(&self, test: impl Fn(&str, &Service) -> bool) -> Vec<&str> {
        self.service_names().filter(|name| test(name, &self.services[*name])).collect()
    }

    /// Returns the services on the network `key`.
    pub(crate) fn members(&self, key: &str) -> Vec<&str> {
        self.services_where(|_, service| service.networks.contains_key(key))
    }

    pub(crate) fn networks_of<'a>(
        &'a self,
        service: &'a Service,
    ) -> impl Iterator<Item = &'a Network> {
        service.networks.keys().filter_map(|key| self.networks.get(key))
    }

    /// Returns those of a service's networks through which Docker publishes ports.
    pub(crate) fn publishing_networks<'a>(&'a self, service: &'a Service) -> Vec<&'a Network> {
        self.networks_of(service).filter(|network| !network.internal).collect()
    }

    /// Returns the definition of a mount's volume, unless it mounts a path or an anonymous volume.
    pub(crate) fn volume_of(&self, mount: &Mount) -> Option<&Volume> {
        self.volumes.get(&mount.source)
    }

    /// Returns the host's paths that a service can write, directly or through a volume.
    pub(crate) fn writable_paths(&self) -> BTreeSet<&str> {
        let mut paths = BTreeSet::new();
        for mount in self.services.values().flat_map(Service::writable_mounts) {
            if mount.is_bind() {
                paths.insert(mount.source.as_str());
            } else {
                paths.extend(self.volume_of(mount).and_then(Volume::bound_path));
            }
        }
        paths
    }

    /// Restores each `$` in a path. Compose prints it as `$$`, so that it can read its own output.
    fn unescape_paths(&mut self) {
        let mounts = self.services.values_mut().flat_map(|service| &mut service.volumes);
        let mounted = mounts.flat_map(|mount| [&mut mount.source, &mut mount.target]);
        let devices =
            self.volumes.values_mut().filter_map(|volume| volume.driver_opts.get_mut("device"));

        for path in mounted.chain(devices) {
            *path = path.replace("$$", "$");
        }
    }

    /// Returns the image that a service names, or else the name under which Compose builds it.
    pub(crate) fn image_of(&self, name: &str) -> String {
        match self.services[name].image.as_str() {
            "" => format!("{}{}{name}", self.name, self.separator()),
            image => image.to_owned(),
        }
    }

    /// Returns the text between the parts of the names that Compose gives to images and containers.
    /// With `COMPOSE_COMPATIBILITY`, it is an underscore.
    pub(crate) fn separator(&self) -> &str {
        self.document[SEPARATOR_KEY].as_str().unwrap_or("-")
    }

    pub(crate) fn set_separator(&mut self, separator: &str) {
        self.document[SEPARATOR_KEY] = separator.into();
    }

    /// Returns whether Compose has printed the same document for both projects.
    pub(crate) fn equals(mut self, other: &Self) -> bool {
        if other.needs_separator() {
            self.set_separator(other.separator());
        }
        self.document == other.document
    }

    /// Returns whether weft needs a name that has the separator: that of a built image, or of the
    /// container whose volumes another one mounts.
    pub(super) fn needs_separator(&self) -> bool {
        let mut services = self.services.values();
        services.any(|service| service.image.is_empty() || !service.volumes_from.is_empty())
    }

    /// Returns the fixed addresses on the network `key`.
    pub(crate) fn fixed_addresses(&self, key: &str) -> Vec<FixedAddress<'_>> {
        let mut addresses = Vec::new();
        for (name, service) in self.services() {
            let Some(Some(attachment)) = service.networks.get(key) else { continue };
            for ip in attachment.addresses().filter_map(|text| text.parse().ok()) {
                addresses.push(FixedAddress { service: name, ip });
            }
        }
        addresses
    }

    /// Returns whether the project includes a file that weft generated, with a placement or with
    /// profiles.
    pub(crate) fn is_spread(&self) -> bool {
        self.services.values().any(|service| {
            service.has_hosts
                || service.profiles.iter().any(|profile| profile.starts_with(PROFILE_PREFIX))
        })
    }

    /// Returns whether a service has the settings by which a proxy discovers it.
    pub(crate) fn has_proxy_settings(&self, name: &str) -> bool {
        let service = &self.services[name];
        service.has_traefik_labels()
            || service.labels.keys().any(|key| key.starts_with("caddy"))
            || self.document["services"][name]["environment"]["VIRTUAL_HOST"].is_string()
    }

    /// Returns whether another service waits for `name` to complete.
    pub(crate) fn is_awaited_job(&self, name: &str) -> bool {
        let mut dependencies =
            self.services.values().filter_map(|other| other.depends_on.get(name));
        dependencies.any(|dependency| dependency.condition == COMPLETED)
    }

    /// Returns whether `name` has `restart: true` for `leader`. Compose also sets that for a
    /// sidecar, which instead follows only the container on its own host.
    pub(crate) fn restarts_with(&self, name: &str, leader: &str) -> bool {
        let dependency = self.services.get(name).and_then(|service| service.depends_on.get(leader));
        dependency.is_some_and(|dependency| dependency.restart) && !self.is_sidecar_of(name, leader)
    }

    /// Returns whether `name` uses a namespace of `owner`, directly or through another sidecar.
    pub(crate) fn is_sidecar_of(&self, name: &str, owner: &str) -> bool {
        let mut owners = self.services.get(name).into_iter().flat_map(Service::namespace_owners);
        owners.any(|direct| direct == owner || self.is_sidecar_of(direct, owner))
    }

    /// Returns the service whose network namespace `name` uses, which is usually its own.
    pub(crate) fn network_owner<'a>(&'a self, name: &'a str) -> &'a str {
        let mode = self.services.get(name).and_then(|service| service.network_mode.as_deref());
        match mode.and_then(|mode| mode.strip_prefix("service:")) {
            Some(owner) => self.network_owner(owner),
            None => name,
        }
    }

    /// Returns the services that make Compose start `name`, directly or through others.
    pub(crate) fn dependents(&self, name: &str) -> Vec<&str> {
        let mut dependents = Vec::new();
        let mut unvisited = vec![name];
        while let Some(needed) = unvisited.pop() {
            for (candidate, service) in self.services() {
                if service.depends_on.contains_key(needed) && !dependents.contains(&candidate) {
                    dependents.push(candidate);
                    unvisited.push(candidate);
                }
            }
        }

        dependents.sort_unstable();
        dependents
    }
}

fn file_of(definition: &Value) -> Option<PathBuf> {
    Some(definition["file"].as_str()?.replace("$$", "$").into())
}

/// Replaces the directory `from` at the start of each string in `value`.
fn replace_prefix(value: &mut Value, from: &str, to: &str) {
    match value {
        Value::String(text) => {
            if let Some(rest) =
                text.strip_prefix(from).filter(|rest| rest.is_empty() || rest.starts_with('/'))
            {
                *text = format!("{to}{rest}");
            }
        }
        Value::Array(items) => items.iter_mut().for_each(|item| replace_prefix(item, from, to)),
        Value::Object(fields) => {
            fields.values_mut().for_each(|field| replace_prefix(field, from, to))
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

impl Service {
    /// Returns whether the service starts only on chosen hosts, because weft's override assigns it
    /// to hosts, or because it has a profile.
    pub(crate) fn is_placed(&self) -> bool {
        self.has_hosts || !self.profiles.is_empty()
    }

    /// Returns the number of its containers on each of its hosts.
    pub(crate) fn replicas(&self) -> usize {
        let count = self.scale.map(u64::from).or_else(|| self.deploy["replicas"].as_u64());
        count.and_then(|count| count.try_into().ok()).unwrap_or(1)
    }

    /// Returns whether the service has visitors: through a port, or through Traefik.
    pub(crate) fn is_public(&self) -> bool {
        !self.ports.is_empty()
            || self.labels.contains_key("weft.publish")
            || self.has_traefik_labels()
    }

    fn has_traefik_labels(&self) -> bool {
        let is_disabled = self.labels.get("traefik.enable").is_some_and(|value| value == "false");
        !is_disabled && self.labels.keys().any(|key| key.starts_with("traefik."))
    }

    pub(crate) fn has_engine_socket(&self) -> bool {
        self.use_api_socket
            || self.volumes.iter().any(|mount| mount.source.ends_with("/run/docker.sock"))
    }

    /// Returns the values of `network_mode`, `pid` and `ipc` that are set, such as `host` or
    /// `service:vpn`.
    pub(crate) fn namespaces(&self) -> impl Iterator<Item = &str> {
        [&self.network_mode, &self.pid, &self.ipc].into_iter().flatten().map(String::as_str)
    }

    /// Returns the services whose namespaces this one uses.
    pub(crate) fn namespace_owners(&self) -> impl Iterator<Item = &str> {
        self.namespaces().filter_map(|mode| mode.strip_prefix("service:"))
    }

    /// Returns the seccomp profile that Compose reads, which can be relative to the project.
    pub(crate) fn seccomp_profile(&self) -> Option<&str> {
        let mut options = self.security_opt.iter().filter_map(|text| text.strip_prefix("seccomp"));
        let profile = options.find_map(|rest| rest.strip_prefix(['=', ':']));
        profile.filter(|name| !matches!(*name, "unconfined" | "builtin"))
    }

    /// Returns the services that Compose starts together with this one.
    pub(crate) fn required_dependencies(&self) -> impl Iterator<Item = &str> {
        let required = self.depends_on.iter().filter(|(_, dependency)| dependency.is_required());
        required.map(|(name, _)| name.as_str())
    }

    pub(crate) fn uses_host_network(&self) -> bool {
        self.network_mode.as_deref() == Some("host")
    }

    /// Returns whether the service has a fixed IP or MAC address.
    pub(crate) fn has_fixed_address(&self) -> bool {
        let has_ip = self.networks.values().flatten().flat_map(Attachment::addresses).count() > 0;
        has_ip || self.networks.keys().any(|key| self.mac_address_on(key).is_some())
    }

    /// Returns the fixed MAC address that the service may have on the network `key`.
    pub(crate) fn mac_address_on(&self, key: &str) -> Option<&str> {
        let attachment = self.networks.get(key)?.as_ref();
        let own = attachment.and_then(|attachment| attachment.mac_address.as_deref());
        own.or(self.mac_address.as_deref())
    }

    pub(crate) fn writable_mounts(&self) -> impl Iterator<Item = &Mount> {
        self.volumes.iter().filter(|mount| !mount.read_only)
    }

    pub(crate) fn links(&self) -> impl Iterator<Item = Link<'_>> {
        self.links.iter().map(|link| match link.split_once(':') {
            Some((target, alias)) => Link { target, alias },
            None => Link { target: link, alias: link },
        })
    }
}

impl Dependency {
    pub(crate) fn is_required(&self) -> bool {
        self.required != Some(false)
    }
}

impl Attachment {
    pub(crate) fn addresses(&self) -> impl Iterator<Item = &String> {
        self.ipv4_address.iter().chain(&self.ipv6_address)
    }
}

impl Network {
    pub(crate) fn cluster_name(&self) -> &str {
        self.driver_opts.get("weft.network").unwrap_or(&self.name)
    }

    pub(crate) fn subnets(&self) -> Vec<IpNet> {
        self.ipam.config.iter().filter_map(|pool| pool.subnet.as_ref()?.parse().ok()).collect()
    }
}

impl Volume {
    /// Returns the value of a driver option, which is empty if it is not set.
    pub(crate) fn option(&self, key: &str) -> &str {
        self.driver_opts.get(key).map_or("", String::as_str)
    }

    pub(crate) fn has_plugin(&self) -> bool {
        self.driver.as_deref().is_some_and(|driver| driver != "local")
    }

    pub(crate) fn device(&self) -> Option<&String> {
        self.driver_opts.get("device")
    }

    /// Returns the host's path if the volume is a bind mount of one.
    pub(crate) fn bound_path(&self) -> Option<&str> {
        let is_bind = self.option("o").split(',').any(|flag| flag == "bind");
        is_bind.then(|| self.option("device"))
    }
}

impl Mount {
    pub(crate) fn is_bind(&self) -> bool {
        self.kind == "bind"
    }

    pub(crate) fn is_volume(&self) -> bool {
        self.kind == "volume"
    }

    pub(crate) fn is_socket(&self) -> bool {
        self.source.ends_with(".sock")
    }
}

impl Port {
    /// Returns `PUBLISHED:TARGET/PROTOCOL`.
    pub(crate) fn mapping(&self) -> String {
        let published = self.published.as_deref().unwrap_or_default();
        format!("{published}:{}/{}", self.target, self.protocol)
    }

    /// Returns the host address that the port is bound to, or `None` for all addresses.
    pub(crate) fn address(&self) -> Option<IpAddr> {
        let text = self.host_ip.trim_matches(['[', ']']);
        text.parse().ok().filter(|ip: &IpAddr| !ip.is_unspecified())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn yaml_is_read_like_json() {
        let text = "name: shop
services:
  web:
    build:
      ssh:
        - 'default: /shop/key'
    ports:
      - {target: 80, published: \"8080\", protocol: tcp}
    networks:
      default: null
";
        let project = Project::parse(text).unwrap();

        assert_eq!(project.services["web"].ports[0].mapping(), "8080:80/tcp");
        assert_eq!(project.document["services"]["web"]["build"]["ssh"][0], "default: /shop/key");
    }

    #[test]
    fn separator_names_built_images_in_every_copy_of_the_document() {
        let mut project = Project::parse(r#"{"name": "shop", "services": {"web": {}}}"#).unwrap();
        assert_eq!(project.image_of("web"), "shop-web");

        project.set_separator("_");

        assert_eq!(Project::from_document(project.document).unwrap().image_of("web"), "shop_web");
    }
}
