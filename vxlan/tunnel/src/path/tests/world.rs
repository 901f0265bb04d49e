use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use weft_model::NodeId;

use super::super::route::datagram_overhead;
use super::super::{Action, Config, PathTable, PeerRecord, Route, UdpPath, Via, relay_overhead};

/// The default one-way delay.
pub(super) const DELAY: Duration = Duration::from_millis(5);

/// The idle timeout of a NAT mapping. Only outbound packets refresh a mapping.
const MAPPING: Duration = Duration::from_secs(30);

const PORT: u16 = 6791;

pub(super) fn node(number: u8) -> NodeId {
    NodeId::from([number; 16])
}

/// A simulated network of nodes, each with its own path table.
pub(super) struct World {
    pub(super) now: Instant,
    hosts: BTreeMap<NodeId, Host>,
    in_flight: BTreeMap<(Instant, u64), Packet>,
    sequence: u64,
    /// The pairs of nodes without direct connectivity.
    pub(super) cut: BTreeSet<(NodeId, NodeId)>,
    /// The path MTU in bytes between all nodes.
    pub(super) mtu: u16,
    /// The one-way delay of every link.
    pub(super) delay: Duration,
    /// The one-way delays that differ from `delay`.
    delays: BTreeMap<(NodeId, NodeId), Duration>,
    /// The destination addresses that are not routed.
    pub(super) unrouted: BTreeSet<IpAddr>,
    /// The packet loss in percent.
    pub(super) loss: u64,
    /// The bytes that a saturated policer admits from each burst of probes.
    pub(super) policer: Option<u16>,
    /// Whether the last packet of every batch is lost.
    pub(super) loses_batches: bool,
    /// The nodes that have stopped sending batches, once for each time.
    pub(super) batch_failures: Vec<NodeId>,
    rng: u64,
    /// Every probe sent, with its sender.
    pub(super) sent: Vec<(NodeId, Action)>,
    /// Every route change, as time, source node, destination node and new route.
    pub(super) routes: Vec<(Instant, NodeId, NodeId, Option<Route>)>,
}

struct Host {
    table: PathTable,
    config: Config,
    nat: Option<Nat>,
    /// An address that a 1:1 NAT translates to the host's.
    public: Option<IpAddr>,
}

/// A NAT that maps each socket to its own port and admits only addresses that the socket has sent
/// to.
struct Nat {
    public: Ipv4Addr,
    generation: u16,
    open: BTreeMap<(u8, SocketAddr), Instant>,
}

struct Packet {
    to: NodeId,
    from: NodeId,
    arrival: Via,
    body: Body,
}

#[derive(Clone, Copy)]
enum Body {
    Probe {
        id: u32,
        size: u16,
    },
    Reply {
        id: u32,
    },
    CannotRelay {
        to: NodeId,
    },
    /// A data frame, which gives the path table only its source address.
    Frame,
}

impl World {
    pub(super) fn new() -> Self {
        Self {
            now: Instant::now(),
            hosts: BTreeMap::new(),
            in_flight: BTreeMap::new(),
            sequence: 0,
            cut: BTreeSet::new(),
            mtu: 1500,
            delay: DELAY,
            delays: BTreeMap::new(),
            unrouted: BTreeSet::new(),
            loss: 0,
            policer: None,
            loses_batches: false,
            batch_failures: Vec::new(),
            rng: 1,
            sent: Vec::new(),
            routes: Vec::new(),
        }
    }

    /// Adds a node with `sockets` queues. The node has no peers until
    /// [`exchange_records`](Self::exchange_records) is called.
    pub(super) fn add(&mut self, number: u8, sockets: u8, underlay_mtu: u16, relay: bool) {
        let (own, underlay) = (node(number), IpAddr::from([10, 0, 0, number]));
        let config = Config { own, underlay, underlay_mtu, sockets, relay };
        let table = PathTable::new(config.clone());
        self.hosts.insert(own, Host { table, config, nat: None, public: None });
    }

    pub(super) fn put_behind_nat(&mut self, number: u8) {
        let public = Ipv4Addr::new(198, 51, 100, number);
        self.host(number).nat = Some(Nat { public, generation: 0, open: BTreeMap::new() });
    }

    pub(super) fn give_public_address(&mut self, number: u8) {
        self.host(number).public = Some(IpAddr::from([203, 0, 113, number]));
    }

    /// Drops all mappings of a node's NAT and switches it to new public ports.
    pub(super) fn rebind(&mut self, number: u8) {
        let nat = self.host(number).nat.as_mut().unwrap();
        nat.generation += 1;
        nat.open.clear();
    }

    /// Gives every node the records of all other nodes.
    pub(super) fn exchange_records(&mut self, busy: bool) {
        let records: BTreeMap<_, _> =
            self.hosts.iter().map(|(&id, host)| (id, host.record(busy))).collect();
        for id in records.keys() {
            let now = self.now;
            self.hosts.get_mut(id).unwrap().table.set_peers(now, &records);
            self.act(*id);
        }
    }

    pub(super) fn record(&self, number: u8) -> PeerRecord {
        self.hosts[&node(number)].record(true)
    }

