//! An on-disk cache of the last records received from each peer.
//!
//! After a restart, the controller fills gaps in the gossip view from this cache. The agent can
//! then keep the existing kernel state before it has reconnected to any peer.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use serde::{Deserialize, Serialize};
use weft_model::{
    ClusterView, CollectTree as _, Condition, DrainCause, Endpoint, EndpointId, HoldRecord,
    ListingPart, Liveness, LoanRecord, Member, NetworkId, NetworkRecord, Node, NodeId,
    PolicyRecord, ServiceRecord, WantRecord, project_list,
};

/// The time in seconds for which an unreachable peer stays cached. It is long, because this host
/// also forgets the peer's forwarding entries and address blocks when the peer expires.
const PEER_TTL_SECONDS: u64 = 7 * 86_400;

/// The resolution in seconds of a peer's last-seen time. It is coarse, so that updating the time
/// alone rarely causes a disk write.
const LAST_SEEN_STEP_SECONDS: u64 = 3600;

/// The last known records of each peer.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(from = "StoredCache")]
pub struct PeerCache {
    nodes: BTreeMap<NodeId, CachedPeer>,
}

/// The cached records of one peer, shared with the gossip view rather than copied.
#[derive(Clone, Debug, Eq, PartialEq, Serialize)]
#[serde(into = "StoredPeer")]
struct CachedPeer {
    /// The time the peer was last seen, in Unix seconds on this host's clock.
    heard: u64,
    /// Whether the peer's host was alive when its entry was last updated.
    was_alive: bool,
    member: Arc<Member>,
}

#[derive(Deserialize)]
struct StoredCache {
    nodes: BTreeMap<NodeId, StoredPeer>,
}

/// The on-disk format of one peer's records.
#[derive(Deserialize, Serialize)]
struct StoredPeer {
    heard: u64,
    #[serde(default = "assume_alive")]
    was_alive: bool,
    node: Node,
    networks: BTreeMap<NetworkId, NetworkRecord>,
    endpoints: BTreeMap<NetworkId, Vec<Arc<Endpoint>>>,
    loans: BTreeMap<NetworkId, Arc<LoanRecord>>,
    holds: BTreeMap<NetworkId, Arc<HoldRecord>>,
    wants: BTreeMap<NetworkId, Arc<WantRecord>>,
    #[serde(default)]
    services: BTreeMap<NetworkId, Vec<ServiceRecord>>,
    #[serde(default)]
    conditions: BTreeMap<NetworkId, Vec<Condition>>,
    #[serde(default)]
    policies: BTreeMap<NetworkId, Vec<PolicyRecord>>,
    #[serde(default, rename = "roster", skip_serializing_if = "Vec::is_empty")]
    project_list: Vec<Arc<ListingPart>>,
}

fn assume_alive() -> bool {
    true
}

impl PeerCache {
    /// Returns `view` extended with every cached peer that gossip has not reported yet. Such a peer
    /// is suspect, unless `view` shows that its host is up without an agent.
    pub fn complete(&self, view: &Arc<ClusterView>) -> Arc<ClusterView> {
        let missing: Vec<_> = self.nodes.iter().filter(|(id, _)| !is_seen(view, **id)).collect();
        if missing.is_empty() {
            return Arc::clone(view);
        }

        let mut whole = ClusterView::clone(view);
        for (id, peer) in missing {
            let is_up = view.stopped.contains(id);
            let liveness = if is_up { Liveness::Alive } else { Liveness::Suspect };
            whole.members.insert(*id, peer.with_liveness(liveness));
        }
        Arc::new(whole)
    }

