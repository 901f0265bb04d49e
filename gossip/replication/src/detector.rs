//! Failure detection. Turns received packets, relayed heartbeats and host probes into the liveness
//! of each member in the cluster view.

mod incarnation;

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    mem,
    time::{Duration, Instant},
};

use weft_model::NodeId;

use self::incarnation::RunningIncarnation;

/// Failure detector that classifies each peer's host as alive or suspect, and its agent as running
/// or not.
///
/// A packet from a peer's agent shows that both the agent and its host are alive. So does an
/// increasing heartbeat that other members report. A probe response from the peer's kernel shows
/// only that the host is alive.
///
/// With [`MIN_QUORUM_PEERS`] or more running peers, a single member can neither keep a dead node
/// alive nor get a live node marked suspect. Time during which the local agent was stalled does not
/// count against peers.
#[derive(Debug)]
pub(crate) struct Detector {
    timing: DetectorTiming,
    peers: BTreeMap<NodeId, Peer>,
    /// Time at which the next call to [`tick`](Self::tick) is expected.
    due: Instant,
    /// The running peers whose [`incarnation`](Self::incarnation) has changed.
    incarnation_changes: BTreeSet<NodeId>,
}

/// Intervals and timeouts of the failure detector.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DetectorTiming {
    /// Interval between a node's heartbeats.
    pub(crate) beat: Duration,
    /// Tick delay that is tolerated without extending the peers' timeouts.
    pub(crate) slack: Duration,
    /// Tick delay above which the local agent counts as stalled.
    pub(crate) stall: Duration,
    /// Time without a sign of life after which a peer becomes suspect.
    /// If its host answers probes, its agent counts as stopped after twice that time.
    pub(crate) suspect_after: Duration,
}

/// Result of one failure detector tick.
#[derive(Debug, Default, Eq, PartialEq)]
pub(crate) struct TickResult {
    pub(crate) suspects: Vec<NodeId>,
    /// The peers whose agent has timed out while their host is alive.
    pub(crate) stopped: Vec<NodeId>,
    /// Whether the local agent was stalled before this tick.
    pub(crate) stalled: bool,
}

/// A node's incarnation number and heartbeat count.
pub(crate) type Beat = (u64, u64);

#[derive(Debug)]
struct Peer {
    /// Time of the last sign of life from the host, or of the first report of this peer.
    last_seen: Instant,
    /// Time of the last sign of life from the agent. Never later than `last_seen`.
    last_heard: Instant,
    /// Time of the last packet received directly from this peer.
    last_direct: Instant,
    reports: Reports,
    state: State,
    /// The first heartbeat reported since the agent timed out, which is the baseline for detecting
    /// recovery.
    baseline: Option<Beat>,
    incarnation: RunningIncarnation,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum State {
    Running,
    /// The agent has timed out, but the host has answered probes ever since.
    Stopped,
    /// The host was suspect, but counts as alive again because it still forwards overlay traffic,
    /// which shows that it has not rebooted.
    Forwarding,
    /// The host has timed out.
    Suspect,
    /// The host is suspect, because this agent has had no evidence since it started.
    Unseen,
}

impl Peer {
    fn new(state: State, now: Instant) -> Self {
        Self {
            last_seen: now,
            last_heard: now,
            last_direct: now,
            reports: Reports::default(),
            state,
            baseline: None,
            incarnation: RunningIncarnation::Unknown,
        }
    }

    fn is_running(&self) -> bool {
        self.state == State::Running
    }

    fn is_alive(&self) -> bool {
        match self.state {
            State::Running | State::Stopped | State::Forwarding => true,
            State::Suspect | State::Unseen => false,
        }
    }

    /// Records a sign of life from the peer's agent. Returns `true` if the agent did not count as
    /// running before.
    fn hear(&mut self, now: Instant) -> bool {
        self.last_seen = now;
        self.last_heard = now;
        self.baseline = None;
        mem::replace(&mut self.state, State::Running) != State::Running
    }

