//! Anti-entropy: periodic digest exchanges that bring two replicas into sync.
//!
//! A digest lists, for each node, the version up to which the sender has its records. An exchange
//! has three messages: a SYN with one peer's digest, a SYN-ACK with the other's digest and the
//! records that the first lacks, and an ACK with the records that the second lacks. In a large
//! cluster, a node sends only a hash of its digest, and the receiver starts an exchange if its own
//! hash differs.
//!
//! After a restart, a node first runs the stale-state check. It withholds its own records until a
//! peer has shown that it holds no newer ones, which would mean that the node's state directory is
//! an old copy.

use std::{collections::BTreeSet, net::SocketAddr, time::Instant};

use rand::{RngExt, seq::IndexedRandom};
use weft_model::{CollectTree as _, NodeId};

use super::{Effect, Replicator, StaleCheck};
use crate::{
    frame::{self, Kind},
    message::MAX_SYNC_BYTES,
    replica::ApplyResult,
    sync::{
        NodeDelta, SUMMARY_BYTES, Summary, Sync, Value,
        digest_hash::{DigestHash, Groups},
    },
    table::{MARK_KEY, decode_mark, peek},
};

impl Replicator {
    pub(super) fn exchange(&mut self, from: NodeId, sync: Sync, now: Instant) {
        match sync {
            Sync::Syn { cluster, .. } if cluster != self.config.cluster => {
                self.counters.rejected += 1;
                self.send(from, Kind::Gossip, &Sync::BadCluster.encode());
            }
            Sync::DigestHash(digest_hash) => self.on_digest_hash(from, &digest_hash, now),
            Sync::Syn { groups, digest, .. } => self.on_syn(from, groups, &digest, now),
            Sync::SynAck { groups, digest, delta } => {
                self.on_syn_ack(from, groups, &digest, delta, now)
            }
            Sync::Ack { delta } => self.apply(from, delta, now),
            Sync::BadCluster => {
                tracing::debug!(%from, "peer rejected the exchange: cluster ID mismatch")
            }
        }
    }

    /// Starts an exchange for the groups of nodes whose hashes differ. Each round allows at most
    /// `EXCHANGES` of these, and only one with each peer.
    fn on_digest_hash(&mut self, from: NodeId, digest_hash: &DigestHash, now: Instant) {
        let (summaries, differing) = digest_hash.compare(&self.recent_digest(now));
        self.note_digest(from, &summaries, now);

        let may_start = self.syn_sent.len() < EXCHANGES && !self.syn_sent.contains(&from);
        if differing != Groups::NONE && may_start {
            self.syn_sent.insert(from);
            let syn = self.syn(differing);
            self.send(from, Kind::Gossip, &syn.encode());
        }
    }

    /// Responds with the local digest and the values that the peer lacks.
    fn on_syn(&mut self, from: NodeId, groups: Groups, digest: &[Summary], now: Instant) {
        let is_first = self.inbound_syncs.insert(from);
        self.note_digest(from, digest, now);
        let ours = self.digest(groups);

        // A sender that omits itself from its digest is running the stale-state check and
        // is waiting for its own records, so send those first.
        let awaits_own_records =
            groups.contain(from) && !digest.iter().any(|summary| summary.incarnation.node == from);
        if awaits_own_records {
            self.detector.record_incarnation(from, None);
        }

        let room = ANSWER_BYTES.saturating_sub(ours.len() * SUMMARY_BYTES).min(DELTA_BYTES);
        let delta = self.delta(groups, digest, awaits_own_records.then_some(from), room);
        let answer = Sync::SynAck { groups, digest: ours, delta };
        self.send(from, Kind::Gossip, &answer.encode());

        // If this node is still running its own stale-state check, also start an exchange with the
        // sender, which may be the only reachable peer.
        if is_first && self.stale_check.is_some() {
            self.send(from, Kind::Gossip, &self.syn(Groups::ALL).encode());
        }
    }

