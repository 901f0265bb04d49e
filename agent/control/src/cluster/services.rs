//! Derives each network's services, backends and VIPs from the records of all members.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    net::IpAddr,
};

use weft_model::{
    AddressGrant, Condition, Endpoint, Label, Network, NetworkId, NodeId, PublishMode, Service,
    ServiceRecord,
};
use weft_model::{ClusterView, Liveness};

use super::{
    Cluster, EndpointKey, Placed,
    backend_state::{BackendState, condition, state, state_if_reachable},
    vips::confirmed,
};

/// A service with its validated VIPs and its backends on all nodes.
#[derive(Clone, Copy, Debug)]
pub struct ServiceView<'a> {
    pub name: &'a Label,
    pub network: NetworkId,
    /// The latest revision of the service record. `None` for an implied service, which exists only
    /// because endpoints declare themselves its backends.
    pub record: Option<&'a ServiceRecord>,
    /// The VIPs that the allocation tables confirm.
    pub vips: &'a [IpAddr],
    cluster: &'a Cluster,
    backends: &'a [(EndpointKey, BackendState)],
}

impl<'a> ServiceView<'a> {
    /// Returns the service's definition, or `None` for an implied service.
    pub fn definition(&self) -> Option<&'a Service> {
        defined(self.record?)
    }

    /// Returns the backends on all nodes, including those that are not ready.
    pub fn backends(&self) -> impl Iterator<Item = Backend<'a>> + use<'a> {
        let (cluster, network) = (self.cluster, self.network);
        self.backends.iter().map(move |(place, state)| {
            let Placed { node, endpoint, .. } = cluster.placed(network, *place);
            Backend { node, endpoint, state }
        })
    }

    /// Returns whether `backend` receives new connections.
    ///
    /// If `as_remembered` is set, a backend on an unreachable node counts with its last known
    /// state. Otherwise it receives no connections.
    pub fn gets_connections(&self, backend: &Backend<'_>, as_remembered: bool) -> bool {
        match backend.state {
            BackendState::Ready => true,
            BackendState::Unreachable => as_remembered && self.is_ready_if_reachable(backend),
            BackendState::Starting | BackendState::Unhealthy(_) | BackendState::Draining => false,
        }
    }

    /// Returns the percentage of its weight that a ready backend gets, which is below 100 during
    /// slow start.
    pub fn share(&self, backend: &Backend<'_>) -> u8 {
        let member = self.cluster.member(backend.node);
        let condition = member.and_then(|member| condition(member, backend.endpoint));
        let is_checked = self.definition().is_some_and(|service| service.check.is_some());
        let verdict = condition
            .filter(|_| is_checked)
            .and_then(|condition| condition.verdicts.get(self.name));
        verdict.map_or(100, |verdict| verdict.share().max(1))
    }

    /// Returns whether `backend` would be ready if its node were reachable.
    fn is_ready_if_reachable(&self, backend: &Backend<'_>) -> bool {
        let Some(member) = self.cluster.member(backend.node) else { return false };
        let condition = condition(member, backend.endpoint);
        state_if_reachable(condition, self.name, self.definition()).is_ready()
    }

    /// Returns whether the service publishes a port in ingress mode, which requires its network on
    /// every host.
    pub fn is_ingress(&self) -> bool {
        let published = self.definition().into_iter().flat_map(|service| &service.published);
        published.into_iter().any(|port| port.mode == PublishMode::Ingress)
    }
}

/// An endpoint in its role as a service backend.
#[derive(Clone, Copy, Debug)]
pub struct Backend<'a> {
    pub node: NodeId,
    pub endpoint: &'a Endpoint,
    pub state: &'a BackendState,
}

/// The derived state of one service.
#[derive(Clone, Debug, Default)]
pub(super) struct DerivedService {
    /// A member that publishes the latest revision of the service record. `None` for an implied
    /// service.
    publisher: Option<NodeId>,
    vips: Vec<IpAddr>,
    backends: Vec<(EndpointKey, BackendState)>,
}

