//! Cluster state derived from gossip records: networks, endpoints, services and policies.
//!
//! The controller builds a [`Cluster`] from each new [`ClusterView`], and the projections read it
//! to compute the desired kernel state and the DNS directory. The derivation is deterministic, so
//! all nodes with the same records resolve conflicts in the same way without negotiating.

mod changes;
mod docker;
mod identity;
pub mod issuers;
mod joint_failover;
mod listings;
mod lost_changes;
mod metrics;
mod reach;
pub mod lookup;
pub(crate) mod reference;
mod policies;
pub(crate) mod services;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::{Arc, OnceLock},
};

use weft_model::{
    AgentLiveness, ClusterView, CollectTree as _, Condition, Endpoint, EndpointId, Label, Liveness,
    MacAddr, Member, Network, NetworkId, NetworkRecord, Node, NodeId, Vni,
};

use self::{
    changes::Changes,
    policies::{Policies, merge_policies},
    reference::Reference,
    services::{Services, derive_services},
};
pub use self::{
    listings::Standing,
    lost_changes::LostChange,
    services::{
        Backend, BackendState, LabelFault, LabelFaultKind, LabelSetting, Precedence, Readiness,
        ServiceView, Tier, is_withdrawn,
    },
};
use crate::{
    floating_claim::ASSIGNED,
    reachability::{Outages, Reachability},
};
pub use crate::{
    listing::{Listing, RunState},
    reachability::Reach,
};

/// An immutable snapshot of the cluster, derived from the records that this node has.
#[derive(Clone, Debug, Default)]
pub struct Cluster {
    pub(crate) view: Arc<ClusterView>,
    networks: BTreeMap<NetworkId, Arc<Network>>,
    removed: BTreeSet<NetworkId>,
    /// The subset of `removed` whose removal is undone if any node has an endpoint in the network.
    unused: BTreeSet<NetworkId>,
    /// Index from network name to network id.
    names: BTreeMap<Label, NetworkId>,
    /// Maps each disabled network to the network that won the conflict over its name, VNI or tag.
    conflicts: BTreeMap<NetworkId, NetworkId>,
    pub(crate) parts: BTreeMap<NetworkId, Arc<NetworkState>>,
}

/// The derived state of one network.
///
/// Successive [`Cluster`] snapshots share this value, so pointer equality detects changes. It is
/// rebuilt when a record of the network or of a node changes, or when the reachability of one of
/// its hosts changes.
#[derive(Clone, Debug, Default)]
pub(crate) struct NetworkState {
    /// The endpoints whose addresses are confirmed, sorted by id.
    endpoints: Vec<GrantedEndpoint>,
    outages: Outages,
    has_floating: bool,
    pub(crate) services: Services,
    pub(crate) policies: Arc<Policies>,
    has_draining: bool,
    /// Caches the result of [`Cluster::refused`].
    refused: OnceLock<BTreeMap<NodeId, u64>>,
}

/// An endpoint whose addresses the allocation tables confirm.
#[derive(Clone, Debug)]
struct GrantedEndpoint {
    node: NodeId,
    /// Whether `node` is alive.
    alive: bool,
    endpoint: Arc<Endpoint>,
}

/// The key of an endpoint in the [`ClusterView`].
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct EndpointKey {
    pub(crate) node: NodeId,
    pub(crate) endpoint: EndpointId,
}

/// An endpoint, together with its node and that node's liveness.
#[derive(Clone, Copy, Debug)]
pub struct Placed<'a> {
    pub node: NodeId,
    pub endpoint: &'a Endpoint,
    pub alive: bool,
}

/// An endpoint's claim to a floating address. The greatest claim owns the address.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct FloatingHolder {
    /// Whether the address is assigned to the endpoint's interface and the endpoint's node is
    /// alive. This field is compared first, because a failed node cannot release its claim and must
    /// still lose the address.
    is_serving: bool,
    /// The time of the claim in Unix seconds, raised if needed to exceed the previous claim.
    pub(crate) taken: u64,
    pub(crate) node: NodeId,
    pub(crate) endpoint: EndpointId,
    pub(crate) mac: MacAddr,
}