    /// Applies the peer's values, and ends the exchange with those that the peer lacks.
    fn on_syn_ack(
        &mut self,
        from: NodeId,
        groups: Groups,
        digest: &[Summary],
        delta: Vec<NodeDelta>,
        now: Instant,
    ) {
        let own = self.config.node;
        // Check whether the peer really holds this node's records. Its digest also lists a node
        // that it has forgotten, but with all versions dropped.
        let lists_own_records = |summary: &Summary| {
            summary.incarnation.node == own && summary.dropped_to < summary.version
        };
        let may_hold_own_records = !groups.contain(own) || digest.iter().any(lists_own_records);
        let has_sent_own_records = delta.iter().any(|delta| delta.incarnation.node == own);

        self.note_digest(from, digest, now);
        self.apply(from, delta, now);
        // End the stale-state check only if the peer has sent this node's records, or holds none.
        // Otherwise this SYN-ACK may answer a SYN from before the restart, which did not ask for
        // those records, and so says nothing about their age.
        if has_sent_own_records || !may_hold_own_records {
            self.finish_stale_check();
        }

        let missing = self.delta(groups, digest, None, DELTA_BYTES);
        if !missing.is_empty() {
            self.send(from, Kind::Gossip, &Sync::Ack { delta: missing }.encode());
        }
    }

    /// Starts an exchange with `node`, or with any agent at `address` if `node` is `None`.
    pub(super) fn start_sync(&mut self, node: Option<NodeId>, address: SocketAddr) {
        let message = frame::build_frame(Kind::Gossip, &self.syn(Groups::ALL).encode());
        self.counters.sent(Kind::Gossip, message.len());
        self.effects.push_back(Effect::Send { node, address, message });
    }

    fn syn(&self, groups: Groups) -> Sync {
        Sync::Syn { groups, cluster: self.config.cluster.clone(), digest: self.digest(groups) }
    }

    /// Returns the values in `groups` that are missing from `digest`, up to about `limit` bytes.
    /// Starts with the records of `first`, or with a random node.
    fn delta(
        &mut self,
        groups: Groups,
        digest: &[Summary],
        first: Option<NodeId>,
        limit: usize,
    ) -> Vec<NodeDelta> {
        let first = first.unwrap_or_else(|| NodeId::from(self.rng.random::<[u8; 16]>()));
        let mut delta = self.replica.delta(groups, digest, first, limit);
        if self.stale_check.is_some() {
            delta.retain(|delta| delta.incarnation.node != self.config.node);
        }
        delta
    }

    fn digest(&self, groups: Groups) -> Vec<Summary> {
        self.digest_with(groups, |node, number| self.detector.beat(node, number))
    }

    /// Builds the full digest with heartbeats only for live members whose heartbeat advanced
    /// recently.
    fn recent_digest(&self, now: Instant) -> Vec<Summary> {
        self.digest_with(Groups::ALL, |node, number| self.detector.recent_beat(node, number, now))
    }

    fn digest_with(&self, groups: Groups, beat: impl Fn(NodeId, u64) -> u64) -> Vec<Summary> {
        let mut digest = self.replica.digest(groups, |node, number| {
            if node == self.config.node { self.heartbeat } else { beat(node, number) }
        });
        if self.stale_check.is_some() {
            // Omit the local node, so that the peer sends back all records from previous runs.
            digest.retain(|summary| summary.incarnation.node != self.config.node);
        }
        digest
    }

    /// Feeds the heartbeats in the digest of `from` to the failure detector.
    pub(super) fn note_digest(&mut self, from: NodeId, digest: &[Summary], now: Instant) {
        let witnesses = self.detector.running().count();
        for summary in digest {
            let node = summary.incarnation.node;
            let beat = (summary.incarnation.number, summary.heartbeat);
            self.replica.note_summary(summary, now);
            if self.detector.reported(node, from, beat, witnesses, now) {
                self.on_peer_alive(node);
            }
        }
    }

    /// Applies the deltas received from `from`, and starts tracking the members that they reveal. A
    /// delta about this node is only checked for writes from another run.
    pub(super) fn apply(&mut self, from: NodeId, deltas: Vec<NodeDelta>, now: Instant) {
        for delta in deltas {
            let node = delta.incarnation.node;
            if node == self.config.node {
                self.check_previous_run(&delta, now);
                continue;
            }
            if self.is_removed(node) {
                continue;
            }

            let before = self.replica.address(node);
            let applied = self.replica.apply(delta, now);
            self.count(from, node, applied);
            self.introduce(node, before);

            if self.replica.is_member(node) && self.detector.add_relayed(node, now) {
                self.view.dirty.insert(node);
                // Contact the new node instead of waiting for it to pick this node at random. Large
                // clusters skip this to avoid a burst of connections.
                if self.detector.known() <= self.outbox.slice() {
                    self.push_all(node);
                }
            }
        }
    }

    /// Updates the view and the counters after applying records of `node` received from `from`.
    pub(super) fn count(&mut self, from: NodeId, node: NodeId, applied: ApplyResult) {
        if applied.changed {
            self.view.dirty.insert(node);
        }
        if applied.forged > 0 {
            self.counters.forged += applied.forged;
            tracing::debug!(%from, %node, "rejected records with an invalid signature");
        }
    }

