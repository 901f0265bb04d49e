//! The settings of a network that can change after it is created.
//!
//! They are replicated as a service record with a reserved name, so revisions, keepers and
//! tombstones apply to them unchanged. Release 0.1.0 preserves that record as a service without
//! addresses, ports or backends.

use std::{collections::BTreeSet, fmt, num::NonZeroU16, str::FromStr};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{Label, Labels, NetworkId, PortSpan, Protocol, Publication, Service, parse};

/// The reserved service labels that hold the settings, as lists separated by spaces.
const LABEL_PORTS: &str = "weft=label-ports";
const DOCKER_API: &str = "weft=docker-api";

/// The features that the operator has enabled on a network.
#[derive(Clone, Debug, Default, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
pub struct NetworkSettings {
    /// The host ports that containers may publish with the label `weft.publish`. If empty, labels
    /// define no services.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub label_ports: Vec<PortRange>,
    /// The prefixes of the container labels that the network's read-only Docker API serves. If
    /// absent, the API is off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub docker_api: Option<BTreeSet<String>>,
}

impl NetworkSettings {
    /// The settings of a new network.
    pub const NONE: Self = Self { label_ports: Vec::new(), docker_api: None };

    /// Returns the name of the service record that stores the settings of `network`.
    pub fn record_name(network: NetworkId) -> Label {
        format!("weft-settings-{}", network.short()).parse().expect("hex digits are a valid label")
    }

    /// Encodes the settings as the definition in that record.
    pub fn to_record(&self, network: NetworkId) -> Service {
        let ports: Vec<_> = self.label_ports.iter().map(ToString::to_string).collect();
        let mut labels = Labels::from([(LABEL_PORTS.into(), ports.join(" "))]);
        if let Some(prefixes) = &self.docker_api {
            labels.insert(DOCKER_API.into(), Vec::from_iter(prefixes.clone()).join(" "));
        }
        Service { labels, ..Service::bare(Self::record_name(network), network) }
    }

    /// Decodes the settings. A port range that cannot be decoded allows nothing.
    pub fn from_record(record: &Service) -> Self {
        let list = |key: &str| record.labels.get(key).map(|text| text.split_whitespace());
        let ports = list(LABEL_PORTS).into_iter().flatten();
        Self {
            label_ports: ports.filter_map(|range| range.parse().ok()).collect(),
            docker_api: list(DOCKER_API).map(|prefixes| prefixes.map(String::from).collect()),
        }
    }

    /// Returns whether a label may publish the host port.
    pub fn allows_port(&self, protocol: Protocol, port: NonZeroU16) -> bool {
        let mut ranges = self.label_ports.iter();
        ranges.any(|range| range.protocol == protocol && (range.first..=range.last).contains(&port))
    }
}

/// A range of TCP or UDP ports, written as `PORT[-PORT][/udp]`.
#[derive(
    Clone, Copy, Debug, Deserialize, Eq, JsonSchema, Ord, PartialEq, PartialOrd, Serialize,
)]
#[serde(try_from = "String", into = "String")]
pub struct PortRange {
    protocol: Protocol,
    first: NonZeroU16,
    last: NonZeroU16,
}

impl PortRange {
    /// Returns whether every port of this range is in one of `ranges`.
    #[doc(hidden)]
    pub fn is_within(&self, ranges: &[Self]) -> bool {
        let mut next = Some(self.first);
        while let Some(port) = next.filter(|port| *port <= self.last) {
            let has_port = |it: &&Self| (it.first..=it.last).contains(&port);
            let mut same = ranges.iter().filter(|it| it.protocol == self.protocol);
            let Some(range) = same.find(has_port) else { return false };
            next = range.last.checked_add(1);
        }
        true
    }

    /// Returns the host ports of `publication`.
    #[doc(hidden)]
    pub fn of(publication: &Publication) -> Self {
        let PortSpan { first, last } = publication.ports();
        Self { protocol: publication.protocol, first, last }
    }

    /// Returns the ports that are in both ranges, if any.
    #[doc(hidden)]
    pub fn intersection(&self, other: &Self) -> Option<Self> {
        let (first, last) = (self.first.max(other.first), self.last.min(other.last));
        (self.protocol == other.protocol && first <= last).then_some(Self { first, last, ..*self })
    }
}

impl FromStr for PortRange {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (ports, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
        let PortSpan { first, last } = ports.parse()?;
        Ok(Self { protocol: parse::protocol(protocol)?, first, last })
    }
}

impl TryFrom<String> for PortRange {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<PortRange> for String {
    fn from(range: PortRange) -> Self {
        range.to_string()
    }
}

impl fmt::Display for PortRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", PortSpan { first: self.first, last: self.last })?;
        match self.protocol {
            Protocol::Tcp => Ok(()),
            Protocol::Udp => f.write_str("/udp"),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json, to_value};

    use super::*;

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
    fn range_allows_only_its_ports() {
        let label_ports = vec!["80-81".parse().unwrap()];
        let settings = NetworkSettings { label_ports, docker_api: None };
        let allows = |protocol, port: u16| settings.allows_port(protocol, port.try_into().unwrap());
        assert_eq!(
            [79, 80, 81, 82].map(|port| allows(Protocol::Tcp, port)),
            [false, true, true, false]
        );
        assert!(!allows(Protocol::Udp, 80));
        for bad in ["", "0", "81-80", "80-", "80/sctp", "65536", "80:8080"] {
            assert!(bad.parse::<PortRange>().is_err(), "{bad}");
        }
    }
}