    /// Calls a closure on one node's path table, then executes the resulting actions.
    pub(super) fn with_table<T>(
        &mut self,
        number: u8,
        update: impl FnOnce(&mut PathTable, Instant) -> T,
    ) -> T {
        let now = self.now;
        let result = update(&mut self.host(number).table, now);
        self.act(node(number));
        result
    }

    /// Sends a frame over the current route.
    pub(super) fn send_frame(&mut self, from: u8, to: u8, queue: u8) {
        let route = self.route(from, to).unwrap();
        let via = route.path(queue).map(Via::Udp).or_else(|| route.via()).unwrap();
        self.send(node(from), node(to), via, Body::Frame, 100);
    }

    pub(super) fn cut(&mut self, one: u8, other: u8) {
        self.cut.extend([(node(one), node(other)), (node(other), node(one))]);
    }

    pub(super) fn set_delay(&mut self, one: u8, other: u8, delay: Duration) {
        self.delays.insert((node(one), node(other)), delay);
        self.delays.insert((node(other), node(one)), delay);
    }

    pub(super) fn reconnect(&mut self, one: u8, other: u8) {
        self.cut.remove(&(node(one), node(other)));
        self.cut.remove(&(node(other), node(one)));
    }

    pub(super) fn route(&self, from: u8, to: u8) -> Option<Route> {
        self.hosts[&node(from)].table.route(node(to)).cloned()
    }

    pub(super) fn table(&self, number: u8) -> &PathTable {
        &self.hosts[&node(number)].table
    }

    /// Returns a route's paths, formatted as `socket>address`.
    pub(super) fn paths(&self, from: u8, to: u8) -> Vec<String> {
        let paths = self.route(from, to).map_or(Vec::new(), |route| route.paths);
        paths.iter().map(|path| format!("{}>{}", path.socket, path.remote)).collect()
    }

    /// Advances virtual time by `time`.
    pub(super) fn run(&mut self, time: Duration) {
        let end = self.now + time;
        self.run_until(end, |_| false);
    }

    /// Advances virtual time until `done` holds, and returns the elapsed time. Panics on timeout.
    pub(super) fn wait(&mut self, timeout: Duration, done: impl Fn(&Self) -> bool) -> Duration {
        let start = self.now;
        self.run_until(start + timeout, &done);
        let routes: Vec<_> = self.routes.iter().rev().take(6).collect();
        assert!(
            done(self),
            "condition not met after {timeout:?}; route changes, newest first: {routes:#?}"
        );
        self.now - start
    }

    fn run_until(&mut self, end: Instant, done: impl Fn(&Self) -> bool) {
        while !done(self) {
            let packet = self.in_flight.first_key_value().map(|(&(at, _), _)| at);
            let ticks = self.hosts.iter();
            let tick = ticks.filter_map(|(&id, host)| Some((host.table.deadline()?, id))).min();
            let next = packet.into_iter().chain(tick.map(|(at, _)| at)).min();
            let Some(next) = next.filter(|&next| next <= end) else {
                self.now = end;
                return;
            };
            assert!(next >= self.now || packet.is_none_or(|at| at >= self.now));
            self.now = self.now.max(next);
            match (packet, tick) {
                (Some(at), _) if at == next => {
                    let (_, packet) = self.in_flight.pop_first().unwrap();
                    self.deliver(&packet);
                }
                (_, Some((_, id))) => {
                    let now = self.now;
                    self.hosts.get_mut(&id).unwrap().table.tick(now);
                    self.act(id);
                }
                (_, None) => unreachable!("the next event is a packet or a tick"),
            }
        }
    }

    fn host(&mut self, number: u8) -> &mut Host {
        self.hosts.get_mut(&node(number)).unwrap()
    }

    fn act(&mut self, id: NodeId) {
        let now = self.now;
        let host = self.hosts.get_mut(&id).unwrap();
        if let Some(deadline) = host.table.deadline() {
            assert!(deadline > now, "the path table left a due timer unprocessed");
        }
        let mut tokens = self.policer;
        let mut send_probe = |world: &mut Self, peer, via, probe, size| {
            match &mut tokens {
                Some(tokens) if *tokens < size => return,
                Some(tokens) => *tokens -= size,
                None => {}
            }
            world.send(id, peer, via, Body::Probe { id: probe, size }, size);
        };

        for action in host.table.actions() {
            match action.clone() {
                Action::Route { peer, route } => self.routes.push((now, id, peer, route)),
                Action::StopBatching { .. } => self.batch_failures.push(id),
                Action::Probe { peer, via, id: probe, size, .. } => {
                    self.sent.push((id, action));
                    send_probe(self, peer, via, probe, size);
                }
                Action::ProbeBatch { peer, path, probes, size } => {
                    self.sent.push((id, action));
                    let batch = if self.loses_batches { &probes.batch[..1] } else { &probes.batch };
                    for &probe in batch.iter().chain([&probes.single]) {
                        send_probe(self, peer, Via::Udp(path), probe, size);
                    }
                }
            }
        }
    }

