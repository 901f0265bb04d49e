use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::SocketAddr,
    sync::Arc,
    time::Instant,
};

use bytes::Bytes;
use socket2::SockAddr;
use tokio::sync::mpsc;
use weft_model::NodeId;

use super::{keyring::Keyring, observed::Observed, path_log::PathLog, report};
use crate::{
    DropReason, Members, Offload, TunnelStatus,
    counters::WorkerTraffic,
    inbox::Event,
    key::{Content, HEADER, Header, Meta, QueueId, RootId, TAG},
    mmsg::{self, Run, SendBatch},
    path::{
        Action, BatchProbes, Config, PathTable, Payload, PeerRecord, Probe, Relayed, Reply, Route,
        UdpPath, Via, unrelayable,
    },
    routes::Session,
    shared::Shared,
};

/// The state of the control thread, which feeds events to the path table and executes the resulting
/// actions.
pub(super) struct ControlLoop {
    shared: Arc<Shared>,
    datagrams: mpsc::Sender<(NodeId, Bytes)>,
    members: Arc<Members>,
    keys: Keyring,
    path_table: PathTable,
    /// The peer records last passed to the path table.
    records: BTreeMap<NodeId, PeerRecord>,
    /// The session roots that the path table probes because no packet has been received under them
    /// yet.
    unconfirmed: BTreeMap<NodeId, BTreeSet<RootId>>,
    /// The peer for each local socket and remote address, used to attribute socket errors.
    destinations: BTreeMap<(usize, SocketAddr), NodeId>,
    observed: Observed,
    path_log: PathLog,
    /// Whether a session root may have been added or confirmed.
    roots_changed: bool,
    /// Whether the routes or the status may have changed.
    routes_changed: bool,
    /// Whether the member list has changed.
    members_changed: bool,
}

impl ControlLoop {
    pub(super) fn new(shared: Arc<Shared>, datagrams: mpsc::Sender<(NodeId, Bytes)>) -> Self {
        let config = &shared.config;
        let path_table = PathTable::new(Config {
            own: config.own,
            underlay: config.bind,
            underlay_mtu: config.underlay_mtu,
            sockets: config.queues,
            relay: config.relay,
        });
        Self {
            keys: Keyring::new(config.suites.clone(), config.limits),
            shared,
            datagrams,
            members: Arc::default(),
            path_table,
            records: BTreeMap::new(),
            unconfirmed: BTreeMap::new(),
            destinations: BTreeMap::new(),
            observed: Observed::default(),
            path_log: PathLog::default(),
            roots_changed: true,
            routes_changed: true,
            members_changed: false,
        }
    }

