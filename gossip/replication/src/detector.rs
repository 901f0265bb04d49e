//! Failure detection. Turns received packets, relayed heartbeats and host probes into the liveness
//! of each member in the cluster view.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    time::{Duration, Instant},
};

use weft_model::NodeId;

/// Failure detector that classifies each peer as alive or suspect.
///
/// A peer stays alive while there is evidence for it: a packet from its agent, a probe response
/// from its kernel, or increasing heartbeats reported by several members. With [`MIN_QUORUM_PEERS`]
/// or more live peers, a single member can neither keep a dead node alive nor get a live node
/// marked suspect. Time during which the local agent was stalled does not count against peers.
#[derive(Debug)]
pub(crate) struct Detector {
    timing: DetectorTiming,
    peers: BTreeMap<NodeId, Peer>,
    /// Time at which the next call to [`tick`](Self::tick) is expected.
    due: Instant,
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
    pub(crate) suspect_after: Duration,
}

/// Result of one failure detector tick.
#[derive(Debug, Default, Eq, PartialEq)]
pub(crate) struct TickResult {
    pub(crate) suspects: Vec<NodeId>,
    /// Whether the local agent was stalled before this tick.
    pub(crate) stalled: bool,
}

/// A node's incarnation number and heartbeat count.
pub(crate) type Beat = (u64, u64);

#[derive(Debug)]
struct Peer {
    /// Time of the last sign of life, or of the first report of this peer.
    last_seen: Instant,
    /// Time of the last packet received directly from this peer.
    last_direct: Instant,
    reports: Reports,
    /// `Some` while the peer is suspect. Holds the first heartbeat reported since then, which is
    /// the baseline for detecting recovery.
    suspect: Option<Option<Beat>>,
}

/// The two highest heartbeats reported for a node by distinct members.
#[derive(Debug, Default)]
struct Reports {
    highest: Beat,
    by: Option<NodeId>,
    confirmed: Beat,
    /// Time at which `confirmed` last advanced.
    renewed: Option<Instant>,
}

impl Detector {
    pub(crate) fn new(timing: DetectorTiming, now: Instant) -> Self {
        Self { timing, peers: BTreeMap::new(), due: now }
    }

    /// Records a packet received directly from `node`. Returns `true` if the node was suspect or
    /// unknown.
    pub(crate) fn record_packet(&mut self, node: NodeId, now: Instant) -> bool {
        match self.peers.entry(node) {
            Entry::Vacant(vacant) => {
                vacant.insert(Peer {
                    last_seen: now,
                    last_direct: now,
                    reports: Reports::default(),
                    suspect: None,
                });
                true
            }
            Entry::Occupied(mut peer) => {
                (peer.get_mut().last_seen, peer.get_mut().last_direct) = (now, now);
                peer.get_mut().suspect.take().is_some()
            }
        }
    }

    /// Records a probe response from the host of `node`. The response keeps a live node alive but
    /// does not revive a suspect node, because the host may have rebooted.
    pub(crate) fn host_answered(&mut self, node: NodeId, now: Instant) {
        if let Some(peer) = self.peers.get_mut(&node).filter(|peer| peer.suspect.is_none()) {
            peer.last_seen = now;
        }
    }