    /// Postpones the timeout of a running peer whose heartbeat has advanced from `old` to `new`.
    ///
    /// A report can arrive long after the heartbeat was generated. So the time of the last sign of
    /// life does not jump to `now`, but advances by the time that the new beats took.
    fn credit_beats(&mut self, old: Beat, new: Beat, interval: Duration, now: Instant) {
        let (old_incarnation, old_count) = old;
        let (new_incarnation, new_count) = new;
        let beats =
            if new_incarnation == old_incarnation { new_count - old_count } else { u64::MAX };
        let beats = u32::try_from(beats).unwrap_or(u32::MAX).min(MAX_CREDITED_BEATS);

        // The factor 3/2 allows for a busy agent whose heartbeats are slower than the interval.
        let credit = beats * interval * 3 / 2;
        self.last_seen = now.min(self.last_seen + credit);
        self.last_heard = now.min(self.last_heard + credit);
    }

    /// Marks a timed-out agent as running once its heartbeat has advanced by [`REVIVING_BEATS`]
    /// within one incarnation. Returns whether it did.
    ///
    /// One increase is not enough, because members may hold different final heartbeats for a
    /// long-dead node.
    fn revive_if_beating(&mut self, beat: Beat, now: Instant) -> bool {
        let (incarnation, count) = beat;
        let (baseline_incarnation, baseline_count) = *self.baseline.get_or_insert(beat);
        // The agent has restarted, so count its beats from this report on.
        if incarnation > baseline_incarnation {
            self.baseline = Some(beat);
        }
        if incarnation != baseline_incarnation || count < baseline_count + REVIVING_BEATS {
            return false;
        }
        self.incarnation = RunningIncarnation::Confirmed(incarnation);
        self.hear(now)
    }

    /// Sets the running incarnation. Returns whether its confirmed number has changed.
    fn set_incarnation(&mut self, incarnation: RunningIncarnation) -> bool {
        mem::replace(&mut self.incarnation, incarnation).number() != incarnation.number()
    }

    /// Returns the time from which the peer's timeout is measured, or `None` for a suspect. Probe
    /// responses postpone the timeout of a running agent by at most `grace`.
    fn quiet_since(&self, grace: Duration) -> Option<Instant> {
        match self.state {
            State::Running => Some(self.last_seen.min(self.last_heard + grace)),
            State::Stopped | State::Forwarding => Some(self.last_seen),
            State::Suspect | State::Unseen => None,
        }
    }
}

/// The two highest heartbeats reported for a node by distinct members.
#[derive(Debug, Default)]
struct Reports {
    highest: Beat,
    /// The member that reported `highest`, or `None` if the node itself did.
    by: Option<NodeId>,
    /// The highest heartbeat that two members have reached in their reports, or that the node
    /// itself has reported.
    confirmed: Beat,
    /// Time at which `confirmed` last advanced.
    renewed: Option<Instant>,
}

impl Detector {
    pub(crate) fn new(timing: DetectorTiming, now: Instant) -> Self {
        Self { timing, peers: BTreeMap::new(), due: now, incarnation_changes: BTreeSet::new() }
    }

    /// Records a packet received directly from `node`. Returns `true` if its agent did not count
    /// as running.
    pub(crate) fn record_packet(&mut self, node: NodeId, now: Instant) -> bool {
        let peer = self.peers.entry(node).or_insert_with(|| Peer::new(State::Unseen, now));
        peer.last_direct = now;
        peer.hear(now)
    }

    /// Records the incarnation `number` of a message that `node` has sent itself, or `None` if the
    /// message shows that its agent has restarted and publishes nothing yet.
    pub(crate) fn record_incarnation(&mut self, node: NodeId, number: Option<u64>) {
        let Some(peer) = self.peers.get_mut(&node) else { return };
        let incarnation = number.map_or(RunningIncarnation::Unknown, RunningIncarnation::Confirmed);
        if peer.set_incarnation(incarnation) {
            self.incarnation_changes.insert(node);
        }
    }

    /// Returns the number of the incarnation that runs on `node`, if it is known.
    pub(crate) fn incarnation(&self, node: NodeId) -> Option<u64> {
        self.peers.get(&node)?.incarnation.number()
    }

    /// Returns the peers whose incarnation has changed since the last call. A change that comes with
    /// a timeout or a revival is not listed.
    pub(crate) fn take_incarnation_changes(&mut self) -> BTreeSet<NodeId> {
        mem::take(&mut self.incarnation_changes)
    }

