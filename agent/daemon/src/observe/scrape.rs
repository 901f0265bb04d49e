//! Scrape targets for Prometheus HTTP service discovery: the agents, and every container that opts
//! in with a label.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_control::cluster::{Cluster, Placed, lookup};
use weft_host::container::labels::{scrape_setting, scraped_ports};
use weft_model::{
    Endpoint, EndpointId, Label, Labels, Liveness, Member, Network, NetworkId, NodeId, SandboxId,
};

/// A target group in the Prometheus HTTP service discovery format.
#[derive(Clone, Debug, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
pub struct TargetGroup {
    /// The scrape address as `ADDRESS:PORT`. The list always has exactly one entry.
    pub targets: Vec<String>,
    pub labels: BTreeMap<String, String>,
}

/// A filter for scrape targets.
#[derive(Clone, Copy, Debug, Default)]
pub struct Selection {
    /// Restricts the targets to containers on this network.
    pub network: Option<NetworkId>,
    pub role: Option<Role>,
}

/// The type of a scrape target.
#[derive(Clone, Copy, Debug, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    Agent,
    Container,
}

/// Describes the Prometheus server that asks for targets, so that it gets only targets that it can
/// reach.
#[derive(Default)]
pub(crate) struct Scraper<'a> {
    pub(crate) relay: Relay<'a>,
    /// The scraper's networks, if they are known.
    pub(crate) networks: Option<Vec<NetworkId>>,
}

