//! Path selection for one peer.
//!
//! A *candidate* is one way to reach the peer: a local socket and a remote address, or a relay.
//! Every candidate is probed regularly, and is *live* while its probes get replies. [`Peer::step`]
//! sends the probes that are due, and builds the route from the live direct candidates or, if there
//! are none, from a live relay. It also measures the route's MTU, and probes under each new session
//! root (the secret behind a session's keys) until the peer has confirmed that root. While frames
//! flow, it checks that the route delivers batches.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use weft_model::{CollectTree as _, Node, NodeId};

use super::action::{Action, Config};
use super::batch::{BatchCheck, BatchProbes};
use super::candidate::{
    ACTIVE_PROBE_INTERVAL, FIRST_PROBE_TIMEOUT, IDLE_PROBE_INTERVAL, MAX_PROBE_BACKOFF,
    PathCandidate, Source,
};
use super::loss::LossMeter;
use super::message::{RELAY_OVERHEAD, SMALL};
use super::mtu::Mtu;
use super::relay::{Offer, RelaySelector};
use super::relay_trial::RelayTrials;
use super::rotation::Rotation;
use super::route::{Kind, Route, UdpPath, Via, datagram_overhead};
use crate::PathLoss;
use crate::key::RootId;

/// The time without a working direct path after which a relay is tried.
const RELAY_AFTER: Duration = Duration::from_secs(1);

/// The time that a relay has to deliver a probe reply from the peer.
const RELAY_TIMEOUT: Duration = Duration::from_millis(1500);

/// The timeout for a relay that has failed before, which may only have been slow.
const SLOW_RELAY_TIMEOUT: Duration = Duration::from_secs(5);

/// The time for which an unresponsive route stays in use when there is no alternative.
const STALE_ROUTE_LIFETIME: Duration = Duration::from_secs(30);

/// The time for which an observed address is used without validation when no other path works.
const UNVALIDATED_LIFETIME: Duration = Duration::from_secs(3);

/// The maximum probe interval on unresponsive paths while a direct path works.
const BACKUP_PROBE_INTERVAL: Duration = Duration::from_mins(1);

/// The interval between MTU probes to a peer that shares no encrypted network with this node.
const IDLE_MTU_INTERVAL: Duration = Duration::from_mins(5);

/// The time for which a peer counts as active after a frame was sent or received.
const ACTIVE_WINDOW: Duration = Duration::from_secs(30);

/// The number of unanswered probes, about 2.5 seconds' worth, after which an observed address is
/// discarded.
const OBSERVED_TRIES: u32 = 7;

/// The maximum number of observed addresses per socket.
const MAX_OBSERVED: usize = 4;

/// The minimum path MTU, which is the IPv6 minimum (RFC 8200 section 5).
const MIN_MTU: u16 = 1280;

/// The facts about a peer that come from the cluster state instead of from probes.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct PeerRecord {
    /// The address of the peer's queue 0. Its other queues use consecutive ports.
    pub address: SocketAddr,
    /// The public addresses that a NAT translates to `address`, with the same ports.
    pub public: [Option<IpAddr>; Node::MAX_PUBLIC_ADDRESSES],
    /// The peer's number of queues, at least one.
    pub queues: u8,
    /// Whether the peer offers to relay.
    pub relay: bool,
    /// Whether the peer shares an encrypted network with this node. Such peers are probed more
    /// often.
    pub busy: bool,
}

/// The table-wide inputs to one peer's path selection.
pub(super) struct Context<'a> {
    pub(super) now: Instant,
    pub(super) config: &'a Config,
    /// The peers that are available as relays.
    pub(super) offers: &'a BTreeMap<NodeId, Offer>,
    /// The probe intervals for peers without traffic. They grow with the number of peers.
    pub(super) rotation: Rotation,
}

/// A collector that assigns ids to the probes requested during one step.
pub(super) struct ProbeRequests<'a> {
    pub(super) peer: NodeId,
    pub(super) ids: &'a mut u32,
    pub(super) actions: &'a mut Vec<Action>,
}

