//! The replication state machine. Takes local changes, received messages and timer ticks, and
//! produces effects for the transport and an updated cluster view.

mod anti_entropy;
mod eager_push;
mod schedule;
mod statements;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use rand::{RngExt, rngs::StdRng, seq::IndexedRandom};
use weft_model::{CollectTree as _, Member, NodeId};

use crate::{
    ClusterView, Config, Counters, EncodeError, Key, OverBudget, Record, Signer, Timing,
    detector::{Detector, DetectorTiming},
    frame::Kind,
    leave::{LEAVE_ACK, LeaveAnnouncement},
    message::{Message, MessageError},
    outbox::Outbox,
    own_records::{Outcome, OwnRecords},
    push::Push,
    replica::Replica,
    statement::Statements,
    sync::Value,
    table::{incarnation_of, peek},
    view::{assemble, replace_member},
};

/// The replication state machine of one cluster member. Holds the local records and a replica of
/// every other node's records.
///
/// After each call, drain the effects with [`poll`](Self::poll) and read the merged state with
/// [`view`](Self::view). Call [`tick`](Self::tick) at [`next_deadline`](Self::next_deadline).
#[derive(Debug)]
pub struct Replicator {
    config: Settings,
    own: OwnRecords,
    replica: Replica,
    statements: Arc<Statements>,
    detector: Detector,
    /// Last known address of each member.
    addresses: BTreeMap<NodeId, SocketAddr>,
    /// The peers whose host still forwards overlay traffic, as shown by VXLAN path probes, each
    /// with the address of its agent.
    forwarding: BTreeMap<NodeId, SocketAddr>,
    outbox: Outbox,
    leaving: Option<LeaveAnnouncement>,
    stale_check: Option<StaleCheck>,
    heartbeat: u64,
    /// Peers that were sent a SYN since the last round because their digest hashes differed.
    syn_sent: BTreeSet<NodeId>,
    /// Peers that started an exchange with this node since the last round.
    inbound_syncs: BTreeSet<NodeId>,
    schedule: Schedule,
    view: View,
    effects: VecDeque<Effect>,
    counters: Counters,
    rng: StdRng,
}

/// An action that the caller of a [`Replicator`] must perform.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Effect {
    /// Send `message` to `node`, whose last known address is `address`. If `node` is `None`, send
    /// to any agent at that address.
    Send { node: Option<NodeId>, address: SocketAddr, message: Bytes },
    /// Inform the transport that `node` advertises `address`.
    Introduce { node: NodeId, address: SocketAddr },
    /// Probe the host of `node`, whose agent at `address` is unresponsive, and call
    /// [`Replicator::host_answered`] if the host responds. Repeats every gossip interval.
    ProbeHost { node: NodeId, address: SocketAddr },
}

/// The error returned when forgetting a member that is still alive.
#[derive(Debug, thiserror::Error)]
#[error(
    "cannot forget node {0} because it is alive: stop its agent or remove the node with `weft node rm NODE`"
)]
pub struct Alive(pub NodeId);

/// Startup check for a stale state directory.
///
/// The node publishes nothing until a peer confirms that it holds no records newer than the local
/// disk, however long that takes. Publishing stale records would remove the node's running
/// containers from the peers' views.
#[derive(Clone, Copy, Debug)]
struct StaleCheck {
    /// The generation and the state marker that were on disk at startup.
    last: u32,
    mark: u64,
    /// Set once the state directory is known to be stale. The node then never publishes.
    is_stale: bool,
}

#[derive(Debug)]
struct Settings {
    node: NodeId,
    cluster: String,
    seeds: Vec<SocketAddr>,
    timing: Timing,
    signer: Arc<dyn Signer>,
}

/// Deadlines of the timer-driven work.
#[derive(Debug)]
struct Schedule {
    tick: Instant,
    /// Start time of the last anti-entropy round.
    last_round: Instant,
    round: Instant,
    expiry: Instant,
    /// Time from which anti-entropy rounds may slow down. Every change to the cluster view
    /// postpones it.
    idle_from: Instant,
}

impl Schedule {
    /// Returns the first deadlines of an agent that starts `now` and gossips every `interval`.
    fn new(interval: Duration, rng: &mut StdRng, now: Instant) -> Self {
        Self {
            tick: now,
            last_round: now,
            // Add jitter so that agents started together do not gossip in lockstep.
            round: now + interval.mul_f64(rng.random()),
            expiry: now + EXPIRY_ROUNDS * interval,
            idle_from: now + schedule::IDLE_AFTER * interval,
        }
    }
}

