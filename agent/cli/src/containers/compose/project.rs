//! The parts of `docker compose config --format json` that the checks read.

use std::{collections::BTreeMap, net::IpAddr};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use weft_model::Labels;

/// The start of the profiles that select services in the written file.
pub(super) const PROFILE_PREFIX: &str = "weft-";

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Project {
    pub(super) name: String,
    pub(super) services: BTreeMap<String, Service>,
    pub(super) networks: BTreeMap<String, Network>,
    pub(super) volumes: BTreeMap<String, Volume>,
    pub(super) secrets: Value,
    pub(super) configs: Value,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Service {
    pub(super) image: String,
    pub(super) container_name: Option<String>,
    pub(super) profiles: Vec<String>,
    /// Compose adds the services in `links`, `network_mode` and `volumes_from`.
    pub(super) depends_on: BTreeMap<String, Dependency>,
    pub(super) links: Vec<String>,
    pub(super) network_mode: Option<String>,
    pub(super) networks: BTreeMap<String, Option<Attachment>>,
    pub(super) ports: Vec<Port>,
    pub(super) volumes: Vec<Mount>,
    pub(super) volumes_from: Vec<String>,
    pub(super) labels: Labels,
    pub(super) build: Option<Value>,
    pub(super) pid: Option<String>,
    pub(super) ipc: Option<String>,
    pub(super) external_links: Vec<String>,
    pub(super) expose: Vec<Value>,
    pub(super) tmpfs: Vec<String>,
    pub(super) devices: Vec<Value>,
    pub(super) deploy: Value,
    pub(super) gpus: Value,
    pub(super) extra_hosts: Value,
    pub(super) logging: Value,
    pub(super) scale: Option<u32>,
    pub(super) secrets: Vec<Value>,
    pub(super) configs: Vec<Value>,
    /// Whether an override from `--place` selects its hosts.
    #[serde(skip)]
    pub(super) has_hosts: bool,
    /// Whether `volumes` and `expose` include those of the image.
    #[serde(skip)]
    pub(super) has_image: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Dependency {
    /// Compose omits it before version 2.20, where every dependency is required.
    pub(super) required: Option<bool>,
    pub(super) condition: String,
    pub(super) restart: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Attachment {
    pub(super) aliases: Vec<String>,
    pub(super) ipv4_address: Option<String>,
    pub(super) ipv6_address: Option<String>,
    pub(super) interface_name: Option<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Port {
    pub(super) target: u16,
    pub(super) published: Option<String>,
    pub(super) protocol: String,
    pub(super) host_ip: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Mount {
    #[serde(rename = "type")]
    pub(super) kind: String,
    /// The key of a volume or the path on the host. It is empty for an anonymous volume.
    pub(super) source: String,
    pub(super) target: String,
    pub(super) read_only: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Network {
    pub(super) name: String,
    pub(super) external: bool,
    pub(super) internal: bool,
    pub(super) enable_ipv6: bool,
    pub(super) driver: Option<String>,
    pub(super) driver_opts: BTreeMap<String, String>,
    pub(super) ipam: Ipam,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Ipam {
    pub(super) driver: Option<String>,
    pub(super) config: Vec<Pool>,
}

#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct Pool {
    pub(super) subnet: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) gateway: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) ip_range: Option<String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) aux_addresses: BTreeMap<String, String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Volume {
    pub(super) name: String,
    pub(super) external: bool,
    pub(super) driver: Option<String>,
    pub(super) driver_opts: BTreeMap<String, String>,
}

impl Project {
    pub(super) fn services(&self) -> impl Iterator<Item = (&str, &Service)> {
        self.services.iter().map(|(name, service)| (name.as_str(), service))
    }

    /// Returns the services on the network `key`.
    pub(super) fn members(&self, key: &str) -> Vec<&str> {
        self.services()
            .filter(|(_, it)| it.networks.contains_key(key))
            .map(|(name, _)| name)
            .collect()
    }

    pub(super) fn networks_of<'a>(
        &'a self,
        service: &'a Service,
    ) -> impl Iterator<Item = &'a Network> {
        service.networks.keys().filter_map(|key| self.networks.get(key))
    }

    /// Returns each fixed address on the network `key`, with its service.
    pub(super) fn fixed_addresses(&self, key: &str) -> Vec<(&str, IpAddr)> {
        let attached =
            self.services().filter_map(|(name, it)| Some((name, it.networks.get(key)?.as_ref()?)));
        let all = attached.flat_map(|(name, it)| {
            it.ipv4_address.iter().chain(&it.ipv6_address).map(move |ip| (name, ip))
        });
        all.filter_map(|(name, ip)| Some((name, ip.parse().ok()?))).collect()
    }

    /// Returns whether the project includes a written file.
    pub(super) fn is_spread(&self) -> bool {
        self.services
            .values()
            .any(|it| it.has_hosts || it.profiles.iter().any(|it| it.starts_with(PROFILE_PREFIX)))
    }

    /// Returns the services that make Compose start `name`, directly or through others.
    pub(super) fn dependents(&self, name: &str) -> Vec<&str> {
        let mut found: Vec<&str> = Vec::new();
        while let Some((next, _)) = self.services().find(|(own, service)| {
            let is_needed = |other: &String| other == name || found.contains(&other.as_str());
            !found.contains(own) && service.depends_on.keys().any(is_needed)
        }) {
            found.push(next);
        }
        found.sort_unstable();
        found
    }
}

impl Service {
    /// Returns whether the operator chooses the service's hosts.
    pub(super) fn is_placed(&self) -> bool {
        self.has_hosts || !self.profiles.is_empty()
    }

    pub(super) fn has_engine_socket(&self) -> bool {
        self.volumes.iter().any(|mount| mount.source.ends_with("/run/docker.sock"))
    }

    /// Returns the modes of its namespaces, such as `host` or `service:vpn`.
    pub(super) fn namespaces(&self) -> impl Iterator<Item = &str> {
        [&self.network_mode, &self.pid, &self.ipc].into_iter().flatten().map(String::as_str)
    }

    /// Returns the target and the alias of each link.
    pub(super) fn link_pairs(&self) -> impl Iterator<Item = (&str, &str)> {
        self.links.iter().map(|link| link.split_once(':').unwrap_or((link, link)))
    }
}

impl Network {
    pub(super) fn cluster_name(&self) -> &str {
        self.driver_opts.get("weft.network").unwrap_or(&self.name)
    }

    pub(super) fn subnets(&self) -> Vec<IpNet> {
        self.ipam.config.iter().filter_map(|pool| pool.subnet.as_ref()?.parse().ok()).collect()
    }
}

impl Mount {
    pub(super) fn is_bind(&self) -> bool {
        self.kind == "bind"
    }
}

impl Port {
    /// Returns the host address that the port is bound to, or `None` for all addresses.
    pub(super) fn address(&self) -> Option<IpAddr> {
        let text = self.host_ip.trim_matches(['[', ']']);
        text.parse().ok().filter(|ip: &IpAddr| !ip.is_unspecified())
    }
}