impl Cluster {
    /// Derives the cluster from the records of all members.
    ///
    /// `known` holds the network definitions persisted on this node, which keep a network alive
    /// before any peer has published it. `ended` holds the networks whose removal this node has
    /// published or is about to publish.
    pub fn resolve(
        view: Arc<ClusterView>,
        known: &BTreeMap<NetworkId, Network>,
        ended: &BTreeSet<NetworkId>,
    ) -> Self {
        Self::default().renew(view, known, ended)
    }

    /// Derives the cluster as [`resolve`](Self::resolve) does, reusing the state of unchanged
    /// networks from `self`.
    pub fn renew(
        &self,
        view: Arc<ClusterView>,
        known: &BTreeMap<NetworkId, Network>,
        ended: &BTreeSet<NetworkId>,
    ) -> Self {
        self.renew_reaching(view, known, ended, &Reachability::default())
    }

    /// Like [`renew`](Self::renew), but also records which members of `view` this host cannot
    /// reach.
    pub(crate) fn renew_reaching(
        &self,
        view: Arc<ClusterView>,
        known: &BTreeMap<NetworkId, Network>,
        ended: &BTreeSet<NetworkId>,
        reachability: &Reachability,
    ) -> Self {
        let (mut removed, unused) = removed(&view);
        removed.extend(ended);
        let networks = networks(&view, known, &removed);
        let (names, conflicts) = resolve_conflicts(&networks);

        // Reuse the previous state of a network if its definition, conflict, outages and records are
        // all unchanged.
        let changes = Changes::between(&self.view, &view);
        let derive = |network: &Arc<Network>, outages: Outages| {
            let before = self.parts.get(&network.id);
            let unchanged = before.filter(|before| {
                let winner = conflicts.get(&network.id).map(|id| &networks[id]);
                let is_same_network = self.network(network.id) == Some(network)
                    && self.conflict(network.id) == winner;
                is_same_network && before.outages == outages && !changes.affect(network.id)
            });

            match unchanged {
                Some(state) => Arc::clone(state),
                None => {
                    let before = before.map(AsRef::as_ref);
                    Arc::new(derive_network_state(&view, network, outages, before, &changes))
                }
            }
        };

        // Derive the plain networks first, because their services affect the failovers on the
        // encrypted ones.
        let mut parts = BTreeMap::new();
        for network in networks.values().filter(|network| !network.encrypted) {
            let impaired = reachability.impaired_in(&view, network);
            parts.insert(network.id, derive(network, Outages { impaired, joint: BTreeSet::new() }));
        }

        let mut encrypted_parts = Vec::new();
        for network in networks.values().filter(|network| network.encrypted) {
            let impaired = reachability.impaired_in(&view, network);
            let joint = joint_failover::endpoints(&view, network, &impaired, &parts);
            encrypted_parts.push((network.id, derive(network, Outages { impaired, joint })));
        }
        parts.extend(encrypted_parts);

        let cluster = Self { view, networks, removed, unused, names, conflicts, parts };
        cluster.award_declared_ports().award_label_ports()
    }

    /// Lists a new `network` without deriving its state, so that the next definition avoids its
    /// name, VNI and subnets. The cluster must be [renewed](Self::renew) before any other use.
    pub(crate) fn list_network(&mut self, network: Network) {
        self.names.insert(network.name.clone(), network.id);
        self.networks.insert(network.id, Arc::new(network));
    }

    /// Returns the derived state of `network`. The pointer changes whenever the state does.
    pub(crate) fn part(&self, network: NetworkId) -> Option<&Arc<NetworkState>> {
        self.parts.get(&network)
    }

    /// Returns whether `network` and all nodes are unchanged between two snapshots related by
    /// [`renew`](Self::renew).
    ///
    /// If so, values derived for the network from either snapshot are valid for both. Drain acks
    /// ([`Member::drained`]) are not compared.
    pub fn shares(&self, other: &Self, network: NetworkId) -> bool {
        self.part(network).zip(other.part(network)).is_some_and(|(a, b)| Arc::ptr_eq(a, b))
    }

    /// Returns whether two snapshots have the same members, with equal liveness and node records.
    pub(crate) fn shares_nodes(&self, other: &Self) -> bool {
        !Changes::between(&self.view, &other.view).affects_all
    }

    /// Returns whether any node reports a draining endpoint in `network`.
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

    /// Returns the node's name, or its short id if its node record has not arrived.
    pub fn node_name(&self, id: NodeId) -> String {
        self.node(id).map_or_else(|| id.short(), |node| node.name.to_string())
    }

