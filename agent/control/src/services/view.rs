//! Derives each network's services, backends and VIPs from the records of all members.

pub(crate) mod choice;
mod closed_ports;
mod declared_ports;
mod label_definition;
mod label_faults;
mod label_ports;
mod fallback;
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
    AddressGrant, Capability, Check, ClusterView, CollectTree as _, Condition, DockerMode,
    Endpoint, Label, Liveness, Network, NetworkId, NetworkSettings, NodeId, Pending, PortRange,
    Prefer, Publication, PublishMode, QualifiedName, Service, ServiceRecord,
    reserved::{Extensions, OverriddenPorts, Settings},
};

pub use self::{
    backend_state::BackendState,
    label_faults::{LabelFault, LabelFaultKind},
};
use self::{
    backend_state::{condition, health, state, state_if_reachable},
    declared_ports::LostPorts,
    label_ports::Claim,
    vips::confirmed,
};
#[doc(hidden)]
pub use self::{
    choice::Precedence,
    fallback::{Tier, is_withdrawn},
    readiness::Readiness,
};
use super::{labels::ServiceLabels, options::Options, weight::weight};
use crate::{
    cluster::{Cluster, EndpointKey, Placed},
    reachability::{Impaired, Reach},
    records::merge::merge,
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
    #[doc(hidden)]
    pub fn scope(&self) -> Option<&'a QualifiedName> {
        self.derived.scope.as_ref()
    }

    /// Returns the name that the service's containers use, without a project.
    #[doc(hidden)]
    pub fn short_name(&self) -> &'a Label {
        self.scope().map_or(self.name, |scope| &scope.service)
    }

    /// Returns the extensions of the definition, or else of the first backend whose labels have any.
    #[doc(hidden)]
    pub fn extensions(&self) -> Extensions {
        if let Some(definition) = self.definition() {
            return definition.extensions();
        }
        let labelled = self.backends().filter(|_| self.is_from_labels());
        let mut all = labelled.map(|backend| Options::extensions_in(&backend.endpoint.labels));
        all.find(|extensions| !extensions.0.is_empty()).unwrap_or_default()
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

    /// Returns the published ports that the definition or the labels have obtained.
    pub fn published(&self) -> impl Iterator<Item = &'a Publication> + use<'a> {
        let held = self.declared_ports().filter(|(_, lost_to)| lost_to.is_none());
        held.map(|(publication, _)| publication)
            .chain(self.held_claims().map(|claim| &claim.publication))
    }

    fn held_claims(&self) -> impl Iterator<Item = &'a Claim> + use<'a> {
        self.derived.claims.iter().filter(|claim| claim.lost_to.is_none())
    }

    /// Returns the ports that the service has on another network, and that a drain can move here.
    #[doc(hidden)]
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
        let is_member =
            move |at| claim.is_none_or(|claim| claim.members.binary_search(&at).is_ok());
        self.backends().enumerate().filter(move |(at, _)| is_member(*at)).map(|(_, one)| one)
    }

    /// Returns the health check of `backend`: that of the definition, or that of its own labels.
    pub fn check(&self, backend: &Backend<'a>) -> Option<&'a Check> {
        backend.derived.check.as_deref().or_else(|| self.definition()?.check.as_ref())
    }

    /// Returns whether any backend has a health check, or would have one.
    pub fn is_checked(&self) -> bool {
        match self.definition() {
            Some(service) => service.check.is_some(),
            None => self.derived.backends.iter().any(|backend| backend.check.is_some()),
        }
    }

    /// Returns whether `backend` receives new connections.
    ///
    /// If `as_remembered` is set, a backend on an unreachable node counts with its last known
    /// state. Otherwise it receives no connections.
    pub fn gets_connections(&self, backend: &Backend<'_>, as_remembered: bool) -> bool {
        if as_remembered {
            self.gets_connections_assuming(backend, |_| true)
        } else {
            backend.state.is_ready()
        }
    }

    /// Returns whether `backend` receives new connections if the unreachable backends that
    /// `is_remembered` selects count with their last known state.
    pub(crate) fn gets_connections_assuming(
        &self,
        backend: &Backend<'_>,
        is_remembered: impl Fn(&Backend<'_>) -> bool,
    ) -> bool {
        let is_remembered =
            |one: &Backend<'_>| one.derived.reach != Reach::AgentStopped && is_remembered(one);
        let is_regular = |one: &Backend<'_>| match one.state {
            _ if one.derived.is_fallback => false,
            BackendState::Ready | BackendState::Standby => true,
            BackendState::Unreachable => is_remembered(one) && self.is_ready_if_reachable(one),
            BackendState::Starting | BackendState::Unhealthy(_) | BackendState::Draining => false,
        };
        let is_fallback = |one: &Backend<'_>| {
            one.derived.is_fallback
                && (*one.state != BackendState::Unreachable || is_remembered(one))
        };
        let is_usable = |one: &Backend<'_>| {
            let precedes = |other: Backend<'_>| {
                other.derived.tier < one.derived.tier
                    && (is_regular(&other) || is_fallback(&other))
                    && self.are_replicas(one, &other)
            };
            is_regular(one) || is_fallback(one) && !self.backends().any(precedes)
        };
        let is_outranked = || {
            self.backends()
                .any(|other| other.derived.outranks(backend.derived) && is_usable(&other))
        };
        is_usable(backend) && !(backend.prefer() == Prefer::Standby && is_outranked())
    }

    fn are_replicas(&self, one: &Backend<'_>, other: &Backend<'_>) -> bool {
        self.definition().is_some() || one.endpoint.project() == other.endpoint.project()
    }

    /// Returns the percentage of its weight that a ready backend gets, which is below 100 during
    /// slow start.
    pub fn share(&self, backend: &Backend<'_>) -> u8 {
        let member = self.cluster.member(backend.node);
        let condition = member.and_then(|member| condition(member, backend.endpoint));
        let result = condition
            .filter(|_| self.check(backend).is_some())
            .and_then(|condition| condition.verdicts.get(self.name));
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
        state_if_reachable(condition, self.name, self.check(backend).is_some()).is_ready()
    }

    /// Returns whether the service publishes a port in ingress mode, which requires its network on
    /// every host.
    pub fn is_ingress(&self) -> bool {
        // A lost port counts, because hosts of older releases may award it differently.
        let declared = self.declared_ports().map(|(publication, _)| publication);
        let claimed = self.held_claims().map(|claim| &claim.publication);
        // A spare port needs its network before it moves, and afterwards for its open connections.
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
    /// The permitted ports in the backends' labels.
    claims: Vec<Claim>,
    lost_ports: LostPorts,
}

