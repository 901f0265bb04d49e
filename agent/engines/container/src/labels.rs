//! Validates container labels and prepares them for an endpoint's record. Performs no I/O.
//!
//! The container's host rewrites each label that weft interprets into its canonical spelling.
//! Readers accept only that spelling, so hosts of all releases agree on a label's meaning.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    num::NonZeroU16,
};

use weft_control::{
    cluster::Cluster,
    limits::{MAX_FIELD_BYTES, label_bytes},
    request::SERVICE_LABEL,
    services::labels::ServiceLabels,
};
use weft_model::{
    CollectTree as _, Endpoint, Label, Labels, Network, NetworkId, OMITTED_LABEL, PENDING_LABEL,
    Pending, QualifiedName, Selector, SharedIdentity, fit_labels, floating_addresses, parse,
    project_labels,
};
use weft_zone::NAMED_PORT_PREFIX;

use super::bandwidth::Bandwidth;

/// The label that names the plugin which created an endpoint.
pub const ENGINE: &str = "weft.engine";
/// The label that holds the engine's ID for the container. For Docker, it is the short ID.
pub const CONTAINER: &str = "weft.engine.container";
/// The label with the mount point of a writable volume that only the container's host has.
pub const VOLUME: &str = "weft.engine.volume";
/// The label that users set to confirm that each replica is meant to have its own separate volumes.
pub const REPLICATED: &str = "weft.replicated";
/// The value of [`ENGINE`] for the CNI plugin.
pub const CNI: &str = "cni";

/// The label that sets a container's upstream DNS servers, as a comma-separated list of `IP` or
/// `IP:PORT`.
pub const DNS_LABEL: &str = "weft.dns";
/// The reserved label with the upstream servers of Docker's DNS server, in the form of [`DNS_LABEL`].
pub const ENGINE_DNS_LABEL: &str = "weft.engine.dns";
/// The label that marks a network to be created in Docker on every host.
pub const DOCKER_LABEL: &str = weft_model::DockerMode::SYNCED_LABEL;
/// The label that holds a network's Docker name if that name contains dots, which weft's network
/// names cannot.
pub const NAME_LABEL: &str = "weft.docker.name";
/// The Docker network option for the host address of ports that are published without one. Despite
/// its name, it also takes an IPv6 address.
pub const BINDING_OPTION: &str = "com.docker.network.bridge.host_binding_ipv4";

/// The labels that a network's policies select, as pairs of key and value.
pub type Selected = BTreeSet<(String, String)>;

/// Converts a value to its canonical spelling, or describes why it is invalid.
type Parser = fn(&str) -> Result<String, String>;

/// The labels that users set to configure weft.
const SETTINGS: [(&str, Parser); 17] = [
    (SERVICE_LABEL, name),
    ("weft.weight", weight),
    ("weft.port", port),
    ("weft.dns", |text| list(text, server)),
    ("weft.bandwidth", bandwidth),
    ("weft.forward", boolean),
    (REPLICATED, boolean),
    ("weft.floating", |text| list(text, |ip| Ok(parse::address(ip)?.to_string()))),
    ("weft.scrape", boolean),
    ("weft.scrape.scrape", boolean),
    ("weft.scrape.port", ports),
    ("weft.scrape.path", path),
    ("weft.scrape.scheme", scheme),
    ("prometheus.io/scrape", boolean),
    ("prometheus.io/port", ports),
    ("prometheus.io/path", path),
    ("prometheus.io/scheme", scheme),
];

/// Rewrites valid settings into their canonical spelling. Invalid ones stay as they are.
pub fn normalise(labels: &mut Labels) {
    for (key, parser) in SETTINGS {
        if let Some(value) = labels.get_mut(key)
            && let Ok(canonical) = parser(value)
        {
            *value = canonical;
        }
    }

    for (_, value) in labels.iter_mut().filter(|(key, _)| key.starts_with(NAMED_PORT_PREFIX)) {
        if let Ok(canonical) = port(value) {
            *value = canonical;
        }
    }
}

/// Builds an endpoint's labels from those of its container and those that weft has `added`.
///
/// The container's labels override the added ones, except that reserved labels, which only weft may
/// set, are never taken from the container.
pub fn for_record(mut container: Labels, added: Labels, selected: &Selected) -> Labels {
    container.retain(|key, _| !is_reserved(key));
    let (reserved, mut labels): (Labels, Labels) =
        added.into_iter().partition(|(key, _)| is_reserved(key));

    labels.extend(container);
    normalise(&mut labels);
    labels = fit_labels(labels, selected, MAX_FIELD_BYTES.saturating_sub(label_bytes(&reserved)));
    labels.extend(reserved);
    labels
}