    /// Returns whether the node's host is alive, so that its containers are reachable. Its agent
    /// may be stopped.
    pub fn is_alive(&self, id: NodeId) -> bool {
        self.member(id).is_some_and(|member| member.liveness == Liveness::Alive)
    }

    pub fn alive(&self) -> BTreeSet<NodeId> {
        self.members()
            .filter(|member| member.liveness == Liveness::Alive)
            .map(|member| member.id)
            .collect()
    }

    /// Returns the state of the node's agent.
    pub fn agent(&self, id: NodeId) -> AgentLiveness {
        self.view.agent(id)
    }

    /// Returns the members whose agent is running, so that they receive records and requests.
    pub fn running(&self) -> impl Iterator<Item = &Member> {
        self.view.running()
    }

    pub fn networks(&self) -> impl Iterator<Item = &Arc<Network>> {
        self.networks.values()
    }

    pub fn network(&self, id: NetworkId) -> Option<&Arc<Network>> {
        self.networks.get(&id)
    }

    /// Finds a network by its name, its container engine name, its id, or a unique id prefix of at
    /// least four characters.
    pub fn find_network(&self, text: &str) -> Option<&Arc<Network>> {
        let wanted = Reference::new(text);
        if let Some(id) = self.names.get(wanted.name()) {
            return self.network(*id);
        }
        let mut matches = self.networks.values().filter(|network| wanted.is_id(network.id));
        let first = matches.next()?;
        let is_ambiguous = matches.next().is_some();
        if is_ambiguous { None } else { Some(first) }
    }

    pub fn is_removed(&self, id: NetworkId) -> bool {
        self.removed.contains(&id)
    }

    /// Returns whether it is certain that no member defines the network. The result is `false`
    /// until the records of all members have arrived.
    pub fn is_undefined(&self, id: NetworkId) -> bool {
        self.network(id).is_none() && self.has_all_members()
    }

    /// Returns whether the member list and the node record of each member have arrived.
    pub fn has_all_members(&self) -> bool {
        !self.view.listed.is_empty() && self.listed_nodes().all(|node| self.node(node).is_some())
    }

    pub(crate) fn removed_networks(&self) -> impl Iterator<Item = NetworkId> {
        self.removed.iter().copied()
    }

    /// Returns the nodes in the signed member list, whether or not their records are known.
    pub(crate) fn listed_nodes(&self) -> impl Iterator<Item = NodeId> {
        self.view.listed.iter().copied()
    }

    /// Returns the members that must renew their certificates before a former CA is retired.
    ///
    /// A member in `absent` need not be waited for if it is on the signed member list, because it
    /// adopts the new CA when it returns.
    pub fn awaited_by_ca_rotation(&self, absent: &BTreeSet<NodeId>) -> Vec<NodeId> {
        let members = self.members().map(|member| member.id);
        members.filter(|id| !(absent.contains(id) && self.view.listed.contains(id))).collect()
    }

    /// Returns the [outdated](Node::is_outdated) nodes that have not left. Unreachable ones count,
    /// because their kernels keep forwarding traffic.
    pub fn outdated_nodes(&self) -> impl Iterator<Item = &Node> {
        self.members()
            .filter(|member| member.liveness != Liveness::Left)
            .filter_map(|member| member.node.as_ref())
            .filter(|node| node.is_outdated())
    }

    /// Returns whether every member runs at least `protocol`. See [`ClusterView::all_run_protocol`].
    pub fn all_run_protocol(&self, protocol: u16) -> bool {
        self.view.all_run_protocol(protocol)
    }

    pub(crate) fn is_node_removed(&self, id: NodeId) -> bool {
        self.view.removed.contains(&id)
    }

    /// Returns the names of the service, settings and policy records that would be deleted with
    /// `network`.
    pub fn declarations(&self, network: NetworkId) -> impl Iterator<Item = &Label> {
        let services = self.service_records(network).filter_map(|record| record.defined());
        services.map(|service| &service.name).chain(self.policies(network).map(|(name, _)| name))
    }

    /// Returns whether the network was removed only because it was unused. Such a removal is undone
    /// as soon as any node has an endpoint in the network.
    pub(crate) fn is_unused(&self, id: NetworkId) -> bool {
        self.unused.contains(&id)
    }

