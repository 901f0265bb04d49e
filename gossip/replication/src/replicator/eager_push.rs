//! Eager push: sends local changes directly to all live members.

use std::{collections::BTreeSet, sync::Arc, time::Instant};

use bytes::Bytes;
use rand::RngExt;
use weft_model::{ClusterView, CollectTree as _, NetworkId, NodeId};

use super::{Effect, Replicator};
use crate::{
    frame::{self, Kind},
    own_records::Written,
    push::Push,
    sync::Value,
};

impl Replicator {
    /// Applies local writes to the local replica and marks the view for a rebuild.
    pub(super) fn apply_local(&mut self, written: &[Written], now: Instant) {
        for Written { key, value, .. } in written {
            let key = Arc::clone(key);
            let text = Arc::clone(value);
            let value = Value { key, text, version: 0, tombstone: false };
            self.replica.take(self.config.node, value, now);
        }
        self.view.dirty.insert(self.config.node);
    }

    /// Returns the live members in the order in which to push `written` to them. If they need more
    /// than one batch, the members of the networks that `written` affects come first.
    pub(super) fn receivers(&mut self, written: &[Written]) -> Vec<NodeId> {
        let mut receivers: Vec<_> = self.detector.alive().collect();
        if receivers.len() > self.outbox.slice() {
            let networks: BTreeSet<_> = written.iter().filter_map(|w| w.network).collect_tree();
            let Self { view, rng, .. } = self;
            receivers.sort_by_cached_key(|&node| {
                (!is_in_any(&view.current, node, &networks), rng.random::<u32>())
            });
        }
        receivers
    }

    /// Pushes `written` to `receivers` and returns the pushes for retransmission. Sends nothing
    /// during the stale-state check.
    pub(super) fn push(
        &mut self,
        written: &[Written],
        ack: u64,
        receivers: Vec<NodeId>,
        now: Instant,
    ) -> Vec<Push> {
        if self.stale_check.is_some() {
            return Vec::new();
        }
        self.counters.pushes += 1;
        let records = written.iter().map(|w| (w.key.to_string(), Arc::clone(&w.value)));
        let mut pushes = Push::split(records);
        for push in &mut pushes {
            push.ack = ack;
            let message = self.build_frame(push);
            let first = self.outbox.post(message.clone(), receivers.clone(), now);
            first.into_iter().for_each(|node| self.send_frame(node, &message));
        }
        pushes
    }

    /// Pushes all local records to `node`. Does nothing during the stale-state check, or if the
    /// address of `node` is unknown.
    pub(super) fn push_all(&mut self, node: NodeId) {
        // In a large cluster, push only if this node shares a network with `node`. Otherwise every
        // member would send all its records to `node` at once.
        let batch_size = self.outbox.slice();
        let is_small_cluster = self.detector.alive().nth(batch_size).is_none();
        let is_push_enabled = batch_size > 0;
        let should_push = is_small_cluster || (is_push_enabled && self.shares_network(node));

        if should_push && self.stale_check.is_none() && self.addresses.contains_key(&node) {
            self.counters.full_pushes += 1;
            let records = self.own.all().into_iter().map(|w| (w.key.to_string(), w.value));
            for push in Push::split(records) {
                self.send(node, Kind::Push, &push.encode());
            }
        }
    }

    pub(super) fn shares_network(&self, node: NodeId) -> bool {
        let own = self.view.current.members.get(&self.config.node);
        let networks =
            own.into_iter().flat_map(|own| own.networks.keys().chain(own.endpoints.keys()));
        is_in_any(&self.view.current, node, &networks.copied().collect_tree())
    }

    pub(super) fn build_frame(&self, push: &Push) -> Bytes {
        frame::build_frame(Kind::Push, &push.encode())
    }

    pub(super) fn send(&mut self, node: NodeId, kind: Kind, body: &[u8]) {
        let message = frame::build_frame(kind, body);
        self.post(node, kind, message);
    }

    pub(super) fn send_frame(&mut self, node: NodeId, push: &Bytes) {
        self.post(node, Kind::Push, push.clone());
    }

    pub(super) fn post(&mut self, node: NodeId, kind: Kind, message: Bytes) {
        if let Some(&address) = self.addresses.get(&node) {
            self.counters.sent(kind, message.len());
            self.effects.push_back(Effect::Send { node: Some(node), address, message });
        }
    }
}

fn is_in_any(view: &ClusterView, node: NodeId, networks: &BTreeSet<NetworkId>) -> bool {
    let member = view.members.get(&node);
    member.is_some_and(|member| networks.iter().any(|&network| member.is_in(network)))
}