/// The place of the latest revision of a service record.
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
    prefer: Prefer,
    /// The backend's place in an active/standby group.
    rank: Option<standby::Rank>,
    /// Whether the backend is draining, but serves unless an earlier tier can.
    is_fallback: bool,
    /// Whether the backend would be a fallback if no other had taken over.
    is_withdrawn: bool,
    /// Set only in a service that has a fallback.
    tier: Tier,
}

/// The services and settings of one network.
#[derive(Clone, Debug, Default)]
pub(crate) struct Services {
    current: BTreeMap<Label, DerivedService>,
    /// The records that define no service: tombstones and the settings.
    unlisted: BTreeMap<Label, Latest>,
    settings: Settings,
}

impl Cluster {
    /// Returns the features that the operator has enabled on `network`.
    pub fn settings(&self, network: NetworkId) -> &NetworkSettings {
        static NONE: NetworkSettings = NetworkSettings::NONE;
        self.parts.get(&network).map_or(&NONE, |part| &part.services.settings.lists)
    }

    /// Returns the Docker mode that was set after `network` was created.
    #[doc(hidden)]
    pub fn docker_setting(&self, network: NetworkId) -> Option<DockerMode> {
        self.network_extensions(network)?.get()
    }

    #[doc(hidden)]
    pub fn network_extensions(&self, network: NetworkId) -> Option<&Extensions> {
        Some(&self.parts.get(&network)?.services.settings.extensions)
    }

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

