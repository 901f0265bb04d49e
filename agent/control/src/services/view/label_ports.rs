//! Awards the host ports that container labels claim.
//!
//! Host ports are shared by all networks. A declared service keeps its ports, and among labels the
//! oldest container wins, so a new container cannot take a port that is in use.
//!
//! Claims that differ only in their network are one application that is moving. They rank together,
//! and the port goes to the oldest one that is not drained. Health never moves a port.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use weft_model::{
    Capability, Endpoint, EndpointId, Label, Liveness, Network, NetworkId, NetworkSettings,
    PortRange, Publication, Service,
};

use super::{Cluster, DerivedService};
use crate::{
    request::{ServiceKey, Vip},
    services::{definition::check, port_index::PortIndex},
};

/// A port in the labels of one project's backends of a service.
#[derive(Clone, Debug)]
pub(super) struct Claim {
    pub(super) publication: Publication,
    project: Option<String>,
    /// The attach order of the oldest member.
    age: (u64, EndpointId),
    /// The positions of the members in the service's backends, in ascending order.
    pub(super) members: Vec<usize>,
    /// Whether all members are draining.
    is_drained: bool,
    /// The service that has an overlapping port instead.
    pub(super) lost_to: Option<ServiceKey>,
    /// Whether the same application has the port on another network, so that a drain or its undo
    /// can move the port here.
    pub(super) is_spare: bool,
}

/// The outcome of the claim at position `at` of a service.
struct Award {
    service: ServiceKey,
    at: usize,
    lost_to: Option<ServiceKey>,
    is_spare: bool,
}

impl Claim {
    /// Returns the part of a claim of `service` that is the same on every network.
    fn application<'a>(&'a self, service: &'a Label) -> impl Ord + use<'a> {
        (service, &self.project, &self.publication)
    }
}

impl DerivedService {
    /// Records that `endpoint`, which becomes the next backend, claims a port.
    pub(super) fn claim(
        &mut self,
        publication: Publication,
        endpoint: &Endpoint,
        is_drained: bool,
    ) {
        let (project, age) = (endpoint.project(), (endpoint.seq, endpoint.id));
        let member = self.backends.len();
        let is_same = |it: &&mut Claim| it.publication == publication && it.project == project;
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
    check(&service, &Vip::None, network).err().map(|it| PortRefusal::Unusable(it.message))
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
                (claim.lost_to, claim.is_spare) = (lost_to, is_spare);
            }
        }
        self
    }

    /// Returns the new outcome of each claim whose outcome differs.
    fn changed_awards(&self) -> Vec<Award> {
        let mut claims: Vec<(NetworkId, &Label, usize, &Claim)> = Vec::new();
        let parts = self.parts.iter();
        for (id, part) in
            parts.filter(|(_, part)| !part.services.settings.lists.label_ports.is_empty())
        {
            for (name, service) in &part.services.current {
                let own = service.claims.iter().enumerate();
                claims.extend(own.map(|(at, claim)| (*id, name, at, claim)));
            }
        }
        if claims.is_empty() {
            return Vec::new();
        }
        claims.sort_by_key(|(.., claim)| claim.age);
        // An older host would award the port differently, and route no replies to the new network.
        let hands_over = self.members().filter(|it| it.liveness != Liveness::Left).all(|member| {
            member.node.as_ref().is_none_or(|node| node.supports(Capability::PortHandover))
        });
        if hands_over {
            let mut oldest = BTreeMap::new();
            for &(_, name, _, claim) in &claims {
                oldest.entry(claim.application(name)).or_insert(claim.age);
            }
            claims.sort_by_cached_key(|&(_, name, _, claim)| {
                (oldest[&claim.application(name)], claim.is_drained)
            });
        }
        let (mut owners, mut served) = (self.declared_ports(), BTreeSet::new());
        let mut changed = Vec::new();
        for (network, name, at, claim) in claims {
            let key = ServiceKey { network, name: name.clone() };
            let lost_to = owners.overlapping(&claim.publication).cloned();
            let is_spare = hands_over && served.contains(&claim.application(name));
            if lost_to.is_none() {
                owners.add(&claim.publication, &key);
                served.insert(claim.application(name));
            }
            if lost_to != claim.lost_to || is_spare != claim.is_spare {
                changed.push(Award { service: key, at, lost_to, is_spare });
            }
        }
        changed
    }
}
