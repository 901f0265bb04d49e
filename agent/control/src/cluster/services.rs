//! Derives each network's services, backends and VIPs from the records of all members.
//!
//! [`derive_services`] merges the members' copies of each definition, and finds its backends. It then
//! adjusts their states for unreachable hosts, fallbacks and standbys, in that order, and validates
//! the VIPs. Host ports are awarded afterwards, because all networks compete for them.

mod backends;
mod candidates;
mod overridden_ports;
pub(crate) mod choice;
mod closed_ports;
mod replaced_labels;
mod taken_ports;
mod declared_ports;
mod label_definition;
mod label_faults;
mod label_ports;
mod label_scope;
mod fallback;
mod engine_health;
mod pause;
mod readiness;
mod standby;
pub(crate) mod backend_state;
mod vips;

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    ptr,
    sync::Arc,
};

use weft_model::{
    Check, ClusterView, CollectTree as _, Condition, DockerMode, Endpoint, Label, Liveness,
    Network, NetworkId, NetworkSettings, NodeId, Pending, Prefer, Publication, PublishMode,
    QualifiedName, Service, ServiceRecord,
};

pub use self::{
    backend_state::BackendState,
    label_faults::{LabelFault, LabelFaultKind},
    replaced_labels::LabelSetting,
};
use self::{
    backend_state::{condition, state_if_reachable},
    declared_ports::LostPorts,
    label_ports::Claim,
    vips::confirmed,
};
pub use self::{
    choice::Precedence,
    fallback::{Tier, is_withdrawn},
    readiness::Readiness,
};
use crate::{
    cluster::{Cluster, EndpointKey, Placed},
    reachability::{Outages, Reach},
    records::merge::merge,
    services::weight::weight,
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
    derived: &'a DerivedService,
}