    /// Returns the time at which [`run_due`](Self::run_due) must next be called.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.path_table.deadline()
    }

    /// Replaces the members and their keys.
    pub(super) fn set_members(&mut self, now: Instant, members: Arc<Members>) {
        self.keys.update(&members);
        self.path_log.retain(|peer| members.peers.contains_key(peer));
        self.members = members;
        self.shared.sessions.store(Arc::clone(self.keys.sessions()));
        self.update_records(now);
        self.roots_changed = true;
        self.routes_changed = true;
        self.members_changed = true;
    }

    /// Applies an event from a worker thread.
    pub(super) fn on_event(&mut self, now: Instant, event: Event) {
        match event {
            Event::Received { socket, from, packet } => {
                let path = UdpPath { socket: socket as u8, remote: from };
                self.receive(now, Via::Udp(path), packet);
            }
            Event::PeerSeen { peer, socket, from } => {
                let path = UdpPath { socket: socket as u8, remote: from };
                self.path_table.heard(now, peer, Via::Udp(path));
                // Mark the path as used, so that this node probes the peer more often. Those probes
                // show the peer that the path still works, even if some of its own probes are lost.
                self.path_table.used(now, peer);
            }
            Event::PeerUsed { peer } => self.path_table.used(now, peer),
            Event::ProbeAll => {
                self.records.keys().for_each(|peer| self.path_table.reprobe(now, *peer));
                self.routes_changed = true;
            }
            Event::Relay { to, packet } => match self.path_table.route(to).and_then(|r| r.relay) {
                Some(relay) => self.send_relayed(now, relay, to, Payload::Packet, &packet),
                None => self.sealed_counters().dropped(DropReason::NoPath, 1),
            },
            Event::MtuExceeded { socket, to, len } => {
                if let Some(&peer) = self.destinations.get(&(socket, to)) {
                    self.path_table.too_big(now, peer, len as u16);
                }
            }
        }
    }

    /// Sends a datagram of the agent's QUIC endpoint through a relay.
    pub(super) fn relay_datagram(&mut self, now: Instant, to: NodeId, datagram: &[u8]) {
        match self.path_table.relays(now, to).first() {
            Some(&relay) => self.send_relayed(now, relay, to, Payload::Datagram, datagram),
            None => self.sealed_counters().dropped(DropReason::NoPath, 1),
        }
    }

    /// Polls the state that changes without an event: networks, session expiry and counters.
    pub(super) fn refresh(&mut self, now: Instant) {
        self.update_records(now);
        self.roots_changed = true;
        self.routes_changed = true;
    }

    /// Executes the path table's actions and publishes routes and status if they changed.
    pub(super) fn run_due(&mut self, now: Instant) {
        if std::mem::take(&mut self.roots_changed) {
            self.update_unconfirmed(now);
        }
        self.path_table.tick(now);
        // Run several rounds, because an action can queue further actions, for example after a
        // socket error.
        for _ in 0..MAX_ACTION_ROUNDS {
            let actions = self.path_table.actions();
            if actions.is_empty() {
                break;
            }
            for action in actions {
                self.execute(now, action);
            }
        }
        self.routes_changed |= self.path_table.take_resized();
        if std::mem::take(&mut self.routes_changed) {
            self.publish(now);
        }
    }

    /// Sends the probes that the path table requests, or applies what it has found.
    fn execute(&mut self, now: Instant, action: Action) {
        match action {
            // Do not probe this node's own address, which a peer at another site may have too.
            Action::Probe { via: Via::Udp(path), .. }
                if self.shared.sockets.iter().any(|own| own.local() == path.remote) => {}
            Action::Probe { peer, via, id, size, root } => {
                let epochs = self.epochs(now, peer, root);
                let packet = Probe { id, size, epochs }.packet();
                self.send(now, peer, via, root, packet);
            }
            Action::ProbeBatch { peer, path, probes, size } => {
                if self.shared.offloads.is_on(Offload::UdpSegment) {
                    self.probe_batch(now, peer, path, probes, size);
                }
            }
            Action::StopBatching { peer } => {
                let address = self.members.peers.get(&peer).map(|peer| peer.address);
                let peer = address.map_or_else(|| peer.to_string(), |address| address.to_string());
                let why = format!("UDP GSO sends to {peer} are lost, while single packets arrive");
                self.shared.stop_batching(why);
            }
            Action::Route { peer, route } => {
                let is_up = route.as_ref().is_some_and(|route| route.up);
                let is_established = self.path_log.changed(now, peer, is_up);
                match route {
                    _ if !is_established => tracing::debug!(%peer, ?route, "new path changed"),
                    Some(route) => tracing::info!(%peer, %route, "path to peer changed"),
                    None => tracing::info!(%peer, "no working path to peer"),
                }
                self.routes_changed = true;
            }
        }
    }

    /// Sends two probes as a worker sends a run of frames, and then one on its own.
    fn probe_batch(
        &mut self,
        now: Instant,
        peer: NodeId,
        path: UdpPath,
        probes: BatchProbes,
        size: u16,
    ) {
        let epochs = self.epochs(now, peer, None);
        let packet_of = |id| Probe { id, size, epochs: epochs.clone() }.packet();

        let mut batch = Vec::new();
        for id in probes.batch {
            let mut packet = packet_of(id);
            if let Err(reason) = self.keys.seal(now, peer, None, &mut packet) {
                return self.sealed_counters().dropped(reason, 1);
            }
            batch.extend(packet);
        }

        let packets = probes.batch.len();
        let run = Run { bytes: 0..batch.len(), size: batch.len() / packets };
        let socket = &self.shared.sockets[usize::from(path.socket)];
        let to = SockAddr::from(path.remote);
        // A batch that the kernel refuses is not lost silently, and the workers handle that case.
        if SendBatch::new().send(socket, &batch, [(&run, &to)].into_iter()).is_ok() {
            self.sealed_counters().carried(packets as u64, batch.len() as u64);
            self.send(now, peer, Via::Udp(path), None, packet_of(probes.single));
        }
    }

    /// Returns the key epochs of this node's data queues, which the peer passes to
    /// [`Opener::catch_up`](crate::key::Opener::catch_up).
    fn epochs(&self, now: Instant, peer: NodeId, root_id: Option<RootId>) -> Vec<u16> {
        let mut roots = self.keys.sessions().by_tag.values().flatten().map(|session| &session.root);
        let requested = root_id.and_then(|id| roots.find(|root| root.id() == id));
        let Some(root) = requested.or_else(|| self.keys.sending_root(now, peer).ok()) else {
            return Vec::new();
        };

        let queues = QueueId::all().take(self.shared.sockets.len());
        queues.map(|queue| root.sending_epoch(queue)).collect()
    }

    /// Decrypts and dispatches a control packet that arrived over `via`.
    fn receive(&mut self, now: Instant, via: Via, mut packet: Vec<u8>) {
        let session = match self.keys.open(now, &mut packet) {
            Ok(session) => session,
            Err(reason) => return self.opened_counters().dropped(reason, 1),
        };
        let opened = &packet[HEADER..packet.len() - TAG];
        let Ok((meta, body)) = Meta::decode(opened) else {
            return self.opened_counters().dropped(DropReason::Malformed, 1);
        };
        self.opened_counters().carried(1, body.len() as u64);

        // A session root is the secret from which the keys of a session are derived. The first
        // authentic packet under a root confirms it, so `unconfirmed` must then be updated.
        let peer = session.peer;
        let unconfirmed = self.unconfirmed.get(&peer);
        self.roots_changed |= unconfirmed.is_some_and(|roots| roots.contains(&session.root.id()));

        // Each arm handles one kind of message, and yields whether the message was well formed.
        let valid = match meta.content {
            Content::Probe => self.reply_to_probe(now, &session, via, body, packet.len()),
            Content::ProbeReply => self.take_reply(now, peer, via, body),
            Content::Relayed => self.take_relayed(now, peer, via, &meta, body),
            Content::RelayThis => match Relayed::decode(&meta, body).map(|relayed| relayed.node) {
                Ok(to) => {
                    self.relay(now, peer, via, to, packet);
                    true
                }
                Err(_) => false,
            },
            Content::CannotRelay => match body.first_chunk() {
                Some(node) => {
                    self.path_table.cannot_relay(now, NodeId::from(*node), peer);
                    true
                }
                None => false,
            },
            Content::Frame | Content::Segment | Content::Piece => false,
        };
        if !valid {
            self.opened_counters().dropped(DropReason::Malformed, 1);
        }
    }

    /// Passes a probe reply to the path table. Returns `false` if the body is not a valid reply.
    fn take_reply(&mut self, now: Instant, peer: NodeId, via: Via, body: &[u8]) -> bool {
        let Ok(reply) = Reply::decode(body) else { return false };
        self.path_table.heard(now, peer, via);
        if self.path_table.replied(now, peer, reply.id) {
            self.note_observed(peer, via, &reply);
        }
        true
    }

    /// Records the source address that `peer` reports for this node's packets, from which this node
    /// learns its public address. Only a reply on socket 0, over the path in use, counts.
    fn note_observed(&mut self, peer: NodeId, via: Via, reply: &Reply) {
        let is_used = self.path_table.route(peer).is_some_and(|route| route.via() == Some(via));
        if is_used && let Via::Udp(UdpPath { socket: 0, .. }) = via {
            self.observed.note(peer, self.shared.sockets[0].local(), reply.observed);
        }
    }

    /// Replies to a probe over the same path and under the same session root. Returns `false` if
    /// the body is not a valid probe.
    fn reply_to_probe(
        &mut self,
        now: Instant,
        session: &Session,
        via: Via,
        body: &[u8],
        len: usize,
    ) -> bool {
        let Ok(probe) = Probe::decode(body) else { return false };
        session.note_epochs(&probe.epochs);
        self.path_table.heard(now, session.peer, via);
        let observed = match via {
            Via::Udp(path) => Some(path.remote),
            Via::Relay(_) => None,
        };
        let reply = Reply { id: probe.id, size: len as u16, observed };
        self.send(now, session.peer, via, Some(session.root.id()), reply.packet());
        true
    }

    /// Delivers the payload of a relayed packet. Returns `false` if the packet is malformed.
    fn take_relayed(
        &mut self,
        now: Instant,
        relay: NodeId,
        via: Via,
        meta: &Meta,
        body: &[u8],
    ) -> bool {
        let Ok(Relayed { node, kind, payload }) = Relayed::decode(meta, body) else {
            return false;
        };
        // Reject nested relaying, because a packet may pass through only one relay.
        if matches!(via, Via::Relay(_)) {
            return false;
        }

        match kind {
            Payload::Datagram => {
                let datagram = Bytes::copy_from_slice(payload);
                if self.datagrams.try_send((node, datagram)).is_err() {
                    self.opened_counters().dropped(DropReason::Queue, 1);
                }
                true
            }
            Payload::Packet => match Header::decode(payload).map(|header| header.queue) {
                Ok(QueueId::CONTROL) => {
                    self.receive(now, Via::Relay(relay), payload.to_vec());
                    true
                }
                // Pass a data packet to the worker that decrypts its queue.
                Ok(queue) => {
                    self.path_table.used(now, node);
                    let owner = usize::from(queue.number()) % self.shared.sockets.len();
                    if !self.shared.steer(owner, payload.to_vec()) {
                        self.opened_counters().dropped(DropReason::Queue, 1);
                    }
                    true
                }
                Err(_) => false,
            },
        }
    }

    /// Forwards a packet from `from` to `to`, as a relay.
    fn relay(&mut self, now: Instant, from: NodeId, via: Via, to: NodeId, mut packet: Vec<u8>) {
        let path = self.path_table.admit(from, via, to, packet.len()).map(|route| route.via());
        match path {
            Ok(Some(onward)) => {
                if Relayed::forward(from, &mut packet).is_ok() {
                    self.send(now, to, onward, None, packet);
                }
            }
            Ok(None) => self.opened_counters().dropped(DropReason::NoPath, 1),
            Err(why) => {
                self.opened_counters().dropped(DropReason::NoPath, 1);
                if why.is_answered() {
                    self.send(now, from, via, None, unrelayable(to));
                }
            }
        }
    }

    /// Sends a payload to `to` through `relay`.
    fn send_relayed(
        &mut self,
        now: Instant,
        relay: NodeId,
        to: NodeId,
        kind: Payload,
        payload: &[u8],
    ) {
        let packet = Relayed { node: to, kind, payload }.packet();
        match self.path_table.route(relay).and_then(|route| route.via()) {
            Some(via @ Via::Udp(_)) => self.send(now, relay, via, None, packet),
            Some(Via::Relay(_)) | None => self.sealed_counters().dropped(DropReason::NoPath, 1),
        }
    }

    /// Seals a control packet for `peer` and sends it by `via`.
    fn send(
        &mut self,
        now: Instant,
        peer: NodeId,
        via: Via,
        root: Option<RootId>,
        mut packet: Vec<u8>,
    ) {
        if let Err(reason) = self.keys.seal(now, peer, root, &mut packet) {
            return self.sealed_counters().dropped(reason, 1);
        }

        match via {
            Via::Relay(relay) => self.send_relayed(now, relay, peer, Payload::Packet, &packet),
            Via::Udp(path) => match self.send_datagram(path, &packet) {
                Ok(()) => self.sealed_counters().carried(1, packet.len() as u64),
                Err(error) => {
                    let reason = match error.raw_os_error() {
                        Some(libc::EMSGSIZE) => {
                            self.path_table.too_big(now, peer, packet.len() as u16);
                            DropReason::TooBig
                        }
                        Some(libc::EAGAIN | libc::ENOBUFS) => DropReason::Queue,
                        _ => {
                            self.path_table.unreachable(now, peer, via);
                            DropReason::NoPath
                        }
                    };
                    self.sealed_counters().dropped(reason, 1);
                }
            },
        }
    }

    fn send_datagram(&self, path: UdpPath, packet: &[u8]) -> io::Result<()> {
        let socket = self.shared.sockets.get(usize::from(path.socket));
        let socket = socket.ok_or_else(|| io::Error::from_raw_os_error(libc::EBADF))?;
        mmsg::send_one(socket, packet, &SockAddr::from(path.remote))
    }

    /// Passes the members that support encrypted networks to the path table.
    fn update_records(&mut self, now: Instant) {
        let networks = self.shared.networks.snapshot().load();
        // A peer is busy if an encrypted network of this node forwards or floods frames to it.
        let mut busy = BTreeSet::new();
        for carried in &networks.all {
            busy.extend(carried.forwarding.remotes.values().map(|endpoint| endpoint.node));
            busy.extend(&carried.forwarding.flood);
        }

        let mut records = BTreeMap::new();
        for (&id, peer) in &self.members.peers {
            if let Some(offer) = &peer.offer {
                let record = PeerRecord {
                    address: SocketAddr::new(peer.address, offer.port),
                    public: std::array::from_fn(|at| peer.public.get(at).copied()),
                    queues: offer.lanes.max(1),
                    relay: offer.relay,
                    busy: busy.contains(&id),
                };
                records.insert(id, record);
            }
        }

        if records != self.records {
            self.path_table.set_peers(now, &records);
            self.records = records;
        }
    }

    /// Passes any changes in the unconfirmed session roots to the path table, which probes them.
    fn update_unconfirmed(&mut self, now: Instant) {
        for &peer in self.members.peers.keys() {
            let roots = self.keys.unconfirmed(now, peer);
            if self.unconfirmed.get(&peer).is_some_and(|known| *known == roots) {
                continue;
            }
            self.path_table.unconfirmed(now, peer, &roots);
            self.unconfirmed.insert(peer, roots);
            self.routes_changed = true;
        }
        self.unconfirmed.retain(|peer, _| self.members.peers.contains_key(peer));
    }

    /// Publishes the routes to the workers, and the status to the agent.
    fn publish(&mut self, now: Instant) {
        let routes = report::routes(now, &self.members, &self.keys, &self.path_table);
        // Index the peers by socket and address, because a worker's MTU error names only those.
        self.destinations.clear();
        for &peer in self.members.peers.keys() {
            let Some(route) = self.path_table.route(peer) else { continue };
            for path in &route.paths {
                self.destinations.insert((usize::from(path.socket), path.remote), peer);
            }
        }

        self.shared.routes.store(Arc::new(routes));
        if std::mem::take(&mut self.members_changed) {
            // Wake idle workers so that they drop revoked keys.
            self.shared.stop.wake_all();
        }

        // Keep a peer's report of this node's public address only while its path is direct.
        let is_direct = |route: &Route| route.up && route.relay.is_none();
        self.observed.retain(|peer| self.path_table.route(peer).is_some_and(is_direct));

        let shared = &self.shared;
        shared.loss.store(Arc::new(self.path_table.loss()));
        let status = TunnelStatus {
            sockets: shared.sockets.iter().map(|socket| socket.local()).collect(),
            observed: self.observed.address(),
            peers: report::status(now, &self.members, &self.keys, &self.path_table),
            offloads: shared.offloads.status(|offload| shared.used(offload).read()),
            networks: shared.networks.status(),
            warnings: shared.warnings(),
        };
        shared.status.send_if_modified(|shown| {
            let changed = **shown != status;
            if changed {
                *shown = Arc::new(status);
            }
            changed
        });
    }

    /// Returns the control thread's receive counters.
    fn opened_counters(&self) -> &WorkerTraffic {
        &self.shared.traffic.opening[self.shared.sockets.len()]
    }

    /// Returns the control thread's send counters.
    fn sealed_counters(&self) -> &WorkerTraffic {
        &self.shared.traffic.sealing[self.shared.sockets.len()]
    }
}

/// The maximum number of rounds of follow-up actions before the next event is read.
const MAX_ACTION_ROUNDS: usize = 8;
