//! Maintains this node's [`Cluster`] from gossip, the peer cache and the node's own records.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    ops::Deref,
    sync::Arc,
    time::Duration,
};

use weft_model::{
    ClusterView, CollectTree as _, Key, Label, Liveness, Member, NetworkId, NetworkRecord, NodeId,
    Record, Revised,
};

use super::{Controller, event::Now, future_revisions::without_future};
use crate::{
    cluster::Cluster,
    projection::OwnRecords,
    reachability::{Paths, Reachability},
    records::{peer_cache::PeerCache, projection::RecordGroup},
    state::{LocalState, stale::Stale},
};

/// The minimum warm-up: the time after start-up during which the agent collects gossip and removes
/// no kernel entries. Warm-up lasts up to `MAX_WARM_UP` while cached peers have not been seen.
const MIN_WARM_UP: Duration = Duration::from_secs(2);
const MAX_WARM_UP: Duration = Duration::from_secs(10);
/// The maximum time that the warm-up waits for probes to confirm the hosts that were alive before
/// the restart. Receiving a host's records is not enough, because peers also relay the records of a
/// stopped agent.
const PROBING: Duration = Duration::from_secs(5);
/// The maximum age at which a service or policy still revives a network that was removed as unused.
/// An older record is assumed to be a stale copy from a host that missed the record's deletion.
const RECENT_SECONDS: u64 = 86_400;

/// The records of all nodes and the [`Cluster`] derived from them.
#[derive(Clone, Debug)]
pub(crate) struct ClusterCache {
    /// The latest view received from gossip.
    view: Arc<ClusterView>,
    /// Cached records of peers that have not been seen since the agent started.
    peers: PeerCache,
    /// The peers that were alive before the restart, and have not been alive since.
    awaited: BTreeSet<NodeId>,
    /// This node's public and private records. They take effect locally without a round trip
    /// through gossip.
    own: OwnRecords,
    /// The records in `own`, cached as a [`Member`]. `None` after they have changed.
    member: Option<Arc<Member>>,
    reachability: Reachability,
    pub(crate) cluster: Arc<Cluster>,
    /// Whether the records or this node's networks have changed since `cluster` was derived.
    stale: bool,
    /// Whether some revisions were ignored because their timestamps are too far in the future.
    has_future: bool,
}

impl ClusterCache {
    pub(crate) fn new(me: NodeId, mut peers: PeerCache, state: &LocalState, now: u64) -> Self {
        peers.restore_drains(&state.services.drained);
        let mut cache = Self {
            view: Arc::default(),
            awaited: peers.last_alive(),
            peers,
            own: OwnRecords::default(),
            member: None,
            reachability: Reachability::default(),
            cluster: Arc::default(),
            stale: true,
            has_future: false,
        };
        cache.cluster = cache.derive(me, state, Now { uptime: Duration::ZERO, unix: now });
        cache
    }

    /// Derives the next cluster from the latest records and paths.
    fn derive(&mut self, me: NodeId, state: &LocalState, now: Now) -> Arc<Cluster> {
        let mut own = Arc::clone(self.member.get_or_insert_with(|| Arc::new(self.own.member(me))));
        // Include recent removals that have not been published yet.
        for id in &state.networks.unused {
            if own.networks.get(id) != Some(&NetworkRecord::Unused) {
                Arc::make_mut(&mut own).networks.insert(*id, NetworkRecord::Unused);
            }
        }

        let accepted = without_future(&self.view, now.unix);
        self.has_future = accepted.is_some();
        let mut view = self.peers.complete(accepted.as_ref().unwrap_or(&self.view));
        Arc::make_mut(&mut view).members.insert(me, own);
        let view = without_unused_tombstones(view, state, now.unix);

        self.reachability.update(&view, &state.services.lost, now.uptime);
        let known = &state.networks.by_id;
        let ended = state.networks.gone();
        Arc::new(self.cluster.renew_reaching(view, known, &ended, &self.reachability))
    }

    pub(crate) fn set_paths(&mut self, paths: Paths, uptime: Duration) {
        self.reachability.set_paths(paths, uptime);
        self.stale = true;
    }

    /// Returns whether a timeout has expired that may change the reachability of a peer.
    pub(crate) fn has_reach_timeout(&self, uptime: Duration) -> bool {
        self.reachability.is_due(uptime)
    }

