//! What the cluster's records mean: which networks there are, and who has which endpoint.
//!
//! Pure. Every node derives the same from the same records, so conflicts need no negotiation.

mod addresses;
mod backend_state;
mod policies;
mod services;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::{Arc, OnceLock},
};

use weft_model::{ClusterView, Liveness, Member};
use weft_model::{
    Endpoint, EndpointId, Label, MacAddr, Network, NetworkId, NetworkRecord, Node, NodeId,
    PolicyRecord, Vni,
};

pub use self::{
    backend_state::BackendState,
    services::{Backend, ServiceView},
};

/// The cluster as this node understands it. Immutable.
#[derive(Clone, Debug, Default)]
pub struct Cluster {
    view: Arc<ClusterView>,
    networks: BTreeMap<NetworkId, Arc<Network>>,
    removed: BTreeSet<NetworkId>,
    /// Those among them that are removed as long as nobody has endpoints in them.
    unused: BTreeSet<NetworkId>,
    /// The network that a name stands for.
    names: BTreeMap<Label, NetworkId>,
    /// Networks that are disabled, and the one that has their name or VNI.
    conflicts: BTreeMap<NetworkId, NetworkId>,
    parts: BTreeMap<NetworkId, Arc<Part>>,
}

/// What the records say about one network. A cluster shares it with the one before it as long as the
/// records say the same of it and of the nodes.
#[derive(Debug, Default)]
pub(crate) struct Part {
    places: Vec<Place>,
    services: services::Services,
    policies: BTreeMap<Label, PolicyRecord>,
    has_draining: bool,
    refused: OnceLock<BTreeMap<NodeId, u64>>,
}

/// Where an endpoint is.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
struct Place {
    node: NodeId,
    endpoint: EndpointId,
}

/// An endpoint, the node that has it, and whether that node can be reached.
#[derive(Clone, Copy, Debug)]
pub struct Placed<'a> {
    pub node: NodeId,
    pub endpoint: &'a Endpoint,
    pub alive: bool,
}

/// Who has a floating address. Of two, the greater has it.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct FloatingHolder {
    /// When it took it, in seconds since the Unix epoch, or more.
    pub(crate) taken: u64,
    pub(crate) node: NodeId,
    pub(crate) endpoint: EndpointId,
    pub(crate) mac: MacAddr,
}

impl Cluster {
    /// Derives the cluster from the records of all members.
    ///
    /// `known` are definitions that this node remembers: a network lives on although none of
    /// those who carry it has been heard yet. `ended` are those whose removal it tells, or is about
    /// to tell.
    pub fn resolve(
        view: Arc<ClusterView>,
        known: &BTreeMap<NetworkId, Network>,
        ended: &BTreeSet<NetworkId>,
    ) -> Self {
        Self::default().renew(view, known, ended)
    }

    /// The same from newer records.
    pub fn renew(
        &self,
        view: Arc<ClusterView>,
        known: &BTreeMap<NetworkId, Network>,
        ended: &BTreeSet<NetworkId>,
    ) -> Self {
        let (mut removed, unused) = removed(&view);
        removed.extend(ended);
        let networks = networks(&view, known, &removed);
        let (names, conflicts) = settle(&networks);
        let changes = changes(&self.view, &view);
        let part = |network: &Arc<Network>| {
            let before = self.parts.get(&network.id).filter(|_| {
                let is_same = |(old, new): &(&Member, &Member)| says_same(old, new, network.id);
                self.network(network.id) == Some(network)
                    && self.conflict(network.id)
                        == conflicts.get(&network.id).map(|id| &networks[id])
                    && changes.as_ref().is_some_and(|changes| changes.iter().all(is_same))
            });
            before.map_or_else(|| Arc::new(part(&view, network)), Arc::clone)
        };
        let parts = networks.values().map(|network| (network.id, part(network))).collect();
        Self { view, networks, removed, unused, names, conflicts, parts }
    }

    /// What is known of a network: another value if there is anything new.
    pub(crate) fn part(&self, network: NetworkId) -> Option<&Arc<Part>> {
        self.parts.get(&network)
    }

    /// Whether nothing is new of a network, or of any node, between this cluster and one that it was
    /// [renewed](Self::renew) from or to: what was derived for the network from the one holds for the other.
    /// What members acknowledge as [drained](Member::drained) is not compared.
    pub fn shares(&self, other: &Self, network: NetworkId) -> bool {
        self.part(network).zip(other.part(network)).is_some_and(|(a, b)| Arc::ptr_eq(a, b))
    }

