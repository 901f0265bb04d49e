//! The path probe state machine: schedules probes and interprets replies. Does no I/O and reads no
//! clock.
//!
//! Peers that carry traffic are probed at a fixed interval. Idle peers take turns, so their total
//! probe rate does not depend on their number.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    net::Ipv6Addr,
    time::{Duration, Instant},
};

use weft_desired::{PROBE_MTU, VxlanPath, VxlanPathState, VxlanPaths, probe_address};
use weft_model::{NodeId, VtepAddr};
use weft_seal::path::Mtu;

use super::tcp::TcpProbes;

/// A host to probe.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct Target {
    pub(super) vtep: VtepAddr,
    /// The VXLAN UDP port.
    pub(super) port: u16,
    /// The smaller of the two hosts' interface MTUs, in bytes.
    pub(super) link_mtu: u16,
}

/// An echo request to send.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct Probe {
    pub(super) to: Ipv6Addr,
    pub(super) sequence: u16,
    /// The size of the IPv6 packet in bytes.
    pub(super) size: u16,
}

/// The probe state of all peers.
#[derive(Debug, Default)]
pub(super) struct Prober {
    peers: BTreeMap<Ipv6Addr, Peer>,
    /// The origin of the time grid that probes are aligned to.
    epoch: Option<Instant>,
}

/// The delays until the next small and full-size probes on a healthy path. TCP probes have the
/// delay of full-size ones.
#[derive(Clone, Copy, Debug)]
struct Pace {
    small: Duration,
    full_size: Duration,
    /// The longest time between two probes from the peer, which may consider this host idle.
    inbound: Duration,
}

#[derive(Debug)]
struct Peer {
    node: NodeId,
    target: Target,
    /// Whether this host has recently sent container traffic to the peer.
    is_active: bool,
    sequence: u16,
    /// The time at which the next small probe is due.
    next: Instant,
    /// The sequence numbers and send times of outstanding small probes, oldest first.
    pending: Vec<(u16, Instant)>,
    /// The most recent probes that timed out. On a slow path, their replies still arrive.
    expired: Vec<(u16, Instant)>,
    /// The send time of the first probe since the last reply.
    unanswered_since: Option<Instant>,
    /// The number of consecutive small probes that timed out.
    lost: u32,
    /// The arrival time of the peer's most recent echo request.
    request_seen: Option<Instant>,
    answered: Option<Instant>,
    rtt: Option<Duration>,
    /// A bitmap of recent small probes, newest in the lowest bit. A set bit is a lost probe.
    history: u32,
    counted: u32,
    state: VxlanPathState,
    since: Instant,
    mtu: Mtu,
    tcp: TcpProbes,
}

impl Prober {
    /// Replaces the set of probed hosts. Hosts whose target is unchanged keep their state.
    pub(super) fn set_targets(&mut self, now: Instant, targets: &BTreeMap<NodeId, Target>) {
        let kept = |peer: &Peer| targets.get(&peer.node).is_some_and(|new| *new == peer.target);
        self.peers.retain(|_, peer| kept(peer));
        for (&node, &target) in targets {
            self.peers.entry(probe_address(node)).or_insert_with(|| Peer::new(now, node, target));
        }
    }

    /// Returns whether there are so many peers that idle ones are probed less often.
    pub(super) fn rotates(&self) -> bool {
        self.rotation() > INTERVAL
    }

    /// Sets the peers that carry traffic, by their VTEP addresses.
    pub(super) fn set_active(&mut self, now: Instant, vteps: &BTreeSet<VtepAddr>) {
        for peer in self.peers.values_mut() {
            let was_active = mem::replace(&mut peer.is_active, vteps.contains(&peer.target.vtep));
            if peer.is_active && !was_active {
                peer.next = peer.next.min(now + stagger(peer.node));
                peer.mtu.limit_interval(now, FULL_SIZE_INTERVAL + stagger(peer.node));
                peer.tcp.hasten();
            }
        }
    }