/// The services of one network, with tombstones kept separately.
#[derive(Clone, Debug, Default)]
pub(super) struct Services {
    current: BTreeMap<Label, DerivedService>,
    removed: BTreeMap<Label, NodeId>,
}

impl Cluster {
    /// Returns the declared and implied services of `network`, sorted by name.
    pub fn services(&self, network: NetworkId) -> impl Iterator<Item = ServiceView<'_>> {
        let parts = self.parts.get(&network).into_iter();
        parts
            .flat_map(|part| &part.services.current)
            .map(move |(name, derived)| self.service_view(network, name, derived))
    }

    pub fn service(&self, network: NetworkId, name: &Label) -> Option<ServiceView<'_>> {
        let (name, derived) = self.parts.get(&network)?.services.current.get_key_value(name)?;
        Some(self.service_view(network, name, derived))
    }

    fn service_view<'a>(
        &'a self,
        network: NetworkId,
        name: &'a Label,
        derived: &'a DerivedService,
    ) -> ServiceView<'a> {
        ServiceView {
            name,
            network,
            record: derived.publisher.and_then(|node| self.record_from(network, name, node)),
            vips: &derived.vips,
            cluster: self,
            backends: &derived.backends,
        }
    }

    /// Returns the latest revision of each service in `network`, including tombstones.
    pub fn service_records(&self, network: NetworkId) -> impl Iterator<Item = &ServiceRecord> {
        let parts = self.parts.get(&network).into_iter();
        parts.map(|part| &part.services).flat_map(move |services| {
            let current = services.current.iter();
            let current = current.filter_map(|(name, derived)| Some((name, derived.publisher?)));
            let removed = services.removed.iter().map(|(name, publisher)| (name, *publisher));
            current
                .chain(removed)
                .filter_map(move |(name, publisher)| self.record_from(network, name, publisher))
        })
    }

    /// Returns the latest revision of the service `name`, which may be a tombstone.
    pub fn service_record(&self, network: NetworkId, name: &Label) -> Option<&ServiceRecord> {
        let services = &self.parts.get(&network)?.services;
        let current = services.current.get(name).and_then(|derived| derived.publisher);
        let publisher = current.or_else(|| services.removed.get(name).copied())?;
        self.record_from(network, name, publisher)
    }

    fn record_from(
        &self,
        network: NetworkId,
        name: &Label,
        node: NodeId,
    ) -> Option<&ServiceRecord> {
        self.member(node)?.services.get(&network)?.get(name)
    }

    /// Returns the drain and health state that an endpoint's own node reports for it.
    pub fn condition(&self, placed: &Placed<'_>) -> Option<&Condition> {
        condition(self.member(placed.node)?, placed.endpoint)
    }

    /// Returns whether a service of `network` publishes an ingress port. Always false for internal
    /// and host-local networks.
    pub fn has_ingress(&self, network: NetworkId) -> bool {
        let open = |network: &Network| !network.internal && !network.driver.is_local();
        self.network(network).is_some_and(|network| open(network))
            && self.services(network).any(|service| service.is_ingress())
    }

    /// Returns whether every node must set up `network` to serve an ingress port. Always false for
    /// a network disabled by a conflict.
    pub fn is_entered_everywhere(&self, network: NetworkId) -> bool {
        self.conflict(network).is_none() && self.has_ingress(network)
    }

    /// Returns the nodes that participate in `network`: those with endpoints in it, or all nodes if
    /// it has an ingress port. Nodes that have left are excluded.
    pub fn carriers(&self, network: NetworkId) -> BTreeSet<NodeId> {
        let with_endpoints = self.endpoints(network).map(|placed| placed.node);
        let mut carriers: BTreeSet<NodeId> = with_endpoints.collect();
        if self.is_entered_everywhere(network) {
            let present = self.members().filter(|member| member.liveness != Liveness::Left);
            carriers.extend(present.map(|member| member.id));
        }
        carriers
    }
}

