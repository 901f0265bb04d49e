//! Mutually authenticated QUIC transport between agents.
//!
//! The transport carries gossip messages, certificate requests and remote reads. Its TLS sessions
//! also provide the keys for encrypted networks.
//!
//! Each agent uses one UDP socket to dial and to accept. Both ends of a connection present a
//! node certificate (TLS 1.3), exchange statements, and then apply the membership rules (ALPN
//! `weft/2`). A node without a certificate can only request to join, by proving that it holds a
//! valid token (ALPN `weft-join/1`).
//!
//! A message is sent in a datagram if it fits, otherwise on its own stream. Delivery and ordering
//! are not guaranteed. After verifying the client certificate, the server opens a stream with the
//! single byte 0 to confirm the connection.

mod join;
mod acceptor;
mod join_server;
mod router;
mod peer;
mod dialer;
mod links;
mod reader;
mod query;
mod rename;
mod context;
mod session;
mod event;
mod gate;
mod catch_up;
mod link;
mod enrolment;
mod carried_request;
mod request;
mod own;
mod instance;
mod session_id;
mod connection;
mod failure_log;
mod directory;
mod tls;
mod relay;
mod timing;
mod traffic;
mod trust;
mod clock;
mod refusal;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{SocketAddr, UdpSocket},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use quinn::{
    ClientConfig, Endpoint, EndpointConfig, Runtime, ServerConfig, TokioRuntime, TransportConfig,
    VarInt,
};
use time::OffsetDateTime;
use tokio::sync::{Mutex, Semaphore, mpsc, watch};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use weft_model::{Label, NodeId};

use connection::canonical;
use context::Context;
use directory::{Directory, PublicAddresses};
use enrolment::Enrolment;
use event::Event;
use failure_log::FailureLog;
use gate::Gate;
use instance::Instance;
use own::Own;
use relay::RelaySocket;
use request::Request;
use router::{Receiver, Router, View};
use traffic::Counters;
pub(crate) use trust::Anchor;
use trust::Trust;

pub use clock::Clock;
pub use enrolment::{Admission, Admit};
pub use join::{Admittance, Attempt, Attempts, CarriedJoin, Join, JoinError};
pub use refusal::{Failure, FailureReason};
pub use relay::{RELAYED_BYTES, RelayPath};
pub use request::{Read, Reading};
pub use router::LastFailure;
pub use session::{ExportError, Session};
pub use session_id::SessionId;
pub use timing::Timing;
pub use traffic::Traffic;
pub use trust::{PeerIdentity, credential, is_by_present_authority};

use crate::{
    Carrier, MAX_MESSAGE_BYTES, Received, Roster,
    identity::{Certificate, Identity, IdentityError, Validity},
};

/// Configuration of a [`QuicCarrier`].
pub struct QuicConfig {
    pub identity: Identity,
    pub bind: SocketAddr,
    /// Address to advertise to peers, if it differs from the bind address.
    pub advertise: Option<SocketAddr>,
    pub clock: Clock,
    /// Nodes removed from the cluster. Their connections are closed and new ones are rejected.
    pub revoked: watch::Receiver<BTreeSet<NodeId>>,
    /// The statements and rules that decide which peers are members.
    pub roster: Roster,
    /// Enables admitting nodes and renewing their certificates while this node is an issuer.
    pub admission: Option<Admission>,
    /// Fallback path to members that are not directly reachable. Used only for members registered
    /// with [`QuicCarrier::introduce`].
    pub relay: Option<RelayPath>,
    /// Handler for remote reads from other members. `None` rejects all remote reads.
    pub read: Option<Read>,
    pub timing: Timing,
}

/// A [`Carrier`] that exchanges messages over QUIC with nodes that hold a cluster certificate.
#[derive(Debug)]
pub struct QuicCarrier {
    address: SocketAddr,
    endpoint: Endpoint,
    sends: mpsc::Sender<(Receiver, Bytes)>,
    inbound: Mutex<mpsc::Receiver<Received>>,
    view: watch::Receiver<Arc<View>>,
    totals: Arc<Counters>,
    introduced: watch::Sender<BTreeMap<NodeId, SocketAddr>>,
    public: watch::Sender<PublicAddresses>,
    kept: watch::Sender<BTreeSet<NodeId>>,
    own: Own,
    enrolment: Option<Arc<Enrolment>>,
    roster: Roster,
    revoked: watch::Receiver<BTreeSet<NodeId>>,
    clock: Clock,
    tracker: TaskTracker,
    stop: CancellationToken,
}