impl ProbeRequests<'_> {
    fn probe(&mut self, via: Via, size: u16, root: Option<RootId>) -> u32 {
        let id = self.next_id();
        self.actions.push(Action::Probe { peer: self.peer, via, id, size, root });
        id
    }

    fn probe_batch(&mut self, path: UdpPath, size: u16) -> BatchProbes {
        let batch = [self.next_id(), self.next_id()];
        let probes = BatchProbes { batch, single: self.next_id() };
        self.actions.push(Action::ProbeBatch { peer: self.peer, path, probes, size });
        probes
    }

    fn next_id(&mut self) -> u32 {
        *self.ids = self.ids.wrapping_add(1);
        *self.ids
    }
}

/// The candidate paths to one peer, and the route selected from them.
#[derive(Debug)]
pub(super) struct Peer {
    record: PeerRecord,
    candidates: Vec<PathCandidate>,
    /// The selected path for each local socket.
    chosen: BTreeMap<u8, Via>,
    /// The time since which no direct path has been live.
    no_direct_since: Option<Instant>,
    relays: RelaySelector,
    trials: RelayTrials,
    mtu: Option<(MtuScope, Mtu)>,
    /// The packet size that was known to fit at the last step.
    safe_packet: Option<u16>,
    /// The loss of small probes on the path in use. It is only reported, and does not affect route
    /// selection.
    loss: LossMeter,
    batches: BatchCheck,
    confirming: BTreeMap<RootId, Backoff>,
    route: Option<Route>,
    /// The last working route, and the last time it was known to work.
    last_working: Option<(Route, Instant)>,
    wake: Instant,
    /// The time at which a frame was last reported as sent to the peer.
    used: Option<Instant>,
    /// The lower bounds on probe intervals that applied at the last step. They are zero while the
    /// peer has traffic.
    slowdown: Rotation,
}

/// The path to which an MTU measurement applies.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum MtuScope {
    Direct,
    Relay(NodeId, Ceiling),
}

/// An upper bound on the packet size in bytes.
type Ceiling = u16;

#[derive(Clone, Copy, Debug)]
struct Backoff {
    next: Instant,
    wait: Duration,
}

impl Peer {
    pub(super) fn new(now: Instant, record: PeerRecord, sockets: u8) -> Self {
        let mut peer = Self {
            record,
            candidates: Vec::new(),
            chosen: BTreeMap::new(),
            no_direct_since: Some(now),
            relays: RelaySelector::default(),
            trials: RelayTrials::default(),
            mtu: None,
            safe_packet: None,
            loss: LossMeter::default(),
            batches: BatchCheck::default(),
            confirming: BTreeMap::new(),
            route: None,
            last_working: None,
            wake: now,
            used: None,
            slowdown: Rotation::NONE,
        };
        peer.add_record(now, sockets);
        peer
    }

    pub(super) fn route(&self) -> Option<&Route> {
        self.route.as_ref()
    }

    /// Returns the packet size that is known to fit the route.
    pub(super) fn safe_packet(&self) -> Option<u16> {
        self.route.as_ref().and(self.safe_packet)
    }

    /// Returns the loss on the route, if it is up.
    pub(super) fn loss(&self) -> Option<PathLoss> {
        let is_up = self.route.as_ref().is_some_and(|route| route.up);
        if is_up { self.loss.loss() } else { None }
    }

    pub(super) fn relays(&self) -> &RelaySelector {
        &self.relays
    }

    /// Returns the deadline for the next call to [`step`](Self::step).
    pub(super) fn wake(&self) -> Instant {
        self.wake
    }

    /// Returns the peer's relay offer, if the peer relays and is directly reachable.
    pub(super) fn offer(&self) -> Option<Offer> {
        let route = self.route.as_ref()?;
        let offers = self.record.relay && route.up && route.relay.is_none();
        offers.then_some(Offer { packet: route.packet, rtt: route.rtt })
    }

    /// Applies a new peer record. Paths missing from the new record stay in use while they are
    /// live.
    pub(super) fn update(&mut self, now: Instant, record: PeerRecord, sockets: u8) {
        if record == self.record {
            return;
        }

        let before = std::mem::replace(&mut self.record, record);
        let paths = |record: PeerRecord| (record.address, record.public, record.queues);
        // If the addresses have changed, drop the old ones that are down, and keep the live ones as
        // observed addresses.
        if paths(before) != paths(record) {
            self.candidates
                .retain(|candidate| !candidate.source.is_advertised() || candidate.is_live());
            for candidate in &mut self.candidates {
                if candidate.source.is_advertised() {
                    candidate.source = Source::Observed;
                }
            }
            self.add_record(now, sockets);
        }

        if record.busy && !before.busy {
            self.limit_intervals(now, ACTIVE_PROBE_INTERVAL);
            // Probe the MTU now, because frames are cut to the minimum size until a probe proves a
            // larger one.
            if let Some((_, mtu)) = &mut self.mtu {
                mtu.limit_interval(now, Duration::ZERO);
            }
        }
    }

