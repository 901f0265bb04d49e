//! The status of services and published ports.

mod part;

use std::{collections::BTreeMap, net::IpAddr, sync::Arc};

use weft_api::types::{
    BackendStatus, PublicationStatus, PublishedPort, ServiceMode, ServiceStatus, TableStatus,
};
use weft_control::{
    Snapshot,
    cluster::{Backend, Reach, Readiness, ServiceView, lookup::Reference},
    projection::{host_ports, is_local_only, places, source_in_force, weight},
    refusal::Refusal,
    request::ServiceKey,
    state::LocalEndpoint,
};
use weft_desired::{HostPort, HostPublish, ServicesStatus};
use weft_model::{CollectTree as _, Label, Network, PortRange, Publication, QualifiedName};

use self::part::Part;
use super::{Report, find};
use crate::observe::{
    causes::{AGENT_STOPPED, PortHolder, explain},
    label,
};

impl Report {
    /// Returns the services of all networks, sorted by network and name. With `by_project`, each
    /// project that shares a name has its own entry.
    pub(crate) fn services(&self, by_project: bool) -> Vec<ServiceStatus> {
        let snapshot = self.snapshot();
        let balance = self.plane.status().borrow().services.clone();
        let mut networks: Vec<&Arc<Network>> = snapshot.cluster.networks().collect();
        networks.sort_by(|a, b| (&a.name, a.id).cmp(&(&b.name, b.id)));

        let reading = Reading { snapshot: &snapshot, balance: &balance };
        let of_network = |network| {
            let parts = Part::all(&reading.snapshot.cluster, network, by_project);
            parts.into_iter().map(|part| reading.service(&part))
        };
        networks.into_iter().flat_map(|network| of_network(network.id)).collect()
    }

    /// Returns a service like [`service`](Self::service), adding each backend's current connection
    /// count.
    pub async fn service_with_connections(
        &self,
        name: &Label,
        network: Option<&str>,
    ) -> Result<ServiceStatus, Refusal> {
        let mut service = self.service(name, network)?;

        // The counts stay unknown if this host has no frontends for the network, or conntrack
        // cannot be read.
        let Ok(connections) = self.plane.connections(service.network_id).await else {
            return Ok(service);
        };
        let status = self.plane.status().borrow().services.clone();
        let applied = status.networks.get(&service.network_id);
        let Some(applied) = applied.and_then(|status| status.applied.clone()) else {
            return Ok(service);
        };

        // The kernel has one backend pool for an undeclared service, which all projects share. So
        // look the pool up under the service's name without its project.
        let qualified = if service.mode == ServiceMode::Implied {
            QualifiedName::of_record(name)
        } else {
            None
        };
        let pool_name = qualified.as_ref().map_or(name, |qualified| &qualified.service);
        let frontends = connections.iter().filter(|(frontend, _)| {
            applied.frontends.get(frontend).is_some_and(|pool| pool.service == *pool_name)
        });
        let mut counts: BTreeMap<IpAddr, u64> = BTreeMap::new();
        for (backend, count) in frontends.flat_map(|(_, backends)| backends) {
            *counts.entry(backend.ip()).or_default() += count;
        }

        for backend in &mut service.backends {
            let of_backend = backend.addresses.iter().filter_map(|ip| counts.get(ip));
            backend.connections = Some(of_backend.sum());
        }
        Ok(service)
    }

    /// Returns the service `name`. Without `network`, the name must be unique across networks.
    pub fn service(&self, name: &Label, network: Option<&str>) -> Result<ServiceStatus, Refusal> {
        let snapshot = self.snapshot();
        let cluster = &snapshot.cluster;
        let networks: Vec<_> = match network {
            Some(text) => vec![find(cluster, text)?],
            None => cluster.networks().collect(),
        };
        let mut parts = Vec::new();
        for network in networks {
            let stored = cluster.stored_service(network.id, name)?;
            parts.extend(Part::find(cluster, network.id, stored.unwrap_or(name)));
        }

        // A project's containers are often on several networks. If the service is declared for that
        // project, skip the networks on which it is not declared.
        if parts.iter().any(|part| part.whole.scope().is_some()) {
            parts.retain(|part| part.definition().is_some());
        }

        let name = name.as_service();
        let balance = self.plane.status().borrow().services.clone();
        let reading = Reading { snapshot: &snapshot, balance: &balance };
        match parts.as_slice() {
            [service] => Ok(reading.service(service)),
            [] => Err(Refusal::missing(format!(
                "service {name} not found{}; run `weft service ls` to list services",
                network.map_or_default(|network| format!(" on network {network}"))
            ))),
            several => {
                let names = several.iter().filter_map(|part| cluster.network(part.whole.network));
                let names: Vec<_> = names.map(|network| network.name.to_string()).collect();
                Err(Refusal::conflict(
                    "network",
                    format!(
                        "service {name} exists on several networks ({}); select one with --network",
                        names.join(", ")
                    ),
                ))
            }
        }
    }

