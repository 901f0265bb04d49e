//! Compares what the cluster uses with what an earlier release understands.
//!
//! The input comes from API routes that every release since 0.3.0 has, because the local agent may be
//! older than this command.

mod effects;
pub(super) mod hosts;
mod selectors;
mod policies;
mod services;

use std::{collections::BTreeMap, fmt};

use serde::Serialize;
use weft_api::types::{
    EndpointStatus, NetworkDetails, NetworkStatus, NodeStatus, PolicyStatus, ServiceDetails,
    ServiceMode,
};
use weft_model::{
    DeclaredServices, Endpoint, Label, NetworkId, PortRange, QualifiedName, shell::ShellCommand,
};

/// The major and minor number of a version.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) struct Release(u32, u32);

const V0_4: Release = Release(0, 4);
const V0_5: Release = Release(0, 5);
pub(super) const V0_6: Release = Release(0, 6);
pub(super) const V0_7: Release = Release(0, 7);
const V0_8: Release = Release(0, 8);

impl Release {
    pub(super) fn of(version: &str) -> Option<Self> {
        let mut numbers = version.split('.').map(str::parse);
        Some(Self(numbers.next()?.ok()?, numbers.next()?.ok()?))
    }
}

/// A network's declarations and containers.
#[derive(Debug)]
pub(super) struct NetworkUse {
    name: Label,
    /// The host of a local network, or `None` for a network that spans the cluster.
    host: Option<Label>,
    label_ports: Vec<PortRange>,
    metrics: bool,
    endpoints: Vec<Endpoint>,
    services: Vec<ServiceDetails>,
    policies: Vec<PolicyStatus>,
}

impl NetworkUse {
    /// Pairs each network with its services and policies. All three lists come from the agent on
    /// `host`.
    pub(super) fn group(
        networks: Vec<NetworkDetails>,
        services: &[ServiceDetails],
        policies: &[PolicyStatus],
        host: &Label,
    ) -> Vec<Self> {
        let mut grouped = Vec::new();
        for NetworkDetails { status, metrics } in networks {
            let NetworkStatus { network, settings, endpoints, .. } = status;
            let services = services.iter().filter(|service| service.network_id == network.id);
            let policies = policies.iter().filter(|policy| policy.network_id == network.id);
            grouped.push(Self {
                host: network.driver.is_local().then(|| host.clone()),
                label_ports: settings.label_ports,
                metrics,
                endpoints: endpoints.into_iter().map(identity).collect(),
                services: services.cloned().collect(),
                policies: policies.cloned().collect(),
                name: network.name,
            });
        }
        grouped
    }

    fn declared(&self) -> impl Iterator<Item = &ServiceDetails> {
        self.services.iter().filter(|service| service.mode != ServiceMode::Implied)
    }
}

impl DeclaredServices for NetworkUse {
    fn is_declared(&self, _: NetworkId, name: &Label) -> bool {
        self.declared().any(|service| service.name == *name)
    }
}

/// The rollback of one network.
#[derive(Clone, Copy, Debug)]
pub(super) struct Rollback<'a> {
    pub(super) from: Release,
    pub(super) to: Release,
    pub(super) nodes: &'a [NodeStatus],
    pub(super) network: &'a NetworkUse,
    /// All networks. They compete for host ports, so a port that `network` loses may go to another.
    pub(super) networks: &'a [NetworkUse],
}

impl Rollback<'_> {
    /// Returns the rollback's effects on this network. The network's name is appended to each
    /// affected object, as in "service web of network shop".
    pub(super) fn impacts(&self) -> Vec<Impact> {
        let mut impacts = effects::of(self);
        let host = self.network.host.as_ref().map(|host| format!(" on {host}")).unwrap_or_default();
        for impact in &mut impacts {
            impact.object = format!("{} of network {}{host}", impact.object, self.network.name);
        }
        impacts
    }

    /// Returns whether the rollback loses the features that `release` added.
    fn undoes(&self, release: Release) -> bool {
        self.to < release && release <= self.from
    }

    /// Returns the record that the earlier release writes when the container restarts.
    fn restarted(&self, endpoint: &Endpoint) -> Endpoint {
        let mut restarted = endpoint.clone();
        if self.undoes(V0_4) && endpoint.has_compose_service_from_plugin() {
            restarted.service = None;
        }
        restarted
    }
}

/// The declared services as the earlier release sees them.
impl DeclaredServices for Rollback<'_> {
    fn is_declared(&self, network: NetworkId, name: &Label) -> bool {
        // Release 0.3.0 does not understand a service that is declared as `SERVICE.PROJECT`.
        let is_unreadable = self.undoes(V0_4) && QualifiedName::of_record(name).is_some();
        !is_unreadable && self.network.is_declared(network, name)
    }
}

/// An object that the earlier release treats differently.
#[derive(Debug, Serialize)]
pub(super) struct Impact {
    pub(super) object: String,
    /// Whether access widens. Otherwise something stops working.
    pub(super) opens: bool,
    problem: String,
    remedy: String,
    /// The commands of the remedy, to run before the rollback.
    commands: Vec<String>,
    /// The names under which agents would report the object as a service that is down.
    #[serde(skip)]
    pub(super) service_names: Vec<String>,
}

