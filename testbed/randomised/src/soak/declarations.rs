//! The services, policies and labels that steps declare, and their API, TOML and label syntax.

use std::{collections::BTreeMap, net::IpAddr, ops::RangeInclusive};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

pub(super) use crate::harness::{server::DOMAIN, sockets::Protocol};

/// The host ports that services publish.
pub(super) const SERVICE_PORTS: RangeInclusive<u16> = 8000..=8004;
/// The TCP ports that services publish as a whole. The model identifies the range by its first port.
pub(super) const PORT_RANGE: [u16; 2] = [7998, 7999];
/// The host ports that a network can open to labels.
pub(super) const LABEL_PORTS: RangeInclusive<u16> = 7998..=8003;
/// The host ports that single containers publish.
pub(super) const CONTAINER_PORTS: [u16; 2] = [9000, 9001];
pub(super) const CONTAINERS: [&str; 12] =
    ["c0", "c1", "c2", "c3", "c4", "c5", "c6", "c7", "c8", "c9", "c10", "c11"];
pub(super) const SERVICES: [&str; 3] = ["s0", "s1", "s2"];
/// The network that only `weft apply` declares.
pub(super) const APPLIED: &str = "a0";

#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Service {
    pub(super) vip: bool,
    pub(super) ports: Vec<Port>,
    pub(super) prefer: Prefer,
    pub(super) affinity: Option<u64>,
    pub(super) check: bool,
    pub(super) published: Vec<Publication>,
}

impl Service {
    /// Parses an entry of `GET /v1/services`.
    pub(super) fn listed(status: &Value) -> serde_json::Result<Self> {
        let mut ports = Vec::<Port>::deserialize(&status["ports"])?;
        let mut published = Vec::<Publication>::deserialize(&status["published"])?;
        ports.sort();
        published.sort();
        Ok(Self {
            vip: status["mode"] == "vip",
            ports,
            prefer: Option::<Prefer>::deserialize(&status["prefer"])?.unwrap_or_default(),
            affinity: status["affinity"].as_u64(),
            check: !status["check"].is_null(),
            published,
        })
    }

    /// Returns the request body that sets every field.
    pub(super) fn request(&self) -> Value {
        let check = json!({
            "probe": {"http": {"port": 90, "path": "/"}},
            "interval": 500, "timeout": 3000, "rise": 1, "fall": 2,
        });
        json!({
            "vip": if self.vip { "auto" } else { "none" },
            "ports": self.ports,
            "prefer": self.prefer,
            "affinity": self.affinity,
            "check": self.check.then_some(check),
            "published": self.published,
        })
    }

    pub(super) fn toml(&self) -> String {
        let port = |it: &Port| format!("{}:{}/{}", it.port, it.target, keyword(it.protocol));
        let mut lines = vec![
            format!("vip = {}", self.request()["vip"]),
            format!("prefer = {}", json!(self.prefer)),
        ];
        lines.extend(toml_list("port", self.ports.iter().map(port)));
        lines.extend(toml_list("publish", self.published.iter().map(Publication::syntax)));
        lines.extend(self.affinity.map(|seconds| format!("affinity = \"{seconds}s\"")));
        if self.check {
            lines.push("check = \"http:90/\"\ncheck-interval = \"500ms\"".to_owned());
            lines.push("check-timeout = \"3s\"\ncheck-fall = 2".to_owned());
        }
        lines.join("\n")
    }
}

/// A port of a VIP.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub(super) struct Port {
    pub(super) protocol: Protocol,
    pub(super) port: u16,
    pub(super) target: u16,
}

#[derive(Clone, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub(super) struct Publication {
    pub(super) protocol: Protocol,
    pub(super) port: u16,
    pub(super) target: u16,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) count: Option<u16>,
    #[serde(default)]
    pub(super) mode: Mode,
    #[serde(default)]
    pub(super) source: Source,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) proxy_protocol: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) allow_from: Vec<String>,
}

impl Publication {
    pub(super) fn host_port(&self) -> (Protocol, u16) {
        (self.protocol, self.port)
    }

    pub(super) fn admits(&self, client: IpAddr) -> bool {
        self.allow_from.is_empty() || self.allow_from.contains(&format!("{client}/32"))
    }