impl<'a> ServiceView<'a> {
    /// Returns the service's definition, or `None` for an implied service.
    pub fn definition(&self) -> Option<&'a Service> {
        defined(self.record?)
    }

    /// Returns the qualified name of a service that is declared for one project.
    pub fn scope(&self) -> Option<&'a QualifiedName> {
        self.derived.scope.as_ref()
    }

    /// Returns the name that the service's containers use, without a project.
    pub fn short_name(&self) -> &'a Label {
        self.scope().map_or(self.name, |scope| &scope.service)
    }

    /// Returns whether container labels define the service, which then has no definition.
    pub fn is_from_labels(&self) -> bool {
        self.derived.from_labels
    }

    /// Returns the backends on all nodes, including those that are not ready.
    pub fn backends(&self) -> impl Iterator<Item = Backend<'a>> + use<'a> {
        let view = *self;
        self.derived.backends.iter().map(move |derived| view.backend(derived))
    }

    fn backend(&self, derived: &'a DerivedBackend) -> Backend<'a> {
        let Placed { node, endpoint, .. } = self.cluster.placed(self.network, derived.key);
        Backend { node, endpoint, state: &derived.state, derived }
    }

    /// Returns the ports that the service's definition or labels publish, except those that it lost
    /// to another service in a conflict.
    pub fn published(&self) -> impl Iterator<Item = &'a Publication> + use<'a> {
        let held = self.declared_ports().filter(|(_, lost_to)| lost_to.is_none());
        held.map(|(publication, _)| publication)
            .chain(self.held_claims().map(|claim| &claim.publication))
    }

    fn held_claims(&self) -> impl Iterator<Item = &'a Claim> + use<'a> {
        self.derived.claims.iter().filter(|claim| claim.lost_to.is_none())
    }

    /// Returns the spare ports: ports that the same service currently publishes through another
    /// network. They move to this network if the backends in that other network are drained.
    pub fn spare_ports(&self) -> impl Iterator<Item = &'a Publication> + use<'a> {
        self.spare_claims().map(|claim| &claim.publication)
    }

    fn spare_claims(&self) -> impl Iterator<Item = &'a Claim> + use<'a> {
        self.derived.claims.iter().filter(|claim| claim.is_spare)
    }

    /// Returns the backends behind a published port. A port from a label leads only to the
    /// containers that have the label.
    pub fn backends_of(
        &self,
        publication: &Publication,
    ) -> impl Iterator<Item = Backend<'a>> + use<'a> {
        let mut claims = self.held_claims().chain(self.spare_claims());
        let claim = claims.find(|claim| claim.publication == *publication);
        let is_member = move |position| {
            claim.is_none_or(|claim| claim.members.binary_search(&position).is_ok())
        };
        self.backends()
            .enumerate()
            .filter(move |(position, _)| is_member(*position))
            .map(|(_, backend)| backend)
    }

    /// Returns the health check in the labels of `backend`. If its labels have no check, returns
    /// the check in the service's definition.
    pub fn check(&self, backend: &Backend<'a>) -> Option<&'a Check> {
        backend.derived.check.as_deref().or_else(|| self.definition()?.check.as_ref())
    }

    /// Returns whether a health check is configured, in the service's definition or else in any
    /// backend's labels.
    pub fn is_checked(&self) -> bool {
        match self.definition() {
            Some(service) => service.check.is_some(),
            None => self.derived.backends.iter().any(|backend| backend.check.is_some()),
        }
    }

    /// Returns whether `backend` receives new connections if the unreachable backends that
    /// `is_remembered` selects count with their last known state.
    pub(crate) fn gets_connections_assuming(
        &self,
        backend: &Backend<'_>,
        is_remembered: impl Fn(&Backend<'_>) -> bool,
    ) -> bool {
        if backend.derived.reach == Reach::AgentStopped || !self.is_usable(backend, &is_remembered)
        {
            return false;
        }

        let is_outranked = backend.prefer() == Prefer::Standby
            && self.backends().any(|other| {
                other.derived.outranks(backend.derived) && self.is_usable(&other, &is_remembered)
            });
        !is_outranked
    }

    /// Returns whether `backend` could receive connections. A draining fallback qualifies only if
    /// no replica in a more preferred tier could receive them instead.
    fn is_usable(
        &self,
        backend: &Backend<'_>,
        is_remembered: &impl Fn(&Backend<'_>) -> bool,
    ) -> bool {
        if !self.could_serve(backend, is_remembered) {
            return false;
        }

        let is_preceded = backend.derived.is_fallback
            && self.backends().any(|other| {
                other.derived.tier < backend.derived.tier
                    && self.could_serve(&other, is_remembered)
                    && self.are_replicas(backend, &other)
            });
        !is_preceded
    }

    /// Returns whether `backend` would get connections if it had no replica. A joint backend counts
    /// even without its agent, because it still gets them on a plain network.
    fn could_serve(
        &self,
        backend: &Backend<'_>,
        is_remembered: &impl Fn(&Backend<'_>) -> bool,
    ) -> bool {
        let DerivedBackend { reach, is_fallback, is_joint, .. } = *backend.derived;
        match backend.state {
            BackendState::Ready | BackendState::Standby => true,
            BackendState::Starting | BackendState::Unhealthy(_) | BackendState::Draining => {
                is_fallback
            }
            BackendState::Unreachable => {
                (reach != Reach::AgentStopped || is_joint)
                    && is_remembered(backend)
                    && (is_fallback || self.is_ready_if_reachable(backend))
            }
        }
    }

    /// Returns whether two backends can replace each other. In an undeclared service, they must
    /// belong to the same project.
    fn are_replicas(&self, one: &Backend<'_>, other: &Backend<'_>) -> bool {
        self.definition().is_some() || one.endpoint.project() == other.endpoint.project()
    }

    /// Returns the percentage of its weight that a ready backend gets, which is below 100 during
    /// slow start.
    pub fn share(&self, backend: &Backend<'_>) -> u8 {
        if self.check(backend).is_none() {
            return 100;
        }

        let member = self.cluster.member(backend.node);
        let condition = member.and_then(|member| condition(member, backend.endpoint));
        let result = condition.and_then(|condition| condition.health.checks.get(self.name));
        result.map_or(100, |result| result.share().max(1))
    }

    /// Returns whether the ready `backend` replaces the remote backends for clients on `host`. A
    /// backend in slow start must not get all of a host's connections.
    pub(crate) fn is_preferred_on(&self, host: NodeId, backend: &Backend<'_>) -> bool {
        backend.prefer() == Prefer::Local
            && backend.node == host
            && self.share(backend) == 100
            && weight(backend.endpoint) > 0
    }

    /// Returns whether `backend` would be ready if its node were reachable.
    fn is_ready_if_reachable(&self, backend: &Backend<'_>) -> bool {
        let Some(member) = self.cluster.member(backend.node) else { return false };
        let condition = condition(member, backend.endpoint);
        state_if_reachable(condition, self.name, backend.derived.is_checked).is_ready()
    }

    /// Returns whether the service publishes a port in ingress mode, which requires its network on
    /// every host.
    pub fn is_ingress(&self) -> bool {
        // Include the declared ports that the service has lost to another service. Another host may
        // not have seen that conflict yet, and then sends this network traffic for them.
        let declared = self.declared_ports().map(|(publication, _)| publication);
        let claimed = self.held_claims().map(|claim| &claim.publication);
        // Include spare ports too. The network must be set up before such a port moves to it, and
        // must stay for the open connections after the port moves away.
        declared
            .chain(claimed)
            .chain(self.spare_ports())
            .any(|port| port.mode == PublishMode::Ingress)
    }
}

/// An endpoint in its role as a service backend.
#[derive(Clone, Copy, Debug)]
pub struct Backend<'a> {
    pub node: NodeId,
    pub endpoint: &'a Endpoint,
    pub state: &'a BackendState,
    derived: &'a DerivedBackend,
}

impl Backend<'_> {
    /// Returns the preference of the service's definition, or that of the labels in the backend's
    /// project.
    pub fn prefer(&self) -> Prefer {
        self.derived.prefer
    }

    /// Returns whether the check in the backend's labels [does not count yet](label_scope).
    fn has_dormant_check(&self) -> bool {
        self.derived.check.is_some() && !self.derived.is_checked
    }
}

/// The derived state of one service.
#[derive(Clone, Debug, Default)]
pub(crate) struct DerivedService {
    /// `None` for an implied service.
    record: Option<Latest>,
    scope: Option<QualifiedName>,
    vips: Vec<IpAddr>,
    backends: Vec<DerivedBackend>,
    from_labels: bool,
    /// The host ports that the backends request with labels, limited to those that the network
    /// permits.
    claims: Vec<Claim>,
    lost_ports: LostPorts,
}

/// Locates the latest revision of a service record, so that a published one need not be copied.
#[derive(Clone, Debug)]
enum Latest {
    PublishedBy(NodeId),
    /// No member has published the merge of the concurrent revisions yet.
    Merged(Arc<ServiceRecord>),
}

impl Latest {
    fn get<'a>(
        &'a self,
        view: &'a ClusterView,
        network: NetworkId,
        name: &Label,
    ) -> Option<&'a ServiceRecord> {
        match self {
            Self::PublishedBy(node) => view.members.get(node)?.services.get(&network)?.get(name),
            Self::Merged(record) => Some(record),
        }
    }
}

