//! Awards the host ports that container labels claim.
//!
//! Host ports are shared by all networks. A declared service keeps its ports, and among labels the
//! oldest container wins, so a new container cannot take a port that is in use.

use std::sync::Arc;

use weft_model::{
    Endpoint, EndpointId, Label, Network, NetworkId, NetworkSettings, PortRange, Publication,
    Service,
};

use super::{Cluster, DerivedService};
use crate::{
    port_index::PortIndex,
    request::{ServiceKey, Vip},
    service_definition::check,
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
    /// The service that has an overlapping port instead.
    pub(super) lost_to: Option<ServiceKey>,
}

impl DerivedService {
    /// Records that `endpoint`, which becomes the next backend, claims a port.
    pub(super) fn claim(&mut self, publication: Publication, endpoint: &Endpoint) {
        let (project, age) = (endpoint.project(), (endpoint.seq, endpoint.id));
        let member = self.backends.len();
        let is_same = |it: &&mut Claim| it.publication == publication && it.project == project;
        if let Some(claim) = self.claims.iter_mut().find(is_same) {
            claim.age = claim.age.min(age);
            claim.members.push(member);
        } else {
            self.claims.push(Claim {
                publication,
                project,
                age,
                members: vec![member],
                lost_to: None,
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
    pub(in crate::cluster) fn award_label_ports(mut self) -> Self {
        for (key, at, lost_to) in self.changed_awards() {
            let part = self.parts.get_mut(&key.network).map(Arc::make_mut);
            if let Some(service) = part.and_then(|part| part.services.current.get_mut(&key.name)) {
                service.claims[at].lost_to = lost_to;
            }
        }
        self
    }

    /// Returns the service, position and new `lost_to` of each claim whose outcome differs.
    fn changed_awards(&self) -> Vec<(ServiceKey, usize, Option<ServiceKey>)> {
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
        let mut owners = self.declared_ports();
        let mut changed = Vec::new();
        for (network, name, at, claim) in claims {
            let key = ServiceKey { network, name: name.clone() };
            let lost_to = owners.rival(&claim.publication).cloned();
            if lost_to.is_none() {
                owners.add(&claim.publication, &key);
            }
            if lost_to != claim.lost_to {
                changed.push((key, at, lost_to));
            }
        }
        changed
    }
}