    /// Returns the network that disables `id` by having the same name, VNI or encryption tag.
    pub fn conflict(&self, id: NetworkId) -> Option<&Arc<Network>> {
        self.network(*self.conflicts.get(&id)?)
    }

    /// Returns the endpoints of `network` on all nodes, except those with an invalid address grant.
    pub fn endpoints(&self, network: NetworkId) -> impl Iterator<Item = Placed<'_>> {
        self.endpoint_records(network).map(|(placed, _)| placed)
    }

    /// Like [`endpoints`](Self::endpoints), but also returns the `Arc` of each record. Endpoints
    /// are gossiped in groups (buckets), and the pointer stays the same until any endpoint in the
    /// same bucket changes.
    pub fn endpoint_records(
        &self,
        network: NetworkId,
    ) -> impl Iterator<Item = (Placed<'_>, &Arc<Endpoint>)> {
        let endpoints = self.parts.get(&network).into_iter().flat_map(|part| &part.endpoints);
        endpoints.map(|GrantedEndpoint { node, alive, endpoint }| {
            (Placed { node: *node, endpoint, alive: *alive }, endpoint)
        })
    }

    pub(crate) fn placed(&self, network: NetworkId, place: EndpointKey) -> Placed<'_> {
        let member = &self.view.members[&place.node];
        let endpoint = &member.endpoints[&network][&place.endpoint];
        Placed { node: place.node, endpoint, alive: member.liveness == Liveness::Alive }
    }

    /// Returns the input for the IPAM state machine of `network`.
    pub fn space_view(&self, network: NetworkId) -> weft_ipam::View<'_> {
        let mut view = ipam_records(&self.view, network);
        let owners = self.endpoints(network).flat_map(|Placed { node, endpoint, .. }| {
            endpoint.ips().map(move |ip| (ip, (node, endpoint.id)))
        });
        view.endpoints = owners.collect();

        // IPAM treats a VIP like an endpoint's address, owned by the node that leased it. If that
        // node has been removed, the VIP must stay allocated.
        for service in self.services(network) {
            let lease = service.definition().and_then(|definition| definition.lease);
            let Some(lease) = lease else { continue };
            view.endpoints.extend(service.vips.iter().map(|ip| (*ip, (lease.node, lease.id))));
            if view.revoked.contains(&lease.node) {
                view.kept.extend(service.vips);
            }
        }
        view
    }

    /// Returns, for each node, the number of blocks and addresses that it has requested in
    /// `network` and that no block owner grants.
    pub fn refused(&self, network: &Network) -> BTreeMap<NodeId, u64> {
        let count = || weft_ipam::refused(network, &self.space_view(network.id));
        self.part(network.id).map_or_default(|part| part.refused.get_or_init(count).clone())
    }

    /// Returns the floating addresses of `network`, each with its current holder, if any.
    pub(crate) fn floating(&self, network: &Network) -> BTreeMap<IpAddr, Option<FloatingHolder>> {
        let mut floating: BTreeMap<IpAddr, Option<FloatingHolder>> = BTreeMap::new();
        let has_floating = self.part(network.id).is_some_and(|part| part.has_floating);
        if !has_floating {
            return floating;
        }

        for Placed { node, endpoint, alive } in self.endpoints(network.id) {
            for ip in endpoint.may_take(network) {
                let holder = floating.entry(ip).or_default();
                let claim = endpoint.floating.get(&ip).map(|taken| FloatingHolder {
                    is_serving: alive && *taken >= ASSIGNED,
                    taken: *taken,
                    node,
                    endpoint: endpoint.id,
                    mac: endpoint.mac,
                });
                // The greatest claim wins. An address that no endpoint claims keeps `None`.
                *holder = (*holder).max(claim);
            }
        }
        floating
    }

    pub fn endpoint_count(&self) -> usize {
        self.parts.values().map(|part| part.endpoints.len()).sum()
    }
}