/// Returns the service in the `weft.service` label, if it is valid.
pub fn service(labels: &Labels) -> Option<Label> {
    parse::name(labels.get(SERVICE_LABEL)?).ok()
}

pub fn is_replicated(labels: &Labels) -> bool {
    labels.get(REPLICATED).is_some_and(|text| parse::boolean(text).unwrap_or(false))
}

/// Returns the selector that matches a container, its service's other replicas and their
/// replacements, within their project. `None` if the container's identity is not known yet.
pub fn stable_selector(name: &Label, service: Option<&Label>, labels: &Labels) -> Option<Selector> {
    if Pending::of(labels) == Some(Pending::All) {
        return None;
    }

    let mut required = project_labels(labels);
    // Compose allows service names that are not DNS labels. Such a container has no weft service,
    // so select it by Compose's service label instead.
    if service.is_none()
        && let Some((key, value)) = labels.get_key_value("com.docker.compose.service")
    {
        required.insert(key.clone(), value.clone());
        return Some(Selector { name: None, labels: required });
    }
    Some(Selector { name: Some(service.unwrap_or(name).clone()), labels: required })
}

/// Shortens the selector of a Nomad group to its [`QualifiedName`], for display. Returns any other
/// selector unchanged.
///
/// Do not use the result in a suggested command, because `weft policy` accepts the short name only
/// while the group runs.
pub fn readable(selector: &str) -> String {
    nomad_name(selector).unwrap_or_else(|| selector.to_owned())
}

/// Returns the qualified name for a selector that consists of a name, a Nomad namespace and a job
/// ID. Returns `None` for any other selector.
fn nomad_name(selector: &str) -> Option<String> {
    let Selector { name, labels } = selector.parse().ok()?;
    if labels.len() != 2 {
        return None;
    }

    let label = |key| labels.get(&format!("com.hashicorp.nomad.{key}"));
    let project = format!("{}/{}", label("namespace")?, label("job_id")?);
    QualifiedName::new(&name?, &project).map(|qualified| qualified.to_string())
}

/// Returns the engine name and container ID recorded in an endpoint's labels.
pub fn engine_of(labels: &Labels) -> Option<(&str, &str)> {
    Some((labels.get(ENGINE)?, labels.get(CONTAINER)?))
}

/// Returns whether an endpoint was created through CNI, where other plugins may run after weft's.
pub fn is_chained(labels: &Labels) -> bool {
    engine_of(labels).is_some_and(|(engine, _)| engine == CNI)
}

/// Returns the labels that the policies of `network` select.
pub fn selected(cluster: &Cluster, network: NetworkId) -> Selected {
    let selectors = cluster.policies(network).flat_map(|(_, rule)| rule.selectors());
    selectors.flat_map(|selector| selector.labels.clone()).collect_tree()
}

/// Returns whether an endpoint's record lacks some labels because of their size or number.
pub fn is_oversized(endpoint: &Endpoint) -> bool {
    endpoint.labels.contains_key(OMITTED_LABEL) || SharedIdentity::is_partial(&endpoint.labels)
}

/// Returns the key of each invalid `weft.*` label, with the reason.
pub fn invalid<'a>(labels: &'a Labels, network: &Network) -> Vec<(&'a str, String)> {
    let mut invalid: Vec<_> = labels
        .iter()
        .filter_map(|(key, value)| Some((key.as_str(), why_invalid(key, value)?)))
        .collect();
    invalid.extend(ServiceLabels::parse(labels).err());

    let is_auxiliary = |ip| network.pools.iter().any(|pool| pool.is_auxiliary(ip));
    if let Some(ip) = floating_addresses(labels).find(|ip| !is_auxiliary(*ip)) {
        let why = format!("network {} does not reserve {ip} with --aux-address", network.name);
        invalid.push(("weft.floating", why));
    }
    invalid
}

/// Checks one label on its own. Returns `None` if it is valid or not meant for weft.
fn why_invalid(key: &str, value: &str) -> Option<String> {
    let canonical_key = parse::trim(key).to_ascii_lowercase();
    if let Some(name) = key.strip_prefix(NAMED_PORT_PREFIX) {
        return port_name(name).and_then(|()| port(value)).err();
    }
    if !canonical_key.starts_with("weft.") || is_reserved(key) || key == weft_zone::LINKS_LABEL {
        return None;
    }

    match SETTINGS.iter().find(|(known, _)| *known == canonical_key) {
        None if ServiceLabels::is_key(key) => None,
        None => Some("weft has no such container label".to_owned()),
        Some((known, _)) if *known != key => Some(format!("the key must be written {known}")),
        Some((_, parser)) => parser(value).err(),
    }
}