    /// Records a probe response from the host of `node`. Returns `true` if it revives a suspect.
    ///
    /// A suspect host may have rebooted and lost its containers, so it counts as alive only while
    /// it also `forwards` overlay traffic.
    pub(crate) fn host_answered(&mut self, node: NodeId, forwards: bool, now: Instant) -> bool {
        if forwards {
            self.add_relayed(node, now);
        }
        let Some(peer) = self.peers.get_mut(&node) else { return false };

        let was_alive = peer.is_alive();
        match peer.state {
            State::Running | State::Stopped => {}
            // `forwards` may still describe the host before it failed, so do not trust it yet.
            State::Suspect if now < peer.last_seen + FORWARDING_LAG => return false,
            State::Forwarding | State::Suspect | State::Unseen if forwards => {
                peer.state = State::Forwarding;
            }
            State::Forwarding | State::Suspect | State::Unseen => return false,
        }
        peer.last_seen = now;
        !was_alive
    }

    /// Records a heartbeat of `node` reported by the member `by`. `witnesses` is the number of
    /// members that could report on `node`. Returns `true` if the agent is running again.
    pub(crate) fn reported(
        &mut self,
        node: NodeId,
        by: NodeId,
        beat: Beat,
        witnesses: usize,
        now: Instant,
    ) -> bool {
        let Some(peer) = self.peers.get_mut(&node) else { return false };
        if by == node {
            // A node's own report overrides all indirect reports.
            peer.reports = Reports { highest: beat, by: None, confirmed: beat, renewed: Some(now) };
            let (number, _) = beat;
            self.record_incarnation(node, Some(number));
            return false;
        }

        let has_quorum = witnesses >= MIN_QUORUM_PEERS;
        let before = peer.reports.newest(has_quorum);
        peer.reports.add(by, beat, now);
        let newest = peer.reports.newest(has_quorum);
        // Only an increase is a sign of life, so the first report does not count.
        if newest <= before || before == Beat::default() {
            return false;
        }

        if peer.is_running() {
            peer.credit_beats(before, newest, self.timing.beat, now);
            let incarnation = peer.incarnation.after_relayed(newest);
            if peer.set_incarnation(incarnation) {
                self.incarnation_changes.insert(node);
            }
            return false;
        }
        peer.revive_if_beating(newest, now)
    }

    /// Returns the highest confirmed heartbeat of `node` in incarnation `number`, or zero.
    pub(crate) fn beat(&self, node: NodeId, number: u64) -> u64 {
        let confirmed = self.peers.get(&node).map(|peer| peer.reports.confirmed);
        confirmed.filter(|&(incarnation, _)| incarnation == number).map_or(0, |(_, count)| count)
    }

    /// Returns the confirmed heartbeat of `node` if its agent is running and the heartbeat advanced
    /// recently, otherwise zero.
    ///
    /// A digest hash carries only the low byte of each heartbeat. The receiver can restore the rest
    /// only from a recent heartbeat, which differs from the sender's by less than 128.
    pub(crate) fn recent_beat(&self, node: NodeId, number: u64, now: Instant) -> u64 {
        let is_recent = |peer: &Peer| {
            let renewed =
                peer.reports.renewed.is_some_and(|at| now < at + RECENT_BEATS * self.timing.beat);
            peer.is_running() && renewed
        };
        if self.peers.get(&node).is_some_and(is_recent) { self.beat(node, number) } else { 0 }
    }

    /// Adds a node learned through relayed records, initially as suspect. Returns `true` if the
    /// node was unknown.
    pub(crate) fn add_relayed(&mut self, node: NodeId, now: Instant) -> bool {
        let Entry::Vacant(vacant) = self.peers.entry(node) else { return false };
        vacant.insert(Peer::new(State::Unseen, now));
        true
    }

    /// Returns whether the host of `node` is alive.
    pub(crate) fn is_alive(&self, node: NodeId) -> bool {
        self.peers.get(&node).is_some_and(Peer::is_alive)
    }

    /// Returns whether the agent of `node` is running.
    pub(crate) fn is_running(&self, node: NodeId) -> bool {
        self.peers.get(&node).is_some_and(Peer::is_running)
    }

