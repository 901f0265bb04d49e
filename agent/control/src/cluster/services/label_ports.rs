//! Awards the host ports that container labels claim.
//!
//! Host ports are shared by all networks. A declared service keeps its ports, and among labels the
//! oldest container wins. An attach that would lose is refused, so claims compete only if hosts
//! accept them concurrently, or if they take effect after the attach.
//!
//! Claims with the same service name, project and port in different networks belong to one
//! application that is moving between those networks. They compete with other claims as one, and
//! among them the oldest that is not drained gets the port. A change in health never moves a port.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use weft_model::{
    Endpoint, EndpointId, Label, Network, NetworkId, NetworkSettings, PortRange, Publication,
    Service,
};

use super::{Cluster, DerivedService};
use crate::{
    request::{ServiceKey, Vip},
    services::{definition::check, port_index::PortIndex},
};

/// A host port that backends request with a label. The *members* of a claim are the backends of one
/// service and project that request the same port.
#[derive(Clone, Debug)]
pub(super) struct Claim {
    pub(super) publication: Publication,
    project: Option<String>,
    /// The sequence number and ID of the oldest backend that requests the port. The oldest claim
    /// wins a conflict.
    age: (u64, EndpointId),
    /// The positions of the members in the service's backends, in ascending order.
    pub(super) members: Vec<usize>,
    /// Whether all members are draining.
    is_drained: bool,
    /// The service that won the conflict over this port. `None` if this claim has the port.
    pub(super) lost_to: Option<ServiceKey>,
    /// Whether the same application has the port on another network. Starting or undoing a drain
    /// can then move the port to this network.
    pub(super) is_spare: bool,
}

/// The decision on whether a service gets a host port that its labels request. `at` is the index in
/// the service's claims.
struct Award {
    service: ServiceKey,
    at: usize,
    lost_to: Option<ServiceKey>,
    is_spare: bool,
}

/// A label's request for a host port, with its network and service. `at` is the index in the
/// service's claims.
struct PlacedClaim<'a> {
    network: NetworkId,
    service: &'a Label,
    at: usize,
    claim: &'a Claim,
}

impl<'a> PlacedClaim<'a> {
    /// Returns a key that identifies the same application's claim across networks: its service,
    /// project and port.
    fn application(&self) -> impl Ord + use<'a> {
        (self.service, &self.claim.project, &self.claim.publication)
    }
}

impl DerivedService {
    /// Records that a label of `endpoint` requests a host port. The caller must add `endpoint` as
    /// the service's next backend.
    pub(super) fn claim(
        &mut self,
        publication: Publication,
        endpoint: &Endpoint,
        is_drained: bool,
    ) {
        let project = endpoint.project();
        let age = (endpoint.seq, endpoint.id);
        let member = self.backends.len();

        let is_same =
            |claim: &&mut Claim| claim.publication == publication && claim.project == project;
        if let Some(claim) = self.claims.iter_mut().find(is_same) {
            claim.age = claim.age.min(age);
            claim.members.push(member);
            claim.is_drained &= is_drained;
        } else {
            self.claims.push(Claim {
                publication,
                project,
                age,
                members: vec![member],
                is_drained,
                lost_to: None,
                is_spare: false,
            });
        }
    }
}

/// The reason why a label cannot publish a port on a network.
pub(super) enum PortRefusal {
    NotAllowed,
    /// The command line would refuse the port too. Holds its error message.
    Unusable(String),
}

/// Returns the reason why a label cannot publish `publication` on `network`, or `None` if it can.
pub(super) fn refusal(
    publication: &Publication,
    network: &Network,
    settings: &NetworkSettings,
) -> Option<PortRefusal> {
    if !PortRange::of(publication).is_within(&settings.label_ports) {
        return Some(PortRefusal::NotAllowed);
    }

    let bare = Service::bare(network.name.clone(), network.id);
    let service = Service { published: vec![*publication], ..bare };
    check(&service, &Vip::None, network).err().map(|error| PortRefusal::Unusable(error.message))
}

impl Cluster {
    /// Indexes the published ports of all declared services.
    pub(crate) fn declared_ports(&self) -> PortIndex<ServiceKey> {
        let services = self.networks().flat_map(|network| self.services(network.id));
        let mut index = PortIndex::from_iter([]);
        for service in services.filter_map(|view| view.definition()) {
            let key = ServiceKey { network: service.network, name: service.name.clone() };
            service.published.iter().for_each(|port| index.add(port, &key));
        }
        index
    }

    /// Decides which claims obtain their ports. A network whose outcome changes gets a new derived
    /// state, so [`shares`](Self::shares) reports the change.
    pub(crate) fn award_label_ports(mut self) -> Self {
        for Award { service: key, at, lost_to, is_spare } in self.changed_awards() {
            let part = self.parts.get_mut(&key.network).map(Arc::make_mut);
            if let Some(service) = part.and_then(|part| part.services.current.get_mut(&key.name)) {
                let claim = &mut service.claims[at];
                claim.lost_to = lost_to;
                claim.is_spare = is_spare;
            }
        }
        self
    }

    /// Grants the claims in order, after the ports of declared services. Returns the outcomes that
    /// differ from the current ones.
    fn changed_awards(&self) -> Vec<Award> {
        let mut claims = self.label_claims();
        if claims.is_empty() {
            return Vec::new();
        }

        claims.sort_by_key(|placed| placed.claim.age);
        rank_by_application(&mut claims);

        let mut owners = self.declared_ports();
        let mut served = BTreeSet::new();
        let mut changed = Vec::new();
        for placed in claims {
            let claim = placed.claim;
            let service = ServiceKey { network: placed.network, name: placed.service.clone() };
            let lost_to = owners.overlapping(&claim.publication).cloned();
            // A claim is a spare if its application already has the port on another network. A
            // drain can then move the port to it.
            let is_spare = served.contains(&placed.application());

            if lost_to.is_none() {
                owners.add(&claim.publication, &service);
                served.insert(placed.application());
            }
            if lost_to != claim.lost_to || is_spare != claim.is_spare {
                changed.push(Award { service, at: placed.at, lost_to, is_spare });
            }
        }
        changed
    }

    fn label_claims(&self) -> Vec<PlacedClaim<'_>> {
        let mut claims = Vec::new();
        for (&network, part) in &self.parts {
            if part.services.settings.label_ports.is_empty() {
                continue;
            }
            for (service, derived) in &part.services.current {
                for (at, claim) in derived.claims.iter().enumerate() {
                    claims.push(PlacedClaim { network, service, at, claim });
                }
            }
        }
        claims
    }
}

/// Sorts `claims` so that all claims of an application take the position of its oldest claim, with
/// the drained ones last. `claims` must already be sorted by age.
fn rank_by_application(claims: &mut [PlacedClaim<'_>]) {
    let mut oldest = BTreeMap::new();
    for placed in &*claims {
        oldest.entry(placed.application()).or_insert(placed.claim.age);
    }
    claims.sort_by_cached_key(|placed| (oldest[&placed.application()], placed.claim.is_drained));
}