/// Returns whether only weft may set the label.
fn is_reserved(key: &str) -> bool {
    [PENDING_LABEL, OMITTED_LABEL, ENGINE].contains(&key) || key.starts_with("weft.engine.")
}

fn name(text: &str) -> Result<String, String> {
    parse::name(text).map(String::from).map_err(|error| error.to_string())
}

fn boolean(text: &str) -> Result<String, String> {
    Ok(parse::boolean(text)?.to_string())
}

fn weight(text: &str) -> Result<String, String> {
    let weight = parse::trim(text).parse::<u16>().map(|weight| weight.to_string());
    weight.map_err(|_| format!("invalid weight {text:?}: expected a number from 0 to 65535"))
}

fn port(text: &str) -> Result<String, String> {
    Ok(match text.split_once('/') {
        Some((port, protocol)) => format!("{}/{}", parse::port(port)?, parse::protocol(protocol)?),
        None => parse::port(text)?.to_string(),
    })
}

/// Checks that a port name is a lower-case DNS label with at least one letter.
fn port_name(text: &str) -> Result<(), String> {
    let is_valid = text.parse::<Label>().is_ok_and(|name| name.as_str() == text)
        && text.bytes().any(|byte| byte.is_ascii_lowercase());
    if !is_valid {
        return Err(format!("invalid port name {text:?}: expected a lower-case name such as http"));
    }
    Ok(())
}

fn ports(text: &str) -> Result<String, String> {
    list(text, |port| Ok(parse::port(port)?.to_string()))
}

fn server(text: &str) -> Result<String, String> {
    let valid = server_address(text).map(|_| text.to_owned());
    valid.ok_or_else(|| format!("invalid DNS server {text:?}: expected IP or IP:PORT"))
}

/// Parses a DNS server address of the form `IP` or `IP:PORT`.
pub fn server_address(text: &str) -> Option<SocketAddr> {
    let ip = text.parse::<IpAddr>().map(|ip| SocketAddr::new(ip, 53));
    ip.ok().or_else(|| text.parse().ok())
}

fn bandwidth(text: &str) -> Result<String, String> {
    let bandwidth = text.parse::<Bandwidth>().map(String::from);
    bandwidth.map_err(|error| format!("invalid bandwidth {text:?}: {error}"))
}

fn path(text: &str) -> Result<String, String> {
    Ok(parse::trim(text).to_owned())
}

fn scheme(text: &str) -> Result<String, String> {
    Ok(parse::keyword("scheme", text, &[("http", "http"), ("https", "https")])?.to_owned())
}

/// Converts each item of a list to its canonical spelling. An empty list is invalid.
fn list(text: &str, item: Parser) -> Result<String, String> {
    let items = parse::list(text).map(item).collect::<Result<Vec<_>, _>>()?;
    if items.is_empty() { Err("the value is empty".to_owned()) } else { Ok(items.join(",")) }
}

/// Returns the value of the label `prometheus.io/NAME` or `weft.scrape.NAME`.
pub fn scrape_setting<'a>(labels: &'a Labels, name: &str) -> Option<&'a str> {
    let weft = || labels.get(&format!("weft.scrape.{name}"));
    labels.get(&format!("prometheus.io/{name}")).or_else(weft).map(String::as_str)
}

