//! The public handle of the encrypted data path.
//!
//! A [`Tunnel`] starts the worker and control threads, accepts networks and forwarding tables from
//! the data plane, and exposes status and counters to the agent.

use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use tokio::sync::watch;
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use weft_model::{NetworkId, NodeId, Sealing, Suite};

use crate::{
    Counters, Forwarding, Members, OffloadSwitches, RelayPath, SocketError, Tap, TapError,
    TapQueues, TunnelStatus, control, key::Limits, shared::Shared, worker,
};

/// The maximum number of queues per tunnel.
pub const MAX_QUEUES: u8 = crate::key::QUEUES;

/// The settings of a tunnel, which are fixed when it starts.
#[derive(Clone, Debug)]
pub struct TunnelConfig {
    pub own: NodeId,
    /// The VTEP address at which other nodes reach this node.
    pub bind: IpAddr,
    /// The UDP port of queue 0. Queue N uses this port plus N.
    pub port: u16,
    /// The number of queues, from 1 to [`MAX_QUEUES`]. Each queue has one socket and two threads.
    pub queues: u8,
    /// The usage limits that trigger key rotation.
    pub limits: Limits,
    /// The cipher suites that this node accepts, in order of preference.
    pub suites: Vec<Suite>,
    pub offloads: OffloadSwitches,
    /// The MTU in bytes of the underlay interface.
    pub underlay_mtu: u16,
    /// Whether this node relays packets between nodes that lack direct connectivity.
    pub relay: bool,
}

#[cfg(test)]
impl TunnelConfig {
    pub(crate) fn on_loopback(port: u16) -> Self {
        Self {
            own: NodeId::from([1; 16]),
            bind: std::net::Ipv4Addr::LOCALHOST.into(),
            port,
            queues: 1,
            limits: Limits::default(),
            suites: Suite::ALL.into(),
            offloads: OffloadSwitches::ALL_ON,
            underlay_mtu: 1500,
            relay: false,
        }
    }
}

/// A handle on the running data path of one node.
#[derive(Clone, Debug)]
pub struct Tunnel {
    shared: Arc<Shared>,
}

impl Tunnel {
    /// Binds the sockets and starts the threads. The threads are registered with `tracker` and exit
    /// when `stop` is cancelled.
    ///
    /// The tunnel follows changes to `members`, and is idle while it has no members or networks.
    ///
    /// # Errors
    ///
    /// Fails if `config` has no cipher suite or an invalid port or queue count, if a port is in
    /// use, or if a thread cannot be spawned.
    pub fn start(
        config: TunnelConfig,
        members: watch::Receiver<Arc<Members>>,
        tracker: &TaskTracker,
        stop: &CancellationToken,
    ) -> Result<Self, StartError> {
        if !(1..=MAX_QUEUES).contains(&config.queues) {
            return Err(StartError::Queues { queues: config.queues });
        }
        if config.suites.is_empty() {
            return Err(StartError::Suites);
        }
        if config.port == 0 || config.port.checked_add(u16::from(config.queues) - 1).is_none() {
            return Err(StartError::Port { port: config.port, queues: config.queues });
        }
        let (shared, ends) = Shared::open(config)?;
        let started = ends
            .steered
            .into_iter()
            .enumerate()
            .try_for_each(|(queue, steered)| {
                worker::spawn(&shared, queue, steered, || tracker.token())
            })
            .and_then(|()| {
                control::spawn(&shared, ends.control, members, tracker.token(), stop.clone())
            });
        match started {
            Ok(()) => Ok(Self { shared }),
            Err(error) => {
                shared.stop.set();
                Err(error)
            }
        }
    }

    /// Returns the tunnel parameters to publish in this node's record.
    pub fn offer(&self) -> Sealing {
        let config = &self.shared.config;
        Sealing {
            port: config.port,
            lanes: config.queues,
            suites: config.suites.clone(),
            relay: config.relay,
        }
    }

    /// Returns the number of queues that a network's TAP should have.
    pub fn queues(&self) -> usize {
        usize::from(self.shared.config.queues)
    }

    /// Opens the TAP `name` in the calling thread's network namespace, with this tunnel's queue
    /// count and offloads.
    ///
    /// # Errors
    ///
    /// See [`Tap::ensure`].
    pub fn open_tap(&self, name: &str) -> Result<TapQueues, TapError> {
        Tap::ensure(name, self.queues(), self.shared.config.offloads)
    }

    /// Returns the local socket addresses, starting at queue 0.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.shared.sockets.iter().map(|socket| socket.local()).collect()
    }

    /// Starts forwarding a network's frames through `tap`. A network that is already registered
    /// switches to the new queues.
    ///
    /// If two network ids start with the same four bytes, both networks are disabled and their
    /// status reports the collision.
    pub fn carry(&self, tap: TapQueues, forwarding: Arc<Forwarding>) {
        self.shared.carry(tap, forwarding);
    }

    /// Replaces a network's forwarding table. Returns `false` if the tunnel does not carry the
    /// network.
    pub fn forward(&self, forwarding: Arc<Forwarding>) -> bool {
        self.shared.networks.forward(forwarding)
    }

    /// Removes a network. Its TAP queues close once all workers have seen the change.
    pub fn drop_network(&self, network: NetworkId) {
        self.shared.drop_network(network);
    }

    /// Returns a watch on the networks whose TAP has been deleted while in use.
    /// [`carry`](Self::carry) and [`drop_network`](Self::drop_network) remove a network from the
    /// set.
    pub fn broken(&self) -> watch::Receiver<BTreeSet<NetworkId>> {
        self.shared.broken.subscribe()
    }

    pub fn status(&self) -> watch::Receiver<Arc<TunnelStatus>> {
        self.shared.status.subscribe()
    }

    pub fn counters(&self) -> Counters {
        self.shared.counters()
    }

    /// Takes the channel for relayed datagrams. Returns `None` after the first call.
    pub fn relay_path(&self) -> Option<RelayPath> {
        self.shared.take_relay_path()
    }
}

#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("invalid tunnel queue count {queues}: must be 1 to {MAX_QUEUES}")]
    Queues { queues: u8 },
    #[error("no cipher suite is enabled: enable at least one")]
    Suites,
    #[error(
        "invalid tunnel port range for {queues} queues starting at port {port}: set a different \
     `sealed_port`"
    )]
    Port { port: u16, queues: u8 },
    #[error(transparent)]
    Socket(#[from] SocketError),
    #[error("failed to create the tunnel's eventfds: raise the open file limit")]
    Descriptors {
        #[source]
        source: io::Error,
    },
    #[error("failed to start tunnel thread {name}")]
    Thread {
        name: String,
        #[source]
        source: io::Error,
    },
}