    /// Returns the reconciliation status of the load-balancing and published port rules.
    pub(super) fn service_tables(&self) -> Vec<TableStatus> {
        let status = self.plane.status().borrow().services.clone();
        let cluster = &self.snapshot().cluster;
        let networks = status.networks.iter().map(|(id, status)| TableStatus {
            table: "services".into(),
            network: cluster.network(*id).map(|network| network.name.clone()),
            operations: status.changes,
            drift_repaired: status.repairs,
            lag_ms: status.lag.map_or(0.0, |lag| lag.as_secs_f64() * 1e3),
            error: status.error.clone(),
        });

        let host = &status.host;
        let published = TableStatus {
            table: "publish".into(),
            network: None,
            operations: u64::try_from(host.open.len()).unwrap_or(u64::MAX),
            drift_repaired: host.repairs,
            lag_ms: 0.0,
            error: host.error.clone(),
        };
        let is_used = host.applied.as_ref().is_some_and(|ports| **ports != HostPublish::default());
        networks.chain(is_used.then_some(published)).collect()
    }

    /// Returns the status of the service that `key` identifies.
    pub fn service_of(&self, key: &ServiceKey) -> Result<ServiceStatus, Refusal> {
        self.service(&key.name, Some(&key.network.to_string()))
    }

    /// Returns the host ports that are forwarded to the local endpoints matching `endpoint`,
    /// including the published ports of services that those endpoints back.
    pub fn ports(&self, endpoint: &str) -> Result<Vec<PublishedPort>, Refusal> {
        let snapshot = self.snapshot();
        let wanted = Reference::new(endpoint);
        let here = snapshot.state.endpoints.by_id.values();
        let here: Vec<_> =
            here.filter(|local| wanted.matches(&local.endpoint.name, local.endpoint.id)).collect();
        if here.is_empty() {
            return Err(Refusal::missing(format!(
                "endpoint {endpoint} not found on this host; run `weft ps` to list endpoints"
            )));
        }

        let taken = self.plane.status().borrow().services.host.taken.clone();
        let mut ports = Vec::new();
        for local in here {
            // Omit ports that forward nothing: those of an address family that the network lacks,
            // and those that another process is using.
            let Some(network) = snapshot.cluster.network(local.endpoint.network) else { continue };
            for port in configured_ports(&snapshot, local) {
                for bound in host_ports(port.host_ip, port.protocol, port.host_port) {
                    if network.pool(bound.family).is_some() && !taken.contains_key(&bound) {
                        ports.push(PublishedPort { host_ip: Some(bound.address()), ..port });
                    }
                }
            }
        }

        ports
            .sort_by_key(|port| (port.container_port, port.protocol, port.host_port, port.host_ip));
        ports.dedup();
        Ok(ports)
    }
}

/// Returns the ports that an endpoint publishes itself, and those of the services that it backs.
fn configured_ports(snapshot: &Snapshot, local: &LocalEndpoint) -> Vec<PublishedPort> {
    let mut ports = local.ports.clone();
    for service in snapshot.cluster.services(local.endpoint.network) {
        for publication in service.published() {
            let mut backends = service.backends_of(publication);
            if !backends.any(|backend| backend.endpoint.id == local.endpoint.id) {
                continue;
            }
            let Publication { host_ip, protocol, .. } = *publication;
            for (host_port, container_port) in publication.pairs() {
                ports.push(PublishedPort { host_ip, host_port, container_port, protocol });
            }
        }
    }
    ports
}

/// The inputs from which service status is computed.
#[derive(Clone, Copy)]
struct Reading<'a> {
    snapshot: &'a Snapshot,
    balance: &'a ServicesStatus,
}