    /// Records an echo reply.
    pub(super) fn replied(&mut self, now: Instant, from: Ipv6Addr, sequence: u16) {
        if let Some(peer) = self.peers.get_mut(&from) {
            peer.replied(now, sequence);
        }
    }

    /// Records an echo request from a peer.
    pub(super) fn request_seen(&mut self, now: Instant, from: Ipv6Addr) {
        if let Some(peer) = self.peers.get_mut(&from) {
            peer.request_seen = Some(now);
        }
    }

    /// Expires timed-out probes and returns the probes to send. The caller must first record all
    /// replies that have arrived.
    pub(super) fn due(&mut self, now: Instant) -> Vec<Probe> {
        let mut probes = Vec::new();
        for (to, peer, pace) in self.paced(now) {
            let due = peer.due(now, pace);
            probes.extend(due.map(|(sequence, size)| Probe { to, sequence, size }));
        }
        probes
    }

    /// Expires timed-out TCP probes and returns the peers to connect to. The caller must first
    /// record all results, and then call [`due`](Self::due).
    pub(super) fn due_connections(&mut self, now: Instant) -> Vec<Ipv6Addr> {
        let peers = self.paced(now);
        peers
            .filter_map(|(to, peer, pace)| peer.is_connection_due(now, pace).then_some(to))
            .collect()
    }

    /// Records that a TCP probe was `answered`, or else failed on this host.
    pub(super) fn connection_ended(&mut self, to: Ipv6Addr, answered: bool) {
        if let Some(peer) = self.peers.get_mut(&to) {
            peer.tcp.ended(answered);
        }
    }

    /// Returns whether a TCP probe to a peer is outstanding.
    pub(super) fn is_connecting(&self, to: Ipv6Addr) -> bool {
        self.peers.get(&to).is_some_and(|peer| peer.tcp.deadline().is_some())
    }

    /// Returns whether the TCP probe to a peer must imitate the tunnel shortcut.
    pub(super) fn takes_shortcut(&self, to: Ipv6Addr) -> bool {
        self.peers.get(&to).is_some_and(|peer| peer.tcp.takes_shortcut())
    }

    /// Returns the peers whose path drops only the tunnel shortcut's packets.
    pub(super) fn checksummed(&self) -> BTreeSet<VtepAddr> {
        let peers = self.peers.values().filter(|peer| peer.tcp.needs_checksum());
        peers.map(|peer| peer.target.vtep).filter(|vtep| vtep.ip().is_ipv4()).collect()
    }

    /// Iterates over the peers, each with its address and pace.
    fn paced(&mut self, now: Instant) -> impl Iterator<Item = (Ipv6Addr, &mut Peer, Pace)> {
        let age = now - *self.epoch.get_or_insert(now);
        let (active, rotation, rotates) = (self.pace(age), self.rotation(), self.rotates());
        (0..).zip(&mut self.peers).map(move |(rank, (&to, peer))| {
            let pace = if rotates && !peer.is_active {
                let turn = until_turn(age, rank, rotation);
                Pace { small: turn, full_size: turn, ..active }
            } else {
                active
            };
            (to, peer, pace)
        })
    }

    /// Shortens probe intervals by up to a second so that probes are sent in batches. A wakeup
    /// costs more than sending a probe.
    fn pace(&self, age: Duration) -> Pace {
        let active = self.peers.values().filter(|peer| peer.is_active || !self.rotates()).count();
        let peers = u32::try_from(active).unwrap_or(u32::MAX);
        let step = Duration::from_secs(1) / peers.div_ceil(BATCH_SIZE).next_power_of_two();
        let aligned = |span: Duration| {
            span - Duration::from_nanos(((age + span).as_nanos() % step.as_nanos()) as u64)
        };
        // Limit the total rate of full-size probes, regardless of the number of hosts.
        let full_size = FULL_SIZE_INTERVAL.max(FULL_SIZE_PACE.saturating_mul(peers));
        let inbound = INTERVAL.max(self.rotation());
        Pace { small: aligned(INTERVAL), full_size: aligned(full_size), inbound }
    }