    /// Records a frame to or from the peer. Returns whether the peer was idle.
    pub(super) fn mark_used(&mut self, now: Instant) -> bool {
        self.used.replace(now).is_none_or(|before| now >= before + ACTIVE_WINDOW)
    }

    pub(super) fn reprobe(&mut self, now: Instant) {
        self.candidates.iter_mut().for_each(|candidate| candidate.reprobe(now));
    }

    /// Brings the next probes forward to at most `interval` from now.
    fn limit_intervals(&mut self, now: Instant, interval: Duration) {
        self.candidates.iter_mut().for_each(|candidate| candidate.limit_interval(now, interval));
        if let Some((_, mtu)) = &mut self.mtu {
            mtu.limit_interval(now, interval);
        }
    }

    /// Sets the unconfirmed session roots, each of which gets its own probes.
    pub(super) fn unconfirmed(&mut self, now: Instant, roots: &BTreeSet<RootId>) {
        self.confirming.retain(|root, _| roots.contains(root));
        let kept = self.confirming.len();
        for &root in roots {
            self.confirming.entry(root).or_insert(Backoff { next: now, wait: FIRST_PROBE_TIMEOUT });
        }
        // If a session root was added, retry the failed paths and relays, which may only have
        // lacked keys.
        if self.confirming.len() > kept {
            self.relays.clear_penalties();
            self.candidates
                .iter_mut()
                .filter(|candidate| !candidate.is_live())
                .for_each(|t| t.reprobe(now));
        }
    }

    /// Records that an authentic packet from the peer arrived over `via`.
    pub(super) fn mark_seen(&mut self, now: Instant, via: Via) {
        if let Via::Relay(relay) = via {
            self.relays.mark_seen(now, relay);
        }
        if let Some(candidate) = self.candidates.iter_mut().find(|candidate| candidate.via == via) {
            return candidate.mark_seen(now);
        }
        match via {
            Via::Udp(path) => self.observe(now, path),
            Via::Relay(_) => {}
        }
    }

    /// Applies a probe reply. Returns whether `id` matches a recent probe to this peer.
    pub(super) fn replied(&mut self, now: Instant, id: u32) -> bool {
        let cadence = self.cadence();
        let mut is_path_probe = false;
        for candidate in &mut self.candidates {
            // Only the peer's local address (`Source::Record`) is known to have no NAT in front of
            // it. Probe every other address often enough to keep a NAT mapping open.
            let min_interval = if candidate.source == Source::Record {
                self.slowdown.small
            } else {
                self.slowdown.small.min(IDLE_PROBE_INTERVAL)
            };
            if candidate.reply(now, id, cadence.max(min_interval)) {
                is_path_probe = true;
                if let Via::Relay(relay) = candidate.via {
                    self.relays.works(relay);
                }
            }
        }
        self.loss.replied(id);

        // MTU probes take the path in use, so a reply also shows that this path works.
        let is_mtu_probe = self.mtu.as_mut().is_some_and(|(_, mtu)| mtu.reply(now, id));
        let in_use = self.route.as_ref().and_then(Route::via);
        if is_mtu_probe
            && let Some(candidate) =
                self.candidates.iter_mut().find(|candidate| Some(candidate.via) == in_use)
        {
            candidate.clear_losses();
        }
        is_path_probe || is_mtu_probe || self.trials.reply(now, id) || self.batches.reply(id)
    }

    pub(super) fn unreachable(&mut self, now: Instant, via: Via) {
        for candidate in self.candidates.iter_mut().filter(|candidate| candidate.via == via) {
            candidate.unreachable(now);
        }
    }

    pub(super) fn too_big(&mut self, now: Instant, size: u16) {
        if let Some((_, mtu)) = &mut self.mtu {
            mtu.too_big(now, size);
        }
    }

    /// Records that `relay` reported the peer as unreachable.
    pub(super) fn refused(&mut self, now: Instant, relay: NodeId) {
        // Penalise the relay only once, although it sends a refusal for every packet in flight.
        if !self.relays.is_penalised(now, relay) {
            self.relays.penalise(now, relay);
        }
        self.candidates.retain(|candidate| candidate.via != Via::Relay(relay));
    }