/// Derives the state of `network`. `before` is its previous state, and `changes` are the
/// differences between the previous view and `view`.
///
/// Every host that uses a network has a copy of each service and policy. Merging them is the most
/// expensive step, so it is repeated only if a copy has changed.
fn derive_network_state(
    view: &ClusterView,
    network: &Network,
    outages: Outages,
    before: Option<&NetworkState>,
    changes: &Changes<'_>,
) -> NetworkState {
    let ipam_records = ipam_records(view, network.id);
    let endpoints = granted_endpoints(view, network, &ipam_records);
    let endpoint_keys: Vec<_> = endpoints
        .iter()
        .map(|granted| EndpointKey { node: granted.node, endpoint: granted.endpoint.id })
        .collect();
    let has_floating =
        endpoints.iter().any(|granted| granted.endpoint.may_take(network).next().is_some());

    let reusable_services = match before {
        Some(before) if changes.leave_unchanged(network.id, |member| &member.services) => {
            Some(&before.services)
        }
        _ => None,
    };
    let mut services =
        derive_services(view, network, &ipam_records, &endpoint_keys, &outages, reusable_services);
    if let Some(before) = before {
        // A host that has just become unreachable may still be serving. During its grace period,
        // keep using its backends where no other replica is ready, so that the service stays up.
        services.keep_lost_backends_in_grace(&before.services, view, network.id);
    }

    let policies = match before {
        Some(before) if changes.leave_unchanged(network.id, |member| &member.policies) => {
            Arc::clone(&before.policies)
        }
        _ => Arc::new(merge_policies(view, network.id)),
    };

    NetworkState {
        endpoints,
        outages,
        has_floating,
        services,
        policies,
        has_draining: has_draining_endpoint(view, network.id),
        refused: OnceLock::new(),
    }
}

/// Returns whether any member reports that one of its endpoints in `network` is draining.
fn has_draining_endpoint(view: &ClusterView, network: NetworkId) -> bool {
    let conditions = view.members.values().filter_map(|member| member.conditions.get(&network));
    conditions.flat_map(BTreeMap::values).any(Condition::is_draining)
}