    /// Returns the peers whose host is alive.
    pub(crate) fn alive(&self) -> impl Iterator<Item = NodeId> {
        self.select(Peer::is_alive)
    }

    /// Returns the peers whose agent is running.
    pub(crate) fn running(&self) -> impl Iterator<Item = NodeId> {
        self.select(Peer::is_running)
    }

    /// Returns the peers whose host is alive while their agent is not running.
    pub(crate) fn stopped(&self) -> impl Iterator<Item = NodeId> {
        self.select(|peer| peer.is_alive() && !peer.is_running())
    }

    fn select(&self, is_wanted: impl Fn(&Peer) -> bool) -> impl Iterator<Item = NodeId> {
        self.peers.iter().filter(move |(_, peer)| is_wanted(peer)).map(|(&node, _)| node)
    }

    /// Returns whether every live peer has sent a packet directly to this node within `span`.
    pub(crate) fn all_direct_within(&self, span: Duration, now: Instant) -> bool {
        let mut alive = self.peers.values().filter(|peer| peer.is_alive());
        alive.all(|peer| now.duration_since(peer.last_direct) < span)
    }

    /// Returns the number of peers, alive or suspect.
    pub(crate) fn known(&self) -> usize {
        self.peers.len()
    }

    pub(crate) fn suspects(&self) -> impl Iterator<Item = NodeId> {
        self.select(|peer| !peer.is_alive())
    }

    /// Returns the live peers whose timeout has been running for at least `span` without a sign of
    /// life.
    pub(crate) fn silent(&self, span: Duration, now: Instant) -> impl Iterator<Item = NodeId> {
        let grace = self.timing.suspect_after;
        self.select(move |peer| peer.quiet_since(grace).is_some_and(|since| since + span <= now))
    }

    /// Returns the time since the last sign of life from `node`, or since the node was first
    /// reported.
    pub(crate) fn silence(&self, node: NodeId, now: Instant) -> Option<Duration> {
        self.peers.get(&node).map(|peer| now.duration_since(peer.last_seen))
    }

    pub(crate) fn forget(&mut self, node: NodeId) {
        self.peers.remove(&node);
    }

    /// Returns the earliest time at which a live peer's timeout will have been running for `span`
    /// without a sign of life.
    pub(crate) fn next_silence(&self, span: Duration) -> Option<Instant> {
        let quiet =
            self.peers.values().filter_map(|one| one.quiet_since(self.timing.suspect_after));
        quiet.min().map(|since| since + span)
    }

    /// Sets the expected time of the next [`tick`](Self::tick). A later tick means that the local
    /// agent was stalled.
    pub(crate) fn expect_tick(&mut self, due: Instant) {
        self.due = due;
    }

    /// Marks the peers that have timed out as suspect or stopped, and returns them.
    pub(crate) fn tick(&mut self, now: Instant) -> TickResult {
        let DetectorTiming { slack, stall, suspect_after, .. } = self.timing;
        let late = now.saturating_duration_since(self.due);
        if late > slack {
            // The local agent received nothing during the stall, so extend every peer's timeout.
            for peer in self.peers.values_mut() {
                peer.last_seen = now.min(peer.last_seen + late);
                peer.last_heard = now.min(peer.last_heard + late);
            }
        }

        let mut result = TickResult { stalled: late > stall, ..TickResult::default() };
        for node in self.silent(suspect_after, now).collect::<Vec<_>>() {
            let Some(peer) = self.peers.get_mut(&node) else { continue };
            peer.incarnation = RunningIncarnation::Unknown;
            if peer.last_seen + suspect_after <= now {
                peer.state = State::Suspect;
                result.suspects.push(node);
            } else {
                peer.state = State::Stopped;
                result.stopped.push(node);
            }
        }
        result
    }
}

impl Reports {
    /// Records that the member `by` has reported `beat`. A member cannot confirm its own report.
    fn add(&mut self, by: NodeId, beat: Beat, now: Instant) {
        let before = self.confirmed;
        if self.by == Some(by) {
            self.highest = self.highest.max(beat);
        } else if beat > self.highest {
            self.confirmed = self.confirmed.max(self.highest);
            self.highest = beat;
            self.by = Some(by);
        } else {
            self.confirmed = self.confirmed.max(beat);
        }
        if self.confirmed > before {
            self.renewed = Some(now);
        }
    }