    /// Sends due probes and selects the route. Returns whether the route changed, ignoring its
    /// round-trip time.
    pub(super) fn step(&mut self, context: &Context<'_>, out: &mut ProbeRequests<'_>) -> bool {
        let is_active = self.used.is_some_and(|at| context.now < at + ACTIVE_WINDOW);
        let slowdown = if is_active { Rotation::NONE } else { context.rotation };
        let was_slowed = self.slowdown != Rotation::NONE;
        if was_slowed && slowdown == Rotation::NONE {
            // Probe at once, because an idle peer's paths were last checked long ago.
            self.limit_intervals(context.now, Duration::ZERO);
        }
        self.slowdown = slowdown;

        self.prune_observed(context.now);
        self.probe(context.now, out);
        self.try_relay(context, out);
        self.try_faster_relay(context, out);

        let route = self.choose(context).map(|route| self.discover_mtu(context, route, out));
        self.confirm(context.now, route.as_ref(), out);

        let before = std::mem::replace(&mut self.route, route);
        if let Some(route) = self.route.as_ref().filter(|route| route.up) {
            self.last_working = Some((route.clone(), context.now));
        } else {
            self.loss.path_failed();
        }

        self.wake = self.next_wake(context.now);
        if is_active && let Some(next_round) = self.check_batches(context.now, out) {
            self.wake = self.wake.min(next_round);
        }

        let without_rtt = |route: Option<Route>| route.map(|route| Route { rtt: None, ..route });
        without_rtt(before) != without_rtt(self.route.clone())
    }

    /// Adds a candidate path from each local socket to each address in the peer's record. The
    /// sockets are spread over the peer's queues.
    fn add_record(&mut self, now: Instant, sockets: u8) {
        let PeerRecord { address, public, queues, .. } = self.record;
        let public = public.into_iter().flatten().map(|ip| (ip, Source::Public));
        for (ip, source) in [(address.ip(), Source::Record)].into_iter().chain(public) {
            for socket in 0..sockets {
                let port = address.port().wrapping_add(u16::from(socket % queues.max(1)));
                let via = Via::Udp(UdpPath { socket, remote: SocketAddr::new(ip, port) });
                match self.candidates.iter_mut().find(|candidate| candidate.via == via) {
                    Some(candidate) => candidate.source = source,
                    None => self.candidates.push(PathCandidate::new(now, via, source)),
                }
            }
        }
    }

    /// Adds the source address of a peer's packet as a candidate path. Does nothing if the
    /// receiving socket already has a live path to an address in the peer's record, because the
    /// packet then merely came from another of the peer's sockets.
    fn observe(&mut self, now: Instant, path: UdpPath) {
        let same_socket = |candidate: &PathCandidate| match candidate.via {
            Via::Udp(known) => known.socket == path.socket,
            Via::Relay(_) => false,
        };
        let mut on_socket: Vec<_> =
            self.candidates.iter_mut().filter(|candidate| same_socket(candidate)).collect();
        if on_socket.iter().any(|candidate| candidate.source.is_advertised() && candidate.is_live())
        {
            return;
        }

        // The peer's address may have changed, so revalidate the socket's live paths.
        on_socket
            .iter_mut()
            .filter(|candidate| candidate.is_live())
            .for_each(|candidate| candidate.reprobe(now));

        // If the socket has `MAX_OBSERVED` observed addresses, evict the address that has been down
        // the longest. If all are live, ignore the new address.
        let observed = on_socket.iter().filter(|candidate| candidate.source == Source::Observed);
        if observed.clone().count() >= MAX_OBSERVED {
            let silent = observed.filter(|candidate| !candidate.is_live());
            let Some(oldest) =
                silent.min_by_key(|candidate| candidate.since()).map(|candidate| candidate.via)
            else {
                return;
            };
            self.candidates.retain(|candidate| candidate.via != oldest);
        }

        let mut candidate = PathCandidate::new(now, Via::Udp(path), Source::Observed);
        candidate.mark_seen(now);
        self.candidates.push(candidate);
    }

    fn cadence(&self) -> Duration {
        if self.record.busy { ACTIVE_PROBE_INTERVAL } else { IDLE_PROBE_INTERVAL }
    }

