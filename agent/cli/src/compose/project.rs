//! The parts of `docker compose config --format json` that the checks read.

use std::{collections::BTreeMap, net::IpAddr};

use serde::Deserialize;
use weft_model::Labels;

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Project {
    pub(super) name: String,
    pub(super) services: BTreeMap<String, Service>,
    pub(super) networks: BTreeMap<String, Network>,
    pub(super) volumes: BTreeMap<String, Volume>,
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
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Dependency {
    /// Compose omits it before version 2.20, where every dependency is required.
    pub(super) required: Option<bool>,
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

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Pool {
    pub(super) subnet: Option<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Volume {
    pub(super) driver: Option<String>,
    pub(super) driver_opts: BTreeMap<String, String>,
}

impl Project {
    pub(super) fn services(&self) -> impl Iterator<Item = (&str, &Service)> {
        self.services.iter().map(|(name, service)| (name.as_str(), service))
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
    /// Returns whether a profile lets the operator choose the service's hosts.
    pub(super) fn is_placed(&self) -> bool {
        !self.profiles.is_empty()
    }
}

impl Port {
    /// Returns the host address that the port is bound to, or `None` for all addresses.
    pub(super) fn address(&self) -> Option<IpAddr> {
        let text = self.host_ip.trim_matches(['[', ']']);
        text.parse().ok().filter(|ip: &IpAddr| !ip.is_unspecified())
    }
}
