//! Derives the containers that a network's API lists, and the events between two such lists.
//!
//! A catalogue starts from the listings of the hosts that are up. Three modules then omit
//! containers:
//!
//! - `reserves` omits a drained or paused container that has a replica.
//! - `reach` omits a container if this host has a better path to one of its replicas.
//! - `traefik` omits a container whose labels contradict another version of its site. A site is the
//!   set of routers and services that a container defines in its Traefik labels.

mod grace;

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, VecDeque},
    net::IpAddr,
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use weft_control::cluster::{Cluster, Listing, Placed, Reach, RunState, Standing, Tier};
use weft_model::{
    CollectTree as _, Endpoint, EndpointId, Label, Labels, ListingPart, MacAddr, Network,
    NetworkId, NodeId,
};

use super::{
    reach::{self, Replica},
    reserves::{Reserves, Server},
    traefik::{self, Candidate, Conflict, Definitions},
};

/// The number and age of past events that are kept for subscribers.
const MAX_EVENTS: usize = 1024;
const MAX_EVENT_AGE: Duration = Duration::from_mins(1);
/// The time for which a container that left the list can still be inspected by its ID.
const INSPECTION_GRACE: Duration = Duration::from_secs(5);

/// A container with an endpoint, or one that shares the network namespace of such a container.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct Container {
    /// The endpoint's ID. A container that shares another's network namespace gets an ID derived
    /// from that endpoint's.
    pub(super) id: EndpointId,
    pub(super) endpoint: EndpointId,
    pub(super) node: NodeId,
    pub(super) mac: MacAddr,
    pub(super) ips: Vec<IpAddr>,
    /// The container's state according to its engine or to weft's services, whichever is worse.
    pub(super) state: RunState,
    pub(super) details: Arc<Details>,
    seq: u64,
}

impl Container {
    fn new(placed: &Placed<'_>, details: &Arc<Details>, state: RunState) -> Self {
        let endpoint = placed.endpoint;
        Self {
            id: details.id,
            endpoint: endpoint.id,
            node: placed.node,
            mac: endpoint.mac,
            ips: endpoint.ips().collect(),
            state,
            details: Arc::clone(details),
            seq: endpoint.seq,
        }
    }

    fn as_candidate(&self) -> Candidate<'_> {
        Candidate {
            id: self.id,
            definitions: &self.details.definitions,
            is_ready: self.state.is_ready(),
            seq: self.seq,
        }
    }

    /// Describes the container for the `reach` module. A container on an unreachable host is
    /// missing from `tiers` and gets the default tier. That is harmless, because its `reach`
    /// already ranks it last.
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
    /// The container's name in weft. It may be an ID if the engine's name is not a valid DNS label.
    pub(super) label: Label,
    /// The name in the container's engine.
    pub(super) name: String,
    pub(super) engine_id: Option<String>,
    /// The time of creation, in seconds since the Unix epoch.
    pub(super) created: u64,
    pub(super) labels: Labels,
    /// The exposed TCP ports.
    pub(super) tcp: BTreeSet<u16>,
    /// The exposed UDP ports.
    pub(super) udp: BTreeSet<u16>,
    state: RunState,
    definitions: Definitions,
}

impl Details {
    /// Returns the key under which a drained host records that this container has been replaced.
    pub(super) fn role(&self) -> String {
        format!("/{}", self.name)
    }
}

/// One endpoint's decoded listing. `containers` starts with the endpoint's own container, followed
/// by those that share its network namespace.
#[derive(Debug, Eq, PartialEq)]
struct Decoded {
    parts: Vec<Arc<ListingPart>>,
    containers: Vec<Arc<Details>>,
    /// The IDs of the paused containers. They are stored outside `Details`, because a change of
    /// details causes events, and a pause must cause none for a container that stays listed.
    paused: Vec<EndpointId>,
}

impl Decoded {
    /// Decodes the listing of `endpoint`. Returns `None` if `parts` do not form a valid listing.
    fn new(
        endpoint: &Endpoint,
        parts: Vec<Arc<ListingPart>>,
        prefixes: &BTreeSet<String>,
    ) -> Option<Self> {
        let mut owner = Listing::join(&parts)?;
        let members = std::mem::take(&mut owner.members);

        let mut decoded = Self { parts, containers: Vec::new(), paused: Vec::new() };
        decoded.add(endpoint.id, endpoint.name.clone(), owner, endpoint, prefixes);
        for member in members {
            if let Some(id) = member_id(endpoint, &member)
                && let Some(label) = member.name.clone()
            {
                decoded.add(id, label, member, endpoint, prefixes);
            }
        }
        Some(decoded)
    }

