//! Whether Docker on every host has a network, and whether weft is its gateway there.
//!
//! A new network states this in its labels, which release 0.2.0 also applies. Labels are immutable,
//! so an existing network gets a setting instead. The API reports the setting as the same labels.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_model::{Labels, Network, NetworkId, NetworkSettings, Service};

/// The label of a network that every agent creates in Docker.
pub const SYNCED_LABEL: &str = "weft.docker";
/// The label of such a network if weft is its gateway.
pub const GATEWAY_LABEL: &str = "weft.docker.gateway";
/// The reserved label of the settings record that holds the mode.
const SETTING: &str = "weft=docker";

/// The form in which Docker on every host has a network.
#[derive(
    Clone, Copy, Debug, Deserialize, Eq, JsonSchema, Ord, PartialEq, PartialOrd, Serialize,
)]
#[serde(rename_all = "lowercase")]
pub enum DockerMode {
    /// Egress and published ports use `docker_gwbridge`, unless the network is internal.
    Plain,
    /// Egress and published ports use weft's gateway.
    Gateway,
}

impl DockerMode {
    /// Returns the mode that `--docker` selects. An internal network has no gateway.
    pub fn full(is_internal: bool) -> Self {
        if is_internal { Self::Plain } else { Self::Gateway }
    }

    /// Returns the mode that a network's labels state.
    pub fn of(labels: &Labels) -> Option<Self> {
        labels.get(SYNCED_LABEL).filter(|value| *value == "true")?;
        Some(if labels.contains_key(GATEWAY_LABEL) { Self::Gateway } else { Self::Plain })
    }

    /// Adds the labels that state this mode.
    pub fn mark(self, labels: &mut Labels) {
        labels.insert(SYNCED_LABEL.into(), "true".into());
        if self == Self::Gateway {
            labels.insert(GATEWAY_LABEL.into(), "true".into());
        }
    }

    /// Removes the labels that state a mode.
    pub(crate) fn unmark(labels: &mut Labels) {
        labels.retain(|key, _| ![SYNCED_LABEL, GATEWAY_LABEL].contains(&key.as_str()));
    }

    /// Returns whether the labels of `network` have the effect of `--docker`.
    pub fn is_full(network: &Network) -> bool {
        Self::of(&network.labels) >= Some(Self::full(network.internal))
    }
}

/// The content of a network's settings record.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct StoredSettings {
    pub(crate) lists: NetworkSettings,
    pub(crate) docker: Option<DockerMode>,
}

impl StoredSettings {
    pub(crate) fn from_record(record: &Service) -> Self {
        let docker = record.labels.get(SETTING).map(|text| match text.as_str() {
            "plain" => DockerMode::Plain,
            // An unknown mode must not bypass egress policies.
            _ => DockerMode::Gateway,
        });
        Self { lists: NetworkSettings::from_record(record), docker }
    }

    /// Returns `None` if every setting is off.
    pub(crate) fn to_record(&self, network: NetworkId) -> Option<Service> {
        let mut record = self.lists.to_record(network);
        let text = self.docker.map(|mode| match mode {
            DockerMode::Plain => "plain",
            DockerMode::Gateway => "gateway",
        });
        record.labels.extend(text.map(|text| (SETTING.to_owned(), text.to_owned())));
        (*self != Self::default()).then_some(record)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn record_matches_golden() {
        for (mode, text) in [(DockerMode::Plain, "plain"), (DockerMode::Gateway, "gateway")] {
            let settings = StoredSettings { docker: Some(mode), ..StoredSettings::default() };
            let record = settings.to_record(NetworkId::from([2; 16])).unwrap();
            assert_eq!(json!(record.labels), json!({"weft=label-ports": "", "weft=docker": text}));
            assert_eq!(StoredSettings::from_record(&record), settings);
        }
    }
}