    /// Marks a cached endpoint as draining if this host has acknowledged its drain. The
    /// acknowledgement (`acks`) is written to disk sooner than the cache, so after a crash the
    /// cache may not show the drain yet.
    pub(crate) fn restore_drains(&mut self, acks: &BTreeMap<NetworkId, BTreeSet<EndpointId>>) {
        for CachedPeer { member, .. } in self.nodes.values_mut() {
            for (network, acks) in acks {
                let cached = member.endpoints.get(network).into_iter().flat_map(BTreeMap::keys);
                let drained: Vec<_> = cached.filter(|id| acks.contains(id)).copied().collect();
                for endpoint in drained {
                    let conditions = Arc::make_mut(member).conditions.entry(*network).or_default();
                    let condition =
                        conditions.entry(endpoint).or_insert_with(|| Condition::new(endpoint));
                    condition.drain.get_or_insert(DrainCause::Container);
                }
            }
        }
    }

    /// Drops peers that appear in `view` or were removed from the cluster. From then on gossip is
    /// authoritative for them, including when it expires them.
    pub fn forget_heard(&mut self, view: &ClusterView) {
        self.nodes.retain(|id, _| !is_seen(view, *id) && !view.blocked.contains(id));
        self.forget_removed(&view.removed);
    }

    /// Drops peers that were removed from the cluster.
    pub fn forget_removed(&mut self, removed: &BTreeSet<NodeId>) {
        self.nodes.retain(|id, _| !removed.contains(id));
    }

    /// Returns whether `view` has a node record for every cached peer.
    pub fn are_all_in(&self, view: &ClusterView) -> bool {
        self.nodes.keys().all(|id| is_seen(view, *id))
    }

    /// Returns the peers whose host was alive when the previous agent run ended.
    pub(crate) fn last_alive(&self) -> BTreeSet<NodeId> {
        self.nodes.iter().filter(|(_, peer)| peer.was_alive).map(|(id, _)| *id).collect_tree()
    }

    /// Returns whether the cache has records of `node`.
    pub fn contains(&self, node: NodeId) -> bool {
        self.nodes.contains_key(&node)
    }

    /// Returns the cached peers.
    pub fn nodes(&self) -> impl ExactSizeIterator<Item = NodeId> {
        self.nodes.keys().copied()
    }

    /// Returns each peer whose entry differs from `before`, as a single-peer cache.
    pub fn changed_since(&self, before: &Self) -> impl Iterator<Item = (NodeId, Self)> {
        let changed = self.nodes.iter().filter(|(id, peer)| before.nodes.get(id) != Some(peer));
        changed.map(|(id, peer)| (*id, Self { nodes: [(*id, peer.clone())].into() }))
    }

    /// Adds the peers of `newer`, replacing existing entries.
    pub fn merge(&mut self, newer: Self) {
        self.nodes.extend(newer.nodes);
    }

    /// Updates the cache from `view`, and drops peers that were removed or have been unreachable
    /// for a week. Block owners never expire, because their tables validate other nodes' addresses.
    pub fn learn(&mut self, view: &ClusterView, me: NodeId, now: u64) {
        for member in view.members.values().filter(|member| member.id != me) {
            if member.node.is_none() {
                continue;
            }
            let heard = self.nodes.get(&member.id).map_or(now, |peer| peer.heard);
            let peer = CachedPeer { heard, was_alive: false, member: Arc::clone(member) };
            self.nodes.insert(member.id, peer);
        }

        // A host counts as alive even if its agent is stopped. Advance its last-seen time (`heard`)
        // in coarse steps, so that the time alone rarely causes a disk write.
        for (id, peer) in &mut self.nodes {
            peer.was_alive = view.stopped.contains(id) || view.agent(*id).is_running();
            if peer.was_alive && peer.heard.abs_diff(now) >= LAST_SEEN_STEP_SECONDS {
                peer.heard = now;
            }
        }

        self.nodes.retain(|_, peer| {
            !peer.member.loans.is_empty() || peer.heard.saturating_add(PEER_TTL_SECONDS) > now
        });
        self.forget_removed(&view.removed);
    }
}

/// Returns whether the node record of `id` has arrived since the agent started.
fn is_seen(view: &ClusterView, id: NodeId) -> bool {
    view.members.get(&id).is_some_and(|member| member.node.is_some())
}

