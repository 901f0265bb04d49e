//! Awards a host port that several declared services publish, which happens when hosts accept them
//! concurrently. The service that admits the fewest clients gets the port.

use std::{collections::BTreeMap, sync::Arc};

use weft_model::{Family, Label, NetworkId, Publication};

use super::{Cluster, ServiceView};
use crate::{request::ServiceKey, services::port_index::PortIndex};

/// The positions of a service's publications that are closed, each with the service that has an
/// overlapping port instead.
pub(super) type LostPorts = BTreeMap<usize, ServiceKey>;

impl<'a> ServiceView<'a> {
    /// Returns the published ports of the definition, each with the service that has taken it in a
    /// conflict, if any.
    #[doc(hidden)]
    pub fn declared_ports(
        &self,
    ) -> impl Iterator<Item = (&'a Publication, Option<&'a ServiceKey>)> + use<'a> {
        let lost = &self.derived.lost_ports;
        let declared = self.definition().into_iter().flat_map(|service| &service.published);
        declared.enumerate().map(move |(at, publication)| (publication, lost.get(&at)))
    }
}

impl Cluster {
    /// Decides which declared services obtain their ports. A network whose outcome changes gets a
    /// new derived state, so [`shares`](Self::shares) reports the change.
    pub(crate) fn award_declared_ports(mut self) -> Self {
        let mut lost = self.lost_ports();
        for (network, part) in &mut self.parts {
            let lost = lost.remove(network).unwrap_or_default();
            let before = part.services.current.iter().map(|(name, one)| (name, &one.lost_ports));
            if !before.filter(|(_, ports)| !ports.is_empty()).eq(&lost) {
                for (name, service) in &mut Arc::make_mut(part).services.current {
                    service.lost_ports = lost.get(name).cloned().unwrap_or_default();
                }
            }
        }
        self
    }

    fn lost_ports(&self) -> BTreeMap<NetworkId, BTreeMap<Label, LostPorts>> {
        let mut claims = Vec::new();
        for network in self.networks() {
            // Other hosts do not know a host-local network, so they let its ports go to others.
            let yields = (self.conflict(network.id).is_some(), network.driver.is_local());
            for service in self.services(network.id) {
                let ports = service.declared_ports().enumerate();
                claims.extend(ports.map(|(at, (port, _))| (port, yields, service, at)));
            }
        }
        claims.sort_by_key(|(port, ..)| (port.protocol, port.port));
        let mut lost: BTreeMap<NetworkId, BTreeMap<Label, LostPorts>> = BTreeMap::new();
        let mut rest = claims.as_mut_slice();
        while !rest.is_empty() {
            let count = touching(rest.iter().map(|(port, ..)| *port));
            let competing = rest.split_off_mut(..count).expect("the count is within the slice");
            if count == 1 {
                continue;
            }
            competing
                .sort_by_key(|(port, yields, it, _)| (*yields, clients(port), it.network, it.name));
            let mut owners: PortIndex<ServiceKey> = PortIndex::from_iter([]);
            for (port, _, service, at) in &*competing {
                let key = ServiceKey { network: service.network, name: service.name.clone() };
                match owners.overlapping(port).cloned() {
                    Some(owner) => {
                        let services = lost.entry(key.network).or_default();
                        services.entry(key.name).or_default().insert(*at, owner);
                    }
                    None => owners.add(port, &key),
                }
            }
        }
        lost
    }
}

/// Counts the leading publications that each share a port number with an earlier one, and the first.
/// `sorted` is in the order of protocol and first port.
fn touching<'a>(sorted: impl Iterator<Item = &'a Publication>) -> usize {
    let mut end = None;
    let touches = |it: &&Publication| {
        let touches = end.is_none_or(|end| (it.protocol, it.port) <= end);
        end = end.max(Some((it.protocol, it.ports().last)));
        touches
    };
    sorted.take_while(touches).count()
}

/// Orders publications by the number of IPv4 and then IPv6 clients that they admit.
fn clients(publication: &Publication) -> (bool, [u128; 2]) {
    let count = |family| {
        let ranges = publication.allow_from.ranges().iter().filter(|one| one.family() == family);
        let bits = ranges.map(|one| one.net().max_prefix_len() - one.net().prefix_len());
        bits.map(|bits| 2_u128.saturating_pow(bits.into())).fold(0, u128::saturating_add)
    };
    (!publication.is_restricted(), [Family::V4, Family::V6].map(count))
}