    /// Emits [`Effect::Introduce`] if the advertised address of `node` differs from `before`.
    pub(super) fn introduce(&mut self, node: NodeId, before: Option<SocketAddr>) {
        if let Some(address) = self.replica.address(node)
            && Some(address) != before
        {
            self.addresses.insert(node, address);
            self.effects.push_back(Effect::Introduce { node, address });
        }
    }

    /// Checks a delta about the local node for writes from another run, and moves to a higher
    /// generation if their numbers conflict with the current run.
    pub(super) fn check_previous_run(&mut self, delta: &NodeDelta, now: Instant) {
        if self.detect_stale_state(delta) {
            return;
        }

        let writes = delta.values.iter().map(|value| (peek(&value.text).ver, value));
        let Some((number, newest)) = writes.max_by_key(|(ver, _)| *ver) else { return };
        // Require the local node's signature, so that a peer cannot force its write numbers up.
        let is_conflict = self.own.is_foreign(number) && self.replica.is_own(newest);
        if !is_conflict {
            return;
        }

        tracing::error!(
            number,
            "a peer holds records of this node with conflicting write numbers, moving to a \
             higher generation: check whether the generation file was lost or restored, or \
             another agent uses this identity"
        );
        self.counters.conflicts += 1;

        self.own.restart_after(number);
        let records = self.own.all();
        self.apply_local(&records, now);
        let receivers = self.receivers(&records);
        self.push(&records, 0, receivers, now);
    }

    /// Returns whether `delta` holds local records that are newer than the state directory. The
    /// node publishes nothing during the stale-state check, so none of the records can come from
    /// the current run, even if the generation matches.
    fn detect_stale_state(&mut self, delta: &NodeDelta) -> bool {
        let Some(stale_check) = self.stale_check else { return false };
        let is_later = |value: &&Value| {
            let has_later_mark =
                &*value.key == MARK_KEY && decode_mark(&value.text) > stale_check.mark;
            let generation = (peek(&value.text).ver >> 32) as u32;
            has_later_mark || generation > stale_check.last
        };
        let is_found = delta.values.iter().filter(is_later).any(|value| self.replica.is_own(value));
        if is_found && !stale_check.is_stale {
            tracing::error!("state directory is stale: peers hold newer records from this node");
            self.counters.forgotten_lives += 1;
            self.stale_check = Some(StaleCheck { is_stale: true, ..stale_check });
        }
        is_found
    }

    /// Ends the stale-state check and pushes all local records, unless the state directory is
    /// stale.
    fn finish_stale_check(&mut self) {
        if self.stale_check.is_some_and(|stale_check| !stale_check.is_stale) {
            self.stale_check = None;
            let alive: Vec<_> = self.detector.alive().collect();
            alive.into_iter().for_each(|node| self.push_all(node));
        }
    }

    /// Runs one anti-entropy round: syncs with a few running agents, retries the other members and
    /// the seeds, and probes unresponsive hosts.
    ///
    /// If `is_idle` is set, syncs with every member except those that started an exchange since the
    /// last round, which are already up to date.
    pub(super) fn round(&mut self, is_idle: bool, now: Instant) {
        self.counters.rounds += 1;
        self.syn_sent.clear();
        self.heartbeat += 1;

        let running: Vec<_> = self.detector.running().collect();
        self.sync_with_random_peers(&running, is_idle, now);
        self.search_for_lost_peers(&running, now);
        self.probe_unresponsive_hosts(now);
        self.probe_forwarding_suspects();
        self.counters.digest_bytes = self.replica.digest_bytes();
    }

    /// Chooses this round's partners among the `running` peers, and sends each a digest or its
    /// hash.
    fn sync_with_random_peers(&mut self, running: &[NodeId], is_idle: bool, now: Instant) {
        let is_large_cluster = running.len() >= MIN_DIGEST_HASH_PEERS;
        let exchanges = if is_idle {
            running.len()
        } else if is_large_cluster {
            EXCHANGES
        } else {
            SMALL_CLUSTER_EXCHANGES
        };

        // Choose twice as many peers as there are exchanges. The extra peers get only a digest
        // hash, which is cheap because a matching hash gets no response.
        let candidates = self.sync_candidates(running, is_idle, now);
        let partners: Vec<_> = candidates.sample(&mut self.rng, 2 * exchanges).copied().collect();

        // The stale-state check needs a full exchange, so send no hashes while it runs.
        let use_hashes = is_large_cluster && self.stale_check.is_none();
        let digest = if use_hashes { self.recent_digest(now) } else { Vec::new() };

        for (place, node) in partners.into_iter().enumerate() {
            let is_extra = place >= exchanges;
            if use_hashes {
                let digest_hash = DigestHash::of(&digest, self.rng.random());
                self.send(node, Kind::Gossip, &Sync::DigestHash(digest_hash).encode());
            } else if !is_extra && let Some(&address) = self.addresses.get(&node) {
                self.start_sync(Some(node), address);
            }
            if !is_extra {
                self.offer_statements(node);
            }
        }
    }