/// Returns the ports that Prometheus scrapes, or `None` if scraping is off or a setting is invalid.
pub fn scraped_ports(labels: &Labels) -> Option<BTreeSet<u16>> {
    let setting = |name| scrape_setting(labels, name);
    let enabled = setting("scrape").or_else(|| labels.get("weft.scrape").map(String::as_str));
    let default_port = match (enabled, setting("scheme")) {
        (Some("true"), None | Some("http")) => 80,
        (Some("true"), Some("https")) => 443,
        _ => return None,
    };

    let number = |text: &str| Some(text.trim().parse::<NonZeroU16>().ok()?.get());
    match setting("port") {
        Some(list) => list.split(',').map(number).collect(),
        None => Some([default_port].into()),
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use weft_control::fixture::network;

    use super::*;

    fn labels(pairs: &[(&str, &str)]) -> Labels {
        pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn settings_get_their_canonical_spelling() {
        for (key, given, canonical) in [
            ("weft.service", " Web ", "web"),
            ("weft.weight", " 03\n", "3"),
            ("weft.port", " 53 / UDP", "53/udp"),
            ("weft.port.gossip", "7946/UDP ", "7946/udp"),
            ("weft.dns", " 10.0.0.53 , [fd00::53]:5353,", "10.0.0.53,[fd00::53]:5353"),
            ("weft.bandwidth", "IN = 10 Mbit, Out=2mbit ", "in=10mbit,out=2mbit"),
            ("weft.forward", "True", "true"),
            ("weft.forward", " 0", "false"),
            ("weft.scrape.port", "9100, 9200", "9100,9200"),
            ("prometheus.io/scrape", "TRUE ", "true"),
            ("prometheus.io/scheme", "HTTPS", "https"),
            ("role", " Db ", " Db "),
        ] {
            let mut found = labels(&[(key, given)]);
            assert_eq!(invalid(&found, &network(1, "app")), [], "{key}");
            for _ in 0..2 {
                normalise(&mut found);
                assert_eq!(found[key], canonical);
            }
        }
    }

    #[test]
    fn stable_selector_names_service_and_project() {
        let compose = ("com.docker.compose.project", "shop");
        let nomad =
            [("com.hashicorp.nomad.job_id", "shop"), ("com.hashicorp.nomad.namespace", "qa")];
        for (service, given, expected) in [
            (None, &[("role", "db")][..], "c1"),
            (Some("app"), &[], "app"),
            (Some("app"), &[compose, ("weft.pending", "aliases")], "app.shop"),
            (
                Some("app"),
                &[("com.docker.stack.namespace", "shop")],
                "app,com.docker.stack.namespace=shop",
            ),
            (
                Some("app"),
                &nomad,
                "app,com.hashicorp.nomad.job_id=shop,com.hashicorp.nomad.namespace=qa",
            ),
            (
                None,
                &[compose, ("com.docker.compose.service", "a.b")],
                "com.docker.compose.project=shop,com.docker.compose.service=a.b",
            ),
            (Some("app"), &[("weft.pending", "all")], ""),
        ] {
            let (name, service) = ("c1".parse().unwrap(), service.map(|it| it.parse().unwrap()));
            let found = stable_selector(&name, service.as_ref(), &labels(given));
            assert_eq!(found.map_or_default(|it| it.to_string()), expected);
        }
    }

    #[test]
    fn nomad_group_has_a_short_name() {
        let group = |job: &str| {
            format!("app,com.hashicorp.nomad.job_id={job},com.hashicorp.nomad.namespace=qa")
        };
        assert_eq!(readable(&group("shop")), "app.shop.qa");
        assert_eq!(readable(&group("shop").replace("=qa", "=default")), "app.shop");
        for other in [&group("a/periodic-1"), &group("shop,role=db"), "app.shop", "api.example.com"]
        {
            assert_eq!(readable(other), other);
        }
    }

    #[test]
    fn invalid_labels_are_reported_and_kept() {
        for (key, value, reason) in [
            ("weft.service", "a b", "invalid name"),
            ("weft.weight", "65536", "0 to 65535"),
            ("weft.port", "80/sctp", "tcp or udp"),
            ("weft.port.Peer", "80", "port name"),
            ("weft.dns", "10.0.0.53,dns.example", "dns.example"),
            ("weft.dns", " ", "empty"),
            ("weft.bandwidth", "10mb", "10mbit"),
            ("weft.forward", "", "true or false"),
            ("weft.floating", "10.1.0.200/24", "invalid IP address"),
            ("weft.floating", "10.1.0.200", "--aux-address"),
            ("weft.scrape.port", "0", "1 to 65535"),
            ("Weft.Forward", "true", "weft.forward"),
            ("weft.gateway", "true", "no such"),
        ] {
            let mut given = labels(&[(key, value)]);
            normalise(&mut given);
            assert_eq!(given[key], value);
            let found = invalid(&given, &network(1, "app"));
            assert_matches!(&found[..], [(own, why)] if *own == key && why.contains(reason));
        }
    }

    #[test]
    fn container_overrides_settings_but_not_reserved_labels() {
        let mut container = labels(&[
            ("weft.engine", "other"),
            ("weft.pending", "all"),
            ("weft.bandwidth", "1Mbit"),
        ]);
        let own = labels(&[("weft.engine", "podman"), ("weft.bandwidth", "2mbit")]);
        let expected = labels(&[("weft.engine", "podman"), ("weft.bandwidth", "1mbit")]);
        assert_eq!(for_record(container.clone(), own.clone(), &Selected::new()), expected);

        container.extend((0..2000).map(|n| (format!("weft.{n}"), String::new())));
        let fitted = for_record(container, own, &Selected::new());
        assert!(label_bytes(&fitted) <= MAX_FIELD_BYTES);
        assert_eq!(fitted["weft.engine"], "podman");
    }
}