    fn is_direct(candidate: &PathCandidate) -> bool {
        matches!(candidate.via, Via::Udp(_))
    }

    fn has_direct(&self) -> bool {
        self.candidates.iter().any(|candidate| Self::is_direct(candidate) && candidate.is_live())
    }

    /// Sends a probe on each candidate path that is due for one.
    fn probe(&mut self, now: Instant, out: &mut ProbeRequests<'_>) {
        let max_interval = if self.has_direct() {
            BACKUP_PROBE_INTERVAL
        } else {
            self.cadence().max(MAX_PROBE_BACKOFF)
        };
        let in_use = self.route.as_ref().and_then(Route::via);
        for candidate in &mut self.candidates {
            if candidate.is_due(now) {
                let id = out.probe(candidate.via, SMALL, None);
                candidate.sent(now, id, max_interval);
                if candidate.is_live() && in_use == Some(candidate.via) {
                    self.loss.sent(id);
                }
            }
        }
    }

    /// Discards observed addresses that do not reply to probes.
    fn prune_observed(&mut self, now: Instant) {
        self.candidates.retain(|candidate| {
            let within_timeout = match candidate.answered() {
                None => candidate.tries() < OBSERVED_TRIES || now < candidate.next(),
                Some(_) => now.saturating_duration_since(candidate.since()) < STALE_ROUTE_LIFETIME,
            };
            candidate.source != Source::Observed || candidate.is_live() || within_timeout
        });
    }

    /// Tries one relay at a time while no direct path is live.
    fn try_relay(&mut self, context: &Context<'_>, out: &mut ProbeRequests<'_>) {
        let now = context.now;
        self.no_direct_since =
            if self.has_direct() { None } else { self.no_direct_since.or(Some(now)) };
        let needs_relay = self.no_direct_since.is_some_and(|since| now - since >= RELAY_AFTER);

        // Drop the current relay if it is no longer needed or offered, or if it has timed out.
        let relays = &mut self.relays;
        self.candidates.retain(|candidate| {
            let Via::Relay(relay) = candidate.via else { return true };
            if !needs_relay || !context.offers.contains_key(&relay) {
                return false;
            }
            let timeout = if relays.has_failed(relay) { SLOW_RELAY_TIMEOUT } else { RELAY_TIMEOUT };
            let failed = !candidate.is_live() && now - candidate.since() >= timeout;
            if failed {
                relays.penalise(now, relay);
            }
            !failed
        });

        if !needs_relay || self.candidates.iter().any(|candidate| !Self::is_direct(candidate)) {
            return;
        }
        if let Some(relay) = self.relays.best(now, context.offers) {
            let mut candidate = PathCandidate::new(now, Via::Relay(relay), Source::Relay);
            let id = out.probe(candidate.via, SMALL, None);
            candidate.sent(now, id, self.cadence());
            self.candidates.push(candidate);
        }
    }

    /// Probes other relays to find a faster one than the working relay. Skips idle peers, to save
    /// probes.
    fn try_faster_relay(&mut self, context: &Context<'_>, out: &mut ProbeRequests<'_>) {
        if !self.record.busy || self.slowdown != Rotation::NONE {
            return;
        }
        let relay = self.candidates.iter_mut().find(|candidate| !Self::is_direct(candidate));
        if let Some(relay) = relay.filter(|relay| relay.is_live()) {
            self.trials.step(context.now, relay, context.offers, |via| out.probe(via, SMALL, None));
        }
    }

    /// Selects the best available route. The caller fills in its packet size.
    fn choose(&mut self, context: &Context<'_>) -> Option<Route> {
        let chosen: BTreeMap<u8, Via> = (0..context.config.sockets)
            .filter_map(|socket| Some((socket, self.choose_path(socket)?.via)))
            .collect_tree();
        self.chosen = chosen;

        let direct = self.candidates.iter().filter(|candidate| match candidate.via {
            Via::Udp(path) => self.chosen.get(&path.socket) == Some(&candidate.via),
            Via::Relay(_) => false,
        });
        if let Some(route) = Self::assemble(direct) {
            return Some(route);
        }

        let relayed = self
            .candidates
            .iter()
            .filter(|candidate| !Self::is_direct(candidate) && candidate.is_live());
        if let Some(route) = Self::assemble(relayed) {
            return Some(route);
        }

        // No path is validated. Try the addresses from which the peer's packets have just arrived.
        let is_recent =
            |at: Instant| context.now.saturating_duration_since(at) < UNVALIDATED_LIFETIME;
        let unvalidated = self.candidates.iter().filter(|candidate| {
            Self::is_direct(candidate) && candidate.last_seen().is_some_and(is_recent)
        });
        match Self::assemble(unvalidated) {
            Some(route) => Some(Route { up: false, ..route }),
            None => self.stale_route(context),
        }
    }