/// Selects when other agents are scraped through this agent's metrics listener. The variants hold
/// that listener's address.
#[derive(Clone, Copy, Default)]
pub(crate) enum Relay<'a> {
    #[default]
    Never,
    /// Relay only the agents that have no reachable listener of their own.
    Fallback(&'a str),
    /// Relay every agent whose release supports it.
    Always(&'a str),
}

/// Returns the scrape targets: agents sorted by name, then opted-in containers sorted by network
/// and name.
///
/// If the networks of `scraper` are known, only the containers on those networks are listed. Its
/// relay setting applies to the agents.
///
/// Targets on unreachable nodes stay in the list until the node leaves, because an alert on `up ==
/// 0` needs the target to exist.
pub(crate) fn targets(
    cluster: &Cluster,
    selection: Selection,
    scraper: &Scraper<'_>,
) -> Vec<TargetGroup> {
    let mut groups = Vec::new();
    if selection.role != Some(Role::Container) && selection.network.is_none() {
        let mut members: Vec<_> = cluster.members().collect();
        members.sort_by_key(|member| (member.node.as_ref().map(|node| &node.name), member.id));
        groups
            .extend(members.into_iter().filter_map(|member| agent(cluster, member, scraper.relay)));
    }

    if selection.role != Some(Role::Agent) {
        let mut networks: Vec<&Network> = cluster.networks().map(AsRef::as_ref).collect();
        if let Some(selected) = selection.network {
            networks.retain(|network| network.id == selected);
        } else if let Some(joined) = &scraper.networks {
            networks.retain(|network| joined.contains(&network.id));
        }
        networks.sort_by_key(|network| (&network.name, network.id));

        let mut listed = BTreeSet::new();
        for network in networks {
            // List each container once if the scraper's networks are known. Otherwise list it on
            // every network, because the scraper may reach it on only one.
            if scraper.networks.is_none() {
                listed.clear();
            }
            groups.extend(containers(cluster, network, &mut listed));
        }
    }
    groups
}

/// Returns the scrape target for a member's agent: its own listener, or a path on the relay.
/// Returns `None` if neither is available.
fn agent(cluster: &Cluster, member: &Member, relay: Relay<'_>) -> Option<TargetGroup> {
    let node = member.node.as_ref()?;
    let mut labels = host_labels(cluster, member.id, cluster.is_alive(member.id));
    labels.extend([
        (METRICS_PATH.into(), DEFAULT_PATH.into()),
        (SCHEME.into(), "http".into()),
        meta("role", "agent"),
        meta("version", &node.version),
    ]);

    // An agent that has left the cluster gets no direct target. It can still get a relayed target,
    // which Prometheus shows as down until the node is removed.
    let direct = if member.liveness == Liveness::Left { None } else { node.metrics };
    let relay_address = match relay {
        Relay::Always(address) => Some(address),
        Relay::Fallback(address) if direct.is_none() => Some(address),
        Relay::Fallback(_) | Relay::Never => None,
    };
    let Some(relay_address) = relay_address else {
        return Some(TargetGroup { targets: vec![direct?.to_string()], labels });
    };

    // Put the node's name in the metrics path, so that the path stays valid when the host is
    // replaced. Use its ID if the name is ambiguous.
    let (reference, instance) = match lookup::node(cluster, node.name.as_str()) {
        Ok(_) => (node.name.to_string(), node.name.to_string()),
        Err(_) => (member.id.short(), format!("{}-{}", node.name, member.id.short())),
    };
    labels.insert(METRICS_PATH.into(), format!("{DEFAULT_PATH}/{reference}"));
    // Set `instance`, because it defaults to the address, which all of these targets share.
    labels.insert("instance".into(), instance);
    Some(TargetGroup { targets: vec![relay_address.to_owned()], labels })
}

/// Returns the targets of the labelled containers on `network` that are not yet in `listed`, and
/// adds them to it.
fn containers(
    cluster: &Cluster,
    network: &Network,
    listed: &mut BTreeSet<(NodeId, SandboxId)>,
) -> Vec<TargetGroup> {
    // Find the first service that each endpoint backs, for endpoints that name no service
    // themselves.
    let mut services: BTreeMap<EndpointId, &Label> = BTreeMap::new();
    for service in cluster.services(network.id) {
        for backend in service.backends() {
            services.entry(backend.endpoint.id).or_insert_with(|| service.short_name());
        }
    }

    let mut labelled: Vec<(Placed<'_>, ScrapeSettings)> = cluster
        .endpoints(network.id)
        .filter_map(|placed| Some((placed, ScrapeSettings::read(&placed.endpoint.labels)?)))
        .collect();

    // Skip the containers that were listed for another network. A container is identified by its
    // node and its sandbox.
    let sandbox = |placed: &Placed<'_>| (placed.node, placed.endpoint.sandbox.clone());
    labelled.retain(|(placed, _)| !listed.contains(&sandbox(placed)));
    listed.extend(labelled.iter().map(|(placed, _)| sandbox(placed)));
    labelled.sort_by_key(|(placed, _)| (&placed.endpoint.name, placed.endpoint.id));

    let mut groups = Vec::new();
    for (placed, settings) in labelled {
        let endpoint = placed.endpoint;
        let service = endpoint.service.as_ref().or_else(|| services.get(&endpoint.id).copied());

        let mut labels = container_labels(endpoint);
        labels.extend(host_labels(cluster, placed.node, placed.alive));
        labels.extend([
            meta("role", "container"),
            meta("network", network.name.as_str()),
            meta("container", endpoint.name.as_str()),
            meta("endpoint", &endpoint.id.short()),
        ]);
        labels.extend(service.map(|service| meta("service", service.as_str())));
        labels.extend(endpoint.project().map(|project| meta("project", &project)));
        groups.extend(settings.targets(endpoint, labels));
    }
    groups
}

/// Returns the labels that describe a target's host.
fn host_labels(cluster: &Cluster, id: NodeId, is_alive: bool) -> BTreeMap<String, String> {
    let mut labels = BTreeMap::from([
        meta("host", &cluster.node_name(id)),
        meta("host_state", if is_alive { "alive" } else { "suspect" }),
    ]);
    if let Some(node) = cluster.node(id) {
        labels.extend([meta("host_address", &node.address.ip().to_string())]);
    }
    labels
}

/// Converts a container's public labels to Prometheus meta labels. If two keys map to the same name,
/// the first wins.
fn container_labels(endpoint: &Endpoint) -> BTreeMap<String, String> {
    let mut labels = BTreeMap::new();
    for (key, value) in endpoint.labels.iter().filter(|(key, _)| is_public(key)) {
        let (name, value) = meta(&format!("label_{}", sanitized(key)), value);
        labels.entry(name).or_insert(value);
    }
    labels
}

/// Returns whether discovery serves the label `key`. Any local user can read the targets, and labels
/// may hold secrets such as a proxy's password hashes, so only those for scraping and identity are.
fn is_public(key: &str) -> bool {
    const PREFIXES: [&str; 3] = ["prometheus.io/", "weft.scrape.", "com.hashicorp.nomad."];
    const KEYS: [&str; 7] = [
        "weft.scrape",
        "weft.service",
        "com.docker.compose.project",
        "com.docker.compose.service",
        "com.docker.compose.container-number",
        "com.docker.stack.namespace",
        "com.docker.swarm.service.name",
    ];
    KEYS.contains(&key) || PREFIXES.iter().any(|prefix| key.starts_with(prefix))
}

/// The scrape settings in a container's labels.
#[derive(Clone, Debug, Eq, PartialEq)]
struct ScrapeSettings {
    /// The ports to scrape. Never empty.
    ports: BTreeSet<u16>,
    path: String,
    /// The query string as `__param_*` labels, because Prometheus would escape a `?` in the path.
    parameters: BTreeMap<String, String>,
    scheme: &'static str,
}

impl ScrapeSettings {
    /// Parses the `prometheus.io/*` or `weft.scrape.*` labels. Returns `None` if scraping is not
    /// enabled or a setting is invalid.
    fn read(labels: &Labels) -> Option<Self> {
        let setting = |name| scrape_setting(labels, name);
        let ports = scraped_ports(labels)?;
        let scheme = if setting("scheme") == Some("https") { "https" } else { "http" };

        let path_and_query = setting("path").unwrap_or(DEFAULT_PATH);
        let (path, query) = path_and_query.split_once('?').unwrap_or((path_and_query, ""));
        let path = if path.starts_with('/') { path.to_owned() } else { format!("/{path}") };
        Some(Self { ports, path, parameters: parameters(query), scheme })
    }

    /// Returns a target with `labels` for each scraped port of `endpoint`.
    fn targets(
        self,
        endpoint: &Endpoint,
        mut labels: BTreeMap<String, String>,
    ) -> Vec<TargetGroup> {
        let Some(ip) = endpoint.ips().next() else { return Vec::new() };
        labels.extend(self.parameters);
        labels.insert(METRICS_PATH.into(), self.path);
        labels.insert(SCHEME.into(), self.scheme.into());

        let mut groups = Vec::new();
        for &port in &self.ports {
            let instance = match self.ports.len() {
                1 => endpoint.name.to_string(),
                _ => format!("{}:{port}", endpoint.name),
            };
            let mut labels = labels.clone();
            labels.extend([meta("instance", &instance), meta("port", &port.to_string())]);
            groups
                .push(TargetGroup { targets: vec![SocketAddr::new(ip, port).to_string()], labels });
        }
        groups
    }
}

/// Converts a query string to `__param_*` labels, keeping the first value of each name.
///
/// Names that are not valid label names are skipped, because Prometheus would reject the whole
/// target list.
fn parameters(query: &str) -> BTreeMap<String, String> {
    let mut parameters = BTreeMap::new();
    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        let name = decoded(name);
        if !name.is_empty() && sanitized(&name) == name {
            parameters.entry(format!("__param_{name}")).or_insert_with(|| decoded(value));
        }
    }
    parameters
}

/// Decodes a percent-encoded query component. Invalid escapes are kept unchanged.
fn decoded(text: &str) -> String {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let [first, after @ ..] = rest {
        if let [b'%', high, low, after_escape @ ..] = rest
            && let (Some(high), Some(low)) = (hex(*high), hex(*low))
        {
            bytes.push(high << 4 | low);
            rest = after_escape;
        } else {
            bytes.push(if *first == b'+' { b' ' } else { *first });
            rest = after;
        }
    }
    String::from_utf8_lossy_owned(bytes)
}

fn hex(digit: u8) -> Option<u8> {
    char::from(digit).to_digit(16).and_then(|value| u8::try_from(value).ok())
}

fn meta(name: &str, value: &str) -> (String, String) {
    (format!("__meta_weft_{name}"), value.to_owned())
}

/// Replaces the characters that are invalid in a Prometheus label name with underscores.
fn sanitized(name: &str) -> String {
    name.chars().map(|c| if c.is_ascii_alphanumeric() { c } else { '_' }).collect()
}

const METRICS_PATH: &str = "__metrics_path__";
const SCHEME: &str = "__scheme__";
const DEFAULT_PATH: &str = "/metrics";

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use weft_control::fixture::{Builder, network};
    use weft_gossip::Member;

    use super::*;

    const ON_HOST: Scraper<'_> =
        Scraper { relay: Relay::Fallback("localhost:9480"), networks: None };

    /// Returns the targets for a scraper that uses no relay, and whose networks are unknown.
    fn direct_targets(cluster: &Cluster, selection: Selection) -> Vec<TargetGroup> {
        targets(cluster, selection, &Scraper::default())
    }

    fn labelled(network: &Network, name: &str, pairs: &[(&str, &str)]) -> impl FnOnce(&mut Member) {
        let (id, name) = (network.id, name.to_owned());
        let pairs: Labels =
            pairs.iter().map(|(key, value)| (key.to_string(), value.to_string())).collect();
        move |member| {
            let mut endpoints = member.endpoints.get_mut(&id).unwrap().values_mut();
            Arc::make_mut(endpoints.find(|endpoint| endpoint.name.as_str() == name).unwrap())
                .labels = pairs;
        }
    }

    fn built(liveness: Liveness) -> Cluster {
        let (app, db) = (network(1, "app"), network(2, "db"));
        let web = [
            ("prometheus.io/scrape", "true"),
            ("prometheus.io/port", "9100"),
            ("prometheus.io/path", "stats"),
            ("com.docker.compose.service", "web"),
        ];
        Builder::default()
            .node(1)
            .node(2)
            .change_node(1, |node| node.metrics = "192.0.2.1:9480".parse().ok())
            .change_node(2, |node| node.metrics = "192.0.2.2:9480".parse().ok())
            .network(1, &app)
            .network(1, &db)
            .endpoint(2, &app, "web", "10.1.0.9")
            .endpoint(1, &app, "mute", "10.1.0.8")
            .endpoint(1, &db, "main", "10.2.0.8")
            .change(2, labelled(&app, "web", &web))
            .change(2, |member| {
                let mut endpoints = member.endpoints.get_mut(&app.id).unwrap().values_mut();
                Arc::make_mut(endpoints.next().unwrap()).service = "web".parse().ok();
            })
            .change(1, labelled(&db, "main", &[("weft.scrape", "true")]))
            .change(2, |member| member.liveness = liveness)
            .build()
    }

    #[test]
    fn targets_include_agents_and_labelled_containers() {
        let cluster = built(Liveness::Alive);
        let all = direct_targets(&cluster, Selection::default());
        insta::assert_snapshot!(serde_json::to_string_pretty(&all).unwrap());
        // The order is deterministic.
        assert_eq!(direct_targets(&built(Liveness::Alive), Selection::default()), all);

        let chosen = |network: Option<&str>, role| -> Vec<String> {
            let network = network.map(|name| cluster.find_network(name).unwrap().id);
            let found = direct_targets(&cluster, Selection { network, role });
            found.into_iter().flat_map(|group| group.targets).collect()
        };
        assert_eq!(chosen(Some("db"), None), ["10.2.0.8:80"]);
        assert_eq!(chosen(None, Some(Role::Agent)), ["192.0.2.1:9480", "192.0.2.2:9480"]);
        assert_eq!(chosen(None, Some(Role::Container)), ["10.1.0.9:9100", "10.2.0.8:80"]);
        assert!(chosen(Some("app"), Some(Role::Agent)).is_empty());
    }

    #[test]
    fn agent_without_a_reachable_listener_is_relayed() {
        let cluster = (1..=2).fold(Builder::default(), Builder::node);
        let cluster = cluster.change_node(1, |node| node.metrics = "192.0.2.1:9480".parse().ok());
        let cluster = cluster.build();
        let found = targets(&cluster, Selection::default(), &ON_HOST);
        let shown = found.iter().map(|TargetGroup { targets, labels }| {
            format!("{}{} {:?}", targets[0], labels[METRICS_PATH], labels.get("instance"))
        });
        assert_eq!(
            shown.collect::<Vec<_>>(),
            ["192.0.2.1:9480/metrics None", "localhost:9480/metrics/h2 Some(\"h2\")"]
        );
        assert_eq!(direct_targets(&cluster, Selection::default()), found[..1]);
    }

    #[test]
    fn requested_relay_replaces_the_listeners() {
        let cluster = (1..=2)
            .fold(Builder::default(), Builder::node)
            .change_node(1, |node| node.metrics = "192.0.2.1:9480".parse().ok())
            .change_node(2, |node| node.metrics = "192.0.2.2:9480".parse().ok())
            .build();
        let scraper = Scraper { relay: Relay::Always("localhost:9480"), networks: None };

        let groups = targets(&cluster, Selection::default(), &scraper);
        assert_eq!(groups[0].targets, ["localhost:9480"]);
        assert_eq!(groups[0].labels[METRICS_PATH], "/metrics/h1");
        assert_eq!(groups[1].targets, ["localhost:9480"]);
    }

    #[test]
    fn container_on_two_of_the_scrapers_networks_is_listed_once() {
        let networks = [network(1, "back"), network(2, "front")];
        let mut builder = Builder::default().node(1);
        for (network, address) in networks.iter().zip(["10.1.0.8", "10.2.0.8"]) {
            builder = builder.network(1, network).endpoint(1, network, "web", address);
            builder = builder.change(1, labelled(network, "web", &[("weft.scrape", "true")]));
        }
        let cluster = builder.build();
        let on_both =
            Scraper { networks: Some(networks.map(|network| network.id).into()), ..ON_HOST };
        let containers = Selection { network: None, role: Some(Role::Container) };

        assert_eq!(targets(&cluster, containers, &on_both).len(), 1);
        assert_eq!(targets(&cluster, containers, &ON_HOST).len(), 2);
    }

    #[test]
    fn scraper_gets_the_containers_of_its_networks() {
        let cluster = built(Liveness::Alive);
        let db = cluster.find_network("db").unwrap().id;
        let scraper = Scraper { networks: Some(vec![db]), ..ON_HOST };
        let containers = Selection { network: None, role: Some(Role::Container) };

        let groups = targets(&cluster, containers, &scraper);
        assert_eq!(groups.len(), 1);
        assert_eq!(groups[0].targets, ["10.2.0.8:80"]);
    }

    #[test]
    fn nodes_with_one_name_are_separate_instances() {
        let cluster = (1..=2).fold(Builder::default(), Builder::node);
        let cluster = cluster.change_node(2, |node| node.name = "h1".parse().unwrap()).build();
        let found = targets(&cluster, Selection::default(), &ON_HOST);
        let instances: Vec<_> = found.iter().map(|group| &group.labels["instance"]).collect();
        assert_eq!(instances, ["h1-010101010101", "h1-020202020202"]);
        assert_eq!(found[1].labels[METRICS_PATH], "/metrics/020202020202");
    }

    #[test]
    fn stopped_agent_stays_a_target() {
        let agents = Selection { network: None, role: Some(Role::Agent) };
        let found = targets(&built(Liveness::Left), agents, &ON_HOST);
        assert_eq!(found[1].labels["instance"], "h2");
    }

    #[test]
    fn suspect_node_keeps_targets_until_it_leaves() {
        let found = |liveness| {
            let found = direct_targets(&built(liveness), Selection::default()).into_iter();
            let state = |group: &TargetGroup| group.labels["__meta_weft_host_state"].clone();
            found.map(|group| format!("{} {}", group.targets[0], state(&group))).collect::<Vec<_>>()
        };
        let own = ["192.0.2.1:9480 alive", "10.2.0.8:80 alive"];
        let silent = ["192.0.2.2:9480 suspect", "10.1.0.9:9100 suspect"];
        assert_eq!(found(Liveness::Suspect), [own[0], silent[0], silent[1], own[1]]);
        assert_eq!(found(Liveness::Left), own);
    }

    #[test]
    fn each_port_is_a_separate_target() {
        let app = network(1, "app");
        let labels =
            [("weft.scrape", "true"), ("weft.scrape.port", "9100, 9200"), ("prometheus.io/ü", "x")];
        let cluster = Builder::default()
            .node(1)
            .network(1, &app)
            .endpoint(1, &app, "web", "10.1.0.8")
            .change(1, labelled(&app, "web", &labels))
            .build();
        let found = direct_targets(&cluster, Selection::default()).into_iter();
        let shown = found.map(|group| {
            assert_eq!(group.labels["__meta_weft_label_prometheus_io__"], "x");
            format!("{} {}", group.targets[0], group.labels["__meta_weft_instance"])
        });
        assert_eq!(shown.collect::<Vec<_>>(), ["10.1.0.8:9100 web:9100", "10.1.0.8:9200 web:9200"]);
    }

    #[test]
    fn only_labels_for_scraping_and_identity_are_served() {
        let app = network(1, "app");
        let labels = [
            ("prometheus.io/scrape", "true"),
            ("com.docker.compose.project", "shop"),
            ("com.docker.compose.project.working_dir", "/srv/secret"),
            ("traefik.http.middlewares.auth.basicauth.users", "admin:secret"),
            ("weft.check-header", "authorization:secret"),
        ];
        let cluster = Builder::default()
            .node(1)
            .network(1, &app)
            .endpoint(1, &app, "web", "10.1.0.8")
            .change(1, labelled(&app, "web", &labels))
            .build();

        let groups = direct_targets(&cluster, Selection::default());
        let names = groups[0].labels.keys();
        let served: Vec<_> =
            names.filter_map(|name| name.strip_prefix("__meta_weft_label_")).collect();
        assert_eq!(served, ["com_docker_compose_project", "prometheus_io_scrape"]);
    }

    #[test]
    fn query_string_becomes_param_labels() {
        let labels = |path: &str| {
            let pairs = [("weft.scrape", "true"), ("weft.scrape.path", path)];
            let pairs = pairs.map(|(key, value)| (key.to_owned(), value.to_owned()));
            let ScrapeSettings { path, parameters, .. } =
                ScrapeSettings::read(&pairs.into()).unwrap();
            let all = parameters.into_iter().map(|(name, value)| format!(" {name}={value:?}"));
            path + &all.collect::<String>()
        };
        assert_eq!(
            labels("/v1/sys/metrics?format=prometheus"),
            "/v1/sys/metrics __param_format=\"prometheus\""
        );
        assert_eq!(
            labels("a?x=1%2f2+3&x=4&flag&y=%"),
            "/a __param_flag=\"\" __param_x=\"1/2 3\" __param_y=\"%\""
        );
        // Prometheus 2 rejects the whole target list if one label name is invalid.
        assert_eq!(labels("/m?match[]=up"), "/m");
    }

    #[test]
    fn settings_apply_defaults_and_reject_invalid_values() {
        let read = |pairs: &[(&str, &str)]| {
            let settings = ScrapeSettings::read(
                &pairs.iter().map(|(key, value)| (key.to_string(), value.to_string())).collect(),
            );
            settings.map(|settings| {
                let ports: Vec<_> = settings.ports.iter().map(ToString::to_string).collect();
                format!("{}://:{}{}", settings.scheme, ports.join(","), settings.path)
            })
        };
        let asked = ("prometheus.io/scrape", "true");
        for (pairs, expected) in [
            (vec![asked], Some("http://:80/metrics")),
            (vec![asked, ("prometheus.io/scheme", "https")], Some("https://:443/metrics")),
            (vec![asked, ("weft.scrape.port", "81")], Some("http://:81/metrics")),
            (vec![("weft.scrape.scrape", "true")], Some("http://:80/metrics")),
            (vec![("prometheus.io/scrape", "yes")], None),
            (vec![("prometheus.io/scrape", "false"), ("weft.scrape", "true")], None),
            (vec![asked, ("prometheus.io/port", "81,82")], Some("http://:81,82/metrics")),
            (vec![asked, ("prometheus.io/port", "81,")], None),
            (vec![asked, ("prometheus.io/port", "0")], None),
            (vec![asked, ("prometheus.io/port", "http")], None),
            (vec![asked, ("prometheus.io/scheme", "ftp")], None),
            (vec![("prometheus.io/port", "80")], None),
        ] {
            assert_eq!(read(&pairs).as_deref(), expected, "{pairs:?}");
        }
    }
}
