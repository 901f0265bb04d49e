//! Derives the containers that a network's API lists, and the events between two such lists.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    net::IpAddr,
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use weft_control::cluster::{Cluster, Listing};
use weft_model::{EndpointId, Label, ListingPart, MacAddr, Network, NetworkId};

/// The number and age of past events that are kept for subscribers.
const MAX_EVENTS: usize = 1024;
const MAX_EVENT_AGE: Duration = Duration::from_secs(60);

/// A ready container.
#[derive(Debug, Eq, PartialEq)]
pub(super) struct Container {
    pub(super) id: EndpointId,
    pub(super) name: Label,
    pub(super) mac: MacAddr,
    pub(super) ips: Vec<IpAddr>,
    pub(super) listing: Arc<Listing>,
    /// The records that `listing` was decoded from.
    parts: Vec<Arc<ListingPart>>,
}

/// The ready containers of one network.
#[derive(Debug, Eq, PartialEq)]
pub(super) struct Catalogue {
    pub(super) network: Arc<Network>,
    prefixes: BTreeSet<String>,
    pub(super) containers: BTreeMap<EndpointId, Arc<Container>>,
}

impl Catalogue {
    /// Derives the catalogue, reusing the decoded listings of `before`. Returns `None` if the
    /// network's API is off.
    fn derive(cluster: &Cluster, id: NetworkId, before: Option<&Self>) -> Option<Self> {
        let network = Arc::clone(cluster.network(id)?);
        let prefixes = cluster.settings(id).docker_api.clone()?;
        let before = before.filter(|before| before.prefixes == prefixes);
        let containers = cluster.ready_containers(id).filter_map(|(placed, parts)| {
            let endpoint = placed.endpoint;
            let known = before.and_then(|before| before.containers.get(&endpoint.id));
            let listing = match known.filter(|known| known.parts == parts) {
                Some(known) => Arc::clone(&known.listing),
                None => {
                    // The container's host may not have applied a change of the prefixes yet.
                    let mut listing = Listing::join(&parts)?;
                    listing.retain_labels(&prefixes);
                    Arc::new(listing)
                }
            };
            let (id, name, ips) = (endpoint.id, endpoint.name.clone(), endpoint.ips().collect());
            Some((id, Arc::new(Container { id, name, mac: endpoint.mac, ips, listing, parts })))
        });
        let containers = containers.collect();
        Some(Self { network, prefixes, containers })
    }

    /// Returns the containers that `other` lacks or has with different details.
    fn difference<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = &'a Arc<Container>> {
        self.containers.values().filter(|own| other.containers.get(&own.id) != Some(own))
    }
}

/// A container that entered or left the list.
#[derive(Clone, Debug)]
pub(super) struct Event {
    /// `start` or `die`.
    pub(super) action: &'static str,
    /// The time since the Unix epoch.
    pub(super) time: Duration,
    pub(super) container: Arc<Container>,
}

/// The current catalogue of a network, with its recent events.
#[derive(Debug, Default)]
pub(super) struct Feed {
    /// `None` until the agent has caught up with its peers.
    pub(super) catalogue: Option<Arc<Catalogue>>,
    pub(super) events: VecDeque<Event>,
    /// The number of events that were dropped from the front of `events`.
    pub(super) dropped: usize,
}

impl Feed {
    /// Derives the catalogue again and records the differences. Returns whether it changed.
    pub(super) fn update(&mut self, cluster: &Cluster, network: NetworkId) -> bool {
        let after = Catalogue::derive(cluster, network, self.catalogue.as_deref());
        if after.as_ref() == self.catalogue.as_deref() {
            return false;
        }
        let time = unix_time();
        if let Some((before, after)) = self.catalogue.as_deref().zip(after.as_ref()) {
            let gone = before.difference(after).map(|container| ("die", container));
            for (action, container) in
                gone.chain(after.difference(before).map(|new| ("start", new)))
            {
                self.events.push_back(Event { action, time, container: Arc::clone(container) });
            }
        }
        let expired = self.events.iter().take_while(|event| event.time + MAX_EVENT_AGE < time);
        let excess = expired.count().max(self.events.len().saturating_sub(MAX_EVENTS));
        self.events.drain(..excess);
        self.dropped += excess;
        self.catalogue = after.map(Arc::new);
        true
    }
}

pub(super) fn unix_time() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}