    /// Returns the time in which every idle peer has one turn, in whole seconds.
    fn rotation(&self) -> Duration {
        Duration::from_secs((self.peers.len() as u64).div_ceil(TURNS_PER_SECOND))
    }

    /// Returns whether any small probe is outstanding.
    pub(super) fn is_waiting(&self) -> bool {
        self.peers.values().any(|peer| !peer.pending.is_empty())
    }

    /// Returns whether any path has lost a probe. Only then do the peers' own requests
    /// ([`request_seen`](Self::request_seen)) matter.
    pub(super) fn has_losses(&self) -> bool {
        self.peers.values().any(|peer| peer.lost > 0)
    }

    /// Returns the time at which [`due`](Self::due) should next be called, or `None` without peers.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.peers.values().map(Peer::deadline).min()
    }

    pub(super) fn paths(&self) -> VxlanPaths {
        self.peers.values().map(|peer| (peer.node, peer.path())).collect()
    }

    /// Returns the peers whose path carries no connections. A path that still carries pings has the
    /// time since which it loses TCP.
    pub(super) fn faults(&self) -> BTreeMap<NodeId, Option<Instant>> {
        let fault = |peer: &Peer| match peer.state {
            VxlanPathState::Unknown => None,
            VxlanPathState::Works => peer.tcp.failed_since().map(Some),
            VxlanPathState::NotReceived | VxlanPathState::NotDelivered => Some(None),
        };
        self.peers.values().filter_map(|peer| Some((peer.node, fault(peer)?))).collect()
    }
}

impl Peer {
    fn new(now: Instant, node: NodeId, target: Target) -> Self {
        let overhead = overhead(target.vtep);
        let floor = if target.vtep.ip().is_ipv4() { MIN_MTU_V4 } else { MIN_MTU_V6 };
        let ceiling = target.link_mtu.max(floor).saturating_sub(overhead).min(PROBE_MTU);
        Self {
            node,
            target,
            is_active: false,
            sequence: 0,
            next: now + stagger(node),
            pending: Vec::new(),
            expired: Vec::new(),
            unanswered_since: None,
            lost: 0,
            request_seen: None,
            answered: None,
            rtt: None,
            history: 0,
            counted: 0,
            state: VxlanPathState::Unknown,
            since: now,
            mtu: Mtu::new(now, floor - overhead, ceiling, overhead),
            tcp: TcpProbes::default(),
        }
    }

    fn replied(&mut self, now: Instant, sequence: u16) {
        self.answered = Some(now);
        if !self.mtu.reply(now, sequence.into()) {
            let take = |probes: &mut Vec<(u16, Instant)>| {
                let at = probes.iter().position(|(sent, _)| *sent == sequence)?;
                Some(probes.remove(at).1)
            };
            let Some(sent) = take(&mut self.pending).or_else(|| take(&mut self.expired)) else {
                return;
            };
            self.rtt = Some(now - sent);
            self.count(false);
        }
        if self.lost > 0 {
            self.next = self.next.min(now + INTERVAL);
        }
        (self.unanswered_since, self.lost) = (None, 0);
        self.enter(now, VxlanPathState::Works);
    }

    fn due(&mut self, now: Instant, pace: Pace) -> impl Iterator<Item = (u16, u16)> + use<> {
        self.expired.retain(|(_, sent)| now < *sent + FAILURE_TIMEOUT);
        while self.pending.first().is_some_and(|(_, sent)| now >= *sent + self.reply_timeout()) {
            self.expired.push(self.pending.remove(0));
            self.lost += 1;
            self.count(true);
            if self.lost < MAX_LOSSES {
                self.next = now;
            }
        }
        self.check_failure(now, pace.inbound);

        let mut full = None;
        if self.state == VxlanPathState::Works {
            self.mtu.expire(now, self.answered);
            if let Some(size) = self.mtu.due(now, pace.full_size) {
                self.sequence = self.sequence.wrapping_add(1);
                self.mtu.sent(now, self.sequence.into(), size, self.rtt);
                full = Some((self.sequence, size));
                // Send a small probe too, to distinguish an MTU problem from a dead path.
                self.next = now;
            }
        }
        let small = (now >= self.next).then(|| {
            self.sequence = self.sequence.wrapping_add(1);
            self.pending.push((self.sequence, now));
            self.unanswered_since.get_or_insert(now);
            let retrying = (1..MAX_LOSSES).contains(&self.lost);
            self.next = now + if retrying { RETRY } else { pace.small };
            (self.sequence, SMALL)
        });
        full.into_iter().chain(small)
    }