    /// Returns the service that `name` means for `endpoint`. One that is declared for its project
    /// comes first.
    #[doc(hidden)]
    pub fn service_for(&self, endpoint: &Endpoint, name: &Label) -> Option<ServiceView<'_>> {
        let own = QualifiedName::within(name, endpoint).and_then(|it| it.record_name());
        let own = own.and_then(|own| self.service(endpoint.network, &own));
        own.or_else(|| self.service(endpoint.network, name))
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
            record: derived.record.as_ref().and_then(|one| one.get(&self.view, network, name)),
            vips: &derived.vips,
            cluster: self,
            derived,
        }
    }

    /// Returns the latest revision of each service in `network`, including tombstones and the record
    /// of its settings.
    pub fn service_records(&self, network: NetworkId) -> impl Iterator<Item = &ServiceRecord> {
        let parts = self.parts.get(&network).into_iter();
        let all = parts.flat_map(|part| part.services.records());
        all.filter_map(move |(name, latest)| latest.get(&self.view, network, name))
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
    /// Returns the place of each record, including tombstones and the settings.
    fn records(&self) -> impl Iterator<Item = (&Label, &Latest)> {
        let current = self.current.iter();
        let current = current.filter_map(|(name, derived)| Some((name, derived.record.as_ref()?)));
        current.chain(&self.unlisted)
    }
}

