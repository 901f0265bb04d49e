use std::{
    collections::BTreeSet,
    fmt::Debug,
    net::SocketAddr,
    path::PathBuf,
    sync::{
        Arc, Mutex,
        atomic::{AtomicI64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use time::OffsetDateTime;
use tokio::{sync::watch, time::Instant};
use tokio_util::{
    sync::{CancellationToken, DropGuard},
    task::TaskTracker,
};
use weft_gossip::{
    Carrier, Dismissed, Gossip, GossipConfig, Received, Roster, Statement,
    identity::{Grant, Identity, Issuer, NODE_VALIDITY, Token},
    membership::Rules,
    quic::{Admission, Clock, Join, JoinError, QuicCarrier, QuicConfig, Timing},
};
use weft_model::NodeId;

pub(crate) const LOOPBACK: &str = "127.0.0.1:0";

/// A test cluster whose first node is the issuer.
pub(crate) struct Cluster {
    pub(crate) dir: tempfile::TempDir,
    pub(crate) issuer: Agent,
    /// Names that the issuer rejects as already in use.
    pub(crate) taken: Arc<Mutex<BTreeSet<String>>>,
}

/// A node's identity and running QUIC transport. It sends no gossip.
pub(crate) struct Agent {
    pub(crate) identity: Identity,
    pub(crate) carrier: Arc<QuicCarrier>,
    pub(crate) roster: Roster,
    /// The task that holds the statements of `roster`.
    pub(crate) statements: Gossip,
    pub(crate) revoked: watch::Sender<BTreeSet<NodeId>>,
    /// Offset of the agent's clock in seconds.
    pub(crate) clock_error: Arc<AtomicI64>,
    _stop: DropGuard,
}

impl Cluster {
    pub(crate) fn start() -> Self {
        Self::start_with(|_| {})
    }

    /// Starts a cluster, applying `edit` to the issuer's configuration.
    pub(crate) fn start_with(edit: impl FnOnce(&mut QuicConfig)) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let name = "alpha".parse().unwrap();
        let now = OffsetDateTime::now_utc();
        let identity = Identity::init(&dir.path().join("alpha"), name, NODE_VALIDITY, now).unwrap();
        let taken = Arc::new(Mutex::new(BTreeSet::from(["alpha".to_owned()])));
        let names = taken.clone();
        let admission = Admission {
            admit: Arc::new(move |name, _node| {
                if names.lock().unwrap().contains(name.as_str()) {
                    Err("a live member has this name".to_owned())
                } else {
                    Ok(())
                }
            }),
            admit_addresses: Arc::new(|_| Ok(())),
            seeds: Arc::new(|| vec!["192.0.2.7:6790".parse().unwrap()]),
            validity: NODE_VALIDITY,
        };
        let issuer = Agent::start_with(identity, |config| {
            config.admission = Some(admission);
            edit(config);
        });
        Self { dir, issuer, taken }
    }

    pub(crate) fn issuing(&self) -> &Issuer {
        self.issuer.identity.issuer().unwrap()
    }

    pub(crate) fn token(&self) -> Token {
        self.token_of(Grant::default())
    }

    pub(crate) fn token_of(&self, grant: Grant) -> Token {
        let Issuer { authority, tokens } = self.issuing();
        let seeds = [self.issuer.carrier.address()];
        tokens.create(authority, &seeds, grant, OffsetDateTime::now_utc()).unwrap()
    }

    pub(crate) fn state_dir(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(crate) fn join(&self, name: &str, token: Token) -> Join {
        Join {
            token,
            state_dir: self.state_dir(name),
            name: name.parse().unwrap(),
            bind: LOOPBACK.parse().unwrap(),
            addresses: Vec::new(),
            routed_addresses: [].into(),
            now: OffsetDateTime::now_utc(),
            limit: TIMEOUT,
        }
    }

    pub(crate) async fn admit(&self, name: &str) -> Identity {
        self.try_admit(name, self.token()).await.unwrap()
    }

    pub(crate) async fn try_admit(&self, name: &str, token: Token) -> Result<Identity, JoinError> {
        Ok(Box::pin(self.join(name, token).run()).await?.identity)
    }

    /// Joins a new node and starts its transport.
    pub(crate) async fn member(&self, name: &str) -> Agent {
        Agent::start(self.admit(name).await)
    }
}

impl Agent {
    pub(crate) fn start(identity: Identity) -> Self {
        Self::start_with(identity, |_| {})
    }

    pub(crate) fn start_with(identity: Identity, edit: impl FnOnce(&mut QuicConfig)) -> Self {
        Self::start_knowing(identity, Vec::new(), edit)
    }

    /// Starts an agent that has stored `statements`.
    pub(crate) fn start_knowing(
        identity: Identity,
        statements: Vec<Statement>,
        edit: impl FnOnce(&mut QuicConfig),
    ) -> Self {
        let (revoked, watching) = watch::channel(BTreeSet::new());
        let clock_error = Arc::new(AtomicI64::new(0));
        let error = clock_error.clone();
        let mut config = QuicConfig {
            identity: identity.clone(),
            bind: LOOPBACK.parse().unwrap(),
            advertise: None,
            clock: Clock::new(move || {
                OffsetDateTime::now_utc() + time::Duration::seconds(error.load(Ordering::Relaxed))
            }),
            revoked: watching,
            roster: Roster::new(Rules::default(), Duration::ZERO),
            admission: None,
            relay: None,
            read: None,
            timing: Timing::default(),
        };
        edit(&mut config);
        let roster = config.roster.clone();
        let carrier = Arc::new(QuicCarrier::bind(config).unwrap());

        // The roster reads its statements from a gossip task. Keep that task off the transport, so
        // that the test sends and receives every message itself.
        let mut config = gossip_config(&carrier, &roster, 1);
        config.statements = statements;
        let stop = CancellationToken::new();
        let tasks = TaskTracker::new();
        let statements = Gossip::start(config, Unplugged, &tasks, stop.clone());
        tasks.spawn({
            let roster = roster.clone();
            let statements = statements.clone();
            async move { roster.attach(statements).await }
        });

        Self {
            identity,
            carrier,
            roster,
            statements,
            revoked,
            clock_error,
            _stop: stop.drop_guard(),
        }
    }

    pub(crate) fn node(&self) -> NodeId {
        self.identity.node()
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.carrier.address()
    }

    pub(crate) fn send(&self, to: &Self, message: impl Into<Bytes>) {
        self.carrier.send(to.address(), message.into());
    }

    /// Receives the next message. Panics with the transport state on timeout.
    pub(crate) async fn recv(&self) -> Received {
        let received = tokio::time::timeout(TIMEOUT, self.carrier.recv()).await;
        received.unwrap_or_else(|_| panic!("no message within {TIMEOUT:?}: {}", self.state()))
    }

    /// Polls `read` until it returns a value. Panics with the transport state on timeout.
    pub(crate) async fn until<T>(
        &self,
        what: &str,
        mut read: impl FnMut(&QuicCarrier) -> Option<T>,
    ) -> T {
        let start = Instant::now();
        loop {
            if let Some(value) = read(&self.carrier) {
                return value;
            }
            assert!(
                start.elapsed() < TIMEOUT,
                "timed out after {TIMEOUT:?} waiting for: {what}\n{}",
                self.state()
            );
            back_off(start).await;
        }
    }

    /// Waits until the agent records a connection failure for `address`, and returns the failure.
    pub(crate) async fn failure_with(&self, address: SocketAddr) -> weft_gossip::quic::Failure {
        self.until("failed", |carrier| {
            carrier.last_failures().get(&address).map(|last| last.failure.clone())
        })
        .await
    }

    pub(crate) fn state(&self) -> String {
        format!(
            "peers {:#?}\nfailures {:#?}\ntraffic {:#?}",
            self.carrier.peers(),
            self.carrier.last_failures(),
            self.carrier.traffic()
        )
    }
}

/// A carrier that delivers nothing.
struct Unplugged;

impl Carrier for Unplugged {
    fn address(&self) -> SocketAddr {
        LOOPBACK.parse().unwrap()
    }

    fn send(&self, _to: SocketAddr, _message: Bytes) {}

    async fn recv(&self) -> Received {
        std::future::pending().await
    }
}

/// Returns the gossip configuration for the node of `carrier`.
pub(crate) fn gossip_config(
    carrier: &QuicCarrier,
    roster: &Roster,
    generation: u32,
) -> GossipConfig {
    let (_, dismissed) = watch::channel(Dismissed::new());
    weft_gossip::config(carrier.identities(), generation, dismissed, roster.clone())
}

/// Makes an agent require a valid certificate even from the nodes on the member list.
pub(crate) fn with_strict_expiry(config: &mut QuicConfig) {
    config.roster = Roster::new(Rules { strict_expiry: true, ..Rules::default() }, Duration::ZERO);
}

/// Sleeps between polls, for an interval that grows with the time since `start`.
pub(crate) async fn back_off(start: Instant) {
    let pause = (start.elapsed() / 4).clamp(Duration::from_millis(2), Duration::from_millis(100));
    tokio::time::sleep(pause).await;
}

/// Returns timing under which no connection times out during a test, so that a test can pass only
/// without waiting for such a timeout.
pub(crate) fn without_timeouts() -> Timing {
    let hour = Duration::from_hours(1);
    Timing { silence: hour, keep_alive: hour, idle: hour, ..Timing::default() }
}

/// Runs `check` repeatedly for `span`.
pub(crate) async fn throughout(span: Duration, mut check: impl FnMut()) {
    let end = Instant::now() + span;
    while Instant::now() < end {
        check();
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Waits until `read` has returned the same value for `span`. Early values can change while a dial
/// attempt from either side is still in progress.
pub(crate) async fn settled<T: PartialEq + Debug>(
    span: Duration,
    mut read: impl FnMut() -> Option<T>,
) -> T {
    let end = Instant::now() + TIMEOUT;
    let (mut value, mut since) = (read(), Instant::now());
    loop {
        let now = read();
        if now != value {
            (value, since) = (now, Instant::now());
        }
        if since.elapsed() >= span
            && let Some(value) = value
        {
            return value;
        }
        assert!(
            Instant::now() < end,
            "value was not stable for {span:?} within {TIMEOUT:?}: {value:?}"
        );
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Timeout for every wait in these tests.
pub(crate) const TIMEOUT: Duration = Duration::from_mins(1);
