//! Parses and applies the `filters` parameter of the Docker Engine API.

use std::collections::BTreeMap;

use serde::Deserialize;
use weft_model::Network;

use super::{
    catalogue::{Container, Event},
    json,
};

/// The filters that each route supports.
pub(super) const OF_CONTAINERS: &[&str] = &["health", "id", "label", "name", "network", "status"];
pub(super) const OF_EVENTS: &[&str] = &["container", "event", "label", "scope", "type"];
pub(super) const OF_NETWORKS: &[&str] = &["driver", "id", "name", "scope"];

/// The accepted values of each filter.
#[derive(Debug, Default)]
pub(super) struct Filters(BTreeMap<String, Vec<String>>);

/// Docker accepts the values of a filter in two encodings.
#[derive(Deserialize)]
#[serde(untagged)]
enum Values {
    List(Vec<String>),
    Set(BTreeMap<String, bool>),
}

impl Filters {
    /// Parses `text`. An unsupported filter is an error, because ignoring it would widen the result.
    ///
    /// Clients send either `{"label": ["a=b"]}` or `{"label": {"a=b": true}}`.
    pub(super) fn parse(text: &str, supported: &[&str]) -> Result<Self, String> {
        if text.is_empty() {
            return Ok(Self::default());
        }
        let given: BTreeMap<String, Values> =
            serde_json::from_str(text).map_err(|error| format!("invalid filters: {error}"))?;

        let mut filters = BTreeMap::new();
        for (key, values) in given {
            if !supported.contains(&key.as_str()) {
                return Err(format!("invalid filter {key:?}: expected {}", supported.join(", ")));
            }

            let values: Vec<String> = match values {
                Values::List(values) => values,
                Values::Set(values) => values.into_keys().collect(),
            };
            if key == "name"
                && let Some(name) = values.iter().find(|name| !is_plain(name))
            {
                return Err(format!("invalid name filter {name:?}: only ^, $ and . are supported"));
            }
            if !values.is_empty() {
                filters.insert(key, values);
            }
        }
        Ok(Self(filters))
    }

    pub(super) fn match_container(&self, network: &Network, container: &Container) -> bool {
        let names = [container.details.name.as_str(), container.details.label.as_str()];
        let is_named = |text: &str| {
            names.iter().any(|name| has_name(name, text) || has_name(&format!("/{name}"), text))
        };

        self.match_labels(container)
            && self.any("health", |text| text == json::health(container).unwrap_or("none"))
            && self.any("id", |id| container.id.to_string().starts_with(id))
            && self.any("name", is_named)
            && self.any("network", |text| is_network(network, text))
            && self.any("status", |status| status == "running")
    }

    pub(super) fn match_event(&self, event: &Event) -> bool {
        self.match_labels(&event.container)
            && self.any("container", |text| is_container(&event.container, text))
            && self.any("event", |action| action == event.action)
            && self.any("scope", |scope| scope == "local")
            && self.any("type", |kind| kind == "container")
    }

    pub(super) fn match_network(&self, network: &Network) -> bool {
        self.any("driver", |driver| driver == "weft")
            && self.any("id", |id| network.id.to_string().starts_with(id))
            && self.any("name", |text| has_name(network.name.as_str(), text))
            && self.any("scope", |scope| scope == "local")
    }

    /// Returns whether the filter `key` is absent or one of its values matches.
    fn any(&self, key: &str, matches: impl Fn(&str) -> bool) -> bool {
        self.0.get(key).is_none_or(|values| values.iter().any(|value| matches(value)))
    }

    /// Returns whether the container has every label, each given as `KEY` or `KEY=VALUE`.
    fn match_labels(&self, container: &Container) -> bool {
        let labels = &container.details.labels;
        self.0.get("label").into_iter().flatten().all(|text| match text.split_once('=') {
            Some((key, value)) => labels.get(key).is_some_and(|actual| actual == value),
            None => labels.contains_key(text),
        })
    }
}

/// Returns whether `text` is one of the container's names or a prefix of its ID.
pub(super) fn is_container(container: &Container, text: &str) -> bool {
    let details = &container.details;
    details.name == text
        || details.label.as_str() == text
        || container.id.to_string().starts_with(text)
}

pub(super) fn is_network(network: &Network, text: &str) -> bool {
    network.name.as_str() == text || network.id.to_string().starts_with(text)
}

/// Returns whether a name filter, which Docker treats as a regular expression, is literal text
/// with optional anchors and dots.
fn is_plain(pattern: &str) -> bool {
    let text = pattern.trim_prefix('^');
    let text = text.trim_suffix('$');
    text.chars().all(|c| c.is_alphanumeric() || "/-_.".contains(c))
}

/// Returns whether `name` matches a [plain](is_plain) pattern. The name is wrapped in `^` and `$`,
/// so that the pattern's anchors can be compared like any other character.
fn has_name(name: &str, pattern: &str) -> bool {
    if pattern.is_empty() {
        return true;
    }

    let anchored = format!("^{name}$");
    anchored.as_bytes().windows(pattern.len()).any(|window| {
        window.iter().zip(pattern.bytes()).all(|(actual, wanted)| matches_byte(*actual, wanted))
    })
}

fn matches_byte(actual: u8, wanted: u8) -> bool {
    let is_anchor = actual == b'^' || actual == b'$';
    actual == wanted || (wanted == b'.' && !is_anchor)
}