    fn send(&mut self, from: NodeId, to: NodeId, via: Via, body: Body, size: u16) {
        match via {
            Via::Udp(path) => {
                if let Some((at, arrival)) = self.carry(from, path, size)
                    && at == to
                {
                    let delay = self.delay_between(from, to);
                    self.queue(delay, Packet { to, from, arrival: Via::Udp(arrival), body });
                }
            }
            Via::Relay(relay) => self.relay(from, relay, to, body, size),
        }
    }

    fn relay(&mut self, from: NodeId, relay: NodeId, to: NodeId, body: Body, size: u16) {
        let size = size + relay_overhead();
        let first = self.hosts[&from].table.route(relay).and_then(|route| route.path(0));
        let Some((at, arrival)) = first.and_then(|path| self.carry(from, path, size)) else {
            return;
        };
        assert_eq!(at, relay);
        let admitted = self.hosts[&relay].table.admit(from, Via::Udp(arrival), to, size.into());
        match admitted.map(|route| route.path(0)) {
            Ok(path) => {
                let Some((at, _)) = path.and_then(|path| self.carry(relay, path, size)) else {
                    return;
                };
                assert_eq!(at, to);
                let delay = self.delay_between(from, relay) + self.delay_between(relay, to);
                self.queue(delay, Packet { to, from, arrival: Via::Relay(relay), body });
            }
            Err(refused) if refused.is_answered() => {
                let body = Body::CannotRelay { to };
                let back = Via::Udp(first.unwrap());
                self.queue(2 * self.delay, Packet { to: from, from: relay, arrival: back, body });
            }
            Err(_) => {}
        }
    }

    /// Routes a datagram. Returns the receiving node, its socket and the source address after NAT,
    /// or `None` if the datagram is lost.
    fn carry(&mut self, from: NodeId, path: UdpPath, size: u16) -> Option<(NodeId, UdpPath)> {
        let now = self.now;
        if self.unrouted.contains(&path.remote.ip()) {
            return None;
        }
        let sender = self.hosts.get_mut(&from).unwrap();
        let underlay = sender.config.underlay;
        let source = match &mut sender.nat {
            None => SocketAddr::new(underlay, PORT + u16::from(path.socket)),
            Some(nat) => {
                nat.open.insert((path.socket, path.remote), now);
                SocketAddr::new(nat.public.into(), nat.port(path.socket))
            }
        };
        let (&to, receiver) = self.hosts.iter().find(|(_, host)| host.owns(path.remote.ip()))?;
        let socket = match &receiver.nat {
            None => u8::try_from(path.remote.port().checked_sub(PORT)?).ok()?,
            Some(nat) => nat.admits(now, path.remote.port(), source)?,
        };
        let large = size + datagram_overhead(underlay) > self.mtu;
        if large || socket >= receiver.config.sockets || self.cut.contains(&(from, to)) {
            return None;
        }
        self.rng = self.rng.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        if self.rng >> 33 & 0xffff < self.loss * 0x10000 / 100 {
            return None;
        }
        Some((to, UdpPath { socket, remote: source }))
    }

    fn delay_between(&self, from: NodeId, to: NodeId) -> Duration {
        self.delays.get(&(from, to)).copied().unwrap_or(self.delay)
    }

    fn queue(&mut self, delay: Duration, packet: Packet) {
        self.sequence += 1;
        self.in_flight.insert((self.now + delay, self.sequence), packet);
    }

    fn deliver(&mut self, packet: &Packet) {
        let &Packet { to, from, arrival, body } = packet;
        let now = self.now;
        let table = &mut self.hosts.get_mut(&to).unwrap().table;
        table.heard(now, from, arrival);
        match body {
            Body::Probe { id, size } => {
                self.act(to);
                assert!(size >= super::super::SMALL);
                self.send(to, from, arrival, Body::Reply { id }, super::super::SMALL);
            }
            Body::Reply { id } => {
                table.replied(now, from, id);
                self.act(to);
            }
            Body::CannotRelay { to: peer } => {
                table.cannot_relay(now, peer, from);
                self.act(to);
            }
            Body::Frame => self.act(to),
        }
    }
}

impl Host {
    fn record(&self, busy: bool) -> PeerRecord {
        PeerRecord {
            address: SocketAddr::new(self.config.underlay, PORT),
            public: [self.public, None],
            queues: self.config.sockets,
            relay: self.config.relay,
            busy,
        }
    }

    fn owns(&self, address: IpAddr) -> bool {
        match &self.nat {
            None => self.config.underlay == address || self.public == Some(address),
            Some(nat) => IpAddr::from(nat.public) == address,
        }
    }
}

impl Nat {
    fn port(&self, socket: u8) -> u16 {
        40000 + 100 * self.generation + u16::from(socket)
    }

    fn admits(&self, now: Instant, port: u16, source: SocketAddr) -> Option<u8> {
        let socket = (0..8).find(|&socket| self.port(socket) == port)?;
        let used = self.open.get(&(socket, source))?;
        (now - *used < MAPPING).then_some(socket)
    }
}
