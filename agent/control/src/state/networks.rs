//! Persistent state of networks: definitions, tombstones and uplink slots.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Deserializer, Serialize};
use weft_model::{CollectTree as _, Network, NetworkId, NodeId};

/// The networks, network tombstones and uplinks stored on this node.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
pub struct Networks {
    /// The definitions that this node replicates: networks that it created, owns address blocks of,
    /// has endpoints, services or policies in, or is a keeper of.
    #[serde(default, rename = "networks")]
    pub by_id: BTreeMap<NetworkId, Network>,
    /// The network tombstones that this node publishes, each with the Unix time in seconds at which
    /// the node learned of the removal.
    #[serde(default, deserialize_with = "removals")]
    pub removed: BTreeMap<NetworkId, u64>,
    /// The subset of `removed` whose removal is undone if any node has an endpoint in the network.
    #[serde(default, rename = "removed_unused", skip_serializing_if = "BTreeSet::is_empty")]
    pub unused: BTreeSet<NetworkId>,
    /// Removed host-local networks, kept until all of their state is cleaned up.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub ended: BTreeSet<NetworkId>,
    /// Each network's uplink slot: the index of its address pair in the uplink pool.
    #[serde(default)]
    pub uplinks: BTreeMap<NetworkId, u16>,
}

impl Networks {
    /// Returns the networks that this node has recorded as permanently removed, regardless of
    /// peers' records.
    pub fn gone(&self) -> BTreeSet<NetworkId> {
        let removed = self.removed.keys().filter(|id| !self.unused.contains(id));
        removed.chain(&self.ended).copied().collect_tree()
    }

    /// Deletes a network's tombstone, so that it is no longer published.
    pub(crate) fn forget_removal(&mut self, id: NetworkId) {
        self.removed.remove(&id);
        self.unused.remove(&id);
    }

    /// Drops the definitions of removed networks.
    ///
    /// The creator and the block owners of an overlay network also store a tombstone, because a
    /// node that was offline may still have the definition.
    pub(crate) fn record_removals(
        &mut self,
        me: NodeId,
        now: u64,
        is_removed: impl Fn(NetworkId) -> bool,
    ) {
        let removed = &mut self.removed;
        self.by_id.retain(|id, network| {
            if !is_removed(*id) {
                return true;
            }

            let is_responsible = network.creator == me || network.lenders.contains(&me);
            if is_responsible && !network.driver.is_local() {
                removed.entry(*id).or_insert(now);
            }
            false
        });
    }

    /// Assigns a free uplink slot to `network`, unless it has one. Returns `false` if all
    /// `capacity` slots are taken. The search starts at slot `first` and wraps around.
    pub(crate) fn allocate_uplink(
        &mut self,
        network: NetworkId,
        capacity: u16,
        first: u16,
    ) -> bool {
        if self.uplinks.contains_key(&network) {
            return true;
        }

        let taken: BTreeSet<u16> = self.uplinks.values().copied().collect_tree();
        let free = (first..capacity).chain(0..first).find(|slot| !taken.contains(slot));
        let Some(slot) = free else { return false };
        self.uplinks.insert(network, slot);
        true
    }
}

/// Deserialises network tombstones, also in the older format without timestamps. Entries in that
/// format get the time 0, which `LocalState::resume` replaces with the current time.
fn removals<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<BTreeMap<NetworkId, u64>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Removals {
        Timed(BTreeMap<NetworkId, u64>),
        Bare(BTreeSet<NetworkId>),
    }
    Ok(match Removals::deserialize(deserializer)? {
        Removals::Timed(removed) => removed,
        Removals::Bare(removed) => removed.into_iter().map(|id| (id, 0)).collect_tree(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{network, network_id, node_id};

    #[test]
    fn creator_and_block_owners_store_tombstone() {
        let (gone, kept) = (network(1, "gone"), network(2, "kept"));
        let by_id = BTreeMap::from([(gone.id, gone.clone()), (kept.id, kept.clone())]);
        for (me, has_tombstone) in [(node_id(1), true), (node_id(2), false)] {
            let mut networks = Networks { by_id: by_id.clone(), ..Networks::default() };
            networks.record_removals(me, 9, |id| id == gone.id);
            assert_eq!(networks.by_id.keys().copied().collect::<Vec<_>>(), [kept.id]);
            assert_eq!(networks.removed.contains_key(&gone.id), has_tombstone);
        }
    }

    #[test]
    fn uplink_slots_are_stable_and_reused() {
        let mut networks = Networks::default();
        for (n, slot) in [(1, 0), (2, 1), (1, 0)] {
            assert!(networks.allocate_uplink(network_id(n), 2, 0));
            assert_eq!(networks.uplinks[&network_id(n)], slot);
        }
        assert!(!networks.allocate_uplink(network_id(3), 2, 1));
        networks.uplinks.remove(&network_id(1));
        assert!(networks.allocate_uplink(network_id(3), 2, 1));
        assert_eq!(networks.uplinks[&network_id(3)], 0);
    }
}