    /// Adds the details of one container that uses `endpoint`. A paused container keeps its state
    /// from before the pause, and is also recorded in `paused`.
    fn add(
        &mut self,
        id: EndpointId,
        label: Label,
        mut container: Listing,
        endpoint: &Endpoint,
        prefixes: &BTreeSet<String>,
    ) {
        if container.before_pause.is_some() {
            self.paused.push(id);
        }

        // Filter the labels again, because the container's host may have used an outdated list of
        // allowed label prefixes.
        container.retain_labels(prefixes);
        let name =
            container.engine_name.filter(|name| is_name(name)).unwrap_or_else(|| label.to_string());

        self.containers.push(Arc::new(Details {
            id,
            label,
            engine_id: container.id,
            // If the creation time is unknown, use the endpoint's `seq`, whose initial value is the
            // time of the attach.
            created: container.created.unwrap_or(endpoint.seq),
            state: container.before_pause.unwrap_or(container.state),
            definitions: Definitions::of(&name, &container.labels),
            name,
            labels: container.labels,
            tcp: container.tcp,
            udp: container.udp,
        }));
    }

    /// Returns whether decoding `parts` for `endpoint` would give the same result.
    fn is_current(&self, endpoint: &Endpoint, parts: &[Arc<ListingPart>]) -> bool {
        self.parts == parts && self.containers[0].label == endpoint.name
    }
}

/// Derives the ID of a container that shares the network namespace of `endpoint`.
fn member_id(endpoint: &Endpoint, member: &Listing) -> Option<EndpointId> {
    let digest = endpoint.id.digest(member.id.as_ref()?.as_bytes());
    Some(EndpointId::from(*digest.first_chunk::<16>()?))
}

/// Returns whether a name from a peer has only the characters that Docker allows.
fn is_name(text: &str) -> bool {
    !text.is_empty()
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte))
}

/// The containers of the hosts that are up, before any is left out.
#[derive(Default)]
struct Published {
    entries: Vec<Entry>,
    decoded: BTreeMap<EndpointId, Arc<Decoded>>,
}

struct Entry {
    container: Container,
    standing: Standing,
    /// The container that has taken over during the host's drain.
    successor: Option<EndpointId>,
}

impl Published {
    /// Collects the containers that the hosts have published for `network`. Reuses the decoded
    /// listings of `before` where they are unchanged.
    fn read(
        cluster: &Cluster,
        network: NetworkId,
        prefixes: &BTreeSet<String>,
        before: Option<&Catalogue>,
    ) -> Self {
        let mut published = Self::default();

        for (placed, standing, parts) in cluster.listed_containers(network) {
            let endpoint = placed.endpoint;
            let decoded = match before.and_then(|before| before.decoded.get(&endpoint.id)) {
                Some(known) if known.is_current(endpoint, &parts) => Some(Arc::clone(known)),
                _ => Decoded::new(endpoint, parts, prefixes).map(Arc::new),
            };
            let Some(decoded) = decoded else { continue };

            let drain = cluster.condition(&placed).filter(|condition| condition.is_draining());
            for details in &decoded.containers {
                // Use the worse of the endpoint's state and the container's own.
                let state = standing.state.max(details.state);
                let tier =
                    if decoded.paused.contains(&details.id) { Tier::Paused } else { standing.tier };
                published.entries.push(Entry {
                    container: Container::new(&placed, details, state),
                    standing: Standing { tier, state, ..standing },
                    successor: drain.and_then(|drain| drain.successors.get(&details.role())),
                });
            }
            published.decoded.insert(endpoint.id, decoded);
        }
        published
    }
}

impl Entry {
    fn as_server(&self) -> Server<'_> {
        Server {
            id: self.container.id,
            definitions: &self.container.details.definitions,
            standing: self.standing,
            successor: self.successor,
        }
    }
}

/// The containers of one network.
#[derive(Debug, Eq, PartialEq)]
pub(super) struct Catalogue {
    pub(super) network: Arc<Network>,
    prefixes: BTreeSet<String>,
    /// The listed containers.
    pub(super) containers: BTreeMap<EndpointId, Arc<Container>>,
    /// The containers that are not listed, because they are stopped or because `reserves`, `reach`
    /// or `traefik` has omitted them.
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

        let Published { entries, decoded } = Published::read(cluster, id, &prefixes, before);
        let reserves = Reserves::choose(&entries.iter().map(Entry::as_server).collect::<Vec<_>>());
        let mut shortlist = Shortlist::new(entries, &reserves);

        // Apply reachability only after choosing which drained or paused containers to omit, so
        // that this host's own path failures cannot make it withdraw a container.
        if cluster.is_impaired(id) {
            // Containers whose host has just become unreachable get a grace period.
            if let Some(before) = before {
                shortlist.known.extend(grace::lost_containers(before, cluster));
            }
            shortlist.omit_poorly_reachable(cluster, id);
        }

        // Among the remaining containers, omit those that lose a conflict between Traefik labels.
        let LabelConflicts { losers, unresolved } = LabelConflicts::among(shortlist.eligible());
        let (containers, unlisted) = shortlist.into_listed_and_unlisted(&losers);