impl Impact {
    fn stops(object: String, problem: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self {
            object,
            opens: false,
            problem: problem.into(),
            remedy: remedy.into(),
            commands: Vec::new(),
            service_names: Vec::new(),
        }
    }

    fn opens(object: String, problem: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { opens: true, ..Self::stops(object, problem, remedy) }
    }

    fn with(mut self, commands: impl IntoIterator<Item = ShellCommand>) -> Self {
        self.commands.extend(commands.into_iter().map(|command| command.to_string()));
        self
    }
}

impl fmt::Display for Impact {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let colon = if self.commands.is_empty() { "" } else { ":" };
        writeln!(f, "! {}: {}\n  → {}{colon}", self.object, self.problem, self.remedy)?;
        self.commands.iter().try_for_each(|command| writeln!(f, "    {command}"))
    }
}

/// Converts `status` to an endpoint record for matching selectors and services. Fields that the
/// matching does not read are left empty.
fn identity(status: EndpointStatus) -> Endpoint {
    Endpoint {
        id: status.id,
        network: status.network_id,
        name: status.name,
        aliases: status.aliases,
        mac: status.mac,
        service: status.service,
        labels: status.labels,
        addresses: Vec::new(),
        sandbox: String::new(),
        seq: 0,
        default_route: false,
        floating: BTreeMap::new(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};
    use weft_control::fixture::{endpoint, network};

    use super::*;

    #[test]
    fn release_0_6_0_serves_no_metrics_to_a_network() {
        let network = &NetworkUse {
            name: "monitornet".parse().unwrap(),
            host: None,
            label_ports: Vec::new(),
            metrics: true,
            endpoints: Vec::new(),
            services: Vec::new(),
            policies: Vec::new(),
        };

        let impacts =
            Rollback { from: V0_7, to: V0_6, nodes: &[], network, networks: &[] }.impacts();
        let [impact] = &impacts[..] else { panic!("{impacts:?}") };
        assert!(!impact.opens);
        assert_eq!(impact.commands, ["weft network update monitornet --no-metrics"]);
    }

    #[test]
    fn release_0_7_0_elects_a_second_writer_beside_a_stopped_agent() {
        let id = "0a".repeat(16);
        let node = json!({
            "id": id, "name": "h2", "state": "alive", "this": false, "address": "192.0.2.2:6790",
            "vtep": "192.0.2.2", "version": "0.8.0", "underlay_mtu": 1500, "endpoints": 1,
        });
        let nodes = &[from_value(node).unwrap()];
        let problems = |states: [&str; 2], to| {
            let backends = states.map(|state| {
                json!({"id": id, "name": "db", "node": "h2", "node_id": id, "addresses": [],
                    "state": state, "weight": 0})
            });
            let service = json!({
                "name": "db", "network": "app", "network_id": id, "mode": "dnsrr", "vips": [],
                "ports": [], "spread": "hash", "published": [], "backends": backends, "revision": 1,
            });
            let network = &NetworkUse {
                name: "app".parse().unwrap(),
                host: None,
                label_ports: Vec::new(),
                metrics: false,
                endpoints: Vec::new(),
                services: vec![from_value(service).unwrap()],
                policies: Vec::new(),
            };
            let impacts = Rollback { from: V0_8, to, nodes, network, networks: &[] }.impacts();
            String::from_iter(impacts.into_iter().map(|impact| impact.problem))
        };

        assert!(problems(["unreachable", "standby"], V0_7).contains("two active backends"));
        assert_eq!(problems(["unreachable", "ready"], V0_7), "");
        assert!(!problems(["unreachable", "standby"], V0_6).contains("two active backends"));
    }

    #[test]
    fn release_0_4_0_misreads_project_names_and_dismissals() {
        let shop = network(1, "shop");
        let container = |(project, service): (&str, &str)| Endpoint {
            service: service.parse().ok(),
            labels: [("com.docker.compose.project".into(), project.into())].into(),
            ..endpoint(&shop, &format!("{project}-{service}"), "10.1.0.8")
        };
        let policy = |action| {
            let status = json!({
                "name": action, "network": "shop", "network_id": shop.id, "refused": 0,
                "action": action, "resolve": ["example.org"],
            });
            from_value(status).unwrap()
        };
        let network = &NetworkUse {
            name: shop.name.clone(),
            host: None,
            label_ports: Vec::new(),
            metrics: false,
            endpoints: [("shop", "db"), ("shop", "web"), ("staging", "db")].map(container).into(),
            services: Vec::new(),
            policies: ["allow", "deny"].map(policy).into(),
        };
        let plan = |to| {
            let all = Rollback { from: V0_6, to, nodes: &[], network, networks: &[] }.impacts();
            all.iter().map(ToString::to_string).collect::<String>()
        };
        assert_eq!(plan(V0_5), "");
        insta::assert_snapshot!(plan(V0_4), @r"
        ! name db.shop of network shop: it could lead to the db of another project than shop
          → make its clients use db.shop.shop
        ! policy deny of network shop: `weft apply` would reject an export that has this deny with --resolve
          → remove it, which leaves its names refused:
            weft policy rm shop deny
        ");
    }
}