fn detector_timing(timing: &Timing) -> DetectorTiming {
    let interval = timing.gossip_interval;
    DetectorTiming {
        beat: interval,
        slack: interval / TICKS_PER_INTERVAL,
        stall: 2 * interval,
        suspect_after: timing.suspect_after,
    }
}

#[derive(Debug, Default)]
struct View {
    current: Arc<ClusterView>,
    /// Members whose entry in the view must be rebuilt.
    dirty: BTreeSet<NodeId>,
    removed: Arc<BTreeSet<NodeId>>,
    successors: Arc<BTreeMap<NodeId, NodeId>>,
    listed: Arc<BTreeSet<NodeId>>,
    blocked: Arc<BTreeSet<NodeId>>,
}

impl Replicator {
    /// Creates the replicator for an agent that advertises `address`. The local records are in the
    /// view on return. Records that fail to encode are logged and skipped.
    pub fn new(config: Config, address: SocketAddr, mut rng: StdRng, now: Instant) -> Self {
        let Config {
            node,
            cluster,
            generation,
            previous_generation,
            mark,
            mut seeds,
            records,
            statements,
            timing,
            push_slice,
            signer,
        } = config;
        seeds.retain(|seed| *seed != address);

        let schedule = Schedule::new(timing.gossip_interval, &mut rng, now);

        let records = records.into_iter().collect_tree();
        let (own, refused) = OwnRecords::new(generation, mark, Arc::clone(&signer), records);
        for refusal in refused {
            tracing::error!(error = %refusal, "failed to publish a record at startup");
        }

        let mut replicator = Self {
            own,
            replica: Replica::new(node, Arc::clone(&signer)),
            config: Settings { node, cluster: cluster.to_string(), seeds, timing, signer },
            stale_check: previous_generation.map(|last| StaleCheck { last, mark, is_stale: false }),
            statements: Arc::default(),
            detector: Detector::new(detector_timing(&timing), now),
            addresses: BTreeMap::new(),
            forwarding: BTreeMap::new(),
            outbox: Outbox::new(push_slice),
            leaving: None,
            heartbeat: 1,
            syn_sent: BTreeSet::new(),
            inbound_syncs: BTreeSet::new(),
            schedule,
            view: View::default(),
            effects: VecDeque::new(),
            counters: Counters::default(),
            rng,
        };

        replicator.restore_statements(statements);
        replicator.apply_local(&replicator.own.all(), now);
        replicator.refresh_view(now);
        replicator.contact_first_seeds();
        replicator
    }

    /// Starts an exchange with several seeds at once. Each exchange opens a new connection, which
    /// replaces the connection that the peer still holds from before this agent's restart.
    fn contact_first_seeds(&mut self) {
        let seeds: Vec<_> =
            self.config.seeds.sample(&mut self.rng, SEEDS_AT_START).copied().collect();
        for seed in seeds {
            self.start_sync(None, seed);
        }
    }

    /// Sets local records, or deletes those given as `None`. Peers receive the batch in one message
    /// if it fits.
    ///
    /// Returns an error for each record that fails to encode. Such a record keeps its previous
    /// value, and the rest of the batch is still published.
    pub fn publish(
        &mut self,
        now: Instant,
        changes: Vec<(Key, Option<Record>)>,
    ) -> Vec<EncodeError> {
        let Outcome { written, refused } = self.own.write(changes);
        if !written.is_empty() {
            self.apply_local(&written, now);
            let receivers = self.receivers(&written);
            self.push(&written, 0, receivers, now);
            self.refresh_view(now);
        }
        refused
    }

    /// Publishes `mark`, an increasing state marker that the caller has persisted. If the node
    /// later starts with a lower marker, its state directory is detected as stale.
    pub fn set_mark(&mut self, now: Instant, mark: u64) {
        let written = [self.own.set_mark(mark)];
        self.apply_local(&written, now);
        let receivers = self.receivers(&written);
        self.push(&written, 0, receivers, now);
        self.refresh_view(now);
    }

    /// Publishes the current certificate of the [`Signer`] after a renewal.
    pub fn renew_certificate(&mut self, now: Instant) {
        let written = [self.own.write_certificate()];
        self.apply_local(&written, now);
        let receivers = self.receivers(&written);
        self.push(&written, 0, receivers, now);
        self.refresh_view(now);
    }