    /// Returns the highest reported heartbeat. With `has_quorum`, only heartbeats confirmed by a
    /// second member count.
    fn newest(&self, has_quorum: bool) -> Beat {
        if has_quorum { self.confirmed } else { self.highest }
    }
}

/// The time for which path probes can still report a dead host as forwarding.
const FORWARDING_LAG: Duration = Duration::from_secs(8);
/// Number of running peers from which a reported heartbeat needs confirmation by a second member.
const MIN_QUORUM_PEERS: usize = 3;
const REVIVING_BEATS: u64 = 4;
/// Number of heartbeat intervals for which a heartbeat counts as recent.
const RECENT_BEATS: u32 = 40;
/// Cap on the heartbeats credited for one report. Large enough to be effectively unlimited.
const MAX_CREDITED_BEATS: u32 = 1000;

#[cfg(test)]
mod tests {
    use super::*;

    const TICK: Duration = Duration::from_millis(100);
    const TIMING: DetectorTiming = DetectorTiming {
        beat: TICK,
        slack: TICK,
        stall: Duration::from_secs(1),
        suspect_after: Duration::from_secs(3),
    };

    #[test]
    fn peer_times_out_then_recovers() {
        let mut clock = Clock::new();
        clock.hear([1, 2, 3, 4]);
        let suspects = clock.run(Duration::from_secs(3), |clock, _| clock.hear([2, 3, 4]));
        assert_eq!(suspects, [(Duration::from_secs(3), vec![node(1)])]);
        assert!(!clock.detector.is_alive(node(1)));
        assert!(clock.detector.record_packet(node(1), clock.now));
        assert!(clock.detector.is_alive(node(1)));
    }

    #[test]
    fn local_stall_suspects_no_peer() {
        let mut clock = Clock::new();
        clock.hear([1, 2]);
        clock.now += Duration::from_mins(1);
        assert_eq!(clock.detector.tick(clock.now), TickResult { stalled: true, ..<_>::default() });
        assert_eq!(clock.run(Duration::from_secs(2), |_, _| {}), []);
        assert_eq!(clock.run(Duration::from_secs(10), |clock, _| clock.hear([1, 2])), []);
    }

    #[test]
    fn indirect_liveness_needs_two_reporters() {
        let mut clock = Clock::new();
        clock.hear([1]);
        clock.report(1, 1, 1);
        let two = |clock: &mut Clock, beat| {
            for by in [2, 3] {
                clock.report(1, by, beat);
            }
        };
        assert_eq!(clock.run(Duration::from_secs(20), |clock, beat| two(clock, beat)), []);
        let one = |clock: &mut Clock, beat| {
            clock.report(1, 2, 1000 * beat);
        };
        assert_eq!(clock.run(Duration::from_secs(4), one).len(), 1);
    }

    #[test]
    fn inflated_heartbeat_causes_no_suspicion() {
        let mut clock = Clock::new();
        clock.hear([1]);
        clock.report(1, 1, 1);
        clock.report(1, 9, u64::MAX);
        let two = |clock: &mut Clock, beat| {
            for by in [2, 3] {
                clock.report(1, by, beat);
            }
        };
        assert_eq!(clock.run(Duration::from_secs(20), two), []);
        assert!(
            clock.detector.beat(node(1), 1) < 1000,
            "the inflated heartbeat must not be relayed"
        );
    }

    #[test]
    fn relayed_node_is_suspect_until_heartbeats_advance() {
        let mut clock = Clock::new();
        assert!(clock.detector.add_relayed(node(1), clock.now));
        for (by, beat) in [(2, 70), (3, 71), (4, 72), (5, 73)] {
            assert!(!clock.report(1, by, beat), "stale heartbeats must not revive a dead node");
        }
        assert!((74..90).any(|beat| [2, 3].into_iter().any(|by| clock.report(1, by, beat))));
        assert!(clock.detector.is_alive(node(1)));
    }