        let mut conflicts = losers;
        conflicts.extend(unresolved);
        Some(Self { network, prefixes, containers, unlisted, conflicts, reserves, decoded })
    }

    /// Returns the listed containers, the newest first.
    pub(super) fn newest_first(&self) -> Vec<&Arc<Container>> {
        let mut listed: Vec<_> = self.containers.values().collect();
        listed.sort_by_key(|container| Reverse((container.details.created, container.seq)));
        listed
    }

    /// Returns a container, listed or not.
    pub(super) fn get(&self, id: &EndpointId) -> Option<&Arc<Container>> {
        self.containers.get(id).or_else(|| self.unlisted.get(id))
    }

    /// Finds a container, listed or not, by its engine's full or short ID.
    pub(super) fn by_engine_id(&self, text: &str) -> Option<&Arc<Container>> {
        let mut known = self.containers.values().chain(self.unlisted.values());
        known.find(|container| {
            container.details.engine_id.as_ref().is_some_and(|id| id.starts_with(text))
        })
    }

    /// Returns the containers that `other` lacks or has with different details.
    fn difference<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = &'a Arc<Container>> {
        self.containers
            .values()
            .filter(|container| other.containers.get(&container.id) != Some(container))
    }
}

type ContainersById = BTreeMap<EndpointId, Arc<Container>>;

/// A network's containers while `Catalogue::derive` decides which of them to list.
struct Shortlist {
    /// All containers, including the omitted ones.
    known: Vec<Container>,
    /// The tier of each container on a host that is up. `reach` uses it to rank replicas.
    tiers: BTreeMap<EndpointId, Tier>,
    /// The containers that `reserves` or `reach` has omitted so far.
    omitted: BTreeSet<EndpointId>,
}

impl Shortlist {
    /// Starts with all `entries`, and omits the drained or paused ones that `reserves` has chosen.
    fn new(entries: Vec<Entry>, reserves: &Reserves) -> Self {
        let tiers =
            entries.iter().map(|entry| (entry.container.id, entry.standing.tier)).collect_tree();
        let known = entries.into_iter().map(|entry| entry.container).collect();
        Self { known, tiers, omitted: reserves.omitted.clone() }
    }

    /// Omits each ready container that this host reaches less well than one of its replicas.
    /// Containers that are already omitted do not count as replicas.
    fn omit_poorly_reachable(&mut self, cluster: &Cluster, network: NetworkId) {
        let replicas: Vec<_> = self
            .known
            .iter()
            .filter(|container| container.state.is_ready() && !self.omitted.contains(&container.id))
            .map(|container| {
                container.as_replica(&self.tiers, cluster.reach(network, container.node))
            })
            .collect();
        self.omitted.extend(reach::replaced(cluster, network, &replicas));
    }

    /// Returns the containers that may still be listed.
    fn eligible(&self) -> impl Iterator<Item = &Container> + Clone {
        self.known.iter().filter(|container| is_eligible(container, &self.omitted))
    }

    /// Returns the eligible containers that are not `losers` of a label conflict, and then all
    /// other containers.
    fn into_listed_and_unlisted(
        self,
        losers: &BTreeMap<EndpointId, Conflict>,
    ) -> (ContainersById, ContainersById) {
        let Self { known, omitted, .. } = self;
        known.into_iter().map(|container| (container.id, Arc::new(container))).partition(
            |(id, container)| is_eligible(container, &omitted) && !losers.contains_key(id),
        )
    }
}

/// Returns whether `container` may be listed, provided that it loses no label conflict.
fn is_eligible(container: &Container, omitted: &BTreeSet<EndpointId>) -> bool {
    container.state != RunState::Stopped && !omitted.contains(&container.id)
}

/// The containers whose Traefik labels contradict those of another container.
struct LabelConflicts {
    /// The containers that have lost their conflict and must be omitted.
    losers: BTreeMap<EndpointId, Conflict>,
    /// The containers that stay listed although they conflict with another listed container.
    unresolved: BTreeMap<EndpointId, Conflict>,
}

impl LabelConflicts {
    fn among<'a>(containers: impl Iterator<Item = &'a Container> + Clone) -> Self {
        let candidates = containers.map(Container::as_candidate);
        let losers = traefik::conflicts(candidates.clone());
        let unresolved =
            traefik::remaining(candidates.filter(|candidate| !losers.contains_key(&candidate.id)));
        Self { losers, unresolved }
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
    /// The network's current containers. `None` until the agent has caught up with its peers.
    pub(super) catalogue: Option<Arc<Catalogue>>,
    pub(super) events: VecDeque<Event>,
    /// The number of events that were dropped from the front of `events`.
    pub(super) dropped: usize,
}

impl Feed {
    /// Returns a container that has just left the list, so that it can still be inspected for
    /// `INSPECTION_GRACE`.
    ///
    /// A proxy inspects the containers of its list one by one. If all were replaced in the meantime
    /// and could not be inspected, the proxy would drop their site.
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
            for container in before.difference(after).cloned() {
                self.events.push_back(Event { action: "die", time, container });
            }
            for container in after.difference(before).cloned() {
                self.events.push_back(Event { action: "start", time, container });
            }
        }

        // Drop the oldest events until both the age limit and the size limit are met.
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