impl Reading<'_> {
    /// Builds the status of a service from its definition, or from its backends if it has none.
    fn service(&self, part: &Part<'_>) -> ServiceStatus {
        let cluster = &self.snapshot.cluster;
        let service = &part.whole;
        let network =
            cluster.network(service.network).expect("a service belongs to a known network");
        let definition = part.definition();
        let record = part.record();

        // Without a definition, the preference and the health check come from the backends' labels.
        // If the backends differ, the most restrictive preference and the first check apply.
        let of_labels = || part.backends().map(|backend| backend.prefer()).max();
        let prefer = definition.map(|definition| definition.prefer).or_else(of_labels);
        let check = match definition {
            Some(definition) => definition.check.as_ref(),
            None => part.backends().find_map(|backend| service.check(&backend)),
        };

        // Include the ports that another service has taken. API clients send this list back when
        // they update the service, so a port that is missing here would be unpublished.
        let published: Vec<_> = match definition {
            Some(definition) => definition.published.iter().collect(),
            None => part.label_ports().collect(),
        };

        let in_projects = part
            .backends()
            .filter_map(|backend| QualifiedName::within(&part.name, backend.endpoint));

        ServiceStatus {
            name: part.name.clone(),
            network: network.name.clone(),
            network_id: network.id,
            mode: match definition {
                None => ServiceMode::Implied,
                Some(definition) if definition.vips.is_empty() => ServiceMode::Dnsrr,
                Some(_) => ServiceMode::Vip,
            },
            from_labels: service.is_from_labels(),
            vips: definition.map_or_default(|_| service.vips.to_vec()),
            ports: definition.map_or_default(|definition| definition.ports.clone()),
            spread: definition.map_or_default(|definition| definition.spread),
            prefer: prefer.unwrap_or_default(),
            affinity: definition.and_then(|definition| definition.affinity),
            check: check.cloned(),
            reset_after: definition.and_then(|definition| definition.reset_after),
            published: published.into_iter().map(|port| self.publication(service, port)).collect(),
            labels: definition.map_or_default(|definition| definition.labels.clone()),
            backends: part.backends().map(|backend| self.backend(service, &backend)).collect(),
            revision: record.map_or(0, |record| record.revision),
            writer: record.map(|record| label(cluster, record.writer)),
            qualified_name: QualifiedName::of_record(&part.name).map(|name| name.to_string()),
            projects: in_projects.map(|name| name.project()).collect_tree(),
        }
    }

    fn backend<'a>(&self, service: &ServiceView<'a>, backend: &Backend<'a>) -> BackendStatus {
        let endpoint = backend.endpoint;
        BackendStatus {
            id: endpoint.id,
            name: endpoint.name.clone(),
            node: label(&self.snapshot.cluster, backend.node),
            node_id: backend.node,
            addresses: endpoint.ips().collect(),
            state: service.readiness(backend).state().into(),
            reason: self.reason(service, backend),
            cause: explain(service.readiness(backend)).map(str::to_owned),
            weight: if service.is_used(backend) { weight(endpoint) } else { 0 },
            connections: None,
        }
    }

    /// Explains why a backend gets less than its full share, or is used although it is not ready.
    fn reason<'a>(&self, service: &ServiceView<'a>, backend: &Backend<'a>) -> Option<String> {
        let cluster = &self.snapshot.cluster;
        let readiness = service.readiness(backend);
        let share = service.share(backend);
        let is_used = service.is_used(backend);
        let has_failed_path = cluster.reach(service.network, backend.node) == Reach::PathFailed;

        match (readiness, explain(readiness)) {
            (Readiness::Ready, _) if has_failed_path => Some(
                "the path from this host has failed, so it prefers other ready backends".into(),
            ),
            (Readiness::HostUnreachable, _) if cluster.is_alive(backend.node) => {
                Some(AGENT_STOPPED.into())
            }
            (Readiness::Ready, _) if share < 100 => {
                Some(format!("slow start, at {share}% of its weight"))
            }
            (Readiness::Paused, Some(reason)) if is_used => Some(format!(
                "{reason}; connections wait for it, because no other backend is ready"
            )),
            (Readiness::Stopping, Some(reason)) if is_used => {
                Some(format!("{reason}; it keeps serving, because no other backend is ready"))
            }
            (_, Some(reason)) if service.is_avoided(backend) => {
                Some(format!("{reason}; a healthy replica gets its connections"))
            }
            (_, Some(reason)) if is_used => Some(format!(
                "{reason}; the Docker API gives it no address, but the service's name and ports \
                 use it"
            )),
            (_, reason) => reason.map(str::to_owned),
        }
    }

    fn publication(
        &self,
        service: &ServiceView<'_>,
        publication: &Publication,
    ) -> PublicationStatus {
        let (in_force, reason) = source_in_force(service, publication);
        PublicationStatus {
            publication: *publication,
            in_force,
            reason,
            here: self.here(service, publication),
        }
    }

    /// Describes whether a published port is open on this host, and if not, why.
    fn here(&self, service: &ServiceView<'_>, publication: &Publication) -> String {
        if let Some((_, Some(holder))) =
            service.declared_ports().find(|(port, _)| *port == publication)
        {
            let port = format!("port {}", PortRange::of(publication));
            return format!(
                "closed: {}",
                PortHolder::service(&self.snapshot.cluster, holder).has(port)
            );
        }

        let host = &self.balance.host;
        let ports: Vec<HostPort> = places(publication).collect();
        if let Some((port, owner)) =
            ports.iter().find_map(|port| Some((port, host.taken.get(port)?)))
        {
            return PortHolder::Process(owner).has(port);
        }

        if ports.iter().any(|port| host.open.contains(port)) {
            return "open".into();
        }

        let has_local_backend =
            service.backends_of(publication).any(|backend| backend.node == self.snapshot.me);
        if is_local_only(publication) && !has_local_backend {
            return "closed: no backend on this host".into();
        }
        match &host.error {
            Some(error) => format!("not open: {error}"),
            None => "not open yet".into(),
        }
    }
}
