//! The encoding of a service in gossip records and on disk.
//!
//! Release 0.1.0 ignores `allow_from`, and would open a restricted port to all clients. Such ports
//! are therefore left out of `published` and stored in reserved labels. That release keeps them
//! closed, and preserves the labels when it replicates the record. The backend preference is a
//! reserved label too, because that release would drop a new field. Port ranges are
//! reserved labels for the same reason, so releases before 0.3.0 keep them closed.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{
    Check, Prefer, Publication, PublishMode, Service, ServicePort, Source, Spread, VipLease,
};
use crate::{AddressGrant, AllowFrom, Cidr, Label, Labels, NetworkId};

/// The label key of a restricted port, followed by its position in [`Service::published`].
const PREFIX: &str = "weft=restricted-";
/// The same for a port range. The value has the number of ports before the other settings.
const RANGE_PREFIX: &str = "weft=range-";
const PREFER: &str = "weft=prefer";

#[derive(Deserialize, Serialize)]
#[serde(remote = "Service")]
struct Fields {
    name: Label,
    network: NetworkId,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    vips: Vec<AddressGrant>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    lease: Option<VipLease>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    ports: Vec<ServicePort>,
    #[serde(default)]
    spread: Spread,
    #[serde(skip)]
    prefer: Prefer,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    affinity: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    check: Option<Check>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    reset_after: Option<u32>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    published: Vec<Publication>,
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    labels: Labels,
}

impl Serialize for Service {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let is_label = |port: &Publication| port.is_restricted() || port.is_range();
        if self.prefer.is_none() && !self.published.iter().any(is_label) {
            return Fields::serialize(self, serializer);
        }
        let mut stored = self.clone();
        if !self.prefer.is_none() {
            stored.labels.insert(PREFER.into(), self.prefer.as_str().into());
        }
        stored.published.retain(|port| !is_label(port));
        let others = self.published.iter().enumerate().filter(|(_, port)| is_label(port));
        stored.labels.extend(others.map(|(at, port)| to_label(at, port)));
        Fields::serialize(&stored, serializer)
    }
}

impl<'de> Deserialize<'de> for Service {
    /// A label that cannot be decoded stays a label, so its port stays closed.
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut service = Fields::deserialize(deserializer)?;
        let prefer = service.labels.remove(PREFER);
        let prefer = Prefer::ALL.into_iter().find(|one| Some(one.as_str()) == prefer.as_deref());
        service.prefer = prefer.unwrap_or_default();
        let mut restricted = Vec::new();
        service.labels.retain(|key, value| {
            let port = from_label(key, value);
            restricted.extend(port);
            port.is_none()
        });
        // An older agent may have published the same port again. The restriction wins.
        service
            .published
            .retain(|open| !restricted.iter().any(|(_, port)| open.listens_like(port)));
        // 0.2.0 renumbers the restricted ports but not the ranges, so two may share a position.
        restricted.sort_by_key(|(at, _)| *at);
        for (at, port) in restricted {
            service.published.insert(at.min(service.published.len()), port);
        }
        Ok(service)
    }
}

const MODES: [(&str, PublishMode); 2] =
    [("ingress", PublishMode::Ingress), ("host", PublishMode::Host)];
const SOURCES: [(&str, Source); 3] =
    [("preserve", Source::Preserve), ("snat", Source::Snat), ("local", Source::Local)];
const PROXIED: [(&str, bool); 2] = [("direct", false), ("proxy-v2", true)];

fn to_label(at: usize, port: &Publication) -> (String, String) {
    match port.count() {
        1 => (format!("{PREFIX}{at}"), encode(port)),
        count => (format!("{RANGE_PREFIX}{at}"), format!("{count} {}", encode(port))),
    }
}

fn from_label(key: &str, value: &str) -> Option<(usize, Publication)> {
    if let Some(at) = key.strip_prefix(PREFIX) {
        return Some((at.parse().ok()?, decode(value).filter(Publication::is_restricted)?));
    }
    let (at, (count, rest)) = (key.strip_prefix(RANGE_PREFIX)?, value.split_once(' ')?);
    Some((at.parse().ok()?, decode(rest)?.with_count(count.parse().ok()?)))
}

fn encode(publication: &Publication) -> String {
    let Publication { protocol, port, target, mode, host_ip, source, proxy_protocol, allow_from } =
        publication;
    let host_ip = host_ip.map_or_else(|| "*".into(), |ip| ip.to_string());
    let (mode, source) = (word(&MODES, mode), word(&SOURCES, source));
    let proxied = word(&PROXIED, proxy_protocol);
    let ranges: Vec<_> = allow_from.ranges().iter().map(ToString::to_string).collect();
    format!("{protocol} {host_ip} {port} {target} {mode} {source} {proxied} {}", ranges.join(","))
}