    fn is_connection_due(&mut self, now: Instant, pace: Pace) -> bool {
        self.tcp.expire(now, self.answered);
        let is_ping_due = now >= self.next.min(self.mtu.deadline());
        let is_due = self.state == VxlanPathState::Works && self.tcp.is_due(now, is_ping_due);
        if is_due {
            self.tcp.sent(now, self.reply_timeout(), pace.full_size);
            // Send a ping too, to distinguish lost TCP from a dead path.
            self.next = now;
        }
        is_due
    }

    fn reply_timeout(&self) -> Duration {
        (self.rtt.unwrap_or_default() * 3 / 2).clamp(REPLY_TIMEOUT, FAILURE_TIMEOUT)
    }

    fn check_failure(&mut self, now: Instant, inbound: Duration) {
        let Some(unanswered_since) = self.unanswered_since.filter(|_| self.lost >= MAX_LOSSES)
        else {
            return;
        };
        let timeout = match self.state {
            VxlanPathState::Unknown => INITIAL_FAILURE_TIMEOUT,
            VxlanPathState::Works | VxlanPathState::NotReceived | VxlanPathState::NotDelivered => {
                FAILURE_TIMEOUT
            }
        };
        if now < unanswered_since + timeout {
            self.next = self.next.min(now + RETRY);
            return;
        }
        // A recent request shows that the inbound path works.
        let request_seen =
            self.request_seen.is_some_and(|at| at > unanswered_since && now < at + 2 * inbound);
        self.enter(
            now,
            if request_seen { VxlanPathState::NotDelivered } else { VxlanPathState::NotReceived },
        );
    }

    fn enter(&mut self, now: Instant, state: VxlanPathState) {
        let works = |state| state == VxlanPathState::Works;
        if works(state) != works(self.state) || self.state == VxlanPathState::Unknown {
            self.since = now;
        }
        self.state = state;
    }

    fn count(&mut self, lost: bool) {
        self.history = self.history << 1 | u32::from(lost);
        self.counted = (self.counted + 1).min(LOSS_WINDOW);
    }

    fn deadline(&self) -> Instant {
        let pending = self.pending.first().map(|(_, sent)| *sent + self.reply_timeout());
        let full = (self.state == VxlanPathState::Works).then(|| self.mtu.deadline());
        pending.into_iter().chain(full).chain(self.tcp.deadline()).fold(self.next, Instant::min)
    }

    fn path(&self) -> VxlanPath {
        let lost = (self.history & ((1 << LOSS_WINDOW) - 1)).count_ones();
        let Target { vtep, port, link_mtu } = self.target;
        let narrow = self.mtu.is_narrow();
        VxlanPath {
            vtep,
            port,
            state: self.state,
            since: self.since,
            rtt: self.rtt,
            loss_percent: u8::try_from(100 * lost / self.counted.max(1)).unwrap_or(100),
            link_mtu,
            path_mtu: if narrow { self.mtu.packet() + overhead(vtep) } else { link_mtu },
            narrow,
        }
    }
}

/// Returns the delay of a peer's first probe, which spreads the probes of many peers.
fn stagger(node: NodeId) -> Duration {
    INTERVAL * u32::from(node.as_bytes()[15]) / 1024
}

/// Returns the time from `age` until the next turn of the peer at position `rank`.
fn until_turn(age: Duration, rank: u64, rotation: Duration) -> Duration {
    let (turn, period) = (rank / TURNS_PER_SECOND, rotation.as_secs());
    let seconds = period - (age.as_secs() + period - turn) % period;
    Duration::from_secs(age.as_secs() + seconds) - age
}

