//! The local copy of every node's records. Pushes and anti-entropy deltas are merged here, and the
//! cluster view and outgoing digests are built from the result.

mod node;

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use weft_model::NodeId;

use self::node::NodeRecords;
use crate::{
    Key, OverBudget, Record, Signer,
    sync::{Incarnation, NodeDelta, SUMMARY_BYTES, Summary, Value, digest_hash::Groups},
    table::{Content, Signed},
};

/// The latest known value of every key of every node. The highest write number wins, so reordered
/// and duplicated deliveries give the same result.
#[derive(Debug)]
pub(crate) struct Replica {
    own: NodeId,
    signer: Arc<dyn Signer>,
    nodes: BTreeMap<NodeId, NodeRecords>,
}

/// Result of applying received values to the replica.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) struct ApplyResult {
    /// Whether the node's records or their incarnation changed, or they became complete or
    /// incomplete.
    pub(crate) changed: bool,
    /// Number of values rejected because of a missing or invalid signature. Values that cannot be
    /// verified yet are not counted.
    pub(crate) forged: u64,
}

impl Replica {
    /// Creates a replica for the local node `own`, whose writes skip signature verification.
    pub(crate) fn new(own: NodeId, signer: Arc<dyn Signer>) -> Self {
        Self { own, signer, nodes: BTreeMap::new() }
    }

    /// Applies a value received directly from its writer, `node`.
    pub(crate) fn take(&mut self, node: NodeId, value: Value, now: Instant) -> ApplyResult {
        let signer = (node != self.own).then_some(&*self.signer);
        self.nodes.entry(node).or_insert_with(|| NodeRecords::new(node)).push(value, signer, now)
    }

    /// Applies an anti-entropy delta, which any member may have relayed.
    pub(crate) fn apply(&mut self, delta: NodeDelta, now: Instant) -> ApplyResult {
        let node = delta.incarnation.node;
        if delta.values.is_empty() && !self.nodes.contains_key(&node) {
            return ApplyResult::default();
        }
        let records = self.nodes.entry(node).or_insert_with(|| NodeRecords::new(node));
        let applied = records.apply(delta, &*self.signer, now);
        if records.is_blank() {
            self.nodes.remove(&node);
        }
        applied
    }

    /// Returns whether `value` was signed by the local node, in this run or a previous one.
    pub(crate) fn is_own(&self, value: &Value) -> bool {
        let key = self.signer.key_of(self.own, &self.signer.certificate());
        Signed::read(&value.key, &value.text)
            .zip(key)
            .is_some_and(|(signed, key)| signed.is_by(&key, &*self.signer))
    }

    /// Builds the digest of the members in `groups`. `heartbeat` supplies the latest known
    /// heartbeat for a node and incarnation.
    pub(crate) fn digest(
        &self,
        groups: Groups,
        heartbeat: impl Fn(NodeId, u64) -> u64,
    ) -> Vec<Summary> {
        let nodes = self.nodes.iter().filter(|(node, _)| groups.contain(**node));
        nodes
            .filter_map(|(_, records)| records.summary())
            .map(|mut summary| {
                let Incarnation { node, number, .. } = summary.incarnation;
                summary.heartbeat = heartbeat(node, number);
                summary
            })
            .collect()
    }

    /// Returns the uncompressed size of the full digest, assuming IPv4 addresses.
    pub(crate) fn digest_bytes(&self) -> u64 {
        (self.nodes.len() * SUMMARY_BYTES) as u64
    }

    /// Returns the values in `groups` that the sender of `digest` is missing, up to about `limit`
    /// bytes. The scan starts at node `from`, which callers vary so that one node with many records
    /// cannot starve the rest.
    pub(crate) fn delta(
        &self,
        groups: Groups,
        digest: &[Summary],
        from: NodeId,
        limit: usize,
    ) -> Vec<NodeDelta> {
        let theirs: BTreeMap<_, _> =
            digest.iter().map(|summary| (summary.incarnation.node, summary)).collect();

        let mut left = limit;
        let mut delta = Vec::new();
        let nodes = self.nodes.range(from..).chain(self.nodes.range(..from));
        for (node, records) in nodes.filter(|(node, _)| groups.contain(**node)) {
            if left == 0 {
                break;
            }
            delta.extend(records.delta(theirs.get(node).copied(), &mut left));
        }
        delta
    }

    /// Takes note of an entry in a peer's digest. If this replica has [forgotten](Self::forget)
    /// that node while the peer still holds its records, the replica keeps rejecting those records
    /// for another grace period.
    pub(crate) fn note_summary(&mut self, summary: &Summary, now: Instant) {
        if let Some(records) = self.nodes.get_mut(&summary.incarnation.node)
            && summary.dropped_to < summary.version
        {
            records.offered(now);
        }
    }

    /// Drops tombstones older than `grace`, and forgotten nodes that no peer has advertised for
    /// `grace`. Also schedules a refetch of incomplete record sets.
    pub(crate) fn expire(&mut self, now: Instant, grace: Duration) {
        for (node, records) in &mut self.nodes {
            records.expire(now, grace);
            if *node != self.own {
                records.refetch_if_incomplete();
            }
        }
        self.nodes.retain(|_, records| !records.is_gone(now, grace));
    }

    /// Drops all records of `node` and rejects those writes if a peer sends them again.
    pub(crate) fn forget(&mut self, node: NodeId, now: Instant) {
        if let Some(records) = self.nodes.get_mut(&node) {
            records.forget(now);
        }
    }

    /// Drops all state for `node`, which has been removed from the cluster.
    pub(crate) fn remove(&mut self, node: NodeId) {
        self.nodes.remove(&node);
    }

    /// Undoes [`forget`](Self::forget), so that the node's earlier writes are accepted again.
    pub(crate) fn recall(&mut self, node: NodeId) {
        if let Some(records) = self.nodes.get_mut(&node) {
            records.recall();
        }
    }

    /// Returns whether `node` has published a node record, which makes it a member.
    pub(crate) fn is_member(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(NodeRecords::has_node_record)
    }

    /// Returns the advertised address of `node`.
    pub(crate) fn address(&self, node: NodeId) -> Option<SocketAddr> {
        self.nodes.get(&node)?.address()
    }

    pub(crate) fn records(&self, node: NodeId) -> impl Iterator<Item = (Key, &Record)> {
        self.nodes.get(&node).into_iter().flat_map(NodeRecords::records)
    }

    /// Returns the number of the latest incarnation of `node` from which a write has arrived.
    pub(crate) fn incarnation(&self, node: NodeId) -> Option<u64> {
        self.nodes.get(&node).map(NodeRecords::incarnation)
    }

    /// Returns whether the newest write of `node` shows that an earlier one has not arrived.
    pub(crate) fn is_missing_writes(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(NodeRecords::is_missing_writes)
    }

    /// Returns the number of unknown keys and the number of undecodable values of `node`.
    pub(crate) fn unreadable(&self, node: NodeId) -> (usize, usize) {
        self.nodes.get(&node).map_or((0, 0), |records| {
            (records.count(&Content::Unknown), records.count(&Content::Undecodable))
        })
    }

    pub(crate) fn certificates(&self) -> impl Iterator<Item = (NodeId, Vec<u8>)> {
        self.nodes.iter().filter_map(|(node, records)| Some((*node, records.certificate()?)))
    }

    pub(crate) fn over_budget(&self) -> impl Iterator<Item = OverBudget> {
        self.nodes.values().filter_map(NodeRecords::over_budget)
    }
}

#[cfg(test)]
mod tests;