impl CachedPeer {
    fn with_liveness(&self, liveness: Liveness) -> Arc<Member> {
        if self.member.liveness == liveness {
            return Arc::clone(&self.member);
        }
        Arc::new(Member { liveness, ..Member::clone(&self.member) })
    }
}

impl From<CachedPeer> for StoredPeer {
    fn from(CachedPeer { heard, was_alive, member }: CachedPeer) -> Self {
        Self {
            heard,
            was_alive,
            node: member.node.clone().expect("only peers with a node record are cached"),
            networks: member.networks.clone(),
            endpoints: listed(&member.endpoints),
            loans: member.loans.clone(),
            holds: member.holds.clone(),
            wants: member.wants.clone(),
            services: listed(&member.services),
            conditions: listed(&member.conditions),
            policies: listed(&member.policies),
            project_list: crate::records::project_lists::parts(&member).cloned().collect(),
        }
    }
}

impl From<StoredCache> for PeerCache {
    fn from(StoredCache { nodes }: StoredCache) -> Self {
        let cached = |(id, peer): (NodeId, StoredPeer)| {
            let StoredPeer { heard, was_alive, .. } = peer;
            (id, CachedPeer { heard, was_alive, member: Arc::new(peer.member(id)) })
        };
        Self { nodes: nodes.into_iter().map(cached).collect_tree() }
    }
}

impl StoredPeer {
    /// Converts the cached records into a member, which is suspect until gossip reports on it.
    fn member(self, id: NodeId) -> Member {
        let listings =
            (!self.project_list.is_empty()).then_some((project_list::NETWORK, self.project_list));
        Member {
            id,
            liveness: Liveness::Suspect,
            node: Some(self.node),
            networks: self.networks,
            endpoints: keyed(self.endpoints, |endpoint| endpoint.id),
            loans: self.loans,
            holds: self.holds,
            wants: self.wants,
            services: keyed(self.services, |service| service.name.clone()),
            conditions: keyed(self.conditions, |condition| condition.endpoint),
            listings: keyed(listings.into_iter().collect_tree(), |part| {
                (part.endpoint, part.index)
            }),
            drained: BTreeMap::new(),
            policies: keyed(self.policies, |policy| policy.name.clone()),
            is_missing_writes: false,
            may_predate_restart: false,
            unknown_keys: 0,
            undecodable: 0,
        }
    }
}

fn listed<K, T: Clone>(
    networks: &BTreeMap<NetworkId, BTreeMap<K, T>>,
) -> BTreeMap<NetworkId, Vec<T>> {
    networks.iter().map(|(id, records)| (*id, records.values().cloned().collect())).collect_tree()
}

