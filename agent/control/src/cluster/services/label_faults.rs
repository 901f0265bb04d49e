//! Explains why service labels have no effect.

use std::collections::{BTreeMap, BTreeSet};

use weft_model::{Endpoint, Label, Network, NodeId, Publication, SandboxId, Service};

use super::{
    Cluster, ServiceView,
    label_ports::{Claim, PortRefusal, refusal},
    label_scope::can_run,
    labelled_service, may_serve,
};
use crate::{request::ServiceKey, services::labels::ServiceLabels};

/// A valid label of a service's containers that does not apply.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct LabelFault {
    pub service: ServiceKey,
    pub kind: LabelFaultKind,
}

/// The reason why a label does not apply.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum LabelFaultKind {
    /// The check of this container has never passed, and does not count until it does.
    CheckDormant(Label),
    /// None of the container's networks has a gateway, from which the check could connect.
    CheckUnusable,
    /// The port is not among those that the network allows labels to publish.
    PortNotAllowed(Box<Publication>),
    /// The network cannot publish the port. Holds the reason.
    PortUnusable(String),
    /// The service has an explicit definition, which overrides the labels and differs from them.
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
    /// A container has the same labels on each of its networks. A label is not a fault if at least
    /// one of those networks applies it.
    pub fn label_faults(&self) -> BTreeSet<LabelFault> {
        let mut faults = BTreeSet::new();
        for mut endpoints in self.labelled_containers() {
            faults.extend(endpoints.iter().filter_map(|labelled| self.dormant_check(labelled)));
            faults.extend(self.unusable_check(&endpoints));

            // Ignore the networks without label ports, if the container has one with such ports.
            let has_ports = |labelled: &Labelled<'_>| {
                !self.settings(labelled.network.id).label_ports.is_empty()
            };
            if endpoints.iter().any(has_ports) {
                endpoints.retain(has_ports);
            }

            let is_open = |port: &Publication| {
                endpoints
                    .iter()
                    .filter_map(|labelled| self.claim_of(labelled, port))
                    .any(|claim| claim.lost_to.is_none())
            };
            for labelled in &endpoints {
                let name = self
                    .service_of(labelled)
                    .map_or_else(|| labelled_service(labelled.endpoint), |service| service.name)
                    .clone();
                let service = ServiceKey { network: labelled.network.id, name };
                let kinds = self.faults_of(labelled, is_open).into_iter();
                faults.extend(kinds.map(|kind| LabelFault { service: service.clone(), kind }));
            }
        }
        faults
    }

    /// Returns the endpoints of each container that has valid service labels.
    fn labelled_containers(&self) -> impl Iterator<Item = Vec<Labelled<'_>>> {
        let mut containers: BTreeMap<(NodeId, &SandboxId), Vec<Labelled<'_>>> = BTreeMap::new();
        for network in self.networks() {
            for placed in self.endpoints(network.id).filter(|placed| may_serve(placed.endpoint)) {
                let endpoint = placed.endpoint;
                if let Ok(Some(labels)) = ServiceLabels::parse(&endpoint.labels) {
                    let endpoints = containers.entry((placed.node, &endpoint.sandbox)).or_default();
                    endpoints.push(Labelled { network, endpoint, labels });
                }
            }
        }
        containers.into_values()
    }

    fn dormant_check(&self, labelled: &Labelled<'_>) -> Option<LabelFault> {
        let (service, position) = self.position(labelled)?;
        service.backend(&service.derived.backends[position]).has_dormant_check().then(|| {
            LabelFault {
                service: ServiceKey { network: service.network, name: service.name.clone() },
                kind: LabelFaultKind::CheckDormant(labelled.endpoint.name.clone()),
            }
        })
    }

    /// Returns a fault if the check of the container with these `endpoints` runs on no network.
    fn unusable_check(&self, endpoints: &[Labelled<'_>]) -> Option<LabelFault> {
        let first = endpoints.first()?;
        let check = first.labels.check.as_ref()?;
        if endpoints.iter().any(|labelled| can_run(check, labelled.network)) {
            return None;
        }

        let service = self.service_of(first).filter(|service| service.is_from_labels())?;
        Some(LabelFault {
            service: ServiceKey { network: service.network, name: service.name.clone() },
            kind: LabelFaultKind::CheckUnusable,
        })
    }

    /// Returns the faults of one endpoint. `is_open` selects the ports that its container has obtained
    /// on any network.
    fn faults_of(
        &self,
        labelled: &Labelled<'_>,
        is_open: impl Fn(&Publication) -> bool,
    ) -> Vec<LabelFaultKind> {
        let service = self.service_of(labelled);
        let settings = self.settings(labelled.network.id);
        // A declared service overrides the labels. That is a fault only if its definition does not
        // cover them.
        if let Some(definition) = service.and_then(|service| service.definition()) {
            return if covers(definition, labelled) {
                Vec::new()
            } else {
                vec![LabelFaultKind::Declared]
            };
        }

        let mut faults = Vec::new();
        for port in labelled.labels.published.iter().filter(|port| !is_open(port)) {
            match refusal(port, labelled.network, settings) {
                Some(PortRefusal::NotAllowed) => {
                    faults.push(LabelFaultKind::PortNotAllowed(Box::new(*port)))
                }
                Some(PortRefusal::Unusable(why)) => faults.push(LabelFaultKind::PortUnusable(why)),
                None => {
                    if let Some(Claim { lost_to: Some(owner), .. }) = self.claim_of(labelled, port)
                    {
                        faults.push(LabelFaultKind::PortHeld(Box::new(*port), owner.clone()));
                    }
                }
            }
        }

        if let Some(wanted) = labelled.labels.prefer
            && let Some((service, position)) = self.position(labelled)
            && service.derived.backends[position].prefer != wanted
        {
            faults.push(LabelFaultKind::PreferenceDiffers);
        }
        faults
    }

    fn service_of(&self, labelled: &Labelled<'_>) -> Option<ServiceView<'_>> {
        self.service_for(labelled.endpoint, labelled_service(labelled.endpoint))
    }

    /// Returns the endpoint's service and its position among the backends, which are sorted by id.
    fn position(&self, labelled: &Labelled<'_>) -> Option<(ServiceView<'_>, usize)> {
        let service = self.service_of(labelled)?;
        let backends = &service.derived.backends;
        let at = backends
            .binary_search_by_key(&labelled.endpoint.id, |backend| backend.key.endpoint)
            .ok()?;
        Some((service, at))
    }

    /// Returns the endpoint's claim to `port`, if it has one.
    fn claim_of(&self, labelled: &Labelled<'_>, port: &Publication) -> Option<&Claim> {
        let (service, position) = self.position(labelled)?;
        let mut claims = service.derived.claims.iter();
        claims.find(|claim| claim.publication == *port && claim.members.contains(&position))
    }
}

/// Returns whether `definition` already has every setting in the endpoint's labels.
fn covers(definition: &Service, Labelled { labels, .. }: &Labelled<'_>) -> bool {
    let has_ports = labels.published.iter().all(|port| definition.published.contains(port));
    let has_check = labels.check.is_none() || labels.check == definition.check;
    let has_preference = labels.prefer.is_none_or(|prefer| prefer == definition.prefer);
    has_ports && has_check && has_preference
}
