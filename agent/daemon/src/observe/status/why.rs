//! `weft why`: lists the containers and services that have a DNS name, the reason why any of them
//! is left out of the answers, and the answer on each network.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use weft_api::types::{NameRecord, NetworkAnswer, Why};
use weft_control::{
    Snapshot,
    cluster::{Backend, BackendState, Reach, ServiceView, lookup::Reference},
    refusal::Refusal,
};
use weft_dns::{Directory, Entry, Resolution, would_answer};
use weft_model::{
    CollectTree as _, DnsName, Endpoint, EndpointId, Liveness, Member, Network, QualifiedName,
};

use super::{Report, relative_name};
use crate::{
    host::clock,
    observe::{causes::AGENT_STOPPED, label},
};

impl Report {
    /// Explains how `name` resolves on each network.
    ///
    /// # Errors
    ///
    /// Fails if `name` is not a valid DNS name.
    pub fn why(&self, name: &str) -> Result<Why, Refusal> {
        let query: DnsName =
            name.parse().map_err(|error| Refusal::field("name", format!("{error}")))?;
        let snapshot = self.snapshot();
        let directory = self.names.borrow().clone();
        let mut networks: Vec<_> = snapshot.cluster.networks().collect();
        networks.sort_by(|a, b| (&a.name, a.id).cmp(&(&b.name, b.id)));

        let mut why = Why { name: name.to_owned(), records: Vec::new(), answers: Vec::new() };
        for network in networks {
            let inside = relative_name(&query, network, &self.domain);
            why.records.extend(records(&snapshot, &directory, network, inside));
            let response = would_answer(&directory, network.id, name);
            let response = response.map_err(|error| Refusal::field("name", error.to_string()))?;
            let release = directory.public_alias_release(network.id, &query);
            let wait = release.map(|release| release.saturating_sub(clock::unix_seconds()));
            why.answers.push(answer(network, response, wait));
        }
        Ok(why)
    }
}

/// Describes the answer on `network`. `wait` is the number of seconds for which the name is still
/// reserved as a former public alias.
fn answer(network: &Network, response: Resolution, wait: Option<u64>) -> NetworkAnswer {
    let Resolution { code, addresses } = response;
    let instead = addresses.is_empty().then(|| match (code.as_str(), wait) {
        ("NOERROR", Some(seconds)) => format!(
            "no address, because its last container has gone; forwarded to the upstream DNS \
             servers in {seconds} s"
        ),
        ("NOERROR", None) => "the name exists but has no address (NOERROR)".into(),
        ("NXDOMAIN", _) => "the name does not exist (NXDOMAIN)".into(),
        ("forwarded", _) => "not a cluster name; forwarded to the upstream DNS servers".into(),
        ("waits", _) => "the query is held until the agent has more information".into(),
        _ => "refused".into(),
    });
    NetworkAnswer { network: network.name.clone(), addresses, instead }
}

/// Returns every service and container on `network` that has `name`, including those hidden from
/// DNS.
fn records(
    snapshot: &Snapshot,
    directory: &Directory,
    network: &Network,
    name: &str,
) -> Vec<NameRecord> {
    let cluster = &snapshot.cluster;
    let bare = name.trim_prefix("tasks.");
    let service = QualifiedName::parse_record_name(bare).ok().and_then(|name| {
        // If no other container has the name, it leads to the one project's service.
        let bound =
            || cluster.service(network.id, cluster.stored_service(network.id, &name).ok()??);
        cluster.service(network.id, &name).or_else(bound)
    });
    let search = Search {
        snapshot,
        directory,
        network,
        name,
        bare,
        service,
        reference: Reference::new(bare),
        backends: service.map_or_default(backend_reasons),
        used: used_addresses(directory, network, name, service),
    };

    let mut records: Vec<_> = search.service_record().into_iter().collect();
    for member in cluster.members() {
        let Some(endpoints) = member.endpoints.get(&network.id) else { continue };
        for endpoint in endpoints.values() {
            records.extend(search.container_record(member, endpoint));
        }
    }
    records
}

/// The search for the records of one name on one network.
struct Search<'a> {
    snapshot: &'a Snapshot,
    directory: &'a Directory,
    network: &'a Network,
    name: &'a str,
    /// The name without the prefix `tasks.`.
    bare: &'a str,
    reference: Reference,
    service: Option<ServiceView<'a>>,
    /// The service's backends, each with the reason why it is not ready.
    backends: BTreeMap<EndpointId, Option<String>>,
    /// The addresses that clients of the name reach.
    used: BTreeSet<IpAddr>,
}