impl QuicCarrier {
    /// Binds the UDP socket and starts accepting connections. Must be called within a tokio
    /// runtime.
    ///
    /// # Errors
    /// Fails if the address cannot be bound.
    pub fn bind(config: QuicConfig) -> Result<Self, BindError> {
        let bind = config.bind;
        let socket = UdpSocket::bind(bind).map_err(|source| BindError { bind, source })?;
        Self::with_socket(config, socket)
    }

    /// Starts like [`Self::bind`], on a `socket` that the caller has bound.
    ///
    /// # Errors
    /// Fails if the socket cannot be configured.
    pub fn with_socket(config: QuicConfig, socket: UdpSocket) -> Result<Self, BindError> {
        let bind = config.bind;
        let advertise = config.advertise;
        let revoked = config.revoked.clone();
        let bind_error = |source| BindError { bind, source };

        // All tasks report events to the router, and deliver received messages to the carrier.
        let (events, events_rx) = mpsc::channel(QUEUED_EVENTS);
        let (inbound, inbound_rx) = mpsc::channel(QUEUED_INBOUND);
        let context = open_context(config, socket, events, inbound).map_err(bind_error)?;
        let local = context.endpoint.local_addr().map_err(bind_error)?;

        // The carrier passes messages and addresses to the router, which publishes its view.
        let (sends, sends_rx) = mpsc::channel(QUEUED_SENDS);
        let (published, view) = watch::channel(Arc::default());
        let carrier = Self {
            address: canonical(advertise.unwrap_or(local)),
            endpoint: context.endpoint.clone(),
            sends,
            inbound: Mutex::new(inbound_rx),
            view,
            totals: context.totals.clone(),
            introduced: watch::Sender::new(BTreeMap::new()),
            public: watch::Sender::new(BTreeMap::new()),
            kept: watch::Sender::new(BTreeSet::new()),
            own: context.local.clone(),
            enrolment: context.enrolment.clone(),
            roster: context.gate.roster.clone(),
            revoked: revoked.clone(),
            clock: context.clock.clone(),
            tracker: context.tracker.clone(),
            stop: context.stop.clone(),
        };
        let router = Router {
            context: context.clone(),
            sends: sends_rx,
            events: events_rx,
            revoked,
            introductions: carrier.introduced.subscribe(),
            public: carrier.public.subscribe(),
            to_keep: carrier.kept.subscribe(),
            published,
            peers: BTreeMap::new(),
            directory: Directory::default(),
            log: FailureLog::default(),
        };

        context.tracker.spawn(router.run());
        context.tracker.clone().spawn(acceptor::accept(context));
        Ok(carrier)
    }

    /// Returns the connected members, sorted by address.
    pub fn peers(&self) -> Vec<PeerStatus> {
        let view = self.view.borrow().clone();
        let peers = view.peers.values().filter_map(|known| {
            let link = known.links.first()?;
            let address = if link.relayed {
                known.addresses.first().copied().unwrap_or(link.address)
            } else {
                canonical(link.connection.remote_address())
            };
            Some(PeerStatus {
                node: link.peer.node,
                name: link.peer.name.clone(),
                address,
                dialled: link.dialled,
                rtt: link.connection.rtt(),
                relayed: link.relayed,
                since: link.since_clock,
                certificate_expires: link.peer.validity.until,
                clock_offset: link.pass.clock_offset,
                traffic: known.meter.read(),
            })
        });

        let mut peers: Vec<_> = peers.collect();
        peers.sort_by_key(|peer| peer.address);
        peers
    }

    /// Subscribes to connection changes.
    pub fn changes(&self) -> Changes {
        Changes(self.view.clone())
    }

    /// Returns the traffic totals since the socket was bound.
    pub fn traffic(&self) -> Traffic {
        self.totals.read()
    }