    /// Returns the long syntax of `--publish`.
    fn syntax(&self) -> String {
        let ports = |first: u16| match self.count {
            Some(count) => format!("{first}-{}", first + count - 1),
            None => first.to_string(),
        };
        let mut options = vec![
            format!("published={},target={}", ports(self.port), ports(self.target)),
            format!("protocol={},mode={}", keyword(self.protocol), keyword(self.mode)),
            format!("source={}", keyword(self.source)),
        ];
        options.extend(self.allow_from.iter().map(|range| format!("allow-from={range}")));
        options.extend(self.proxy_protocol.then(|| "proxy-protocol=v2".to_owned()));
        options.join(",")
    }
}

#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Mode {
    #[default]
    Ingress,
    Host,
}

#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Source {
    #[default]
    Preserve,
    Snat,
    Local,
}

/// A backend preference. Among replicas' labels, the greatest wins.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Prefer {
    #[default]
    None,
    Local,
    Standby,
}

/// The labels `weft.publish`, `weft.check` and `weft.prefer` of a container.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct ServiceLabels {
    pub(super) publish: Option<Publication>,
    pub(super) check: bool,
    pub(super) prefer: Option<Prefer>,
}

impl ServiceLabels {
    pub(super) fn pairs(&self) -> Vec<(&'static str, String)> {
        let check = [
            ("weft.check", "http:90/"),
            ("weft.check.interval", "500ms"),
            ("weft.check.timeout", "3s"),
            ("weft.check.fall", "2"),
        ];
        let check = check.into_iter().filter(|_| self.check);
        check
            .map(|(key, value)| (key, value.to_owned()))
            .chain(self.publish.as_ref().map(|port| ("weft.publish", port.syntax())))
            .chain(self.prefer.map(|prefer| ("weft.prefer", keyword(prefer))))
            .collect()
    }
}

/// A policy, in the syntax of the API.
#[derive(Clone, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub(super) struct Policy {
    pub(super) action: Action,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) from: Selector,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) to: Selector,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) to_cidr: Vec<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) to_domain: Vec<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) ports: Vec<PolicyPort>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) audit: bool,
}

/// The domains of policies. Only the last one does not cover [`DOMAIN`].
pub(super) const DOMAINS: [&str; 3] = [DOMAIN, "*.outside.test", "outside.test"];

impl Policy {
    pub(super) fn is_egress(&self) -> bool {
        !self.to_cidr.is_empty() || !self.to_domain.is_empty()
    }

    pub(super) fn covers_domain(&self) -> bool {
        self.to_domain.iter().any(|domain| domain != DOMAINS[2])
    }

    pub(super) fn toml(&self) -> String {
        let port = |it: &PolicyPort| format!("{}/{}", it.port, keyword(it.protocol));
        let mut lines = vec![format!("action = {}", json!(self.action))];
        for (side, selector) in [("from", &self.from), ("to", &self.to)] {
            let labels = selector.labels.iter().map(|(key, value)| format!("{key}={value}"));
            lines.extend(toml_list(side, labels.chain(selector.name.clone())));
        }
        lines.extend(toml_list("to-cidr", self.to_cidr.iter().cloned()));
        lines.extend(toml_list("to-domain", self.to_domain.iter().cloned()));
        lines.extend(toml_list("port", self.ports.iter().map(port)));
        lines.extend(self.audit.then(|| "audit = true".to_owned()));
        lines.join("\n")
    }
}

#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Action {
    Allow,
    Deny,
}

#[derive(Clone, Debug, Default, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub(super) struct Selector {
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) name: Option<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) labels: BTreeMap<String, String>,
}

#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub(super) struct PolicyPort {
    pub(super) protocol: Protocol,
    pub(super) port: u16,
}

pub(super) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Returns the serialised name of a unit variant.
pub(super) fn keyword(variant: impl Serialize) -> String {
    json!(variant).as_str().expect("a unit variant is serialised as a string").to_owned()
}

/// Returns a TOML line, or `None` for an empty list.
fn toml_list(key: &str, values: impl Iterator<Item = String>) -> Option<String> {
    let values: Vec<_> = values.collect();
    (!values.is_empty()).then(|| format!("{key} = {}", json!(values)))
}