#[derive(Clone, Debug)]
struct DerivedBackend {
    key: EndpointKey,
    reach: Reach,
    /// Whether the backend was ready until its host was lost, and no replica has been ready since.
    is_kept: bool,
    state: BackendState,
    /// The health check in the container's labels.
    check: Option<Box<Check>>,
    /// Whether a health check of the service decides the backend's state.
    is_checked: bool,
    prefer: Prefer,
    /// The backend's place in an active/standby group.
    rank: Option<standby::Rank>,
    /// Whether the backend takes part in its group's election although this host cannot reach it,
    /// because its container also backs an active/standby service on a plain network.
    is_joint: bool,
    /// Whether the backend is draining, but still receives connections while no more preferred
    /// backend is ready.
    is_fallback: bool,
    /// Whether the backend is on a drained host and has been replaced, so that it no longer serves
    /// even as a fallback.
    is_withdrawn: bool,
    /// The backend's place in the order of use. It is set only if the service has a draining
    /// backend that may serve as a fallback.
    tier: Tier,
}

/// The services and settings of one network.
#[derive(Clone, Debug, Default)]
pub(crate) struct Services {
    current: BTreeMap<Label, DerivedService>,
    /// The records that define no service: tombstones and the settings.
    unlisted: BTreeMap<Label, Latest>,
    settings: NetworkSettings,
}

impl Cluster {
    /// Returns the features that the operator has enabled on `network`.
    pub fn settings(&self, network: NetworkId) -> &NetworkSettings {
        static NONE: NetworkSettings = NetworkSettings::NONE;
        self.parts.get(&network).map_or(&NONE, |part| &part.services.settings)
    }