    /// Selects a live path for `socket`. Prefers the peer's local address, then a public one, then
    /// a path without recent loss, then the path already in use.
    fn choose_path(&self, socket: u8) -> Option<&PathCandidate> {
        let live = self.candidates.iter().filter(|candidate| match candidate.via {
            Via::Udp(path) => path.socket == socket && candidate.is_live(),
            Via::Relay(_) => false,
        });
        live.max_by_key(|candidate| {
            let in_use = self.chosen.get(&socket) == Some(&candidate.via);
            (
                candidate.source == Source::Record,
                candidate.source == Source::Public,
                candidate.lost() == 0,
                in_use,
                candidate.answered(),
            )
        })
    }

    /// Builds a working route from either direct paths or one relay. Returns `None` if there are no
    /// candidates.
    fn assemble<'a>(candidates: impl Iterator<Item = &'a PathCandidate>) -> Option<Route> {
        let mut candidates: Vec<_> = candidates.collect();
        candidates.sort_by_key(|candidate| candidate.via);
        let first = candidates.first()?;

        let path = |candidate: &&PathCandidate| match candidate.via {
            Via::Udp(path) => Some(path),
            Via::Relay(_) => None,
        };
        let relay = match first.via {
            Via::Udp(_) => None,
            Via::Relay(relay) => Some(relay),
        };

        let by_record = candidates.iter().all(|candidate| candidate.source.is_advertised());
        let kind = match relay {
            Some(_) => Kind::Relay,
            None if by_record => Kind::Direct,
            None => Kind::Observed,
        };
        let paths = candidates.iter().filter_map(path).collect();
        Some(Route { paths, relay, kind, up: true, packet: 0, rtt: first.rtt() })
    }

    /// Returns the last working route for a limited time, so that traffic resumes immediately after
    /// a peer restart or a link flap.
    fn stale_route(&self, context: &Context<'_>) -> Option<Route> {
        let (route, worked_at) = self.last_working.as_ref()?;
        let is_relay_gone = route.relay.is_some_and(|relay| !context.offers.contains_key(&relay));
        let is_expired = context.now.saturating_duration_since(*worked_at) >= STALE_ROUTE_LIFETIME;
        if is_relay_gone || is_expired {
            return None;
        }
        Some(Route { up: false, ..route.clone() })
    }

    /// Returns the initial MTU discovery state for `route`, and the scope in which it stays valid.
    fn initial_mtu(context: &Context<'_>, route: &Route) -> (MtuScope, Mtu) {
        let now = context.now;
        let overhead = datagram_overhead(context.config.underlay);
        let ceiling = context.config.underlay_mtu.saturating_sub(overhead);
        let floor = MIN_MTU.saturating_sub(overhead);

        match route.relay {
            None => (MtuScope::Direct, Mtu::new(now, floor, ceiling, overhead)),
            Some(relay) => {
                let packet = context.offers.get(&relay).map_or(floor, |offer| offer.packet);
                let floor = floor.saturating_sub(RELAY_OVERHEAD);
                let ceiling = packet.saturating_sub(RELAY_OVERHEAD);
                let mtu = Mtu::new(now, floor, ceiling, overhead + RELAY_OVERHEAD);
                (MtuScope::Relay(relay, ceiling), mtu)
            }
        }
    }

    /// Drives path MTU discovery for `route`, and returns the route with its packet size set.
    fn discover_mtu(
        &mut self,
        context: &Context<'_>,
        route: Route,
        out: &mut ProbeRequests<'_>,
    ) -> Route {
        let now = context.now;

        // Discard the measurement if it was made for another scope, for example for a direct path
        // when the route now uses a relay.
        let (scope, initial) = Self::initial_mtu(context, &route);
        self.mtu.take_if(|(measured_scope, _)| *measured_scope != scope);
        let (_, mtu) = self.mtu.get_or_insert((scope, initial));

        // Earlier replies prove nothing about a route that is down or takes a different path.
        let previous_via = self.route.as_ref().and_then(Route::via);
        if !route.up || previous_via != route.via() {
            mtu.path_changed(now);
        }

        let cadence = if self.record.busy { ACTIVE_PROBE_INTERVAL } else { IDLE_MTU_INTERVAL };
        let cadence = cadence.max(self.slowdown.full_size);
        if cadence > ACTIVE_PROBE_INTERVAL {
            // The MTU may shrink unnoticed between such rare probes. Treat it as unproved, so that
            // the first frames after an idle period are cut to the minimum size and still arrive.
            mtu.doubt();
        }

        // Probe only a working route, over its first path or its relay.
        if route.up
            && let Some(via) = route.via()
            && let Some(candidate) =
                self.candidates.iter_mut().find(|candidate| candidate.via == via)
        {
            send_mtu_probes(now, cadence, mtu, candidate, &mut self.loss, out);
        }
        self.safe_packet = Some(mtu.safe_packet());
        Route { packet: mtu.packet(), ..route }
    }

    /// Sends the next round of batch probes if it is due, and returns the time of the following one.
    /// Returns `None` unless the route is direct and working.
    fn check_batches(&mut self, now: Instant, out: &mut ProbeRequests<'_>) -> Option<Instant> {
        let route = self.route.as_ref().filter(|route| route.up)?;
        let Via::Udp(path) = route.via()? else { return None };
        let size = self.safe_packet?;

        if self.batches.deadline().is_none_or(|deadline| deadline <= now) {
            self.batches.start_round(now, out.probe_batch(path, size));
        }
        if self.batches.take_failure() {
            out.actions.push(Action::StopBatching { peer: out.peer });
        }
        self.batches.deadline()
    }

    /// Sends probes under each unconfirmed session root. A probe confirms the root at the peer, and
    /// the reply confirms it at this node.
    ///
    /// Without a working route, the probes take every candidate path. The ordinary probes cannot
    /// find one, because they use the last confirmed root, which a restarted peer has lost. Nor can
    /// that peer's own probes, if a NAT in front of this node drops them.
    fn confirm(&mut self, now: Instant, route: Option<&Route>, out: &mut ProbeRequests<'_>) {
        let working = route.filter(|route| route.up).and_then(Route::via);
        for (&root, backoff) in &mut self.confirming {
            if now < backoff.next {
                continue;
            }

            for candidate in &mut self.candidates {
                if working.is_none_or(|via| via == candidate.via) {
                    let id = out.probe(candidate.via, SMALL, Some(root));
                    candidate.track_probe(now, id);
                }
            }
            backoff.next = now + backoff.wait;
            backoff.wait = (backoff.wait * 2).min(MAX_PROBE_BACKOFF);
        }
    }

    /// Returns the earliest time at which a probe is due or times out.
    fn next_wake(&self, now: Instant) -> Instant {
        let up = self.route.as_ref().is_some_and(|route| route.up);
        let candidates = self.candidates.iter().map(PathCandidate::next);
        let roots = self.confirming.values().map(|backoff| backoff.next);
        let route_deadline = if up {
            self.mtu.as_ref().map(|(_, mtu)| mtu.deadline())
        } else {
            // Poll instead of computing when each relay, penalty and timeout expires.
            Some(now + RELAY_AFTER / 4)
        };
        let first = candidates.chain(roots).chain(route_deadline).min();

        // Always wait at least 1 ms, because the current step has done all work that was due.
        first.unwrap_or(now + IDLE_PROBE_INTERVAL).max(now + Duration::from_millis(1))
    }
}

/// Ends a round of MTU probes that has timed out, and sends the next round over `path` if it is
/// due.
fn send_mtu_probes(
    now: Instant,
    cadence: Duration,
    mtu: &mut Mtu,
    path: &mut PathCandidate,
    loss: &mut LossMeter,
    out: &mut ProbeRequests<'_>,
) {
    mtu.expire(now, path.answered());
    let Some(size) = mtu.due(now, cadence) else { return };

    // Pair the large probe with a small probe, to distinguish an MTU limit from a dead path.
    let small = out.probe(path.via, SMALL, None);
    path.track_probe(now, small);
    loss.sent(small);
    mtu.send_round(now, size, path.rtt(), |size| out.probe(path.via, size, None));
}