fn decode(text: &str) -> Option<Publication> {
    let words: [&str; 8] = text.split(' ').collect::<Vec<_>>().try_into().ok()?;
    let [protocol, host_ip, port, target, mode, source, proxied, ranges] = words;
    let ranges = ranges.split_terminator(',').map(str::parse);
    let ranges: Vec<Cidr> = ranges.collect::<Result<_, _>>().ok()?;
    Some(Publication {
        protocol: protocol.parse().ok()?,
        port: port.parse().ok()?,
        target: target.parse().ok()?,
        mode: value(&MODES, mode)?,
        host_ip: (host_ip != "*").then(|| host_ip.parse()).transpose().ok()?,
        source: value(&SOURCES, source)?,
        proxy_protocol: value(&PROXIED, proxied)?,
        allow_from: AllowFrom::new(ranges).ok()?,
    })
}

fn word<T: PartialEq>(words: &[(&'static str, T)], value: &T) -> &'static str {
    words.iter().find(|(_, known)| known == value).expect("every value has a word").0
}

fn value<T: Copy>(words: &[(&str, T)], word: &str) -> Option<T> {
    words.iter().find(|(known, _)| *known == word).map(|(_, value)| *value)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json, to_value};

    use super::*;

    fn service(ports: Value) -> Service {
        let bare = Service::bare("web".parse().unwrap(), NetworkId::from([2; 16]));
        Service { published: from_value(ports).unwrap(), ..bare }
    }

    fn restricted() -> Value {
        json!({"protocol": "tcp", "port": 22, "target": 22, "allow_from": ["10.0.0.0/8", "::1"]})
    }

    #[test]
    fn encoding_matches_golden() {
        let open = json!({"protocol": "tcp", "port": 80, "target": 80});
        let proxied = json!({"protocol": "tcp", "port": 8443, "target": 443, "mode": "host",
            "host_ip": "::1", "source": "snat", "proxy_protocol": true, "allow_from": ["::/0"]});
        let service = service(json!([restricted(), open, proxied]));
        let golden = json!({
            "name": "web", "network": "02".repeat(16), "spread": "hash",
            "published": [
                {"protocol": "tcp", "port": 80, "target": 80, "mode": "ingress", "source": "preserve"},
            ],
            "labels": {
                "weft=restricted-0": "tcp * 22 22 ingress preserve direct 10.0.0.0/8,::1/128",
                "weft=restricted-2": "tcp ::1 8443 443 host snat proxy-v2 ::/0",
            },
        });
        assert_eq!(to_value(&service).unwrap(), golden);
        assert_eq!(from_value::<Service>(golden).unwrap(), service);
    }

    #[test]
    fn preference_matches_golden() {
        for (prefer, text) in [(Prefer::Local, "local"), (Prefer::Standby, "standby")] {
            let service = Service { prefer, ..service(json!([])) };
            let golden = json!({"name": "web", "network": "02".repeat(16), "spread": "hash",
                "labels": {"weft=prefer": text}});
            assert_eq!(to_value(&service).unwrap(), golden);
            assert_eq!(from_value::<Service>(golden).unwrap(), service);
        }
    }

    #[test]
    fn restriction_wins_over_port_added_by_old_agent() {
        let service = service(json!([restricted()]));
        let mut stored = to_value(&service).unwrap();
        stored["published"] = json!([{"protocol": "tcp", "port": 22, "target": 22}]);
        assert_eq!(from_value::<Service>(stored).unwrap(), service);
    }

    #[test]
    fn range_is_stored_outside_published() {
        let range = json!({"protocol": "udp", "port": 7000, "target": 80, "count": 9});
        let bare = Service::bare("turn".parse().unwrap(), [1; 16].into());
        let service = Service { published: vec![from_value(range).unwrap()], ..bare };
        let stored = to_value(&service).unwrap();
        assert_eq!(stored.get("published"), None);
        assert_eq!(stored["labels"]["weft=range-0"], "9 udp * 7000 80 ingress preserve direct ");
        assert_eq!(from_value::<Service>(stored.clone()).unwrap(), service);

        // 0.2.0 may give a restricted port the same position.
        let mut stored = stored;
        stored["labels"]["weft=restricted-0"] =
            "tcp * 5432 5432 ingress preserve direct 10.0.0.0/8".into();
        assert_eq!(from_value::<Service>(stored).unwrap().published.len(), 2);
    }
}