    /// Records a heartbeat of `node` reported by the member `by`. `witnesses` is the number of
    /// members that could report on `node`. Returns `true` if the report revives a suspect node.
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
            return false;
        }
        let several = witnesses >= MIN_QUORUM_PEERS;
        let before = peer.reports.newest(several);
        peer.reports.add(by, beat, now);
        let newest = peer.reports.newest(several);
        if newest <= before || before == Beat::default() {
            return false;
        }
        let Some(since) = &mut peer.suspect else {
            // Reports can arrive late, so estimate when the heartbeat was generated. The factor 3/2
            // allows for a busy agent whose heartbeats are slower than the interval.
            let beats = if newest.0 == before.0 { newest.1 - before.1 } else { u64::MAX };
            let beats = u32::try_from(beats).unwrap_or(u32::MAX).min(MAX_CREDITED_BEATS);
            peer.last_seen = now.min(peer.last_seen + beats * self.timing.beat * 3 / 2);
            return false;
        };
        // Members may hold different final heartbeats for a long-dead node, so require several new
        // heartbeats before reviving the node.
        let (incarnation, count) = *since.get_or_insert(newest);
        if newest.0 > incarnation {
            *since = Some(newest);
        }
        if newest.0 != incarnation || newest.1 < count + REVIVING_BEATS {
            return false;
        }
        peer.last_seen = now;
        peer.suspect = None;
        true
    }

    /// Returns the highest confirmed heartbeat of `node` in incarnation `number`, or zero.
    pub(crate) fn beat(&self, node: NodeId, number: u64) -> u64 {
        let confirmed = self.peers.get(&node).map(|peer| peer.reports.confirmed);
        confirmed.filter(|beat| beat.0 == number).map_or(0, |beat| beat.1)
    }

    /// Returns the confirmed heartbeat of `node` if the node is alive and the heartbeat advanced
    /// recently, otherwise zero. Non-zero results on two members therefore differ by less than 128.
    pub(crate) fn recent_beat(&self, node: NodeId, number: u64, now: Instant) -> u64 {
        let is_recent = |peer: &Peer| {
            let renewed =
                peer.reports.renewed.is_some_and(|at| now < at + RECENT_BEATS * self.timing.beat);
            peer.suspect.is_none() && renewed
        };
        if self.peers.get(&node).is_some_and(is_recent) { self.beat(node, number) } else { 0 }
    }

    /// Adds a node learned through relayed records, initially as suspect. Returns `true` if the
    /// node was unknown.
    pub(crate) fn add_relayed(&mut self, node: NodeId, now: Instant) -> bool {
        let Entry::Vacant(vacant) = self.peers.entry(node) else { return false };
        vacant.insert(Peer {
            last_seen: now,
            last_direct: now,
            reports: Reports::default(),
            suspect: Some(None),
        });
        true
    }

    pub(crate) fn is_alive(&self, node: NodeId) -> bool {
        self.peers.get(&node).is_some_and(|peer| peer.suspect.is_none())
    }

    pub(crate) fn alive(&self) -> impl Iterator<Item = NodeId> {
        self.peers.iter().filter(|(_, peer)| peer.suspect.is_none()).map(|(&node, _)| node)
    }

    /// Returns whether every live peer has sent a packet directly to this node within `span`.
    pub(crate) fn all_direct_within(&self, span: Duration, now: Instant) -> bool {
        let mut alive = self.peers.values().filter(|peer| peer.suspect.is_none());
        alive.all(|peer| now.duration_since(peer.last_direct) < span)
    }

    /// Returns the number of peers, alive or suspect.
    pub(crate) fn known(&self) -> usize {
        self.peers.len()
    }

    pub(crate) fn suspects(&self) -> impl Iterator<Item = NodeId> {
        self.peers.iter().filter(|(_, peer)| peer.suspect.is_some()).map(|(&node, _)| node)
    }

    /// Returns the live peers that have shown no sign of life for `span`.
    pub(crate) fn silent(&self, span: Duration, now: Instant) -> impl Iterator<Item = NodeId> {
        let silent = move |peer: &Peer| now.duration_since(peer.last_seen) >= span;
        let peers =
            self.peers.iter().filter(move |(_, peer)| peer.suspect.is_none() && silent(peer));
        peers.map(|(&node, _)| node)
    }

    /// Returns the time since the last sign of life from `node`, or since the node was first
    /// reported.
    pub(crate) fn silence(&self, node: NodeId, now: Instant) -> Option<Duration> {
        self.peers.get(&node).map(|peer| now.duration_since(peer.last_seen))
    }

    pub(crate) fn forget(&mut self, node: NodeId) {
        self.peers.remove(&node);
    }

    /// Returns the earliest time at which a live peer will have shown no sign of life for `span`.
    pub(crate) fn next_silence(&self, span: Duration) -> Option<Instant> {
        let alive = self.peers.values().filter(|peer| peer.suspect.is_none());
        alive.map(|peer| peer.last_seen + span).min()
    }

    /// Sets the expected time of the next [`tick`](Self::tick). A later tick means that the local
    /// agent was stalled.
    pub(crate) fn expect_tick(&mut self, due: Instant) {
        self.due = due;
    }

    /// Marks the peers that have timed out as suspect and returns them.
    pub(crate) fn tick(&mut self, now: Instant) -> TickResult {
        let DetectorTiming { slack, stall, suspect_after, .. } = self.timing;
        let late = now.saturating_duration_since(self.due);
        if late > slack {
            // The local agent received nothing during the stall, so extend every peer's timeout.
            for peer in self.peers.values_mut() {
                peer.last_seen = now.min(peer.last_seen + late);
            }
        }
        let suspects: Vec<_> = self.silent(suspect_after, now).collect();
        for node in &suspects {
            if let Some(peer) = self.peers.get_mut(node) {
                peer.suspect = Some(None);
            }
        }
        TickResult { suspects, stalled: late > stall }
    }
}

impl Reports {
    fn add(&mut self, by: NodeId, beat: Beat, now: Instant) {
        let before = self.confirmed;
        if self.by == Some(by) {
            self.highest = self.highest.max(beat);
        } else if beat > self.highest {
            self.confirmed = self.confirmed.max(self.highest);
            (self.highest, self.by) = (beat, Some(by));
        } else {
            self.confirmed = self.confirmed.max(beat);
        }
        if self.confirmed > before {
            self.renewed = Some(now);
        }
    }

    /// Returns the highest reported heartbeat. If `several` is set, only heartbeats confirmed by a
    /// second member count.
    fn newest(&self, several: bool) -> Beat {
        if several { self.confirmed } else { self.highest }
    }
}

/// Number of live peers from which a reported heartbeat needs confirmation by a second member.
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
        clock.now += Duration::from_secs(60);
        assert_eq!(clock.detector.tick(clock.now), TickResult { suspects: vec![], stalled: true });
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
    fn host_probe_sustains_but_never_revives() {
        let mut clock = Clock::new();
        clock.hear([1]);
        let answers = |clock: &mut Clock, _| clock.detector.host_answered(node(1), clock.now);
        assert_eq!(clock.run(Duration::from_secs(20), answers), []);
        assert_eq!(clock.run(Duration::from_secs(4), |_, _| {}).len(), 1);
        clock.detector.host_answered(node(1), clock.now);
        assert!(!clock.detector.is_alive(node(1)));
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
                let verdict = self.detector.tick(self.now);
                self.detector.expect_tick(self.now + TICK);
                if !verdict.suspects.is_empty() {
                    found.push((self.now - self.start, verdict.suspects));
                }
            }
            found
        }
    }

    fn node(n: u8) -> NodeId {
        NodeId::from([n; 16])
    }
}