    /// Returns the number of failed inbound and outbound connections for each reason.
    pub fn failures(&self) -> BTreeMap<FailureReason, u64> {
        self.view.borrow().failures.clone()
    }

    /// Returns the last connection failure for each address. A successful direct connection clears
    /// the entry.
    pub fn last_failures(&self) -> BTreeMap<SocketAddr, LastFailure> {
        self.view.borrow().last.clone()
    }

    /// Records that `node` advertises `address`. Gossip calls this for every member.
    ///
    /// Messages to that address then use any connection to the node, including a connection that
    /// the node dialled from behind NAT. If the address is unresponsive, the transport tries the
    /// [`RelayPath`]. The address is only a routing hint, because peers are always authenticated by
    /// certificate.
    pub fn introduce(&self, node: NodeId, address: SocketAddr) {
        let address = canonical(address);
        self.introduced.send_if_modified(|all| all.insert(node, address) != Some(address));
    }

    /// Sets the public addresses of all members that are behind NAT. They are dialled if the address
    /// given to [`Self::introduce`] is unresponsive.
    pub fn set_public_addresses(&self, addresses: BTreeMap<NodeId, Vec<SocketAddr>>) {
        self.public.send_if_modified(|public| {
            let changed = *public != addresses;
            *public = addresses;
            changed
        });
    }

    /// Sets the members to stay connected to even when there is no traffic. A member with no known
    /// address is dialled once [`Self::introduce`] provides one.
    pub fn keep(&self, nodes: BTreeSet<NodeId>) {
        self.kept.send_if_modified(|kept| {
            let changed = *kept != nodes;
            *kept = nodes;
            changed
        });
    }

    /// Returns all live TLS sessions with `node`, oldest first.
    ///
    /// Sessions overlap briefly after a rekey, a peer restart or a path change. The peer may be
    /// using keys from any of them.
    pub fn sessions(&self, node: NodeId) -> Vec<Session> {
        if self.revoked.borrow().contains(&node) {
            return Vec::new();
        }
        let now = self.clock.now();
        let mut links = self.view.borrow().links(node).to_vec();
        links.sort_by_key(|link| link.since);
        let sessions = links.iter().map(Session::new);
        sessions.filter(|session| session.is_live() && now < session.expires()).collect()
    }

    /// Returns the preferred TLS session with `node`. Both ends select the same session, except
    /// briefly while connections change.
    pub fn session(&self, node: NodeId) -> Option<Session> {
        let view = self.view.borrow();
        let mut sessions = view.links(node).iter().map(Session::new);
        sessions.find(Session::is_live)
    }

    /// Returns the nodes that are blocked on this host.
    pub fn blocked(&self) -> BTreeSet<NodeId> {
        self.roster.rules().blocked.clone()
    }

    /// Returns a snapshot of the local identity.
    pub fn identity(&self) -> Identity {
        self.own.identity.borrow().clone()
    }

    /// Persists a renewed node certificate and uses it for all new connections. Blocks on disk I/O.
    pub fn present(&self, certificate: Certificate) -> Result<(), IdentityError> {
        self.own.change(|own| own.renewed(certificate))
    }

    /// Persists this node's intermediate CA certificate, or deletes it if `certificate` is `None`.
    /// Blocks on disk I/O.
    pub fn appoint(&self, certificate: Option<&Certificate>) -> Result<(), IdentityError> {
        self.own.change(|own| own.appointed(certificate))
    }

    /// Makes `authority` the current cluster CA. Previous CAs stay trusted until [`Self::settle`]
    /// is called. Blocks on disk I/O.
    pub fn succeed(&self, authority: Certificate) -> Result<(), IdentityError> {
        self.own.change(|own| own.succeeded(authority))
    }

    /// Completes a CA rotation by removing all previous CAs from the trust store. Blocks on disk
    /// I/O.
    pub fn settle(&self) -> Result<(), IdentityError> {
        self.own.change(Identity::settled)
    }

    /// Subscribes to changes of the local identity.
    pub fn identities(&self) -> watch::Receiver<Identity> {
        self.own.identity.subscribe()
    }