fn keyed<K: Ord, T>(
    networks: BTreeMap<NetworkId, Vec<T>>,
    key: impl Fn(&T) -> K,
) -> BTreeMap<NetworkId, BTreeMap<K, T>> {
    let by_key =
        |records: Vec<T>| records.into_iter().map(|record| (key(&record), record)).collect_tree();
    networks.into_iter().map(|(id, records)| (id, by_key(records))).collect_tree()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{Builder, network, node_id};

    fn full_view() -> Arc<ClusterView> {
        let app = network(1, "app");
        let cluster = Builder::default().node(1).node(2).network(1, &app);
        cluster.endpoint(2, &app, "web", "10.1.0.8").view()
    }

    /// No recorded state directory has this field.
    #[test]
    fn project_list_keeps_the_field_name_of_0_4_0() {
        let mut cache = PeerCache::default();
        cache.learn(&full_view(), node_id(1), 100);
        let mut stored = serde_json::to_value(&cache).unwrap();
        let part = serde_json::json!({"endpoint": project_list::ENDPOINT, "version": 1, "index": 0, "count": 1, "text": "{}"});
        stored["nodes"][node_id(2).to_string()]["roster"] = [part].into();
        let cache: PeerCache = serde_json::from_value(stored.clone()).unwrap();
        assert_eq!(serde_json::to_value(cache).unwrap(), stored);
    }

    #[test]
    fn cached_peer_is_restored_as_suspect() {
        let mut cache = PeerCache::default();
        cache.learn(&full_view(), node_id(1), 100);
        let text = serde_json::to_vec(&cache).unwrap();
        let cache: PeerCache = serde_json::from_slice(&text).unwrap();

        let alone = Builder::default().node(1).view();
        let whole = cache.complete(&alone);
        let member = &whole.members[&node_id(2)];
        assert_eq!(member.liveness, Liveness::Suspect);
        assert_eq!(member.endpoints, full_view().members[&node_id(2)].endpoints);
        assert_eq!(cache.complete(&full_view()), full_view());
    }

    #[test]
    fn cached_peer_with_stopped_agent_is_alive_and_never_expires() {
        let mut cache = PeerCache::default();
        cache.learn(&full_view(), node_id(1), 100);
        let mut alone = Builder::default().node(1).view();
        Arc::make_mut(&mut alone).stopped = Arc::new([node_id(2)].into());
        cache.learn(&alone, node_id(1), 100 + 2 * PEER_TTL_SECONDS);
        assert_eq!(cache.complete(&alone).agent(node_id(2)), weft_model::AgentLiveness::Stopped);
        assert_eq!(cache.last_alive(), [node_id(2)].into());
    }

    #[test]
    fn seen_peer_is_dropped_from_cache() {
        let mut cache = PeerCache::default();
        cache.learn(&full_view(), node_id(1), 100);
        let alone = Builder::default().node(1).view();
        cache.forget_heard(&alone);
        assert!(cache.complete(&alone).members.contains_key(&node_id(2)));
        cache.forget_heard(&full_view());
        assert_eq!(cache.complete(&alone), alone);
        assert!(cache.are_all_in(&alone));
    }

    #[test]
    fn changed_since_returns_only_changed_peers() {
        let app = network(1, "app");
        let three = || Builder::default().node(1).node(2).node(3).network(1, &app);
        let mut before = PeerCache::default();
        before.learn(&three().view(), node_id(1), 100);
        let mut after = before.clone();
        after.learn(&three().endpoint(2, &app, "web", "10.1.0.8").view(), node_id(1), 160);
        let (nodes, parts): (Vec<_>, Vec<_>) = after.changed_since(&before).unzip();
        assert_eq!(nodes, [node_id(2)]);
        parts.into_iter().for_each(|part| before.merge(part));
        assert_eq!(before, after);
    }

    #[test]
    fn removed_node_is_dropped_from_cache() {
        let mut cache = PeerCache::default();
        cache.learn(&full_view(), node_id(1), 100);
        let mut alone = Builder::default().node(1).view();
        Arc::make_mut(&mut alone).removed = Arc::new([node_id(2)].into());
        let mut updated = cache.clone();
        updated.learn(&alone, node_id(1), 100);
        cache.forget_heard(&alone);
        assert!(updated.nodes.is_empty());
        assert!(cache.nodes.is_empty());
    }

    #[test]
    fn block_owner_never_expires() {
        let mut cache = PeerCache::default();
        cache.learn(&full_view(), node_id(2), 100);
        cache.learn(&Builder::default().node(2).view(), node_id(2), 100 + 60 * PEER_TTL_SECONDS);
        assert!(cache.contains(node_id(1)));
    }

    #[test]
    fn cache_expires_peers_and_excludes_self() {
        let mut cache = PeerCache::default();
        cache.learn(&full_view(), node_id(1), 100);
        assert_eq!(cache.nodes.keys().copied().collect::<Vec<_>>(), [node_id(2)]);
        let alone = Builder::default().node(1).view();
        cache.learn(&alone, node_id(1), 99 + PEER_TTL_SECONDS);
        assert_eq!(cache.nodes.len(), 1);
        cache.learn(&alone, node_id(1), 100 + PEER_TTL_SECONDS);
        assert!(cache.nodes.is_empty());
    }
}
