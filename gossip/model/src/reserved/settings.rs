//! The encoding of a network's settings.
//!
//! The settings are stored as a service record with a reserved name, so they are replicated,
//! persisted, edited and deleted in the same way as services. Release 0.1.0 preserves that record
//! as a service without addresses, ports or backends.

use super::extension::Extensions;
use crate::{CollectTree as _, Label, Labels, NetworkId, NetworkSettings, Service};

/// The reserved service labels that hold the settings, as lists separated by spaces.
pub(super) const LABEL_PORTS: &str = "weft=label-ports";
pub(super) const DOCKER_API: &str = "weft=docker-api";

/// The content of a network's settings record.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Settings {
    pub lists: NetworkSettings,
    pub extensions: Extensions,
}

impl Settings {
    /// Returns whether the service record `name` holds the settings of `network`.
    pub fn is_record(network: NetworkId, name: &Label) -> bool {
        name.as_str().starts_with(NAME_PREFIX) && *name == NetworkSettings::record_name(network)
    }

    pub fn from_record(record: &Service) -> Self {
        let mut extensions = record.extensions();
        for list in [LABEL_PORTS, DOCKER_API] {
            extensions.0.remove(&list[super::PREFIX.len()..]);
        }
        Self { lists: NetworkSettings::from_record(record), extensions }
    }

    /// Encodes the settings as a service record. Returns `None` if every setting is off, so that no
    /// record is needed.
    pub fn to_record(&self, network: NetworkId) -> Option<Service> {
        let mut record = self.lists.to_record(network);
        record.labels.extend(self.extensions.clone().into_labels());
        (*self != Self::default()).then_some(record)
    }
}

const NAME_PREFIX: &str = "weft-settings-";

impl NetworkSettings {
    /// Returns the name of the service record that stores the settings of `network`.
    pub fn record_name(network: NetworkId) -> Label {
        format!("{NAME_PREFIX}{}", network.short()).parse().expect("hex digits are a valid label")
    }

    /// Encodes the settings as the labels of a service with the reserved name.
    pub fn to_record(&self, network: NetworkId) -> Service {
        let ports: Vec<_> = self.label_ports.iter().map(ToString::to_string).collect();
        let mut labels = Labels::from([(LABEL_PORTS.into(), ports.join(" "))]);
        if let Some(prefixes) = &self.docker_api {
            labels.insert(DOCKER_API.into(), Vec::from_iter(prefixes.clone()).join(" "));
        }
        Service { labels, ..Service::bare(Self::record_name(network), network) }
    }

    /// Decodes the settings from their service record. Skips a port range that cannot be decoded,
    /// so its ports stay closed.
    pub fn from_record(record: &Service) -> Self {
        let list = |key: &str| record.labels.get(key).map(|text| text.split_whitespace());
        let ports = list(LABEL_PORTS).into_iter().flatten();
        Self {
            label_ports: ports.filter_map(|range| range.parse().ok()).collect(),
            docker_api: list(DOCKER_API).map(|prefixes| prefixes.map(String::from).collect_tree()),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json, to_value};

    use super::*;
    use crate::DockerMode;

    #[test]
    fn record_matches_golden() {
        let label_ports = ["80/TCP", " 8000-8099/udp"].map(|text| text.parse().unwrap()).into();
        let settings =
            NetworkSettings { label_ports, docker_api: Some(["traefik.".into()].into()) };
        let golden = json!({
            "name": "weft-settings-020202020202", "network": "02".repeat(16), "spread": "hash",
            "labels": {"weft=label-ports": "80 8000-8099/udp", "weft=docker-api": "traefik."},
        });
        assert_eq!(to_value(settings.to_record(NetworkId::from([2; 16]))).unwrap(), golden);
        assert_eq!(NetworkSettings::from_record(&from_value(golden).unwrap()), settings);
    }

    #[test]
    fn docker_mode_matches_golden() {
        for (mode, text) in [(DockerMode::Plain, "plain"), (DockerMode::Gateway, "gateway")] {
            let mut settings = Settings::default();
            settings.extensions.set(Some(mode));
            let record = settings.to_record(NetworkId::from([2; 16])).unwrap();
            assert_eq!(json!(record.labels), json!({"weft=label-ports": "", "weft=docker": text}));
            assert_eq!(Settings::from_record(&record), settings);
        }
        let newer = Extensions([("docker".into(), "newer".into())].into());
        assert_eq!(newer.get(), Some(DockerMode::Gateway));
    }
}