    #[test]
    fn returning_peer_has_no_incarnation_until_heartbeats_advance() {
        let mut clock = Clock::new();
        clock.hear([1]);
        clock.report(1, 1, 1);
        assert_eq!(clock.detector.incarnation(node(1)), Some(1));

        clock.run(Duration::from_secs(4), |_, _| {});
        clock.hear([1]);
        clock.detector.take_incarnation_changes();

        // The first of these may be the last heartbeats from before a reboot.
        for (beat, expected) in [(70, None), (73, None), (74, Some(1))] {
            for by in [2, 3] {
                clock.report(1, by, beat);
            }
            assert_eq!(clock.detector.incarnation(node(1)), expected, "heartbeat {beat}");
        }
        assert_eq!(clock.detector.take_incarnation_changes(), BTreeSet::from([node(1)]));
    }

    #[test]
    fn host_probe_sustains_host_but_not_agent() {
        let mut clock = Clock::new();
        clock.hear([1]);
        assert_eq!(clock.run(Duration::from_secs(5), |clock, _| clock.answer(false)), []);
        assert!(clock.detector.is_running(node(1)), "a restart must not count as a stop");
        assert_eq!(clock.run(Duration::from_secs(20), |clock, _| clock.answer(false)), []);
        assert_eq!(clock.detector.stopped().collect::<Vec<_>>(), [node(1)]);
        assert!(clock.detector.record_packet(node(1), clock.now));
        assert_eq!(clock.detector.stopped().count(), 0);
    }

    #[test]
    fn suspect_host_is_alive_only_while_it_forwards() {
        let mut clock = Clock::new();
        clock.hear([1]);
        assert_eq!(clock.run(Duration::from_secs(4), |_, _| {}).len(), 1);
        clock.answer(true);
        assert!(!clock.detector.is_alive(node(1)), "the path state may predate a reboot");
        clock.run(Duration::from_secs(20), |clock, _| clock.answer(false));
        assert!(!clock.detector.is_alive(node(1)));
        assert_eq!(clock.run(Duration::from_secs(20), |clock, _| clock.answer(true)), []);
        assert_eq!(clock.detector.stopped().collect::<Vec<_>>(), [node(1)]);
        assert_eq!(clock.run(Duration::from_secs(4), |clock, _| clock.answer(false)).len(), 1);
    }

    #[test]
    fn unknown_host_that_forwards_is_alive_at_once() {
        let mut clock = Clock::new();
        clock.answer(false);
        assert_eq!(clock.detector.known(), 0);
        clock.answer(true);
        assert_eq!(clock.detector.stopped().collect::<Vec<_>>(), [node(1)]);
    }

    struct Clock {
        detector: Detector,
        start: Instant,
        now: Instant,
    }

    impl Clock {
        fn new() -> Self {
            let now = Instant::now();
            Self { detector: Detector::new(TIMING, now), start: now, now }
        }

        fn hear<const N: usize>(&mut self, nodes: [u8; N]) {
            for n in nodes {
                self.detector.record_packet(node(n), self.now);
            }
        }

        fn answer(&mut self, forwards: bool) {
            self.detector.host_answered(node(1), forwards, self.now);
        }

        fn report(&mut self, of: u8, by: u8, beat: u64) -> bool {
            self.detector.reported(node(of), node(by), (1, beat), 5, self.now)
        }

        /// Ticks the detector for `span`, calling `each` with an increasing heartbeat count before
        /// every tick. Returns the new suspects with the time elapsed since the clock was created.
        fn run(
            &mut self,
            span: Duration,
            each: impl Fn(&mut Self, u64),
        ) -> Vec<(Duration, Vec<NodeId>)> {
            let end = self.now + span;
            let mut found = Vec::new();
            while self.now < end {
                self.now += TICK;
                let ticks = (self.now - self.start).as_millis() / TICK.as_millis();
                each(self, 2 + ticks as u64);
                let detected = self.detector.tick(self.now);
                self.detector.expect_tick(self.now + TICK);
                if !detected.suspects.is_empty() {
                    found.push((self.now - self.start, detected.suspects));
                }
            }
            found
        }
    }

    fn node(n: u8) -> NodeId {
        NodeId::from([n; 16])
    }
}