/// Returns all removed networks, and the subset that was removed as unused.
fn removed(view: &ClusterView) -> (BTreeSet<NetworkId>, BTreeSet<NetworkId>) {
    let members = || view.members.values();
    let is_used = |id: &NetworkId| {
        let mut endpoints = members().filter_map(|member| member.endpoints.get(id));
        endpoints.any(|endpoints| !endpoints.is_empty())
    };

    let mut removed = BTreeSet::new();
    let mut unused = BTreeSet::new();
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

/// Merges the `known` and the published copies of each network's definition.
fn networks(
    view: &ClusterView,
    known: &BTreeMap<NetworkId, Network>,
    removed: &BTreeSet<NetworkId>,
) -> BTreeMap<NetworkId, Arc<Network>> {
    let published = view.members.values().flat_map(|member| member.networks.values());
    let published = published.filter_map(|record| match record {
        NetworkRecord::Defined(network) => Some(network),
        NetworkRecord::Removed | NetworkRecord::Unused => None,
    });
    // Host-local networks are never gossiped, so ignore any that appear in a member's records.
    let published = published.filter(|network| !network.driver.is_local());

    let mut networks: BTreeMap<NetworkId, Arc<Network>> = BTreeMap::new();
    for network in known.values().chain(published).filter(|network| !removed.contains(&network.id))
    {
        let merged = networks.entry(network.id).or_insert_with(|| Arc::new(network.clone()));
        let disagree_on_host_access = merged.host_access != network.host_access;
        let has_clear_text_choice = merged.clear_text || network.clear_text;

        // If two hosts created the same network concurrently, the copy with the lower creator id
        // wins.
        if network.creator < merged.creator {
            *merged = Arc::new(Network { encrypted: merged.encrypted, ..network.clone() });
        }
        // Encryption wins, so that neither an outdated nor a forged copy makes a host send clear
        // text.
        if network.encrypted && !merged.encrypted && !merged.driver.is_local() {
            Arc::make_mut(merged).encrypted = true;
        }
        // A choice of clear text in any copy counts, unless the network is encrypted.
        let clear_text = has_clear_text_choice && !merged.encrypted;
        if merged.clear_text != clear_text {
            Arc::make_mut(merged).clear_text = clear_text;
        }
        // If the copies disagree on host access, deny it, so that no copy can open an existing network.
        if disagree_on_host_access {
            Arc::make_mut(merged).host_access = false;
        }
    }
    networks
}

/// Resolves conflicts over network names, VNIs and encryption tags, and returns the name index and
/// the disabled networks.
///
/// Conflicts arise from concurrent creation or from a partition. An encrypted network wins, so that
/// its name never resolves to an unencrypted network; then the lower id wins. Host-local networks
/// rank last, because all hosts must agree on the winner among overlay networks.
fn resolve_conflicts(
    networks: &BTreeMap<NetworkId, Arc<Network>>,
) -> (BTreeMap<Label, NetworkId>, BTreeMap<NetworkId, NetworkId>) {
    let mut names = BTreeMap::new();
    let mut vnis: BTreeMap<Vni, NetworkId> = BTreeMap::new();
    let mut tags: BTreeMap<[u8; 4], NetworkId> = BTreeMap::new();
    let mut conflicts = BTreeMap::new();

    // Visit the networks in order of rank. The sort is stable, so ties stay in order of id.
    let (local, mut shared): (Vec<_>, Vec<_>) =
        networks.values().partition(|network| network.driver.is_local());
    shared.sort_by_key(|network| !network.encrypted);

    for network in shared.into_iter().chain(local) {
        // Each name, VNI and tag belongs to the first network that has it.
        let name_owner = *names.entry(network.name.clone()).or_insert(network.id);
        let vni_owner = if network.driver.is_local() {
            network.id
        } else {
            *vnis.entry(network.vni).or_insert(network.id)
        };
        let tag_owner = match sealed_tag(network) {
            Some(tag) => *tags.entry(tag).or_insert(network.id),
            None => network.id,
        };

        if let Some(winner) =
            [vni_owner, tag_owner, name_owner].into_iter().find(|id| *id != network.id)
        {
            conflicts.insert(network.id, winner);
        }
    }
    (names, conflicts)
}

/// Returns the four bytes that identify an encrypted network inside a sealed packet.
fn sealed_tag(network: &Network) -> Option<[u8; 4]> {
    network
        .encrypted
        .then(|| *network.id.as_bytes().first_chunk().expect("a network id has 16 bytes"))
}

/// Returns whether two networks are indistinguishable on the wire, because they share a VNI or an
/// encryption tag.
pub fn is_mistakable(one: &Network, other: &Network) -> bool {
    if one.driver.is_local() || other.driver.is_local() {
        return false;
    }
    one.vni == other.vni || sealed_tag(one).is_some_and(|tag| sealed_tag(other) == Some(tag))
}

/// Returns the endpoints whose addresses the allocation tables confirm, sorted by endpoint id.
///
/// Endpoint ids are random, so a duplicate on another node is forged. Both endpoints are kept, so
/// that a forgery cannot hide the original.
fn granted_endpoints(
    view: &ClusterView,
    network: &Network,
    ipam_records: &weft_ipam::View<'_>,
) -> Vec<GrantedEndpoint> {
    let mut granted = Vec::new();
    for member in view.members.values().filter(|member| member.liveness != Liveness::Left) {
        let Some(endpoints) = member.endpoints.get(&network.id) else { continue };
        let node = member.id;
        let alive = member.liveness == Liveness::Alive;

        for endpoint in endpoints.values() {
            let mut grants = endpoint.addresses.iter();
            if grants.all(|grant| weft_ipam::accepts(network, node, grant, ipam_records)) {
                granted.push(GrantedEndpoint { node, alive, endpoint: Arc::clone(endpoint) });
            }
        }
    }

    granted.sort_by_key(|granted| (granted.endpoint.id, granted.node));
    granted
}

/// Collects the IPAM records that all members have published for `network`.
fn ipam_records(view: &ClusterView, network: NetworkId) -> weft_ipam::View<'_> {
    let members = || view.members.values();
    weft_ipam::View {
        loans: members()
            .filter_map(|member| Some((member.id, &**member.loans.get(&network)?)))
            .collect_tree(),
        holds: members()
            .filter_map(|member| Some((member.id, &**member.holds.get(&network)?)))
            .collect_tree(),
        wants: members()
            .filter_map(|member| Some((member.id, &**member.wants.get(&network)?)))
            .collect_tree(),
        live: view.running().map(|member| member.id).collect_tree(),
        nodes: view.members.len(),
        revoked: BTreeSet::clone(&view.removed),
        successors: BTreeMap::clone(&view.successors),
        ..weft_ipam::View::default()
    }
}

#[cfg(test)]
mod tests;