    /// Stores a new gossip view. Returns whether any peer's records or the membership changed.
    pub(crate) fn set_view(&mut self, me: NodeId, view: Arc<ClusterView>) -> bool {
        let before = mem::replace(&mut self.view, view);
        if has_same_peers(&before, &self.view, me) {
            return false;
        }

        self.peers.forget_heard(&self.view);
        // Keep waiting only for the peers that are still suspect or known only from the cache.
        self.awaited.retain(|id| match self.view.members.get(id) {
            Some(member) => member.liveness == Liveness::Suspect,
            None => self.peers.contains(*id),
        });
        self.stale = true;
        true
    }

    /// Returns the map from each removed node to the node that inherits its address blocks.
    pub(crate) fn successors(&self) -> &BTreeMap<NodeId, NodeId> {
        &self.view.successors
    }

    pub(crate) fn own(&self) -> &OwnRecords {
        &self.own
    }

    /// Replaces those records of this node that belong to the `stale` groups with the records in
    /// `fresh`. Returns the keys of the public records that have changed.
    pub(crate) fn update_own(&mut self, stale: &Stale<RecordGroup>, fresh: OwnRecords) -> Vec<Key> {
        let public = replace(&mut self.own.public, stale, fresh.public);
        let private = replace(&mut self.own.private, stale, fresh.private);
        if !public.is_empty() || !private.is_empty() {
            self.member = None;
            self.stale = true;
        }
        public
    }

    /// Marks the derived cluster as stale, after a change to this node's own networks.
    pub(crate) fn invalidate(&mut self) {
        self.stale = true;
    }

    /// Marks the derived cluster as stale if it ignored future revisions, which may be acceptable
    /// by now.
    pub(crate) fn recheck_future_revisions(&mut self) {
        self.stale |= self.has_future;
    }

    pub(crate) fn is_stale(&self) -> bool {
        self.stale
    }
}

/// Returns whether two views differ at most in the records of `me`.
fn has_same_peers(before: &ClusterView, after: &ClusterView, me: NodeId) -> bool {
    let peer_count =
        |view: &ClusterView| view.members.len() - usize::from(view.members.contains_key(&me));
    let has_same_records = peer_count(before) == peer_count(after)
        && after.members.iter().all(|(id, member)| {
            *id == me || before.members.get(id).is_some_and(|known| Arc::ptr_eq(known, member))
        });

    has_same_records
        && before.removed == after.removed
        && before.listed == after.listed
        && before.stopped == after.stopped
        && before.successors == after.successors
}

/// Replaces the entries of `records` that belong to the `stale` groups with those in `fresh`.
/// Returns the keys that were added, changed or removed.
fn replace(
    records: &mut BTreeMap<Key, Record>,
    stale: &Stale<RecordGroup>,
    mut fresh: BTreeMap<Key, Record>,
) -> Vec<Key> {
    let mut changed = Vec::new();
    records.retain(|key, record| {
        if !stale.has_key(*key) {
            return true;
        }
        let Some(new) = fresh.remove(key) else {
            changed.push(*key);
            return false;
        };
        // If the new record is equal, keep the old one. Its endpoints then keep their `Arc`
        // pointers, which other code compares to detect changes.
        if new != *record {
            changed.push(*key);
            *record = new;
        }
        true
    });

    // The records that remain in `fresh` are new.
    changed.extend(fresh.keys());
    records.extend(fresh);
    changed
}

/// Returns `view` without the `Unused` tombstones of networks that turn out to be in use.
///
/// A node removes a network as unused by publishing such a tombstone, but another node may start to
/// use the network at the same time. A network counts as in use if this node has an endpoint in it,
/// even an unpublished one, or if it has a recent service or policy.
fn without_unused_tombstones(
    mut view: Arc<ClusterView>,
    state: &LocalState,
    now: u64,
) -> Arc<ClusterView> {
    // Find the networks that have an `Unused` tombstone but are in use.
    let records = view.members.values().flat_map(|member| &member.networks);
    let unused = records.filter(|(_, record)| **record == NetworkRecord::Unused);
    let mut revived: BTreeSet<NetworkId> = unused.map(|(id, _)| *id).collect_tree();
    let with_endpoints = state.endpoints.networks();
    revived
        .retain(|id| with_endpoints.contains(id) || has_recent_declaration(&view, state, id, now));

    // Replace each member that has a tombstone for a revived network with a copy that lacks it.
    let is_wrong = |(id, record): (&NetworkId, &NetworkRecord)| {
        *record == NetworkRecord::Unused && revived.contains(id)
    };
    let mistaken = view.members.values().filter(|member| member.networks.iter().any(is_wrong));
    let mistaken: Vec<Arc<Member>> = mistaken.map(Arc::clone).collect();
    for member in mistaken {
        let mut member = Member::clone(&member);
        member.networks.retain(|id, record| !is_wrong((id, record)));
        Arc::make_mut(&mut view).members.insert(member.id, Arc::new(member));
    }
    view
}