    /// Obtains a certificate for this node with the name `name`. If this node is an issuer, it
    /// signs the certificate itself. Otherwise it sends a request over an existing connection to
    /// the node `issuer`.
    ///
    /// # Errors
    /// Fails if there is no connection to `issuer`, the request is rejected or times out, or the
    /// issuer knows another node with that name.
    pub async fn renew(&self, issuer: NodeId, name: &Label) -> Result<Certificate, Failure> {
        let identity = self.identity();
        let now = self.clock.now();
        if let Some(own) = identity.issuer() {
            let length = identity.certificate().validity().length();
            let validity = Validity::starting(now, length);
            return Ok(own.authority.issue(&identity.key().public_key(), name, validity));
        }

        let session = self.session(issuer).ok_or_else(|| {
            Failure::new(FailureReason::Unreachable, format!("no connection to node {issuer}"))
        })?;
        let request =
            Request { name: name.clone(), clock: now.unix_timestamp(), addresses: Vec::new() };
        let response = tokio::time::timeout(RENEWAL_TIMEOUT, session.renew(&request)).await;
        let admitted = response.unwrap_or_else(|_| Err(Failure::timeout(RENEWAL_TIMEOUT)))?;

        let certificate = Certificate::from_pem(admitted.certificate.as_bytes())
            .map_err(|error| Failure::from(&error.into()))?;
        Anchor::new(identity.authorities())
            .verify(identity.cluster(), &certificate, now)
            .map_err(|refusal| Failure::from(&refusal))?;
        Ok(certificate)
    }

    fn enqueue(&self, to: Receiver, message: Bytes) {
        if message.len() > MAX_MESSAGE_BYTES {
            self.totals.oversized();
        } else if self.sends.try_send((to, message)).is_err() {
            self.totals.not_sent();
        }
    }

    /// Closes all connections and waits up to `grace` for the peers to be notified.
    pub async fn shutdown(&self, grace: Duration) {
        self.stop.cancel();
        self.tracker.close();
        let stopped = async {
            self.tracker.wait().await;
            self.endpoint.close(VarInt::from_u32(0), b"closed: agent shutting down");
            self.endpoint.wait_idle().await;
        };
        if tokio::time::timeout(grace, stopped).await.is_err() {
            tracing::warn!(
                tasks = self.tracker.len(),
                connections = self.endpoint.open_connections(),
                "timed out shutting down the QUIC transport"
            );
            self.endpoint.close(VarInt::from_u32(0), b"closed: agent shutting down");
        }
    }
}

impl Carrier for QuicCarrier {
    fn address(&self) -> SocketAddr {
        self.address
    }

    fn introduce(&self, node: NodeId, address: SocketAddr) {
        self.introduce(node, address);
    }

    fn send(&self, to: SocketAddr, message: Bytes) {
        let to = canonical(to);
        if to == self.address {
            self.totals.not_sent();
        } else {
            self.enqueue((None, to), message);
        }
    }

    fn send_to(&self, node: NodeId, address: SocketAddr, message: Bytes) {
        self.enqueue((Some(node), canonical(address)), message);
    }

    fn packets(&self) -> Vec<(NodeId, u64)> {
        let view = self.view.borrow();
        let peers = view.peers.iter().filter(|(_, known)| !known.links.is_empty());
        peers
            .map(|(&node, known)| (node, known.links.iter().map(link::Link::received_frames).sum()))
            .collect()
    }

    async fn recv(&self) -> Received {
        // The lock serialises concurrent callers. Each message goes to only one of them.
        match self.inbound.lock().await.recv().await {
            Some(received) => received,
            None => std::future::pending().await,
        }
    }
}