    /// Announces to all live members that this node is stopping. Poll [`left`](Self::left) for the
    /// result.
    pub fn leave(&mut self, now: Instant) {
        let Some(node) = self.own.leaving() else {
            tracing::warn!("cannot announce shutdown to peers: no node record has been published");
            return;
        };

        let written = self.own.write(vec![(Key::Node, Some(Record::Node(Box::new(node))))]).written;
        self.apply_local(&written, now);
        let receivers = self.receivers(&written);
        let waiting = self.detector.running().collect_tree();
        let pushes = self.push(&written, LEAVE_ACK, receivers, now);
        let timeout = self.config.timing.leave_timeout;
        self.leaving = Some(LeaveAnnouncement::new(waiting, pushes, now, timeout));
        self.refresh_view(now);
    }

    /// Returns the number of members that did not ack the leave announcement, or `None` while acks
    /// are outstanding and the timeout has not expired.
    pub fn left(&self, now: Instant) -> Option<usize> {
        match &self.leaving {
            Some(leaving) => leaving.outcome(now),
            None => Some(self.detector.running().count()),
        }
    }

    /// Drops a suspect or departed member and its records from the view. The member returns with
    /// all its records if it contacts this node again.
    ///
    /// # Errors
    ///
    /// Fails if the member is alive.
    pub fn forget(&mut self, now: Instant, node: NodeId) -> Result<(), Alive> {
        let member = self.view.current.members.get(&node);
        let left = member.is_some_and(|member| member.has_left());
        if node == self.config.node || (self.detector.is_alive(node) && !left) {
            return Err(Alive(node));
        }
        tracing::info!(%node, "dropping member from the cluster view");
        self.replica.forget(node, now);
        self.detector.forget(node);
        self.addresses.remove(&node);
        self.view.dirty.insert(node);
        self.refresh_view(now);
        Ok(())
    }

    /// Processes a message from the member `from`, which the transport has authenticated. Responses
    /// go to `address`.
    pub fn receive(&mut self, now: Instant, from: NodeId, address: SocketAddr, message: &Bytes) {
        let decoded =
            if from == self.config.node { Err(MessageError::Echo) } else { Message::read(message) };
        let decoded = match decoded {
            Ok(decoded) => decoded,
            Err(error) => {
                self.counters.rejected += 1;
                tracing::debug!(%from, %address, %error, "failed to decode gossip message");
                return;
            }
        };
        if self.is_removed(from) {
            self.counters.rejected += 1;
            return;
        }

        self.counters.received(decoded.kind(), message.len());
        self.addresses.insert(from, address);
        self.mark_alive(from, now);

        match decoded {
            Message::Sync(sync) => self.exchange(from, sync, now),
            Message::Push(push) => self.receive_push(from, push, now),
            Message::PushAck(number) => {
                if let Some(leaving) = &mut self.leaving {
                    leaving.confirm(from, number);
                }
            }
            Message::Statements(exchange) => self.compare_statements(from, exchange),
        }
        self.refresh_view(now);
    }

    /// Stores the records that their writer `from` has pushed, and sends an ack if it requests one.
    fn receive_push(&mut self, from: NodeId, push: Push, now: Instant) {
        if self.detector.incarnation(from).is_none()
            && let Some((_, text)) = push.records.last()
        {
            self.detector.record_incarnation(from, Some(incarnation_of(peek(text).ver)));
        }

        let old_address = self.replica.address(from);
        for (key, text) in push.records {
            let value = Value { key: key.into(), text, version: 0, tombstone: false };
            let applied = self.replica.take(from, value, now);
            self.count(from, from, applied);
        }
        self.introduce(from, old_address);

        if push.ack != 0 {
            self.send(from, Kind::PushAck, &push.ack.to_be_bytes());
        }
    }

    /// Returns the time at which to call [`tick`](Self::tick) next.
    pub fn next_deadline(&self) -> Instant {
        self.outbox.due().map_or(self.schedule.tick, |due| due.min(self.schedule.tick))
    }

    /// Runs the timers that are due. Early and late calls are safe, but a call that is more than
    /// two gossip intervals late counts as a stall of this agent.
    pub fn tick(&mut self, now: Instant) {
        if self.outbox.due().is_some_and(|due| due <= now) {
            for (message, slice) in self.outbox.take(now) {
                for node in slice {
                    self.send_frame(node, &message);
                }
            }
        }
        if now < self.schedule.tick {
            return;
        }

        let interval = self.config.timing.gossip_interval;
        self.check_liveness(now);

        // During a shutdown, repeat the announcement to the peers that have not confirmed it.
        if let Some((nodes, pushes)) = self.leaving.as_mut().and_then(|leaving| leaving.repeat(now))
        {
            for push in pushes {
                let message = self.build_frame(&push);
                nodes.iter().for_each(|&node| self.send_frame(node, &message));
            }
        }

        if self.schedule.round <= now {
            self.schedule.last_round = now;
            let is_idle = self.is_idle(now);
            self.schedule.round =
                now + if is_idle { schedule::IDLE_ROUNDS * interval } else { interval };
            self.round(is_idle, now);
        }

        if self.schedule.expiry <= now {
            self.schedule.expiry = now + EXPIRY_ROUNDS * interval;
            self.replica.expire(now, self.config.timing.grace);
            self.forget_expired_members(now);
        }

        self.schedule.tick = self.next_tick(now);
        self.detector.expect_tick(self.schedule.tick);
        self.refresh_view(now);
    }