impl Search<'_> {
    /// Returns the record of the declared service that has the name.
    fn service_record(&self) -> Option<NameRecord> {
        let service = self.service?;
        let definition = service.definition()?;
        let writer = service.record.map_or(self.snapshot.me, |record| record.writer);
        let lacks_vip = definition.vips.len() > service.vips.len();
        let reason =
            "its VIP is not confirmed by the owner of the address block, or is in use elsewhere";

        Some(NameRecord {
            network: self.network.name.clone(),
            kind: "service".into(),
            owner: service.short_name().clone(),
            node: label(&self.snapshot.cluster, writer),
            addresses: definition.vips.iter().map(|grant| grant.ip).collect(),
            hidden: lacks_vip.then(|| reason.to_owned()),
        })
    }

    /// Returns the record of `endpoint`, if it has the name or backs a service of that name.
    fn container_record(&self, member: &Member, endpoint: &Endpoint) -> Option<NameRecord> {
        let is_backend = self.backends.contains_key(&endpoint.id)
            || endpoint.service.as_ref().is_some_and(|service| service.as_str() == self.bare);
        if !is_backend && !self.has_name(member, endpoint) {
            return None;
        }

        Some(NameRecord {
            network: self.network.name.clone(),
            kind: "container".into(),
            owner: endpoint.name.clone(),
            node: label(&self.snapshot.cluster, member.id),
            addresses: endpoint.ips().collect(),
            hidden: self.hidden(member, endpoint),
        })
    }

    fn has_name(&self, member: &Member, endpoint: &Endpoint) -> bool {
        let entry = Entry::replica(endpoint, member.node.as_ref().map(|node| &node.name));
        entry.names.iter().any(|name| name.as_str() == self.name)
            || self.reference.is_service_of(endpoint)
    }

    /// Returns the first reason why the name does not lead to `endpoint`.
    fn hidden(&self, member: &Member, endpoint: &Endpoint) -> Option<String> {
        let reason = excluded(self.snapshot, self.network, member, endpoint)
            .or_else(|| self.backends.get(&endpoint.id).cloned().flatten())
            .or_else(|| self.shadowed(member, endpoint))
            .or_else(|| unreachable(self.directory, self.network, endpoint));

        let is_used = endpoint.ips().any(|ip| self.used.contains(&ip));
        match self.snapshot.cluster.reach(self.network.id, member.id) {
            // DNS still returns a container on an unreachable host if the name has no other
            // address. Such a container is not hidden.
            Reach::Lost { .. } if is_used => None,
            Reach::PathFailed if !is_used && reason.is_none() => {
                Some("the path to its host has failed, and a replica is reachable".into())
            }
            _ => reason,
        }
    }

    /// Returns a reason if a declared service has taken the name from a container that does not back it.
    fn shadowed(&self, member: &Member, endpoint: &Endpoint) -> Option<String> {
        let Self { name, bare, service, .. } = *self;
        let is_shadowed = bare == name
            && service.is_some_and(|service| service.definition().is_some())
            && !self.backends.contains_key(&endpoint.id)
            && self.has_name(member, endpoint);
        is_shadowed.then(|| format!("the declared service {bare} takes precedence for this name"))
    }
}

fn backend_reasons(service: ServiceView<'_>) -> BTreeMap<EndpointId, Option<String>> {
    service
        .backends()
        .map(|backend| (backend.endpoint.id, not_ready(service, &backend)))
        .collect_tree()
}

/// Returns the addresses that `name` leads to, directly or through its `service`.
fn used_addresses(
    directory: &Directory,
    network: &Network,
    name: &str,
    service: Option<ServiceView<'_>>,
) -> BTreeSet<IpAddr> {
    let answer = would_answer(directory, network.id, name);
    let answered = answer.into_iter().flat_map(|answer| answer.addresses);
    let backends = service.into_iter().flat_map(|service| service.chosen());
    answered.chain(backends.flat_map(|backend| backend.endpoint.ips())).collect_tree()
}

