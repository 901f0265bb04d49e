use super::*;

const PEER: NodeId = node(0);

/// The paths from one host to its peers, in virtual time. Only the path to [`PEER`] can have faults.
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
    /// The batches of pings sent so far.
    sent: Vec<Vec<Probe>>,
    connections: u64,
}

impl World {
    fn new() -> Self {
        Self::of(1, 1500)
    }

    /// Returns `peers` new paths to hosts whose agents run.
    fn of(peers: u32, mtu: u16) -> Self {
        let (mut prober, now) = (Prober::default(), Instant::now());
        prober.set_targets(now, &targets(peers, mtu));
        prober.set_liveness(now, &running(0..peers));
        let (sent, connections) = (Vec::new(), 0);
        Self { prober, now, carried: mtu, out: true, back: true, tcp: true, sent, connections }
    }

    /// Returns `peers` paths that have worked for a while. The first `active` carry traffic.
    fn settled(peers: u32, active: u32) -> Self {
        let mut world = Self::of(peers, 1500);
        world.prober.set_active(world.now, &(0..active).map(vtep).collect());
        world.pass(21);
        (world.sent, world.connections) = (Vec::new(), 0);
        world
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
            self.connections += 1;
            if to != address || self.out && self.back && self.tcp {
                self.prober.connection_ended(to, true);
            }
        }
        let probes = self.prober.due(self.now);
        for probe in &probes {
            if probe.to != address || self.out && self.back && probe.size + 50 <= self.carried {
                self.prober.replied(self.now, probe.to, probe.sequence);
            }
        }
        self.sent.push(probes);
    }

    /// Returns the bytes of the probes sent so far and of their replies, with all headers.
    fn bytes(&self) -> u64 {
        let pings = self.sent.iter().flatten().map(|probe| u64::from(probe.size) + 64);
        2 * (pings.sum::<u64>() + self.connections * 144)
    }

    fn pass(&mut self, seconds: u64) {
        let end = self.now + Duration::from_secs(seconds);
        while self.now < end {
            self.step();
        }
    }

    fn path(&self) -> VxlanPath {
        self.prober.peers[&probe_address(PEER)].path()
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
    assert!(world.bytes() / 3600 < 800, "{} bytes per second", world.bytes() / 3600);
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
        assert!(matches!(path.state, VxlanPathState::Unknown | VxlanPathState::Works), "{path:?}");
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
fn past_outage_is_not_loss() {
    let mut world = World::settled(1, 1);
    world.out = false;
    world.pass(90);
    assert_eq!(world.path().loss_percent, 100);

    world.out = true;
    world.until(4, |path| path.state == VxlanPathState::Works);

    for _ in 0..20 {
        assert_eq!(world.path().loss_percent, 0);
        world.pass(3);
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
    for (active, per_second) in [(0, 11), (500, 27)] {
        let World { mut prober, now: start, .. } = World::of(500, 1500);
        prober.set_active(start, &(0..active).map(vtep).collect());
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
        assert!((500..=100 * per_second).contains(&connections), "{connections} in 100 s");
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
fn policer_does_not_lower_path_mtu() {
    for spare_bytes in [200, 700, 1300, 1499] {
        let mut world = World::new();
        world.pass(60);

        for _ in 0..500 {
            world.now += Duration::from_millis(250);
            let mut tokens: u16 = spare_bytes;
            for probe in world.prober.due(world.now) {
                if let Some(left) = tokens.checked_sub(probe.size + 50) {
                    tokens = left;
                    world.prober.replied(world.now, probe.to, probe.sequence);
                }
            }
            assert!(!world.path().narrow, "{spare_bytes} spare bytes: {:?}", world.path());
        }
    }
}

#[test]
fn only_repeated_loss_makes_a_path_lossy() {
    let mut world = World::new();
    world.pass(60);

    world.out = false;
    world.pass(30);
    world.out = true;
    world.pass(5);
    assert_eq!(world.prober.lossy(), [].into());

    for step in 0..60 {
        world.out = step % 5 != 0;
        world.step();
    }
    assert_eq!(world.prober.lossy(), [PEER].into());

    world.pass(65);
    assert_eq!(world.prober.lossy(), [].into());
}

#[test]
fn idle_probes_stay_within_budget() {
    for (peers, mtu, budget) in [
        (4, 1500, 3200),
        (5, 1500, 1600),
        (24, 1500, 1700),
        (24, 9000, 1700),
        (99, 1500, 1700),
        (499, 1500, 2900),
    ] {
        let mut world = World::of(peers, mtu);
        world.pass(10);
        (world.sent, world.connections) = (Vec::new(), 0);
        world.pass(360);
        let rate = world.bytes() / 360;
        assert!(rate <= budget, "{peers} peers with MTU {mtu}: {rate} bytes per second");
        assert!(world.sent.len() <= 361, "{} wakeups", world.sent.len());
    }
}

#[test]
fn every_idle_path_gets_each_probe() {
    let mut world = World::settled(99, 0);
    world.pass(375);
    let large = world.sent.iter().flatten().filter(|probe| probe.size > SMALL);
    assert_eq!(large.map(|probe| probe.to).collect::<BTreeSet<_>>().len(), 99);
    assert!(world.connections >= 99, "{}", world.connections);
}

#[test]
fn idle_path_fails_within_a_minute_and_recovers_at_once() {
    let mut world = World::settled(499, 0);
    world.out = false;
    world.until(66, |path| path.state == VxlanPathState::NotDelivered);
    world.pass(10);
    world.out = true;
    world.until(4, |path| path.state == VxlanPathState::Works);
}

#[test]
fn faults_of_a_busy_path_are_reported_within_30s() {
    for (peers, active) in [(24, 1), (499, 1), (240, 240)] {
        for fault in FAULTS {
            // With all paths busy, the fault begins just after a full-size probe.
            let mut world = World::settled(peers, active);
            fault(&mut world);
            world.pass(29);
            assert!(is_reported(&world), "{active} of {peers}: {:?}", world.path());
        }
    }
}

#[test]
fn new_traffic_or_route_triggers_every_probe() {
    let triggers: [fn(&mut World); 2] = [
        |world| world.prober.set_active(world.now, &[vtep(0)].into()),
        |world| {
            let mut targets = targets(99, 1500);
            let hop = FirstHop { link: 2, gateway: None, mtu: 1500 };
            targets.get_mut(&PEER).unwrap().hop = Some(hop);
            world.prober.set_targets(world.now, &targets);
        },
    ];
    for (trigger, fault) in triggers.into_iter().flat_map(|one| FAULTS.map(|fault| (one, fault))) {
        let mut world = World::settled(99, 0);
        fault(&mut world);
        trigger(&mut world);
        assert_eq!(world.path().state, VxlanPathState::Works);
        world.pass(9);
        assert!(is_reported(&world), "{:?}", world.path());
    }
}

#[test]
fn repaired_idle_path_is_reported_promptly() {
    for fault in FAULTS {
        let mut world = World::settled(99, 0);
        fault(&mut world);
        while !is_reported(&world) {
            world.step();
        }
        world.pass(15);
        (world.out, world.tcp, world.carried) = (true, true, 1500);
        world.pass(30);
        assert!(!is_reported(&world), "{:?}", world.path());
    }
}

#[test]
fn only_a_probe_sent_after_a_suspicion_refutes_it() {
    let mut world = World::settled(99, 0);
    assert_eq!(world.prober.forwarding().len(), 99);
    world.prober.set_active(world.now, &[vtep(0)].into());
    let early = world.prober.due(world.now);
    world.now += Duration::from_millis(1);
    world.prober.set_active(world.now, &[].into());
    world.prober.set_liveness(world.now, &running(1..99));
    early.iter().for_each(|probe| world.prober.replied(world.now, probe.to, probe.sequence));
    assert_eq!(world.path().state, VxlanPathState::Works);
    assert!(!world.prober.forwarding().contains(&PEER));
    world.pass(1);
    assert!(world.prober.forwarding().contains(&PEER));
    // The peer's agent does not run, so its path keeps the short interval.
    world.pass(10);
    world.out = false;
    world.pass(8);
    assert!(!world.prober.forwarding().contains(&PEER));
}

#[test]
fn host_check_counts_only_probes_of_the_current_silence() {
    let mut world = World::settled(1, 0);
    let mut check_after = |milliseconds| {
        world.now += Duration::from_millis(milliseconds);
        world.prober.check_host(world.now, PEER);
        world.prober.due(world.now).pop().expect("a check sends a probe at once")
    };
    let of_earlier_silence = check_after(1);
    let first = check_after(1500);
    let second = check_after(500);

    for (probe, expected) in [(of_earlier_silence, vec![]), (first, vec![PEER]), (second, vec![])] {
        world.prober.replied(world.now, probe.to, probe.sequence);
        assert_eq!(world.prober.take_checked_hosts(), expected);
    }
}

#[test]
fn host_check_of_an_idle_path_survives_a_lost_probe() {
    let mut world = World::settled(99, 0);
    let start = world.now;
    world.prober.check_host(start, PEER);

    world.out = false;
    world.step();
    assert_eq!(world.prober.take_checked_hosts(), []);
    world.out = true;
    world.step();

    assert_eq!(world.prober.take_checked_hosts(), [PEER]);
    assert_eq!(world.now - start, Duration::from_millis(250));
}

#[test]
fn probes_are_sent_in_bounded_batches() {
    for (peers, active, most_batches) in [(40, 40, 26), (500, 0, 26), (500, 500, 401)] {
        let mut world = World::settled(peers, active);
        world.pass(25);
        let largest = world.sent.iter().map(Vec::len).max();
        assert!(largest <= Some(100), "{largest:?}");
        assert!(world.sent.len() <= most_batches, "{}", world.sent.len());
    }
}

/// The loss of all packets, of large ones and of TCP.
const FAULTS: [fn(&mut World); 3] =
    [|world| world.out = false, |world| world.carried = 1400, |world| world.tcp = false];

fn is_reported(world: &World) -> bool {
    world.path().narrow || world.prober.faults().contains_key(&PEER)
}

const fn node(n: u32) -> NodeId {
    let [a, b, c, d] = n.to_be_bytes();
    NodeId::new([a, b, c, d, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, (n * 37) as u8])
}

fn vtep(n: u32) -> VtepAddr {
    std::net::IpAddr::V4((0x0a00_0001 + n).into()).into()
}

fn targets(peers: u32, link_mtu: u16) -> BTreeMap<NodeId, Target> {
    let target = |n| (node(n), Target { vtep: vtep(n), port: 4789, link_mtu, hop: None });
    (0..peers).map(target).collect()
}

fn running(peers: std::ops::Range<u32>) -> BTreeMap<NodeId, AgentLiveness> {
    peers.map(|n| (node(n), AgentLiveness::Running)).collect()
}