    /// Returns the next effect. The caller must perform effects in order.
    pub fn poll(&mut self) -> Option<Effect> {
        self.effects.pop_front()
    }

    /// Returns the merged records of all members. Callers can detect a change by comparing the
    /// pointer with that of an earlier clone.
    pub fn view(&self) -> &Arc<ClusterView> {
        &self.view.current
    }

    /// Returns the members that have exceeded their quota.
    pub fn over_budget(&self) -> Vec<OverBudget> {
        self.replica.over_budget().collect()
    }

    /// Records that the transport received a packet from `node`, with or without a message.
    pub fn heard(&mut self, now: Instant, node: NodeId) {
        self.mark_alive(node, now);
        self.refresh_view(now);
    }

    /// Records that the host of `node` responded to a probe.
    pub fn host_answered(&mut self, now: Instant, node: NodeId) {
        let forwards = self.forwarding.contains_key(&node) && !self.is_removed(node);
        if self.detector.host_answered(node, forwards, now) {
            tracing::info!(%node, "member's host is up, but its agent does not respond");
            self.view.dirty.insert(node);
            self.refresh_view(now);
        }
    }

    /// Sets the peers whose data plane answers path probes, each with the address of its agent.
    ///
    /// A reboot destroys the data plane, so a host that answers still has its containers. It counts
    /// as alive while it answers host probes, even if this node has never reached the agent there.
    pub fn set_forwarding(&mut self, peers: BTreeMap<NodeId, SocketAddr>) {
        self.forwarding = peers;
        self.probe_forwarding_suspects();
    }

    /// Returns a snapshot of the counters and gauges.
    pub fn counters(&self) -> Counters {
        Counters { generation: self.own.generation(), ..self.counters }
    }

    /// Rebuilds the members that are marked dirty. The view is updated in place, unless the caller
    /// still holds a clone of it.
    fn refresh_view(&mut self, now: Instant) {
        self.view.dirty.extend(self.detector.take_incarnation_changes());

        let View { current, removed, successors, listed, blocked, .. } = &self.view;
        let has_same_lists = *removed == current.removed
            && *successors == current.successors
            && *listed == current.listed
            && *blocked == current.blocked;
        if self.view.dirty.is_empty() && has_same_lists {
            return;
        }

        let mut changed = !has_same_lists;
        for node in std::mem::take(&mut self.view.dirty) {
            changed |= self.refresh_member(node);
        }

        if changed {
            let view = Arc::make_mut(&mut self.view.current);
            view.removed = Arc::clone(&self.view.removed);
            view.successors = Arc::clone(&self.view.successors);
            view.listed = Arc::clone(&self.view.listed);
            view.blocked = Arc::clone(&self.view.blocked);
            self.note_change(now);
        }
    }

    /// Rebuilds `node` in the view, and returns whether it has changed.
    fn refresh_member(&mut self, node: NodeId) -> bool {
        let has_entry_changed = self.refresh_entry(node);
        let has_stopped_changed = self.refresh_stopped(node);
        has_entry_changed || has_stopped_changed
    }

    /// Assembles `node` from its records. Returns `None` for a peer without a node record.
    fn assemble_member(&self, node: NodeId) -> Option<Member> {
        let is_own = node == self.config.node;
        if !is_own && !self.replica.is_member(node) {
            return None;
        }
        let is_alive = is_own || self.detector.is_alive(node);
        let may_predate_restart = !is_own && !self.has_running_incarnation(node);
        Some(Member { may_predate_restart, ..assemble(node, is_alive, &self.replica) })
    }

    /// Returns whether the replica has writes from the incarnation that is running on `node`.
    fn has_running_incarnation(&self, node: NodeId) -> bool {
        match (self.replica.incarnation(node), self.detector.incarnation(node)) {
            (Some(stored), Some(running)) => stored >= running,
            (None, _) | (_, None) => false,
        }
    }