    /// Returns the Docker mode that was set after `network` was created.
    pub fn docker_setting(&self, network: NetworkId) -> Option<DockerMode> {
        self.settings(network).docker
    }

    /// Returns the declared and implied services of `network`, sorted by name.
    pub fn services(&self, network: NetworkId) -> impl Iterator<Item = ServiceView<'_>> {
        let parts = self.parts.get(&network).into_iter();
        parts
            .flat_map(|part| &part.services.current)
            .map(move |(name, derived)| self.service_view(network, name, derived))
    }

    /// Returns the names of the [`services`](Self::services) from `first` onwards.
    pub(crate) fn service_names_from<'a>(
        &'a self,
        network: NetworkId,
        first: &Label,
    ) -> impl Iterator<Item = &'a Label> + use<'a> {
        let part = self.parts.get(&network);
        let following = part.map(|part| part.services.current.range::<Label, _>(first..));
        following.into_iter().flatten().map(|(name, _)| name)
    }

    pub fn service(&self, network: NetworkId, name: &Label) -> Option<ServiceView<'_>> {
        let (name, derived) = self.parts.get(&network)?.services.current.get_key_value(name)?;
        Some(self.service_view(network, name, derived))
    }

    /// Resolves the service name `name` for `endpoint`. A service that is declared for the
    /// endpoint's project takes precedence.
    pub fn service_for(&self, endpoint: &Endpoint, name: &Label) -> Option<ServiceView<'_>> {
        let scoped =
            QualifiedName::within(name, endpoint).and_then(|qualified| qualified.record_name());
        let scoped = scoped.and_then(|scoped| self.service(endpoint.network, &scoped));
        scoped.or_else(|| self.service(endpoint.network, name))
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
            record: derived
                .record
                .as_ref()
                .and_then(|latest| latest.get(&self.view, network, name)),
            vips: &derived.vips,
            cluster: self,
            derived,
        }
    }

    /// Returns the latest revision of each service in `network`, including tombstones and the record
    /// of its settings.
    pub fn service_records(&self, network: NetworkId) -> impl Iterator<Item = &ServiceRecord> {
        let parts = self.parts.get(&network).into_iter();
        let records = parts.flat_map(|part| part.services.records());
        records.filter_map(move |(name, latest)| latest.get(&self.view, network, name))
    }

    /// Returns the latest revision of the service `name`, which may be a tombstone.
    pub fn service_record(&self, network: NetworkId, name: &Label) -> Option<&ServiceRecord> {
        let services = &self.parts.get(&network)?.services;
        let current = services.current.get(name).and_then(|derived| derived.record.as_ref());
        current.or_else(|| services.unlisted.get(name))?.get(&self.view, network, name)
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
        let mut carriers: BTreeSet<NodeId> = with_endpoints.collect_tree();
        if self.is_entered_everywhere(network) {
            let present = self.members().filter(|member| member.liveness != Liveness::Left);
            carriers.extend(present.map(|member| member.id));
        }
        carriers
    }
}

impl Services {
    /// Adds the `latest` revision of the service record `name`. Tombstones and the network's
    /// settings are service records too. They define no service, so they go to `unlisted`.
    fn add_record(&mut self, view: &ClusterView, network: NetworkId, name: &Label, latest: Latest) {
        match latest.get(view, network, name).and_then(defined) {
            None => drop(self.unlisted.insert(name.clone(), latest)),
            Some(record) if NetworkSettings::is_record(network, name) => {
                self.settings = NetworkSettings::from_record(record);
                self.unlisted.insert(name.clone(), latest);
            }
            Some(_) => {
                let derived = DerivedService {
                    record: Some(latest),
                    scope: QualifiedName::of_record(name),
                    ..DerivedService::default()
                };
                self.current.insert(name.clone(), derived);
            }
        }
    }

    /// Returns the name of each service record and the location of its latest revision, including
    /// tombstones and the settings.
    fn records(&self) -> impl Iterator<Item = (&Label, &Latest)> {
        let current = self.current.iter();
        let current = current.filter_map(|(name, derived)| Some((name, derived.record.as_ref()?)));
        current.chain(&self.unlisted)
    }
}

