//! Derives the containers that a network's API lists, and the events between two such lists.

mod grace;

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, VecDeque},
    net::IpAddr,
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use weft_control::cluster::{
    Cluster, ContainerListing, Listing, Marks, Reach, RunState, Standing, Tier,
};
use weft_model::{
    CollectTree as _, Endpoint, EndpointId, Label, ListingPart, MacAddr, Network, NetworkId, NodeId,
};

use super::{
    reach::{self, Replica},
    reserves::{Reserves, Server},
    traefik::{self, Candidate, Conflict, Definitions},
};

/// The number and age of past events that are kept for subscribers.
const MAX_EVENTS: usize = 1024;
const MAX_EVENT_AGE: Duration = Duration::from_secs(60);
/// The time for which a container that left the list can still be inspected by its ID.
const INSPECTION_GRACE: Duration = Duration::from_secs(5);

/// A container with an endpoint, or one that shares the network namespace of such a container.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct Container {
    /// The endpoint's ID, or for a member an ID derived from that.
    pub(super) id: EndpointId,
    pub(super) endpoint: EndpointId,
    pub(super) node: NodeId,
    pub(super) mac: MacAddr,
    pub(super) ips: Vec<IpAddr>,
    /// The worse of the engine's state and the state in weft's services.
    pub(super) state: RunState,
    pub(super) details: Arc<Details>,
    seq: u64,
}

impl Container {
    /// `tiers` lacks the containers of lost hosts, which follow every tier anyway.
    fn as_replica(&self, tiers: &BTreeMap<EndpointId, Tier>, reach: Reach) -> Replica<'_> {
        Replica {
            id: self.id,
            endpoint: self.endpoint,
            definitions: &self.details.definitions,
            tier: tiers.get(&self.id).copied().unwrap_or_default(),
            reach,
        }
    }
}

/// The part of a container that comes from its endpoint's name and listing.
#[derive(Debug, Eq, PartialEq)]
pub(super) struct Details {
    id: EndpointId,
    /// The name in weft, such as an ID for a container whose own name is no DNS label.
    pub(super) label: Label,
    /// The name in the container's engine.
    pub(super) name: String,
    pub(super) engine_id: Option<String>,
    /// The time of creation, in seconds since the Unix epoch.
    pub(super) created: u64,
    pub(super) listing: Listing,
    state: RunState,
    definitions: Definitions,
}

impl Details {
    /// Returns the name under which a drained host withdraws the container.
    pub(super) fn role(&self) -> String {
        format!("/{}", self.name)
    }
}

/// The containers in one endpoint's listing, starting with the owner.
#[derive(Debug, Eq, PartialEq)]
struct Decoded {
    parts: Vec<Arc<ListingPart>>,
    containers: Vec<Arc<Details>>,
    /// Kept apart from the details, so that a pause causes no event for a container that stays.
    paused: Vec<EndpointId>,
}

impl Decoded {
    fn new(
        endpoint: &Endpoint,
        parts: Vec<Arc<ListingPart>>,
        prefixes: &BTreeSet<String>,
    ) -> Option<Self> {
        let mut owner = ContainerListing::join(&parts)?;
        let members = std::mem::take(&mut owner.members).into_iter().filter_map(|member| {
            let digest = endpoint.id.digest(member.id.as_ref()?.as_bytes());
            Some((EndpointId::from(*digest.first_chunk::<16>()?), member.name.clone()?, member))
        });
        let all = [(endpoint.id, endpoint.name.clone(), owner)].into_iter().chain(members);
        let mut paused = Vec::new();
        let containers = all.map(|(id, label, own)| {
            paused.extend(own.before_pause.map(|_| id));
            let state = own.before_pause.unwrap_or(own.state);
            let ContainerListing { mut listing, id: engine_id, engine_name, created, .. } = own;
            let name = engine_name.filter(|it| is_name(it)).unwrap_or_else(|| label.to_string());
            // The container's host may not have applied a change of the prefixes yet.
            listing.retain_labels(prefixes);
            let definitions = Definitions::of(&name, &listing.labels);
            // An endpoint's `seq` starts from the time of its attach.
            let created = created.unwrap_or(endpoint.seq);
            Arc::new(Details { id, label, name, engine_id, created, listing, state, definitions })
        });
        Some(Self { parts, containers: containers.collect(), paused })
    }
}

/// Returns whether a name from a peer has only the characters that Docker allows.
fn is_name(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|it| it.is_ascii_alphanumeric() || b"_.-".contains(&it))
}

/// The containers of one network.
#[derive(Debug, Eq, PartialEq)]
pub(super) struct Catalogue {
    pub(super) network: Arc<Network>,
    prefixes: BTreeSet<String>,
    /// The listed containers.
    pub(super) containers: BTreeMap<EndpointId, Arc<Container>>,
    /// The containers that are replaced, drained or standing by, and those that lost a conflict.
    pub(super) unlisted: BTreeMap<EndpointId, Arc<Container>>,
    /// The conflicts of omitted containers, and those that remain between listed ones.
    pub(super) conflicts: BTreeMap<EndpointId, Conflict>,
    pub(super) reserves: Reserves,
    decoded: BTreeMap<EndpointId, Arc<Decoded>>,
}