    /// Updates the entry of `node` among the view's members. Returns whether the old entry differed
    /// from the member that the records describe.
    fn refresh_entry(&mut self, node: NodeId) -> bool {
        let member = self.assemble_member(node);
        let View { current, blocked, .. } = &mut self.view;
        let old_entry = current.members.get(&node).map(Arc::as_ref);
        let differs = old_entry != member.as_ref();

        if blocked.contains(&node) {
            // Keep a blocked member out of the view, even if its records have not changed.
            if old_entry.is_some() || member.is_some() {
                replace_member(Arc::make_mut(current), &mut self.counters, node, None);
            }
        } else if differs {
            replace_member(Arc::make_mut(current), &mut self.counters, node, member);
        }
        differs
    }

    /// Updates whether `node` is in the view's `stopped` set, which has the peers whose host is up
    /// while their agent is not. Returns whether the set has changed.
    ///
    /// No other function has to update the set, because a peer is marked dirty, and thus refreshed,
    /// whenever it enters or leaves that state.
    fn refresh_stopped(&mut self, node: NodeId) -> bool {
        let is_stopped = self.detector.is_alive(node) && !self.detector.is_running(node);
        let current = &mut self.view.current;
        if is_stopped == current.stopped.contains(&node) {
            return false;
        }

        let stopped = Arc::make_mut(&mut Arc::make_mut(current).stopped);
        if is_stopped {
            stopped.insert(node);
        } else {
            stopped.remove(&node);
        }
        true
    }
}

/// Liveness tracking.
impl Replicator {
    fn mark_alive(&mut self, node: NodeId, now: Instant) {
        if !self.is_removed(node) && self.detector.record_packet(node, now) {
            self.on_peer_alive(node);
        }
    }

    /// Sends the statement digest and all local records to a node whose agent is running again.
    fn on_peer_alive(&mut self, node: NodeId) {
        self.view.dirty.insert(node);
        self.replica.recall(node);
        // Offer statements first, so that a member returning from a partition stops trusting
        // removed nodes as early as possible.
        self.offer_statements(node);
        self.push_all(node);
    }

    /// Records the peers that have timed out, and pings those that are about to.
    fn check_liveness(&mut self, now: Instant) {
        let detected = self.detector.tick(now);
        self.counters.frozen += u64::from(detected.stalled);
        self.counters.suspicions += detected.suspects.len() as u64;

        for node in detected.suspects {
            tracing::info!(%node, "member timed out and is now suspect");
            self.view.dirty.insert(node);
        }
        for node in detected.stopped {
            tracing::info!(%node, "member's host is up, but its agent does not respond");
            self.view.dirty.insert(node);
        }

        // Ping unresponsive peers before they time out. After another half interval without a
        // response, send two pings per tick.
        let Timing { gossip_interval, .. } = self.config.timing;
        let ping_after = self.config.timing.ping_after();
        let ping = Push { ack: PING, records: Vec::new() }.encode();
        for silence in [ping_after, ping_after + gossip_interval / 2] {
            let silent: Vec<_> = self.detector.silent(silence, now).collect();
            let targets: Vec<_> = silent.sample(&mut self.rng, MAX_PINGS).copied().collect();
            if !targets.is_empty() {
                self.advance_round();
            }
            for node in targets {
                self.send(node, Kind::Push, &ping);
            }
        }
    }

    fn probe_forwarding_suspects(&mut self) {
        let suspects = self.forwarding.iter().filter(|(node, _)| !self.detector.is_alive(**node));
        self.effects.extend(suspects.map(|(&node, &address)| Effect::ProbeHost { node, address }));
    }

    /// Forgets the members that have been unreachable for `forget_after`.
    fn forget_expired_members(&mut self, now: Instant) {
        let limit = self.config.timing.forget_after;
        let is_expired =
            |node: &NodeId| self.detector.silence(*node, now).is_some_and(|s| s >= limit);
        // Keep dead block owners, because nodes that join later need their delegation records.
        let has_delegations = |node: &NodeId| {
            let mut records = self.replica.records(*node);
            records
                .any(|(_, record)| matches!(record, Record::Loan(table) if !table.loans.is_empty()))
        };
        let expired: Vec<_> = self
            .detector
            .suspects()
            .filter(|node| is_expired(node) && !has_delegations(node))
            .collect();
        for node in expired {
            // Cannot fail, because the node is suspect.
            let _ = self.forget(now, node);
        }
    }
}

const TICKS_PER_INTERVAL: u32 = 5;
const EXPIRY_ROUNDS: u32 = 20;
const MAX_PINGS: usize = 32;
/// Ack number used by pings, which are empty pushes.
const PING: u64 = 2;
const SEEDS_AT_START: usize = 16;
