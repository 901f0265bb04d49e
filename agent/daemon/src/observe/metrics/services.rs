//! Service metrics: backend states, traffic, and the state of the load-balancing rules.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{Mutex, PoisonError},
};

use weft_control::cluster::Cluster;
use weft_desired::{Counters, Frontend, NetworkServicesStatus, ServicesStatus};
use weft_model::{CollectTree as _, Label, NetworkId, QualifiedName};
use weft_vxlan::DataPlane;

use super::{NO_LABELS, Writer};
use crate::observe::exits::Crash;

/// A network and a service name. The published ports of containers without a service share the
/// empty name.
type Key = (NetworkId, String);

/// The `network` and `service` labels for a [`Key`].
type KeyLabels = [(&'static str, String); 2];

/// The only label of a metric that has one series for each network.
type NetworkLabels = [(&'static str, String); 1];

/// A point-in-time sample of the service metrics.
#[derive(Debug)]
pub(super) struct Reading {
    /// The number of backends in each state, by service.
    backends: BTreeMap<Key, BTreeMap<&'static str, usize>>,
    /// The number of ready backends, by short service name and project.
    projects: BTreeMap<(Key, String), usize>,
    /// The number of backends that cannot serve, by service and reason.
    unready: BTreeMap<(Key, &'static str), usize>,
    /// The traffic that this host has load-balanced, by service.
    traffic: BTreeMap<Key, Counters>,
    status: ServicesStatus,
}

/// Per-service traffic totals since the agent started. They persist when frontends are removed.
#[derive(Debug, Default)]
pub(super) struct Traffic {
    /// The counters of each frontend at the previous scrape.
    last: BTreeMap<(NetworkId, Frontend), Counters>,
    sums: BTreeMap<Key, Counters>,
}

impl Traffic {
    /// Adds the increase of each frontend's counters to its service's totals.
    fn count(&mut self, now: BTreeMap<(NetworkId, Frontend), (Key, Counters)>) {
        let mut last = std::mem::take(&mut self.last);
        for (frontend, (key, counters)) in now {
            let previous = last.remove(&frontend).unwrap_or_default();
            // A counter that decreased belongs to a recreated frontend, which started from zero.
            let was_recreated = counters.connections < previous.connections
                || counters.requests.packets < previous.requests.packets
                || counters.answers.packets < previous.answers.packets;
            let baseline = if was_recreated { Counters::default() } else { previous };

            let sum = self.sums.entry(key).or_default();
            sum.connections += counters.connections - baseline.connections;
            for (total, current, start) in [
                (&mut sum.requests, counters.requests, baseline.requests),
                (&mut sum.answers, counters.answers, baseline.answers),
            ] {
                total.packets += current.packets - start.packets;
                total.bytes += current.bytes.saturating_sub(start.bytes);
            }
            self.last.insert(frontend, counters);
        }
    }

    /// Returns the totals, after discarding those of services that `is_known` rejects.
    fn of(&mut self, is_known: impl Fn(&Key) -> bool) -> BTreeMap<Key, Counters> {
        self.sums.retain(|key, _| is_known(key));
        self.sums.clone()
    }
}

impl Reading {
    /// Counts the backends, and adds the kernel's counters to the running totals in `traffic`.
    pub(super) async fn take(
        cluster: &Cluster,
        plane: &DataPlane,
        traffic: &Mutex<Traffic>,
    ) -> Self {
        let status = plane.status().borrow().services.clone();
        let mut counted = BTreeMap::new();
        for (id, network) in &status.networks {
            let Some(applied) = network.applied.as_ref() else { continue };
            // Skip a network whose counters cannot be read, as happens just after its removal.
            let Ok(counters) = plane.counters(*id).await else { continue };
            for (frontend, counters) in counters {
                let Some(pool) = applied.frontends.get(&frontend) else { continue };
                counted.insert((*id, frontend), (key(cluster, *id, &pool.service), counters));
            }
        }

        let backends = backends(cluster);
        // Keep the totals of existing services. An empty name stands for traffic that belongs to no
        // service, whose total lasts as long as its network.
        let is_known = |key: &Key| {
            let (network, service) = key;
            backends.contains_key(key)
                || (service.is_empty() && cluster.network(*network).is_some())
        };
        let mut traffic = traffic.lock().unwrap_or_else(PoisonError::into_inner);
        traffic.count(counted);
        let traffic = traffic.of(is_known);

        Self {
            backends,
            projects: ready_by_project(cluster),
            unready: unready(cluster),
            traffic,
            status,
        }
    }

    /// Reports zero ready backends for each project's service whose last container has crashed. That
    /// container has no endpoint, so the series would otherwise disappear.
    pub(super) fn add_crashed(&mut self, crashes: &[Crash]) {
        for Crash { group, endpoint, .. } in crashes {
            if group.project.is_some()
                && let Some(name) = QualifiedName::within(&group.service, endpoint)
            {
                let service = (group.network, group.service.to_string());
                self.projects.entry((service, name.project())).or_default();
            }
        }
    }

    /// Writes all service metrics. `label` returns a network's metric label, or `None` if the
    /// network has been removed.
    pub(super) fn encode(
        &self,
        out: &mut Writer<'_, '_>,
        label: impl Fn(NetworkId) -> Option<(&'static str, String)> + Copy,
    ) -> fmt::Result {
        let labels_of =
            |(network, service): &Key| Some([label(*network)?, ("service", service.clone())]);

        self.encode_backends(out, labels_of)?;
        self.encode_traffic(out, labels_of)?;
        self.encode_rules(out, label)?;
        self.encode_published_ports(out)
    }

    /// Writes the numbers of backends by state, by project, and by the reason for not serving.
    fn encode_backends(
        &self,
        out: &mut Writer<'_, '_>,
        labels_of: impl Fn(&Key) -> Option<KeyLabels>,
    ) -> fmt::Result {
        let backends =
            self.backends.iter().filter_map(|(key, states)| Some((labels_of(key)?, states)));
        let backends = backends.flat_map(|([network, service], states)| {
            states.iter().map(move |(state, n)| {
                ([network.clone(), service.clone(), ("state", (*state).to_owned())], *n)
            })
        });
        out.gauges(
            "service_backends",
            "Service backends in the whole cluster, by state",
            backends,
        )?;

        let projects = self.projects.iter().filter_map(|((key, project), n)| {
            let [network, service] = labels_of(key)?;
            Some(([network, service, ("project", project.clone())], *n))
        });
        let help = "Ready backends in the whole cluster of each project's service";
        out.gauges("project_ready_backends", help, projects)?;

        let unready = self.unready.iter().filter_map(|((key, reason), n)| {
            let [network, service] = labels_of(key)?;
            Some(([network, service, ("reason", (*reason).to_owned())], *n))
        });
        let help = "Service backends in the whole cluster that cannot serve, by reason";
        out.gauges("service_unready_backends", help, unready)
    }

    /// Writes the connections and bytes that this host has load-balanced.
    fn encode_traffic(
        &self,
        out: &mut Writer<'_, '_>,
        labels_of: impl Fn(&Key) -> Option<KeyLabels>,
    ) -> fmt::Result {
        let traffic: Vec<_> =
            self.traffic.iter().filter_map(|(key, n)| Some((labels_of(key)?, n))).collect();
        let connections = traffic.iter().map(|(labels, n)| (labels.clone(), n.connections));
        let help = "New connections to a service that this host load-balanced";
        out.counters("service_connections", help, connections)?;

        let bytes = traffic.iter().flat_map(|([network, service], n)| {
            [("request", n.requests.bytes), ("answer", n.answers.bytes)].map(|(direction, n)| {
                ([network.clone(), service.clone(), ("direction", direction.to_owned())], n)
            })
        });
        out.counters(
            "service_bytes",
            "Bytes of service traffic that this host load-balanced",
            bytes,
        )
    }

    /// Writes the metrics of each network's load-balancing rules. The repairs and failures of the
    /// host's rules for published ports are added as series with an empty `network` label.
    fn encode_rules(
        &self,
        out: &mut Writer<'_, '_>,
        label: impl Fn(NetworkId) -> Option<(&'static str, String)> + Copy,
    ) -> fmt::Result {
        let mut networks = Vec::new();
        for (id, status) in &self.status.networks {
            if let Some(label) = label(*id) {
                networks.push(([label], status));
            }
        }
        let host = &self.status.host;
        let host_labels = [("network", String::new())];

        let help = "Updates applied to the load-balancing rules";
        out.counters("service_changes", help, per_network(&networks, |status| status.changes))?;

        let help =
            "Repairs of load-balancing or published port rules that were changed outside weft";
        let repairs = per_network(&networks, |status| status.repairs);
        out.counters(
            "service_repairs",
            help,
            repairs.chain([(host_labels.clone(), host.repairs)]),
        )?;

        let help = "Failed attempts to apply load-balancing or published port rules";
        let failures = per_network(&networks, |status| status.failures);
        out.counters("service_failures", help, failures.chain([(host_labels, host.failures)]))?;

        let help = "UDP conntrack entries deleted because their backend was removed";
        let forgotten = per_network(&networks, |status| status.forgotten);
        out.counters("service_forgotten_flows", help, forgotten)?;

        let help = "Time taken to apply the last service change to the kernel";
        let lag = networks
            .iter()
            .filter_map(|(labels, status)| Some((labels.clone(), status.lag?.as_secs_f64())));
        out.float_gauges("service_lag_seconds", help, lag)
    }

    /// Writes the number of this host's published ports, and whether their rules are applied.
    fn encode_published_ports(&self, out: &mut Writer<'_, '_>) -> fmt::Result {
        let host = &self.status.host;
        let ports = [("open", host.open.len()), ("taken", host.taken.len())];
        let ports = ports.map(|(state, n)| ([("state", state.to_owned())], n));
        out.gauges(
            "published_ports",
            "Published ports on this host, by state (open, or taken by another process)",
            ports,
        )?;
        let applied = i64::from(host.error.is_none());
        out.gauges(
            "published_in_force",
            "Whether this host's published port rules are applied (1) or failed (0)",
            [(NO_LABELS, applied)],
        )
    }
}

/// Returns one series for each of the `networks`, with the value that `counter` selects.
fn per_network(
    networks: &[(NetworkLabels, &NetworkServicesStatus)],
    counter: fn(&NetworkServicesStatus) -> u64,
) -> impl Iterator<Item = (NetworkLabels, u64)> {
    networks.iter().map(move |(labels, status)| (labels.clone(), counter(status)))
}

/// Counts each service's backends by state. States without a backend get a count of zero, so that
/// their series do not disappear.
fn backends(cluster: &Cluster) -> BTreeMap<Key, BTreeMap<&'static str, usize>> {
    let mut counts = BTreeMap::new();
    for network in cluster.networks() {
        for service in cluster.services(network.id) {
            let mut states: BTreeMap<_, _> =
                STATES.into_iter().map(|state| (state, 0)).collect_tree();
            for backend in service.backends() {
                *states.entry(service.readiness(&backend).state()).or_default() += 1;
            }
            counts.insert((network.id, service.name.as_service()), states);
        }
    }
    counts
}

/// Counts the ready backends of each project's service.
///
/// A container can back both its project's own service and a service of the same name that spans
/// all projects. It is counted once, with its readiness in the project's service.
fn ready_by_project(cluster: &Cluster) -> BTreeMap<(Key, String), usize> {
    let mut counts = BTreeMap::new();
    for service in cluster.networks().flat_map(|network| cluster.services(network.id)) {
        let name = service.short_name();
        for backend in service.backends() {
            let Some(qualified) = QualifiedName::within(name, backend.endpoint) else { continue };
            if cluster
                .service_for(backend.endpoint, name)
                .is_some_and(|owner| owner.name == service.name)
            {
                let key = ((service.network, name.to_string()), qualified.project());
                let is_ready = service.readiness(&backend).state() == "ready";
                *counts.entry(key).or_default() += usize::from(is_ready);
            }
        }
    }
    counts
}

/// Counts the backends that cannot serve, by service and reason.
fn unready(cluster: &Cluster) -> BTreeMap<(Key, &'static str), usize> {
    let mut counts = BTreeMap::new();
    for service in cluster.networks().flat_map(|network| cluster.services(network.id)) {
        for reason in service.backends().filter_map(|backend| service.readiness(&backend).reason())
        {
            *counts.entry(((service.network, service.name.as_service()), reason)).or_default() += 1;
        }
    }
    counts
}

const STATES: [&str; 6] = ["ready", "standby", "starting", "unhealthy", "draining", "unreachable"];

/// Returns the metric key of a backend pool. A pool for a single container's port gets the empty
/// name, because container names must not become labels.
fn key(cluster: &Cluster, network: NetworkId, name: &Label) -> Key {
    let known = cluster.service(network, name).map(|service| service.name.as_service());
    (network, known.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use weft_control::fixture::{Builder, network};
    use weft_model::Protocol;

    #[test]
    fn totals_survive_frontend_removal() {
        let app = network(1, "app").id;
        let mut traffic = Traffic::default();
        let mut connections = |counted: &[(u16, u64)]| {
            let frontend = |port| {
                let (ip, protocol) = ([10, 1, 0, 200].into(), Protocol::Tcp);
                Frontend { ip, protocol, port: Some(port) }
            };
            let now = counted.iter().map(|&(port, connections)| {
                let counters = Counters { connections, ..Counters::default() };
                ((app, frontend(port)), ((app, "web".to_owned()), counters))
            });
            traffic.count(now.collect());
            traffic.of(|_| true)[&(app, "web".to_owned())].connections
        };
        assert_eq!(connections(&[(80, 5)]), 5);
        assert_eq!(connections(&[(80, 6), (81, 2)]), 8);
        assert_eq!(connections(&[(81, 3)]), 9);
        // The frontend on port 80 is recreated, and its counters restart from zero.
        assert_eq!(connections(&[(80, 1), (81, 3)]), 10);
        assert_eq!(connections(&[(80, 0), (81, 1)]), 11);
        assert_eq!(connections(&[]), 11);
    }

    #[test]
    fn all_backend_states_have_series() {
        let app = network(1, "app");
        let cluster = Builder::default()
            .node(1)
            .network(1, &app)
            .endpoint(1, &app, "one", "10.1.0.8")
            .change(1, |member| {
                let mut endpoints = member.endpoints.get_mut(&app.id).unwrap().values_mut();
                Arc::make_mut(endpoints.next().unwrap()).service = "web".parse().ok();
            })
            .build();
        let all = backends(&cluster);
        assert_eq!(all.len(), 1);
        let states = &all[&(app.id, "web".to_owned())];
        assert_eq!(states.len(), STATES.len());
        assert_eq!((states["ready"], states["unhealthy"]), (1, 0));
        let name = |text: &str| key(&cluster, app.id, &text.parse().unwrap()).1;
        assert_eq!((name("web").as_str(), name("one").as_str()), ("web", ""));
    }
}