/// Returns whether any node has recently written a service or policy of `network`.
fn has_recent_declaration(
    view: &ClusterView,
    state: &LocalState,
    network: &NetworkId,
    now: u64,
) -> bool {
    let is_published = view.members.values().any(|member| {
        has_recent(member.services.get(network), now)
            || has_recent(member.policies.get(network), now)
    });
    is_published
        || has_recent(state.services.records.get(network).map(Deref::deref), now)
        || has_recent(state.policies.get(network).map(Deref::deref), now)
}

fn has_recent<T>(records: Option<&BTreeMap<Label, Revised<T>>>, now: u64) -> bool {
    let mut records = records.into_iter().flat_map(BTreeMap::values);
    records
        .any(|record| record.defined().is_some() && record.revision.abs_diff(now) < RECENT_SECONDS)
}

impl Controller {
    /// Derives the cluster again if it is stale, and updates the networks, services and policies
    /// that this node replicates.
    pub(super) fn refresh_cluster(&mut self) {
        let was_stale = mem::take(&mut self.cache.stale);
        if !was_stale && !self.cache.has_reach_timeout(self.now.uptime) {
            return;
        }
        let me = self.config.host.me;
        let cluster = self.cache.derive(me, self.store.state(), self.now);

        let state = self.store.state();
        // Record the removal of stored networks, and note which were removed only for being unused.
        if state.networks.by_id.keys().any(|id| cluster.is_removed(*id)) {
            let networks = &mut self.store.state_mut().networks;
            networks.record_removals(me, self.now.unix, |id| cluster.is_removed(id));
            let unused = networks.removed.keys().filter(|id| cluster.is_unused(**id)).copied();
            networks.unused.extend(unused.collect::<Vec<_>>());
        }

        // Undo the removal of an unused network if a node attached a container to it concurrently.
        let unused = self.store.state().networks.unused.iter();
        let used = unused.filter(|id| !cluster.is_removed(**id));
        for id in used.copied().collect::<Vec<_>>() {
            self.store.state_mut().networks.forget_removal(id);
        }

        self.cache.cluster = cluster;
        self.replicate();
        self.allocate_uplinks();
    }

    /// Returns whether the agent has started so recently that it may still be missing peers'
    /// records.
    pub(super) fn is_warming_up(&self) -> bool {
        let age = self.now.uptime;
        let ClusterCache { view, peers, awaited, .. } = &self.cache;
        let awaits_probes = age < PROBING && !awaited.is_empty();
        let awaits_records = age < MAX_WARM_UP && !peers.are_all_in(view);
        age < MIN_WARM_UP || awaits_probes || awaits_records
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{Builder, endpoint, network, node_id};

    #[test]
    fn acknowledged_drain_holds_until_gossip_reports_its_host() {
        let (me, app) = (node_id(1), network(1, "app"));
        let both = Builder::default().node(1).node(2).network(2, &app);
        let both = both.endpoint(2, &app, "web", "10.1.0.8").endpoint(2, &app, "db", "10.1.0.9");
        let undrained = both.view();
        let mut peers = PeerCache::default();
        peers.learn(&undrained, me, 100);
        let web = endpoint(&app, "web", "10.1.0.8").id;
        let mut state = LocalState::default();
        state.services.drained.insert(app.id, [web].into());

        let mut cache = ClusterCache::new(me, peers, &state, 100);
        let mut draining = |view: Arc<ClusterView>| -> Vec<_> {
            cache.set_view(me, view);
            let whole = cache.peers.complete(&cache.view);
            let conditions = whole.members[&node_id(2)].conditions.values().flatten();
            conditions.filter(|(_, condition)| condition.is_draining()).map(|(id, _)| *id).collect()
        };
        let mut alone = Builder::default().node(1).view();
        assert_eq!(draining(Arc::clone(&alone)), [web]);
        Arc::make_mut(&mut alone).stopped = Arc::new([node_id(2)].into());
        assert_eq!(draining(alone), [web]);
        assert_eq!(draining(undrained), []);
    }
}