/// Derives the services of `network` from the records of all members. `merged` is an earlier result
/// for the same service records.
pub(crate) fn derive_services(
    view: &ClusterView,
    network: &Network,
    ipam_records: &weft_ipam::View<'_>,
    places: &[EndpointKey],
    impaired: &Impaired,
    merged: Option<&Services>,
) -> Services {
    let mut services = Services::default();
    let records: Vec<_> = match merged {
        Some(merged) => merged.records().map(|(name, latest)| (name, latest.clone())).collect(),
        None => latest(view, network.id).collect(),
    };
    for (name, latest) in records {
        match latest.get(view, network.id, name).and_then(defined) {
            None => drop(services.unlisted.insert(name.clone(), latest)),
            Some(record) if Settings::is_record(network.id, name) => {
                services.settings = Settings::from_record(record);
                services.unlisted.insert(name.clone(), latest);
            }
            Some(_) => {
                let derived = DerivedService {
                    record: Some(latest),
                    scope: QualifiedName::of_record(name),
                    ..DerivedService::default()
                };
                services.current.insert(name.clone(), derived);
            }
        }
    }
    add_backends(view, network, places, &mut services);
    for (name, derived) in &mut services.current {
        choice::apply_reach(&mut derived.backends, impaired);
        let is_declared = definition(view, network.id, name, derived).is_some();
        let short = derived.scope.as_ref().map_or(name, |scope| &scope.service);
        fallback::restore(view, (network.id, short), &mut derived.backends, is_declared);
        standby::elect(&mut derived.backends, is_declared, |key| {
            endpoint_at(view, network.id, key)
        });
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
    copies.into_iter().filter_map(move |(name, all)| {
        let latest = match merge(network, all.iter().map(|(record, _)| *record))? {
            Cow::Borrowed(record) => {
                Latest::PublishedBy(all.iter().find(|(copy, _)| ptr::eq(*copy, record))?.1)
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

/// Returns whether `endpoint` can be a backend. Docker reports aliases once the container has
/// started, and it cannot serve before that.
fn may_serve(endpoint: &Endpoint) -> bool {
    Pending::of(&endpoint.labels) != Some(Pending::Aliases) && !endpoint.is_one_off()
}

/// Returns the name of the service that the labels of `endpoint` apply to.
fn labelled_service(endpoint: &Endpoint) -> &Label {
    endpoint.service.as_ref().unwrap_or(&endpoint.name)
}

/// Adds each endpoint as a backend of the service that it names. An endpoint that names no service
/// backs every declared service matching its name or an alias.
///
/// A service that is declared for the endpoint's project replaces the implied one. If the network permits it, an endpoint's labels configure its service, unless that is declared.
fn add_backends(
    view: &ClusterView,
    network: &Network,
    places: &[EndpointKey],
    Services { current, settings: Settings { lists: settings, extensions }, .. }: &mut Services,
) {
    let overridden = OverriddenPorts::read(extensions);
    let declared: BTreeMap<String, Label> =
        current.keys().map(|name| (name.to_string(), name.clone())).collect_tree();
    let mut scoped: BTreeMap<String, Vec<(QualifiedName, Label)>> = BTreeMap::new();
    for (name, scope) in current.iter().filter_map(|(name, it)| Some((name, it.scope.clone()?))) {
        scoped.entry(scope.service.to_string()).or_default().push((scope, name.clone()));
    }
    for &key in places {
        let endpoint = endpoint_at(view, network.id, key);
        if !may_serve(endpoint) {
            continue;
        }
        let mut served: BTreeMap<&Label, Option<ServiceLabels>> = match &endpoint.service {
            Some(service) => [(service, None)].into(),
            None => {
                let names = endpoint.service_names().filter_map(|name| declared.get(name));
                names.map(|name| (name, None)).collect_tree()
            }
        };
        let own = labelled_service(endpoint);
        if !settings.label_ports.is_empty()
            && !declared.contains_key(own.as_str())
            && let Ok(Some(labels)) = ServiceLabels::parse(&endpoint.labels)
        {
            served.insert(own, Some(labels));
        }
        let names = endpoint.service.iter().map(Label::as_str).chain(endpoint.service_names());
        let candidates = names.filter_map(|name| scoped.get(name)).flatten();
        for (scope, name) in candidates.filter(|(scope, _)| scope.has_project_of(endpoint)) {
            served.retain(|own, _| **own != scope.service || declared.contains_key(own.as_str()));
            served.insert(name, None);
        }
        // Release 0.3.0 restarts a Compose container under Podman without its service, so that it backs
        // the service only by an alias.
        let by_alias = served.keys().filter(|name| endpoint.service.is_none() && **name != own);
        let by_alias: Vec<_> = by_alias.copied().collect();
        let is_closed =
            |port| by_alias.iter().any(|name| overridden.contains(name, endpoint, port));
        let condition = condition(&view.members[&key.node], endpoint);
        for (name, labels) in served {
            let derived = current.entry(name.clone()).or_default();
            derived.from_labels |= labels.is_some();
            let ServiceLabels { published, check, prefer } = labels.unwrap_or_default();
            for publication in published {
                if label_ports::refusal(&publication, network, settings).is_none()
                    && !is_closed(PortRange::of(&publication))
                {
                    derived.claim(publication, endpoint, condition.is_some_and(|it| it.draining));
                }
            }
            let service = definition(view, network.id, name, derived);
            let checked = check.is_some() || service.is_some_and(|service| service.check.is_some());
            // After a rollback, a host no longer checks the backends of one project's service.
            let node = view.members[&key.node].node.as_ref();
            let checked = checked
                && (derived.scope.is_none()
                    || node.is_none_or(|it| it.supports(Capability::Projects)));
            let prefer = service.map(|service| service.prefer).or(prefer).unwrap_or_default();
            // A project's new service uses the result of the labels' check until it has its own.
            let former = derived.scope.as_ref().map(|scope| &scope.service).filter(|former| {
                !declared.contains_key(former.as_str())
                    && condition.is_some_and(|it| !it.verdicts.contains_key(name))
            });
            let state = state(&view.members[&key.node], endpoint, former.unwrap_or(name), checked);
            let tier =
                condition.filter(|it| it.draining).and_then(|it| Tier::of_draining(view, it));
            let tier =
                tier.filter(|_| health(condition, former.unwrap_or(name), checked).is_ready());
            derived.backends.push(DerivedBackend {
                key,
                reach: Reach::Works,
                is_kept: false,
                state,
                check: check.map(Box::new),
                prefer,
                rank: None,
                is_fallback: tier.is_some(),
                is_withdrawn: false,
                tier: tier.unwrap_or_default(),
            });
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
        .collect_tree();
    for (name, derived) in current {
        let Some(record) = derived.record.as_ref().and_then(|one| one.get(view, network.id, name))
        else {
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
mod label_tests;
#[cfg(test)]
mod tests;
