//! Converts networks, services and policies to the keys and values that declare them in a TOML file
//! for `weft apply`. Comparing these keys also shows whether two declarations differ.

use std::fmt::Write as _;

use serde::Serialize;
use serde_json::{Value, json};
use weft_model::{
    Check, DockerMode, HttpProbe, Labels, Network, NetworkOptions, Probe, Protocol, Publication,
    Selector, ServicePort,
};
use weft_shell::ShellCommand;

use super::OWNER_LABEL;
use crate::{
    request::{CreateService, PolicyFields, SettingLists, Vip},
    services::options::{OPTIONS, Options},
};

/// The keys of a table whose values differ from the defaults, in a canonical form.
#[derive(Debug, Default, Eq, PartialEq)]
pub struct Keys(pub Vec<(&'static str, Value)>);

/// Formats a network as the keys of a file. The labels that encode its Docker mode become the
/// `docker` key.
pub fn of_network(network: &Network) -> Keys {
    let mut network = network.clone();
    let docker = DockerMode::is_full(&network) && !network.driver.is_local();
    if docker {
        DockerMode::unmark(&mut network.labels);
    }
    of_definition(&network).unless_default("docker", docker)
}

/// Returns the keys of a network's definition, which is fixed when the network is created.
pub(super) fn of_definition(network: &Network) -> Keys {
    let NetworkOptions { mtu, multicast, isolated, transient, macvlan } = &network.options;
    let has_choice = network.encrypted || network.clear_text;
    let pools = || network.pools.iter();
    let custom_gateways = pools().filter(|pool| pool.gateway != pool.subnet.first_host());
    let aux = pools().flat_map(|pool| &pool.aux).map(|(name, ip)| format!("{name}={ip}"));

    // The driver options that are set, in the syntax of `--opt`.
    let mode = macvlan.map(|macvlan| macvlan.mode).filter(|mode| *mode != Default::default());
    let options = [
        mtu.map(|mtu| format!("mtu={mtu}")),
        multicast.then(|| "multicast".to_owned()),
        transient.then(|| "transient".to_owned()),
        macvlan.and_then(|macvlan| macvlan.parent).map(|parent| format!("parent={parent}")),
        mode.map(|mode| format!("macvlan_mode={mode}")),
    ];

    Keys::default()
        .unless_default("driver", network.driver)
        .list("subnet", pools().map(|pool| pool.subnet))
        .list("gateway", custom_gateways.map(|pool| pool.gateway))
        .list("ip-range", pools().filter_map(|pool| pool.range))
        .list("aux-address", aux)
        .unless_default("internal", network.internal)
        .unless_default("encrypted", has_choice.then_some(network.encrypted))
        .unless_default("icc", isolated.then_some(false))
        .list("opt", options.into_iter().flatten())
        .labels(&network.labels)
}

pub fn of_settings(settings: &SettingLists) -> Keys {
    let SettingLists { label_ports, docker_api } = settings;
    Keys::default().list("label-ports", label_ports).list("docker-api", docker_api.iter().flatten())
}

/// Returns the keys that declare `service`, without those that have their default value.
pub fn of_service(service: &CreateService) -> Keys {
    let vip = match &service.vip {
        Vip::Auto => None,
        Vip::None => Some("none".to_owned()),
        Vip::Addresses(ips) => {
            Some(ips.iter().map(ToString::to_string).collect::<Vec<_>>().join(","))
        }
    };

    let mut keys = Keys::default()
        .unless_default("vip", vip)
        .list("port", service.ports.iter().map(port))
        .list("publish", service.published.iter().map(publication));

    let options = Options::of(service);
    for option in OPTIONS {
        if let Some(value) = options.get(option) {
            keys.0.push((option.name, option.syntax.format(value)));
        }
    }
    if let Some(check) = &service.check {
        keys = with_check(keys, check);
    }
    keys.labels(&service.labels)
}

/// Appends the keys of a health check, except those that have the probe's default value.
fn with_check(mut keys: Keys, check: &Check) -> Keys {
    let Check { probe, interval, timeout, rise, fall, slow_start } = check;
    let default = Check::new(probe.clone());
    let changed = |value: u32, default: u32| (value != default).then(|| duration(value.into()));
    keys = match probe {
        Probe::Tcp { port } => keys.unless_default("check", format!("tcp:{port}")),
        Probe::Http(HttpProbe { port, path, tls, headers, status, body }) => keys
            .unless_default("check", format!("http{}:{port}{path}", if *tls { "s" } else { "" }))
            .list("check-header", headers.iter().map(|(name, value)| format!("{name}:{value}")))
            .unless_default("check-status", *status)
            .unless_default("check-body", body.clone()),
        Probe::Exec { command } => {
            keys.unless_default("check", format!("exec:{}", command.join(" ")))
        }
        Probe::Engine => keys.unless_default("check", "engine"),
    };

    keys.unless_default("check-interval", changed(*interval, default.interval))
        .unless_default("check-timeout", changed(*timeout, default.timeout))
        .unless_default("check-rise", (*rise != default.rise).then_some(*rise))
        .unless_default("check-fall", (*fall != default.fall).then_some(*fall))
        .unless_default("slow-start", changed(*slow_start, default.slow_start))
}

/// Returns the keys that declare a policy.
pub fn of_policy(fields: &PolicyFields) -> Keys {
    let policy = fields.to_policy();
    let selector = |selector: &Selector| (!selector.is_any()).then(|| selector.to_string());
    Keys::default()
        .unless_default("action", policy.action.as_str())
        .unless_default("from", selector(&fields.from))
        .unless_default("to", selector(&fields.to))
        .list("to-cidr", policy.ranges())
        .list("to-domain", policy.domains())
        .list("resolve", policy.lookups())
        .unless_default("to-host", policy.is_to_host())
        .list("port", policy.ports.listed())
        .unless_default("audit", policy.audit)
}

/// The [keys](of_policy) of a policy in a form that can be looked up in a map.
#[derive(Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct PolicyKey(String);

impl PolicyKey {
    pub fn of(fields: &PolicyFields) -> Self {
        Self(json!(of_policy(fields).0).to_string())
    }
}

fn port(&ServicePort { protocol, port, target }: &ServicePort) -> String {
    let target = if port == target { String::new() } else { format!(":{target}") };
    format!("{port}{target}{}", suffix(protocol))
}

fn suffix(protocol: Protocol) -> &'static str {
    match protocol {
        Protocol::Tcp => "",
        Protocol::Udp => "/udp",
    }
}

/// Formats a published port in the short syntax of `--publish` if possible, and else in the long one.
///
/// The short syntax, such as `53:5353/udp`, can express no option except the protocol. The long one
/// looks like `published=80,target=8080,mode=host`.
fn publication(published: &Publication) -> String {
    let Publication { protocol, mode, host_ip, source, proxy_protocol, allow_from, .. } =
        *published;
    let port = published.ports();
    let target = published.targets();
    let Keys(options) = Keys::default()
        .unless_default("protocol", protocol)
        .unless_default("mode", mode)
        .unless_default("host-ip", host_ip)
        .unless_default("source", source)
        .unless_default("proxy-protocol", proxy_protocol.then_some("v2"));

    // Use the short syntax if no option other than the protocol is set.
    if options.iter().all(|(key, _)| *key == "protocol") && allow_from.is_empty() {
        let target = if port == target { String::new() } else { format!(":{target}") };
        return format!("{port}{target}{}", suffix(protocol));
    }

    let mut text = format!("published={port},target={target}");
    for (key, value) in options {
        let _ = write!(text, ",{key}={}", value.as_str().unwrap_or_default());
    }
    for range in allow_from.ranges() {
        let _ = write!(text, ",allow-from={range}");
    }
    text
}

fn duration(milliseconds: u64) -> String {
    match milliseconds % 1000 {
        0 => format!("{}s", milliseconds / 1000),
        _ => format!("{milliseconds}ms"),
    }
}

impl Keys {
    /// Appends each key and value to `command`, as the flag with the same name.
    pub fn appended_to(self, command: ShellCommand) -> ShellCommand {
        let word = |value: &Value| value.as_str().map_or_else(|| value.to_string(), String::from);
        self.0.into_iter().fold(command, |command, (key, value)| match value {
            Value::Bool(is_set) => command.flag(key, is_set),
            Value::Array(items) => command.option(key, items.iter().map(word).collect::<Vec<_>>()),
            value => command.option(key, word(&value)),
        })
    }

    pub(super) fn get(&self, key: &str) -> Option<&Value> {
        self.0.iter().find_map(|(name, value)| (*name == key).then_some(value))
    }

    /// Returns the keys whose values differ from those in `other`.
    pub(super) fn differences(&self, other: &Self) -> Vec<&'static str> {
        let only_other = other.0.iter().filter(|(key, _)| self.get(key).is_none());
        let keys = self.0.iter().chain(only_other).map(|(key, _)| *key);
        keys.filter(|key| self.get(key) != other.get(key)).collect()
    }

    fn unless_default<T: Default + PartialEq + Serialize>(
        mut self,
        key: &'static str,
        value: T,
    ) -> Self {
        if value != T::default() {
            self.0.push((key, json!(value)));
        }
        self
    }

    fn list(self, key: &'static str, items: impl IntoIterator<Item: ToString>) -> Self {
        let mut items: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
        items.sort();
        items.dedup();
        self.unless_default(key, items)
    }

    fn labels(self, labels: &Labels) -> Self {
        let pairs = labels.iter().filter(|(key, _)| *key != OWNER_LABEL);
        let pairs = pairs.map(|(key, value)| format!("{key}={value}"));
        // A file that an older release exported may list the stored form of host access, which
        // parses as a label with the key `weft`. Omit it.
        self.list("label", pairs.filter(|label| !label.starts_with("weft=host-access")))
    }
}