    /// Returns the `running` peers that this round may sync with, and resets `inbound_syncs` for
    /// the next round.
    fn sync_candidates(&mut self, running: &[NodeId], is_idle: bool, now: Instant) -> Vec<NodeId> {
        // Skip unresponsive peers. They are being pinged, and responsive peers can report their
        // heartbeats.
        let silence = self.config.timing.ping_after();
        let silent: BTreeSet<_> = self.detector.silent(silence, now).collect_tree();

        // An idle round also skips the peers that have started an exchange since the last round.
        let inbound_syncs = std::mem::take(&mut self.inbound_syncs);
        let is_skipped =
            |node: &NodeId| silent.contains(node) || (is_idle && inbound_syncs.contains(node));
        running.iter().copied().filter(|node| !is_skipped(node)).collect()
    }

    /// Occasionally contacts one lost peer and one unreached seed, so that a partition heals.
    fn search_for_lost_peers(&mut self, running: &[NodeId], now: Instant) {
        // Scale the probability so that the whole cluster makes only a few reconnection attempts
        // per round.
        let probability = (TRIES_PER_ROUND / (1.0 + running.len() as f64)).min(1.0);

        let lost: Vec<_> = self.detector.suspects().chain(self.detector.stopped()).collect();
        if let Some(&node) = lost.choose(&mut self.rng)
            && let Some(&address) = self.addresses.get(&node)
        {
            let silence = self.detector.silence(node, now);
            let is_long_lost = silence.is_some_and(|silence| silence > self.config.timing.grace);
            // A peer that has been lost for long is unlikely to return, so try it far less often.
            let peer_probability = if is_long_lost { probability / 20.0 } else { probability };
            if self.rng.random_bool(peer_probability) {
                self.counters.searches += 1;
                self.start_sync(Some(node), address);
            }
        }

        let reached: BTreeSet<_> =
            running.iter().filter_map(|node| self.addresses.get(node)).collect_tree();
        let unreached: Vec<_> =
            self.config.seeds.iter().filter(|seed| !reached.contains(seed)).copied().collect();
        if let Some(&seed) = unreached.choose(&mut self.rng)
            && self.rng.random_bool(probability)
        {
            self.start_sync(None, seed);
        }
    }

    /// Probes the hosts of peers that have been unresponsive for half of the suspicion timeout.
    fn probe_unresponsive_hosts(&mut self, now: Instant) {
        let silent = self.detector.silent(self.config.timing.suspect_after / 2, now);
        for node in silent {
            // Probe the advertised address only if the node's packets come from it. For a node
            // behind NAT, that address could belong to an unrelated host.
            let seen_at = self.addresses.get(&node).copied();
            let direct =
                self.replica.address(node).filter(|advertised| seen_at == Some(*advertised));
            let forwarding =
                if self.detector.is_running(node) { None } else { self.forwarding.get(&node) };
            if let Some(address) = direct.or_else(|| forwarding.copied()) {
                self.effects.push_back(Effect::ProbeHost { node, address });
            }
        }
    }
}

/// Number of live peers from which a round uses digest hashes, and three exchanges instead of two.
/// Smaller clusters send full digests, which are short and heal partitions faster because they
/// include the heartbeats of suspects.
const MIN_DIGEST_HASH_PEERS: usize = 16;
const EXCHANGES: usize = 3;
const SMALL_CLUSTER_EXCHANGES: usize = 2;
const TRIES_PER_ROUND: f64 = 4.0;
/// Byte budget for the values in one message.
const DELTA_BYTES: usize = 64 * 1024;
/// Byte budget for the digest and values of a SYN-ACK. The rest of the message is reserved for
/// framing and for the longer digest entries of IPv6 nodes.
const ANSWER_BYTES: usize = MAX_SYNC_BYTES - 8 * 1024;