    /// Whether any node says that it has a draining endpoint in a network.
    pub(crate) fn has_draining(&self, network: NetworkId) -> bool {
        self.part(network).is_some_and(|part| part.has_draining)
    }

    pub fn members(&self) -> impl Iterator<Item = &Member> {
        self.view.members.values().map(AsRef::as_ref)
    }

    pub fn member(&self, id: NodeId) -> Option<&Member> {
        self.view.members.get(&id).map(AsRef::as_ref)
    }

    pub fn node(&self, id: NodeId) -> Option<&Node> {
        self.member(id)?.node.as_ref()
    }

    /// The node's name; its id where it has not been heard yet.
    pub fn node_name(&self, id: NodeId) -> String {
        self.node(id).map_or_else(|| id.short(), |node| node.name.to_string())
    }

    pub fn is_alive(&self, id: NodeId) -> bool {
        self.member(id).is_some_and(|member| member.liveness == Liveness::Alive)
    }

    pub fn alive(&self) -> BTreeSet<NodeId> {
        self.members().filter(|m| m.liveness == Liveness::Alive).map(|m| m.id).collect()
    }

    pub fn networks(&self) -> impl Iterator<Item = &Arc<Network>> {
        self.networks.values()
    }

    pub fn network(&self, id: NetworkId) -> Option<&Arc<Network>> {
        self.networks.get(&id)
    }

    /// Finds a network by name, also by what an engine calls it, by id, or by the start of an id that only
    /// one network has.
    pub fn find_network(&self, text: &str) -> Option<&Arc<Network>> {
        if let Some(id) = self.names.get(&Label::standing_for(text)) {
            return self.network(*id);
        }
        let mut matches = self
            .networks
            .values()
            .filter(|n| text.len() >= 4 && n.id.to_string().starts_with(text));
        matches.next().filter(|_| matches.next().is_none())
    }

    pub fn is_removed(&self, id: NetworkId) -> bool {
        self.removed.contains(&id)
    }

    /// Whether a network is removed only as long as nobody has endpoints in it.
    pub(crate) fn is_unused(&self, id: NetworkId) -> bool {
        self.unused.contains(&id)
    }

    /// The network that disables `id`, having the same name or VNI.
    pub fn conflict(&self, id: NetworkId) -> Option<&Arc<Network>> {
        self.network(*self.conflicts.get(&id)?)
    }

    /// The endpoints of a network that hold a valid address, on all nodes.
    pub fn endpoints(&self, network: NetworkId) -> impl Iterator<Item = Placed<'_>> {
        let places = self.parts.get(&network).into_iter().flat_map(|part| &part.places);
        places.map(move |place| self.placed(network, *place))
    }

    fn placed(&self, network: NetworkId, place: Place) -> Placed<'_> {
        let member = &self.view.members[&place.node];
        Placed {
            node: place.node,
            endpoint: &member.endpoints[&network][&place.endpoint],
            alive: member.liveness == Liveness::Alive,
        }
    }

    /// What the address space of `network` decides from.
    pub fn space_view(&self, network: NetworkId) -> weft_ipam::View<'_> {
        let mut view = registers(&self.view, network);
        for placed in self.endpoints(network) {
            let owner = (placed.node, placed.endpoint.id);
            view.endpoints.extend(placed.endpoint.ips().map(|ip| (ip, owner)));
        }
        for service in self.services(network) {
            let lease = service.definition().and_then(|definition| definition.lease);
            let owner = lease.map(|lease| (lease.node, lease.id));
            view.endpoints.extend(service.vips.iter().zip(owner).map(|(ip, owner)| (*ip, owner)));
            if owner.is_some_and(|(node, _)| view.revoked.contains(&node)) {
                view.kept.extend(service.vips);
            }
        }
        view
    }

    /// The nodes that ask for more of a network's address space than anybody lends them, and for how
    /// many blocks and addresses more.
    pub fn refused(&self, network: &Network) -> BTreeMap<NodeId, u64> {
        let count = || weft_ipam::refused(network, &self.space_view(network.id));
        self.part(network.id)
            .map(|part| part.refused.get_or_init(count).clone())
            .unwrap_or_default()
    }

    /// The addresses of a network that containers take by themselves, and who has them now.
    pub(crate) fn floating(&self, network: &Network) -> BTreeMap<IpAddr, Option<FloatingHolder>> {
        let mut floating: BTreeMap<IpAddr, Option<FloatingHolder>> = BTreeMap::new();
        for Placed { node, endpoint, .. } in self.endpoints(network.id) {
            for ip in endpoint.may_take(network) {
                let holder = floating.entry(ip).or_default();
                let claim = endpoint.floating.get(&ip).map(|taken| FloatingHolder {
                    taken: *taken,
                    node,
                    endpoint: endpoint.id,
                    mac: endpoint.mac,
                });
                *holder = (*holder).max(claim);
            }
        }
        floating
    }

    pub fn endpoint_count(&self) -> usize {
        self.parts.values().map(|part| part.places.len()).sum()
    }
}