impl Drop for QuicCarrier {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

/// The connection status of one connected member.
#[derive(Clone, Debug)]
pub struct PeerStatus {
    pub node: NodeId,
    /// The node name from the peer's certificate.
    pub name: Option<String>,
    pub address: SocketAddr,
    /// Whether the local node dialled the connection.
    pub dialled: bool,
    pub rtt: Duration,
    /// Whether the connection runs over the [`RelayPath`].
    pub relayed: bool,
    pub since: OffsetDateTime,
    pub certificate_expires: OffsetDateTime,
    /// The peer's clock minus the local clock.
    pub clock_offset: time::Duration,
    pub traffic: Traffic,
}

/// A subscription that wakes when a connection opens, closes or fails.
#[derive(Clone, Debug)]
pub struct Changes(watch::Receiver<Arc<View>>);

impl Changes {
    /// Waits for the next connection change. Cancel-safe. Never completes once the transport has
    /// stopped.
    pub async fn next(&mut self) {
        if self.0.changed().await.is_err() {
            std::future::pending().await
        }
    }
}

/// An error binding the transport's UDP socket.
#[derive(Debug, thiserror::Error)]
#[error(
    "failed to bind UDP {bind}: check that the port is free and that the address is assigned \
     to a local interface"
)]
pub struct BindError {
    bind: SocketAddr,
    #[source]
    source: io::Error,
}

/// Opens the QUIC endpoint, and builds the state that all tasks of the transport share.
fn open_context(
    config: QuicConfig,
    socket: UdpSocket,
    events: mpsc::Sender<Event>,
    inbound: mpsc::Sender<Received>,
) -> io::Result<Context> {
    let QuicConfig {
        identity,
        bind: _,
        advertise: _,
        clock,
        revoked,
        roster,
        admission,
        relay,
        read,
        timing,
    } = config;
    let local = Own::new(&identity);
    let instance = Instance::random();

    // The TLS handshake proves that each peer holds the key of its node ID.
    let identities = local.identity.subscribe();
    let trust = Trust::new(identities.clone(), clock.clone(), revoked.clone(), roster.clone());
    let member_tls = MemberTls { trust, own: &local, instance };

    let has_relay = relay.is_some();
    let server = member_tls.server(tls::direct(&timing));
    let endpoint =
        open_endpoint(tls::endpoint_config(identity.key()), Some(server), socket, relay)?;

    // After the handshake, the gate applies the membership rules, and the enrolment issues
    // certificates to joining nodes and members.
    let gate = Gate::new(roster.clone(), identities.clone(), clock.clone(), instance);
    let enrolment = admission
        .map(|admission| Arc::new(Enrolment::new(identities.clone(), revoked, roster, admission)));

    Ok(Context {
        own: identity.node(),
        instance,
        client: member_tls.client(tls::direct(&timing)),
        relayed_client: member_tls.client(tls::relayed(&timing)),
        relayed_server: Arc::new(member_tls.server(tls::relayed(&timing))),
        has_relay,
        redials: Arc::new(Semaphore::new(dialer::MAX_CONCURRENT_REDIALS)),
        endpoint,
        events,
        inbound,
        totals: Arc::default(),
        timing,
        clock,
        identity: identities,
        local,
        gate,
        read,
        enrolment,
        tracker: TaskTracker::new(),
        stop: CancellationToken::new(),
    })
}

/// Builds the TLS configurations with which a member accepts and dials connections.
struct MemberTls<'a> {
    trust: Trust,
    own: &'a Own,
    instance: Instance,
}

impl MemberTls<'_> {
    fn server(&self, transport: TransportConfig) -> ServerConfig {
        tls::server_config(self.trust.clone(), self.presented(), transport)
    }

    fn client(&self, transport: TransportConfig) -> ClientConfig {
        let verifier = Arc::new(self.trust.clone());
        let config = tls::client_config(verifier, self.presented(), tls::ALPN_MEMBER, transport);
        self.instance.mark(config)
    }

    fn presented(&self) -> tls::Presented {
        tls::Presented(self.own.presented.subscribe())
    }
}

fn open_endpoint(
    config: EndpointConfig,
    server: Option<ServerConfig>,
    socket: UdpSocket,
    relay: Option<RelayPath>,
) -> io::Result<Endpoint> {
    let real = TokioRuntime.wrap_udp_socket(socket)?;
    let socket = match relay {
        Some(relay) => Arc::new(RelaySocket::new(real, relay)?),
        None => real,
    };
    Endpoint::new_with_abstract_socket(config, server, socket, Arc::new(TokioRuntime))
}

const QUEUED_SENDS: usize = 4096;
const QUEUED_EVENTS: usize = 256;
const QUEUED_INBOUND: usize = 1024;
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(5);