/// Returns the VXLAN overhead in bytes: Ethernet 14, VXLAN 8, UDP 8, and the outer IP header.
fn overhead(vtep: VtepAddr) -> u16 {
    if vtep.ip().is_ipv4() { 50 } else { 70 }
}

/// Interval between small probes to one host.
const INTERVAL: Duration = Duration::from_secs(3);
/// The number of idle peers that get a probe of each kind each second.
const TURNS_PER_SECOND: u64 = 10;
/// Interval between small probes after a loss.
const RETRY: Duration = Duration::from_millis(500);
/// The minimum timeout for the reply to a small probe.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// A path fails after this many consecutive lost probes and [`FAILURE_TIMEOUT`] without a reply.
const MAX_LOSSES: u32 = 4;
const FAILURE_TIMEOUT: Duration = Duration::from_secs(4);
/// The failure timeout for a host that has never replied, which may still be creating the probe
/// network.
const INITIAL_FAILURE_TIMEOUT: Duration = Duration::from_secs(7);
/// Interval between full-size probes to one host.
const FULL_SIZE_INTERVAL: Duration = Duration::from_secs(5);
/// Minimum average interval between full-size probes, across all hosts.
const FULL_SIZE_PACE: Duration = Duration::from_millis(100);
/// Approximate number of hosts probed in one batch, chosen so that the replies fit in the socket
/// buffer.
const BATCH_SIZE: u32 = 40;
/// The number of recent probes over which loss is computed.
const LOSS_WINDOW: u32 = 20;
/// Size of a small probe in bytes: an IPv6 header and an echo request header.
const SMALL: u16 = 48;
/// The minimum packet sizes in bytes that IPv4 hosts (RFC 791) and IPv6 links (RFC 8200 §5) must
/// accept.
const MIN_MTU_V4: u16 = 576;
const MIN_MTU_V6: u16 = 1280;

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: NodeId = NodeId::new([2; 16]);

    /// A simulated path between two hosts, in virtual time.
    struct World {
        prober: Prober,
        now: Instant,
        /// The path MTU of the underlay in bytes.
        carried: u16,
        /// Whether packets are delivered outbound (`out`) and inbound (`back`).
        out: bool,
        back: bool,
        /// Whether TCP is delivered in both directions.
        tcp: bool,
        sent: u64,
    }

    impl World {
        fn new() -> Self {
            let (mut prober, now) = (Prober::default(), Instant::now());
            let vtep = "192.0.2.2".parse().unwrap();
            prober.set_targets(now, &[(PEER, Target { vtep, port: 4789, link_mtu: 1500 })].into());
            Self { prober, now, carried: 1500, out: true, back: true, tcp: true, sent: 0 }
        }

        /// Advances time until `condition` holds, and returns the elapsed time.
        fn until(&mut self, most: u64, condition: impl Fn(&VxlanPath) -> bool) -> Duration {
            let start = self.now;
            while !condition(&self.path()) {
                assert!(self.now - start < Duration::from_secs(most), "{:?}", self.path());
                self.step();
            }
            self.now - start
        }

        fn step(&mut self) {
            self.now = self.now.max(self.prober.deadline().unwrap());
            let address = probe_address(PEER);
            // The peer sends its own probes.
            if self.back && self.prober.has_losses() {
                self.prober.request_seen(self.now, address);
            }
            for to in self.prober.due_connections(self.now) {
                if self.out && self.back && self.tcp {
                    self.prober.connection_ended(to, true);
                }
            }
            for probe in self.prober.due(self.now) {
                self.sent += u64::from(probe.size);
                if self.out && self.back && probe.size + 50 <= self.carried {
                    self.prober.replied(self.now, address, probe.sequence);
                }
            }
        }

        fn pass(&mut self, seconds: u64) {
            let end = self.now + Duration::from_secs(seconds);
            while self.now < end {
                self.step();
            }
        }

        fn path(&self) -> VxlanPath {
            self.prober.paths()[&PEER]
        }
    }

    #[test]
    fn healthy_path_stays_up() {
        let mut world = World::new();
        world.until(1, |path| path.state == VxlanPathState::Works);
        world.pass(3600);
        let path = world.path();
        assert_eq!((path.state, path.loss_percent), (VxlanPathState::Works, 0));
        assert_eq!((path.path_mtu, path.narrow), (1500, false));
        assert!(world.now - path.since > Duration::from_secs(3590));
        // Bytes per minute, excluding replies and encapsulation.
        assert!(world.sent / 60 < 20_000, "{}", world.sent / 60);
    }

    #[test]
    fn round_trip_of_two_seconds_is_not_a_failure() {
        let (mut world, rtt) = (World::new(), Duration::from_secs(2));
        let mut in_flight = std::collections::VecDeque::new();
        for _ in 0..600 {
            world.now += Duration::from_millis(100);
            while let Some(&(due, sequence)) = in_flight.front()
                && due <= world.now
            {
                in_flight.pop_front();
                world.prober.replied(world.now, probe_address(PEER), sequence);
            }
            for probe in world.prober.due(world.now) {
                in_flight.push_back((world.now + rtt, probe.sequence));
            }
            let path = world.path();
            assert!(
                matches!(path.state, VxlanPathState::Unknown | VxlanPathState::Works),
                "{path:?}"
            );
        }
        let path = world.path();
        assert_eq!((path.rtt, path.loss_percent, path.narrow), (Some(rtt), 0, false));
    }

    #[test]
    fn failure_and_direction_detected_within_8s() {
        for (out, back, expected) in [
            (false, false, VxlanPathState::NotReceived),
            (true, false, VxlanPathState::NotReceived),
            (false, true, VxlanPathState::NotDelivered),
        ] {
            let mut world = World::new();
            world.pass(60);
            (world.out, world.back) = (out, back);
            let took = world.until(8, |path| path.state != VxlanPathState::Works);
            assert!(took >= Duration::from_secs(3), "{took:?}");
            assert_eq!(world.path().state, expected);
            world.pass(60);
            assert_eq!(world.path().state, expected);
            (world.out, world.back) = (true, true);
            world.until(4, |path| path.state == VxlanPathState::Works);
            assert!(!world.path().narrow, "an outage must not lower the path MTU");
        }
    }

    #[test]
    fn lost_tcp_is_detected_within_20s_and_recovers() {
        let mut world = World::new();
        world.pass(60);
        world.tcp = false;
        world.pass(7);
        assert_eq!(world.prober.faults(), [].into());
        world.pass(10);
        assert!(world.prober.faults()[&PEER].is_some());
        assert_eq!(world.path().state, VxlanPathState::Works);
        world.tcp = true;
        world.pass(10);
        assert_eq!(world.prober.faults(), [].into());
    }

    #[test]
    fn outages_and_random_loss_are_not_lost_tcp() {
        let (mut world, mut random) = (World::new(), 1_u32);
        let mut delivered = || {
            random = random.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            random >> 24 >= 64
        };
        for step in 0..20_000 {
            world.out = step % 500 < 450 && delivered();
            world.tcp = delivered();
            world.step();
            assert!(world.prober.faults().values().all(Option::is_none), "step {step}");
        }
    }

    #[test]
    fn lost_tcp_to_500_hosts_is_detected_at_a_bounded_rate() {
        for active in [0, 500] {
            let (mut prober, start) = healthy(500, active);
            let (mut now, mut connections) = (start, 0);
            while now < start + Duration::from_secs(170) {
                now = now.max(prober.deadline().unwrap());
                let due = prober.due_connections(now).len();
                prober.due(now).iter().for_each(|it| prober.replied(now, it.to, it.sequence));
                if now > start + Duration::from_secs(70) {
                    connections += due;
                    assert_eq!(prober.faults().len(), 500);
                }
            }
            assert!((500..=100 * 11).contains(&connections), "{connections} in 100 s");
        }
    }

    #[test]
    fn unreachable_host_detected_within_10s() {
        let mut world = World::new();
        world.out = false;
        world.back = false;
        world.until(10, |path| path.state == VxlanPathState::NotReceived);
    }

    #[test]
    fn local_stall_does_not_fail_paths() {
        let mut world = World::new();
        world.pass(60);
        for _ in 0..100 {
            let sent = world.prober.due(world.now);
            world.now += Duration::from_secs(20);
            // The replies were queued in the socket during the stall.
            for probe in sent {
                world.prober.replied(world.now, probe_address(PEER), probe.sequence);
            }
            assert_eq!(world.path().state, VxlanPathState::Works);
        }
    }

    #[test]
    fn path_mtu_tracks_narrow_hop() {
        let mut world = World::new();
        world.pass(60);
        world.carried = 1400;
        world.until(10, |path| path.narrow);
        world.until(20, |path| path.path_mtu == 1400);
        world.pass(600);
        assert_eq!(world.path().path_mtu, 1400);
        world.carried = 1500;
        world.until(310, |path| path.path_mtu == 1500 && !path.narrow);
    }

    #[test]
    fn full_size_probes_share_rate_limit() {
        for active in [0, 500] {
            let probes = batches(500, active).into_iter().flatten();
            let large = probes.filter(|probe| probe.size > SMALL).count();
            assert!(large <= 100 * 10, "{large} in 100 s");
        }
    }

    #[test]
    fn idle_probe_traffic_does_not_grow_with_hosts() {
        let [few, many] = [100, 1000].map(|hosts| batches(hosts, 0).concat());
        let bytes = |probes: &[Probe]| probes.iter().map(|one| u64::from(one.size)).sum::<u64>();
        assert!(many.len() <= few.len() && bytes(&many) <= bytes(&few), "{}", many.len());
        assert_eq!(many.iter().map(|probe| probe.to).collect::<BTreeSet<_>>().len(), 1000);
    }

    #[test]
    fn active_peer_keeps_its_interval_among_1000_hosts() {
        let probes = batches(1000, 1).concat();
        let small =
            probes.iter().filter(|one| one.to == probe_address(node(0)) && one.size == SMALL);
        assert!(small.count() >= 100 / 3);
    }

    #[test]
    fn probes_are_sent_in_bounded_batches() {
        assert!(batches(40, 40).len() <= 100, "{}", batches(40, 40).len());
        for active in [0, 500] {
            let most = batches(500, active).iter().map(Vec::len).max();
            assert!(most <= Some(100), "{most:?}");
        }
    }

    fn node(n: u32) -> NodeId {
        let mut bytes = [0; 16];
        bytes[..4].copy_from_slice(&n.to_be_bytes());
        bytes[15] = (n * 37) as u8;
        NodeId::new(bytes)
    }

    /// Returns a prober for `hosts` peers, of which the first `active` carry traffic.
    fn healthy(hosts: u32, active: u32) -> (Prober, Instant) {
        let (mut prober, start) = (Prober::default(), Instant::now());
        let vtep = |n: u32| VtepAddr::from(std::net::IpAddr::V4((0x0a00_0001 + n).into()));
        let target = |n| (node(n), Target { vtep: vtep(n), port: 4789, link_mtu: 1500 });
        prober.set_targets(start, &(0..hosts).map(target).collect());
        prober.due(start).iter().for_each(|probe| prober.replied(start, probe.to, probe.sequence));
        prober.set_active(start, &(0..active).map(vtep).collect());
        (prober, start)
    }

    /// Returns the probe batches sent to [`healthy`] peers during 100 seconds, after a warm-up.
    fn batches(hosts: u32, active: u32) -> Vec<Vec<Probe>> {
        let (mut prober, start) = healthy(hosts, active);
        let (mut now, mut batches) = (start, Vec::new());
        while now < start + Duration::from_secs(110) {
            now = now.max(prober.deadline().unwrap());
            prober.due_connections(now).iter().for_each(|to| prober.connection_ended(*to, true));
            let probes = prober.due(now);
            probes.iter().for_each(|probe| prober.replied(now, probe.to, probe.sequence));
            batches.extend((now > start + Duration::from_secs(10)).then_some(probes));
        }
        batches
    }
}