fn part(view: &ClusterView, network: &Network) -> Part {
    let registers = registers(view, network.id);
    let places = places(view, network, &registers);
    let services = services::services(view, network, &registers, &places);
    let policies = policies::policies(view, network.id);
    let conditions = view.members.values().filter_map(|member| member.conditions.get(&network.id));
    let has_draining = conditions.flat_map(BTreeMap::values).any(|condition| condition.draining);
    Part { places, services, policies, has_draining, refused: OnceLock::new() }
}

/// The members whose records are not the same values as before, old and new; nothing if a member came,
/// went or was removed.
fn changes<'a>(
    before: &'a ClusterView,
    after: &'a ClusterView,
) -> Option<Vec<(&'a Member, &'a Member)>> {
    if !before.members.keys().eq(after.members.keys())
        || before.removed != after.removed
        || before.successors != after.successors
    {
        return None;
    }
    let both = before.members.values().zip(after.members.values());
    let changed = both.filter(|(old, new)| !Arc::ptr_eq(old, new));
    Some(changed.map(|(old, new)| (old.as_ref(), new.as_ref())).collect())
}

/// Whether a member says nothing new of itself or of a network, but for what it has drained.
fn says_same(old: &Member, new: &Member, network: NetworkId) -> bool {
    old.liveness == new.liveness
        && old.node == new.node
        && old.endpoints.get(&network) == new.endpoints.get(&network)
        && old.loans.get(&network) == new.loans.get(&network)
        && old.holds.get(&network) == new.holds.get(&network)
        && old.wants.get(&network) == new.wants.get(&network)
        && old.services.get(&network) == new.services.get(&network)
        && old.conditions.get(&network) == new.conditions.get(&network)
        && old.policies.get(&network) == new.policies.get(&network)
}

/// The networks that are removed, and those among them that are so because nobody has endpoints in
/// them.
fn removed(view: &ClusterView) -> (BTreeSet<NetworkId>, BTreeSet<NetworkId>) {
    let members = || view.members.values();
    let is_used = |id: &NetworkId| {
        let mut endpoints = members().filter_map(|member| member.endpoints.get(id));
        endpoints.any(|endpoints| !endpoints.is_empty())
    };
    let (mut removed, mut unused) = (BTreeSet::new(), BTreeSet::new());
    for (id, record) in members().flat_map(|member| &member.networks) {
        match record {
            NetworkRecord::Defined(_) => {}
            NetworkRecord::Removed => drop(removed.insert(*id)),
            NetworkRecord::Unused => drop(unused.insert(*id)),
        }
    }
    unused.retain(|id| !removed.contains(id) && !is_used(id));
    removed.extend(&unused);
    (removed, unused)
}

fn networks(
    view: &ClusterView,
    known: &BTreeMap<NetworkId, Network>,
    removed: &BTreeSet<NetworkId>,
) -> BTreeMap<NetworkId, Arc<Network>> {
    let heard = view.members.values().flat_map(|member| member.networks.values());
    let heard = heard.filter_map(|record| match record {
        NetworkRecord::Defined(network) => Some(network),
        NetworkRecord::Removed | NetworkRecord::Unused => None,
    });
    let mut networks: BTreeMap<NetworkId, Arc<Network>> = BTreeMap::new();
    // Of what is another host's alone nothing is to be heard.
    let heard = heard.filter(|network| !network.driver.is_local());
    for network in known.values().chain(heard).filter(|network| !removed.contains(&network.id)) {
        let first = networks.entry(network.id).or_insert_with(|| Arc::new(network.clone()));
        // Made alike on two hosts in the same moment.
        if network.creator < first.creator {
            *first = Arc::new(Network { encrypted: first.encrypted, ..network.clone() });
        }
        // A definition never changes, and all who carry it repeat it. Whoever says otherwise must
        // not bring a host that hears of the network for the first time to send it in clear.
        if network.encrypted && !first.encrypted && !first.driver.is_local() {
            Arc::make_mut(first).encrypted = true;
        }
    }
    networks
}