/// Returns the reason why an endpoint is excluded from the cluster view: a network conflict, an
/// unreachable node or an unconfirmed address.
fn excluded(
    snapshot: &Snapshot,
    network: &Network,
    member: &Member,
    endpoint: &Endpoint,
) -> Option<String> {
    let cluster = &snapshot.cluster;
    let node = cluster.node_name(member.id);
    if let Some(other) = cluster.conflict(network.id) {
        return Some(format!(
            "its network is disabled because network {} has the same name or VNI",
            other.id.short()
        ));
    }

    match member.liveness {
        Liveness::Alive if cluster.reach(network.id, member.id).is_up() => {}
        Liveness::Alive => return Some(AGENT_STOPPED.into()),
        Liveness::Suspect => return Some(format!("node {node} is unreachable")),
        Liveness::Left => return Some(format!("node {node} has left the cluster")),
    }

    let mut confirmed = cluster.endpoints(network.id);
    let is_confirmed =
        confirmed.any(|placed| placed.node == member.id && placed.endpoint.id == endpoint.id);
    (!is_confirmed)
        .then(|| format!("the owner of its address block has not delegated the address to {node}"))
}

/// Returns the reason why the service does not use `backend`, or `None` if it does.
fn not_ready(service: ServiceView<'_>, backend: &Backend<'_>) -> Option<String> {
    match backend.state {
        BackendState::Ready if service.is_avoided(backend) => {
            Some("Docker reports it as unhealthy, and another replica is healthy".into())
        }
        BackendState::Ready => {
            (!service.is_used(backend)).then(|| "the container is paused".into())
        }
        BackendState::Unhealthy(reason) => Some(format!("its health check is failing: {reason}")),
        BackendState::Starting => Some("its health check has not passed yet".into()),
        BackendState::Draining => Some("the container is drained".into()),
        BackendState::Unreachable => Some("its node is unreachable".into()),
        BackendState::Standby => Some("it is a standby, and another backend is active".into()),
    }
}

/// Returns a reason if DNS withholds the endpoint because this host has no forwarding entry for it
/// yet.
fn unreachable(directory: &Directory, network: &Network, endpoint: &Endpoint) -> Option<String> {
    let id = endpoint.id.short();
    let response = would_answer(
        directory,
        network.id,
        &format!("{id}.{}.{}", network.name, directory.domain()),
    );
    let answered = response.is_ok_and(|response| !response.addresses.is_empty());
    (!answered).then(|| {
        "this host has no forwarding entry for it yet; run `weft status` for the cause".to_owned()
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use weft_control::{
        fixture::{Builder, network, node_id},
        projection::{Kernel, NamesProjection},
        state::LocalState,
    };

    use super::*;

    /// Returns the node and the hiding reason of each record of `name` on network `app`.
    fn hidden(cluster: Builder, name: &str) -> Vec<(String, Option<String>)> {
        let snapshot = Snapshot {
            me: node_id(1),
            cluster: Arc::new(cluster.build()),
            state: Arc::new(LocalState::default()),
            warming_up: false,
            disk_failure: None,
            unpublished: [].into(),
            disconnected: BTreeMap::new(),
        };
        let status = weft_vxlan::Status::default();
        let kernel = Kernel { data_plane: &status, warming_up: false };
        let mut names = NamesProjection::new("weft.internal".parse().unwrap());
        let directory = names.directory(snapshot.me, &snapshot.cluster, &snapshot.state, kernel);
        let found = records(&snapshot, &directory, &network(1, "app"), name).into_iter();
        found.map(|record| (record.node.to_string(), record.hidden)).collect()
    }

    #[test]
    fn hidden_records_have_a_reason() {
        let app = network(1, "app");
        let cluster = || {
            let both = Builder::default().node(1).node(2).network(1, &app);
            both.endpoint(1, &app, "web", "10.1.0.8").endpoint(2, &app, "web", "10.1.0.9")
        };
        let nothing = |node: &str| (node.to_owned(), None);
        assert_eq!(hidden(cluster(), "web"), [nothing("h1"), nothing("h2")]);
        assert_eq!(hidden(cluster(), "web-on-h2"), [nothing("h2")]);
        assert_eq!(hidden(cluster(), "other"), []);

        let silent = cluster().change(2, |member| member.liveness = Liveness::Suspect);
        let found = hidden(silent, "web");
        assert_eq!(found[0], nothing("h1"));
        assert_eq!(found[1].1.as_deref(), Some("node h2 is unreachable"));

        // The block owner has since delegated the addresses to another node.
        let lent = cluster().change(1, |member| {
            let registers = member.loans.values_mut();
            registers
                .flat_map(|its| Arc::make_mut(its).loans.values_mut())
                .for_each(|loan| loan.to = node_id(3));
        });
        let found = hidden(lent, "web");
        assert_eq!(found.len(), 2);
        for (_, why) in found {
            assert!(why.as_ref().is_some_and(|why| why.contains("not delegated")), "{why:?}");
        }
    }
}