impl Catalogue {
    /// Derives the catalogue, reusing the decoded listings of `before`. Returns `None` if the
    /// network's API is off.
    pub(super) fn derive(cluster: &Cluster, id: NetworkId, before: Option<&Self>) -> Option<Self> {
        let network = Arc::clone(cluster.network(id)?);
        let prefixes = cluster.settings(id).docker_api.clone()?;
        let before = before.filter(|before| before.prefixes == prefixes);
        let (mut all, mut decoded) = (Vec::new(), BTreeMap::new());
        let (mut standings, has_withdrawals) = (Vec::new(), cluster.has_lasting_drains());
        for (placed, standing, parts) in cluster.listed_containers(id) {
            let Endpoint { id, name, mac, seq, .. } = placed.endpoint;
            let known = before.and_then(|before| before.decoded.get(id));
            let known = known.filter(|it| it.parts == parts && it.containers[0].label == *name);
            let new = || Decoded::new(placed.endpoint, parts, &prefixes).map(Arc::new);
            let Some(own) = known.cloned().or_else(new) else { continue };
            all.extend(own.containers.iter().map(|details| Container {
                id: details.id,
                endpoint: *id,
                node: placed.node,
                mac: *mac,
                ips: placed.endpoint.ips().collect(),
                state: standing.state.max(details.state),
                details: Arc::clone(details),
                seq: *seq,
            }));
            let drain = cluster.condition(&placed).filter(|it| it.draining && has_withdrawals);
            standings.extend(own.containers.iter().map(|it| {
                let tier = if own.paused.contains(&it.id) { Tier::Paused } else { standing.tier };
                let successor = drain.and_then(|drain| Marks::of(drain).successors.get(&it.role()));
                (Standing { tier, state: standing.state.max(it.state), ..standing }, successor)
            }));
            decoded.insert(*id, own);
        }
        let servers = all.iter().zip(standings).map(|(it, (standing, successor))| Server {
            id: it.id,
            definitions: &it.details.definitions,
            standing,
            successor,
        });
        let servers = Vec::from_iter(servers);
        let reserves = Reserves::choose(&servers);

        // Apply this host's reach only now, so that it affects no withdrawal.
        let mut omitted = reserves.omitted.clone();
        if cluster.is_impaired(id) {
            let tiers =
                servers.iter().map(|server| (server.id, server.standing.tier)).collect_tree();
            all.extend(
                before.into_iter().flat_map(|before| grace::lost_containers(before, cluster)),
            );
            let replicas: Vec<_> = all
                .iter()
                .filter(|container| container.state.is_ready() && !omitted.contains(&container.id))
                .map(|container| container.as_replica(&tiers, cluster.reach(id, container.node)))
                .collect();
            omitted.extend(reach::replaced(cluster, id, &replicas));
        }

        let is_running = |container: &Container| {
            container.state != RunState::Stopped && !omitted.contains(&container.id)
        };
        let candidates = all.iter().filter(|it| is_running(it)).map(|it| {
            let (definitions, is_ready) = (&it.details.definitions, it.state.is_ready());
            Candidate { id: it.id, definitions, is_ready, seq: it.seq }
        });
        let mut conflicts = traefik::conflicts(candidates.clone());
        let remaining = traefik::remaining(candidates.filter(|it| !conflicts.contains_key(&it.id)));
        let all = all.into_iter().map(|container| (container.id, Arc::new(container)));
        let (containers, unlisted) =
            all.partition(|(id, container)| is_running(container) && !conflicts.contains_key(id));
        conflicts.extend(remaining);
        Some(Self { network, prefixes, containers, unlisted, conflicts, reserves, decoded })
    }

    /// Returns the listed containers, the newest first.
    pub(super) fn newest_first(&self) -> Vec<&Arc<Container>> {
        let mut all = Vec::from_iter(self.containers.values());
        all.sort_by_key(|it| Reverse((it.details.created, it.seq)));
        all
    }

    /// Returns a container, listed or not.
    pub(super) fn get(&self, id: &EndpointId) -> Option<&Arc<Container>> {
        self.containers.get(id).or_else(|| self.unlisted.get(id))
    }

    /// Finds a container, listed or not, by its engine's full or short ID.
    pub(super) fn by_engine_id(&self, text: &str) -> Option<&Arc<Container>> {
        let mut all = self.containers.values().chain(self.unlisted.values());
        all.find(|it| it.details.engine_id.as_ref().is_some_and(|id| id.starts_with(text)))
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
    /// Returns a container as it was listed until a moment ago.
    ///
    /// A proxy inspects the containers of its list one by one. If another group replaces them in the
    /// meantime, it would otherwise find none and drop their site.
    pub(super) fn departed(&self, id: EndpointId) -> Option<Arc<Container>> {
        let since = unix_time().saturating_sub(INSPECTION_GRACE);
        let mut recent = self.events.iter().rev().take_while(|event| event.time >= since);
        let container = &recent.find(|event| event.container.id == id)?.container;
        Some(Arc::clone(container))
    }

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