/// Settles who has a name, a VNI or a tag that two networks claim: an encrypted one, so that nobody
/// is led to a plain one by its name, then the lower id. Only two sides of a partition, or two hosts
/// in the same moment, can claim the same name or VNI.
///
/// A network of this host alone goes behind those of all hosts, which must agree on them.
fn settle(
    networks: &BTreeMap<NetworkId, Arc<Network>>,
) -> (BTreeMap<Label, NetworkId>, BTreeMap<NetworkId, NetworkId>) {
    let mut names = BTreeMap::new();
    let mut vnis: BTreeMap<Vni, NetworkId> = BTreeMap::new();
    let mut tags: BTreeMap<[u8; 4], NetworkId> = BTreeMap::new();
    let mut conflicts = BTreeMap::new();
    let (local, mut shared): (Vec<_>, Vec<_>) =
        networks.values().partition(|network| network.driver.is_local());
    shared.sort_by_key(|network| !network.encrypted);
    for network in shared.into_iter().chain(local) {
        let name = *names.entry(network.name.clone()).or_insert(network.id);
        let vni = match network.driver.is_local() {
            true => network.id,
            false => *vnis.entry(network.vni).or_insert(network.id),
        };
        let tag = match sealed_tag(network) {
            Some(tag) => *tags.entry(tag).or_insert(network.id),
            None => network.id,
        };
        if let Some(before) = [vni, tag, name].into_iter().find(|id| *id != network.id) {
            conflicts.insert(network.id, before);
        }
    }
    (names, conflicts)
}

/// What names an encrypted network inside a sealed packet.
fn sealed_tag(network: &Network) -> Option<[u8; 4]> {
    network.encrypted.then(|| *network.id.as_bytes().first_chunk().expect("an id has 16 bytes"))
}

/// Whether packets of one of the two networks could be taken for packets of the other.
pub fn is_mistakable(one: &Network, other: &Network) -> bool {
    if one.driver.is_local() || other.driver.is_local() {
        return false;
    }
    one.vni == other.vni || sealed_tag(one).is_some_and(|tag| sealed_tag(other) == Some(tag))
}

/// The endpoints that the lenders' registers confirm, in the order of their ids.
///
/// An id is random, so two nodes do not have the same by chance: each keeps its own, whoever claims it.
fn places(view: &ClusterView, network: &Network, registers: &weft_ipam::View<'_>) -> Vec<Place> {
    let members = view.members.values().filter(|member| member.liveness != Liveness::Left);
    let endpoints = members.flat_map(|member| {
        let endpoints = member.endpoints.get(&network.id).into_iter().flat_map(|all| all.values());
        endpoints.map(|endpoint| (member.id, endpoint))
    });
    let granted = endpoints.filter(|(node, endpoint)| {
        let mut grants = endpoint.addresses.iter();
        grants.all(|grant| weft_ipam::accepts(network, *node, grant, registers))
    });
    let mut places: Vec<_> =
        granted.map(|(node, endpoint)| Place { node, endpoint: endpoint.id }).collect();
    places.sort_unstable_by_key(|place| (place.endpoint, place.node));
    places
}

/// The registers of one network, as all members have published them.
fn registers(view: &ClusterView, network: NetworkId) -> weft_ipam::View<'_> {
    let members = || view.members.values();
    let live = members().filter(|member| member.liveness == Liveness::Alive);
    weft_ipam::View {
        loans: members().filter_map(|m| Some((m.id, &**m.loans.get(&network)?))).collect(),
        holds: members().filter_map(|m| Some((m.id, &**m.holds.get(&network)?))).collect(),
        wants: members().filter_map(|m| Some((m.id, &**m.wants.get(&network)?))).collect(),
        live: live.map(|member| member.id).collect(),
        nodes: view.members.len(),
        revoked: BTreeSet::clone(&view.removed),
        successors: BTreeMap::clone(&view.successors),
        ..weft_ipam::View::default()
    }
}

#[cfg(test)]
mod tests;