/// Derives the services of `network` from the records of all members.
pub(super) fn services(
    view: &ClusterView,
    network: &Network,
    ipam_records: &weft_ipam::View<'_>,
    places: &[EndpointKey],
) -> Services {
    let mut services = Services::default();
    for (name, (record, publisher)) in latest(view, network.id) {
        match defined(record) {
            None => drop(services.removed.insert(name.clone(), publisher)),
            Some(_) => {
                let derived =
                    DerivedService { publisher: Some(publisher), ..DerivedService::default() };
                services.current.insert(name.clone(), derived);
            }
        }
    }
    add_backends(view, network.id, places, &mut services.current);
    if !services.current.is_empty() {
        confirm_vips(view, network, ipam_records, places, &mut services.current);
    }
    services
}

/// Selects the latest revision of each service, with a member that publishes it. The higher writer
/// id breaks ties.
fn latest(view: &ClusterView, network: NetworkId) -> BTreeMap<&Label, (&ServiceRecord, NodeId)> {
    let mut latest: BTreeMap<&Label, (&ServiceRecord, NodeId)> = BTreeMap::new();
    for member in view.members.values() {
        for record in member.services.get(&network).into_iter().flat_map(BTreeMap::values) {
            if !is_of(record, network) {
                continue;
            }
            match latest.entry(&record.name) {
                Entry::Vacant(entry) => drop(entry.insert((record, member.id))),
                Entry::Occupied(mut entry) if record.supersedes(entry.get().0) => {
                    entry.insert((record, member.id));
                }
                Entry::Occupied(_) => {}
            }
        }
    }
    latest
}

fn defined(record: &ServiceRecord) -> Option<&Service> {
    record.defined().map(AsRef::as_ref)
}

/// Returns whether the definition inside `record` matches the record's name and `network`.
fn is_of(record: &ServiceRecord, network: NetworkId) -> bool {
    defined(record).is_none_or(|service| service.name == record.name && service.network == network)
}

/// Adds each endpoint as a backend of the service that it names. An endpoint that names no service
/// backs every declared service matching its name or an alias.
fn add_backends(
    view: &ClusterView,
    network: NetworkId,
    places: &[EndpointKey],
    current: &mut BTreeMap<Label, DerivedService>,
) {
    let declared: BTreeMap<String, Label> =
        current.keys().map(|name| (name.to_string(), name.clone())).collect();
    for place in places {
        let member = &view.members[&place.node];
        let endpoint = &member.endpoints[&network][&place.endpoint];
        let served: BTreeSet<&Label> = match &endpoint.service {
            Some(service) => BTreeSet::from([service]),
            None => {
                let aliases = endpoint.aliases.iter().map(|alias| alias.as_str());
                let names = aliases.chain([endpoint.name.as_str()]);
                names.filter_map(|name| declared.get(name)).collect()
            }
        };
        for name in served {
            let publisher = current.get(name).and_then(|derived| derived.publisher);
            let service = publisher.and_then(|publisher| {
                defined(view.members.get(&publisher)?.services.get(&network)?.get(name)?)
            });
            let state = state(member, endpoint, name, service);
            let derived = current.entry(name.clone()).or_default();
            derived.backends.push((*place, state));
        }
    }
}

/// Accepts each VIP whose grant is valid and whose address is not used by an endpoint or by an
/// alphabetically earlier service.
fn confirm_vips(
    view: &ClusterView,
    network: &Network,
    ipam_records: &weft_ipam::View<'_>,
    places: &[EndpointKey],
    current: &mut BTreeMap<Label, DerivedService>,
) {
    let mut taken: BTreeSet<IpAddr> = places
        .iter()
        .flat_map(|place| view.members[&place.node].endpoints[&network.id][&place.endpoint].ips())
        .collect();
    for (name, derived) in current {
        let Some(record) = derived.publisher.and_then(|publisher| {
            view.members.get(&publisher)?.services.get(&network.id)?.get(name)
        }) else {
            continue;
        };
        let Some(service) = defined(record) else { continue };
        let holder = service.lease.map_or(record.writer, |lease| lease.node);
        let counts = |grant: &&AddressGrant| confirmed(view, network, holder, grant, ipam_records);
        let ips = service.vips.iter().filter(counts).map(|grant| grant.ip);
        derived.vips = ips.filter(|ip| taken.insert(*ip)).collect();
    }
}

#[cfg(test)]
mod tests;