/// Derives the services of `network` from the records of all members. `places` locates the
/// network's endpoints. If no service record has changed, pass the previous result as `merged` to
/// skip merging them again.
pub(crate) fn derive_services(
    view: &ClusterView,
    network: &Network,
    ipam_records: &weft_ipam::View<'_>,
    places: &[EndpointKey],
    outages: &Outages,
    merged: Option<&Services>,
) -> Services {
    let mut services = Services::default();
    let records: Vec<_> = match merged {
        Some(merged) => merged.records().map(|(name, latest)| (name, latest.clone())).collect(),
        None => latest(view, network.id).collect(),
    };
    for (name, latest) in records {
        services.add_record(view, network.id, name, latest);
    }

    backends::add(view, network, places, &mut services);

    // Adjust the backends' states. Each step depends on the previous one: rank the active/standby
    // groups, mark the unreachable backends, let draining backends serve where no other is ready,
    // and then elect the active backend of each group.
    for (name, derived) in &mut services.current {
        let is_declared = definition(view, network.id, name, derived).is_some();
        let short = derived.scope.as_ref().map_or(name, |scope| &scope.service);
        let backends = &mut derived.backends;

        standby::rank(backends, is_declared, |key| endpoint_at(view, network.id, key));
        choice::apply_reach(backends, outages);
        fallback::restore(view, network.id, short, backends, is_declared);
        standby::elect(backends);
    }

    if !services.current.is_empty() {
        confirm_vips(view, network, ipam_records, places, &mut services.current);
    }
    services
}

/// Merges the members' copies of each service record.
fn latest(view: &ClusterView, network: NetworkId) -> impl Iterator<Item = (&Label, Latest)> {
    let mut copies: BTreeMap<&Label, Vec<(&ServiceRecord, NodeId)>> = BTreeMap::new();
    for member in view.members.values() {
        let records = member.services.get(&network).into_iter().flat_map(BTreeMap::values);
        for record in records.filter(|record| is_of(record, network)) {
            copies.entry(&record.name).or_default().push((record, member.id));
        }
    }

    copies.into_iter().filter_map(move |(name, copies)| {
        let latest = match merge(network, copies.iter().map(|(record, _)| *record))? {
            Cow::Borrowed(record) => {
                let (_, publisher) = copies.iter().find(|(copy, _)| ptr::eq(*copy, record))?;
                Latest::PublishedBy(*publisher)
            }
            Cow::Owned(record) => Latest::Merged(Arc::new(record)),
        };
        Some((name, latest))
    })
}

fn defined(record: &ServiceRecord) -> Option<&Service> {
    record.defined().map(AsRef::as_ref)
}

/// Returns whether the definition inside `record` matches the record's name and `network`.
fn is_of(record: &ServiceRecord, network: NetworkId) -> bool {
    defined(record).is_none_or(|service| service.name == record.name && service.network == network)
}

fn definition<'a>(
    view: &'a ClusterView,
    network: NetworkId,
    name: &Label,
    derived: &'a DerivedService,
) -> Option<&'a Service> {
    defined(derived.record.as_ref()?.get(view, network, name)?)
}

fn endpoint_at(view: &ClusterView, network: NetworkId, key: EndpointKey) -> &Endpoint {
    &view.members[&key.node].endpoints[&network][&key.endpoint]
}

/// Returns whether `endpoint` can be a backend. A one-off container (from `docker compose run`)
/// cannot. Nor can a Docker container whose aliases are still unknown, because they determine its
/// services. Docker reports them only once the container has started.
fn may_serve(endpoint: &Endpoint) -> bool {
    Pending::of(&endpoint.labels) != Some(Pending::Aliases) && !endpoint.is_one_off()
}

/// Returns the name of the service that the labels of `endpoint` apply to.
fn labelled_service(endpoint: &Endpoint) -> &Label {
    endpoint.service.as_ref().unwrap_or(&endpoint.name)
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
        .collect_tree();

    for (name, derived) in current {
        let Some(record) =
            derived.record.as_ref().and_then(|latest| latest.get(view, network.id, name))
        else {
            continue;
        };
        let Some(service) = defined(record) else { continue };
        let holder = service.lease.map_or(record.writer, |lease| lease.node);

        for grant in &service.vips {
            if confirmed(view, network, holder, grant, ipam_records) && taken.insert(grant.ip) {
                derived.vips.push(grant.ip);
            }
        }
    }
}

#[cfg(test)]
mod label_tests;
#[cfg(test)]
mod tests;
