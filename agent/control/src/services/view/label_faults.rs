//! Explains why service labels have no effect.

use std::collections::{BTreeMap, BTreeSet};

use weft_model::{Endpoint, Network, NodeId, Publication, SandboxId, Service};

use super::{
    Cluster, ServiceView,
    label_ports::{PortRefusal, refusal},
    labelled_service, may_serve,
};
use crate::{
    request::ServiceKey,
    services::{labels::ServiceLabels, options::Options},
};

/// A valid label of a service's containers that does not apply.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct LabelFault {
    pub service: ServiceKey,
    pub kind: LabelFaultKind,
}

/// The reason why a label does not apply.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum LabelFaultKind {
    /// The network has no label ports.
    NotEnabled,
    /// The port is not among the network's label ports.
    PortNotAllowed(Box<Publication>),
    /// The network cannot publish the port. Holds the reason.
    PortUnusable(String),
    /// The service is declared with other settings.
    Declared,
    /// A declared service or an older container has an overlapping port.
    PortHeld(Box<Publication>, ServiceKey),
    /// Another replica has a more restrictive `weft.prefer`.
    PreferenceDiffers,
}

/// An endpoint with service labels.
struct Labelled<'a> {
    network: &'a Network,
    endpoint: &'a Endpoint,
    labels: ServiceLabels,
}

impl Cluster {
    /// Returns the faults of all containers' service labels.
    ///
    /// A container has the same labels on each of its networks. It is enough that one of them
    /// applies a label.
    pub fn label_faults(&self) -> BTreeSet<LabelFault> {
        let mut containers: BTreeMap<(NodeId, &SandboxId), Vec<Labelled<'_>>> = BTreeMap::new();
        for network in self.networks() {
            for placed in self.endpoints(network.id).filter(|placed| may_serve(placed.endpoint)) {
                let endpoint = placed.endpoint;
                if let Ok(Some(labels)) = ServiceLabels::parse(&endpoint.labels) {
                    let all = containers.entry((placed.node, &endpoint.sandbox)).or_default();
                    all.push(Labelled { network, endpoint, labels });
                }
            }
        }
        let mut faults = BTreeSet::new();
        for mut endpoints in containers.into_values() {
            let is_enabled =
                |one: &Labelled<'_>| !self.settings(one.network.id).label_ports.is_empty();
            if endpoints.iter().any(is_enabled) {
                endpoints.retain(is_enabled);
            }
            let is_open = |port: &Publication| {
                let mut claims = endpoints.iter().filter_map(|one| self.outcome(one, port));
                claims.any(Option::is_none)
            };
            for one in &endpoints {
                let name = self
                    .service_of(one)
                    .map_or_else(|| labelled_service(one.endpoint), |it| it.name)
                    .clone();
                let service = ServiceKey { network: one.network.id, name };
                let kinds = self.faults_of(one, is_open).into_iter();
                faults.extend(kinds.map(|kind| LabelFault { service: service.clone(), kind }));
            }
        }
        faults
    }

    fn faults_of(
        &self,
        one: &Labelled<'_>,
        is_open: impl Fn(&Publication) -> bool,
    ) -> Vec<LabelFaultKind> {
        let (service, settings) = (self.service_of(one), self.settings(one.network.id));
        if let Some(definition) = service.and_then(|service| service.definition()) {
            let differs = !covers(definition, one);
            return differs.then_some(LabelFaultKind::Declared).into_iter().collect();
        }
        if settings.label_ports.is_empty() {
            return vec![LabelFaultKind::NotEnabled];
        }
        let closed = one.labels.published.iter().filter(|port| !is_open(port));
        let of_ports = closed.filter_map(|port| {
            Some(match refusal(port, one.network, settings) {
                Some(PortRefusal::NotAllowed) => LabelFaultKind::PortNotAllowed(Box::new(*port)),
                Some(PortRefusal::Unusable(why)) => LabelFaultKind::PortUnusable(why),
                None => {
                    LabelFaultKind::PortHeld(Box::new(*port), self.outcome(one, port)?.clone()?)
                }
            })
        });
        let applied = self.position(one).map(|(service, at)| service.derived.backends[at].prefer);
        let differs = one.labels.prefer.zip(applied).is_some_and(|(own, applied)| own != applied);
        of_ports.chain(differs.then_some(LabelFaultKind::PreferenceDiffers)).collect()
    }

    fn service_of(&self, one: &Labelled<'_>) -> Option<ServiceView<'_>> {
        self.service_for(one.endpoint, labelled_service(one.endpoint))
    }

    /// Returns the endpoint's service and its position among the backends, which are sorted by id.
    fn position(&self, one: &Labelled<'_>) -> Option<(ServiceView<'_>, usize)> {
        let service = self.service_of(one)?;
        let backends = &service.derived.backends;
        let at = backends.binary_search_by_key(&one.endpoint.id, |it| it.key.endpoint).ok()?;
        Some((service, at))
    }

    /// Returns `lost_to` of the endpoint's claim to `port`, if it has one.
    fn outcome(&self, one: &Labelled<'_>, port: &Publication) -> Option<&Option<ServiceKey>> {
        let (service, at) = self.position(one)?;
        let mut claims = service.derived.claims.iter();
        let claim = claims.find(|it| it.publication == *port && it.members.contains(&at))?;
        Some(&claim.lost_to)
    }
}

/// Returns whether `definition` already has every setting in the endpoint's labels.
fn covers(definition: &Service, Labelled { labels, endpoint, .. }: &Labelled<'_>) -> bool {
    let (wanted, declared) = (Options::extensions_in(&endpoint.labels), definition.extensions());
    labels.published.iter().all(|port| definition.published.contains(port))
        && (labels.check.is_none() || labels.check == definition.check)
        && labels.prefer.is_none_or(|prefer| prefer == definition.prefer)
        && wanted.0.iter().all(|(name, value)| declared.0.get(name) == Some(value))
}
