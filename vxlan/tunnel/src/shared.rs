//! The sockets, snapshots, counters and channels that connect a tunnel's handle, control thread
//! and workers.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc::SyncSender},
};

use arc_swap::ArcSwap;
use tokio::sync::{mpsc, watch};
use weft_model::{CollectTree as _, NetworkId, NodeId};

use crate::{
    Counters, Forwarding, Offload, RelayPath, StartError, TapQueues, TunnelConfig, TunnelStatus,
    counters::{TrafficCounters, WorkerCounters},
    inbox::{self, ControlInbox, Event, SteeredPacket, SteeredPackets},
    networks::{NetworkState, Networks},
    offload::Offloads,
    routes::{Hop, Routes, Sessions},
    socket::QueueSocket,
    status::PathLoss,
    stop::Stop,
};

/// The state shared by a tunnel's handle, control thread and workers.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) config: TunnelConfig,
    pub(crate) sockets: Vec<QueueSocket>,
    pub(crate) offloads: Offloads,
    pub(crate) networks: Networks,
    /// The current routes, written by the control thread.
    pub(crate) routes: ArcSwap<Routes>,
    /// The current sessions, written by the control thread.
    pub(crate) sessions: ArcSwap<Sessions>,
    pub(crate) stop: Stop,
    pub(crate) broken: watch::Sender<BTreeSet<NetworkId>>,
    pub(crate) status: watch::Sender<Arc<TunnelStatus>>,
    pub(crate) loss: ArcSwap<BTreeMap<NodeId, PathLoss>>,
    /// The counters for traffic outside any network.
    pub(crate) traffic: TrafficCounters,
    pub(crate) syscalls: WorkerCounters,
    pub(crate) rekeys: WorkerCounters,
    used: [WorkerCounters; Offload::ALL.len()],
    network_traffic: Mutex<BTreeMap<NetworkId, Arc<TrafficCounters>>>,
    warnings: Mutex<BTreeSet<String>>,
    relay_path: Mutex<Option<RelayPath>>,
    control: mpsc::Sender<Event>,
    steered: Vec<SyncSender<SteeredPacket>>,
}

/// The receiving ends of a tunnel's channels, each of which is owned by one thread.
#[derive(Debug)]
pub(crate) struct Receivers {
    pub(crate) control: ControlInbox,
    /// The channels on which the opening workers receive packets that other threads pass on to
    /// them, one per queue.
    pub(crate) steered: Vec<SteeredPackets>,
}

impl Shared {
    /// Binds the sockets and creates the shared state and channels.
    pub(crate) fn open(config: TunnelConfig) -> Result<(Arc<Self>, Receivers), StartError> {
        let offloads = Offloads::new(config.offloads);
        let mut sockets = Vec::new();
        let mut warnings = BTreeSet::new();
        for queue in 0..u16::from(config.queues) {
            let address = SocketAddr::new(config.bind, config.port + queue);
            let (socket, warning) = QueueSocket::bind(address, &offloads)?;
            sockets.push(socket);
            if let Some(warning) = warning {
                tracing::warn!(%address, %warning, "tunnel socket buffers are too small");
                warnings.insert(warning);
            }
        }

        let queues = sockets.len();
        let (control, inbox, relay_path) = inbox::channels();
        let (steered, ends) = (0..queues)
            .map(|_| std::sync::mpsc::sync_channel(MAX_STEERED))
            .map(|(send, receive)| (send, Mutex::new(receive)))
            .unzip();

        let shared = Self {
            config,
            sockets,
            offloads,
            networks: Networks::default(),
            routes: ArcSwap::default(),
            sessions: ArcSwap::default(),
            stop: Stop::new(queues).map_err(|source| StartError::Descriptors { source })?,
            broken: watch::Sender::default(),
            status: watch::Sender::default(),
            loss: ArcSwap::default(),
            traffic: TrafficCounters::new(queues),
            syscalls: WorkerCounters::new(queues),
            rekeys: WorkerCounters::new(queues),
            used: Offload::ALL.map(|_| WorkerCounters::new(queues)),
            network_traffic: Mutex::default(),
            warnings: Mutex::new(warnings),
            relay_path: Mutex::new(Some(relay_path)),
            control,
            steered,
        };
        Ok((Arc::new(shared), Receivers { control: inbox, steered: ends }))
    }

    pub(crate) fn carry(&self, tap: TapQueues, forwarding: Arc<Forwarding>) {
        for (offload, state) in tap.offloads() {
            self.offloads.probed(*offload, state.clone());
        }
        let network = forwarding.network;
        let traffic = self.traffic_of(network);
        self.networks.carry(tap, forwarding, traffic);
        self.changed(network);
    }

    pub(crate) fn drop_network(&self, network: NetworkId) {
        self.networks.drop_network(network);
        self.changed(network);
    }

    pub(crate) fn counters(&self) -> Counters {
        let network_traffic = lock(&self.network_traffic);
        let networks = network_traffic
            .iter()
            .map(|(&network, traffic)| (network, traffic.read()))
            .collect_tree();
        let sums = Counters::sum(networks, self.traffic.read());
        Counters { rekeys: self.rekeys.read(), syscalls: self.syscalls.read(), ..sums }
    }

    pub(crate) fn take_relay_path(&self) -> Option<RelayPath> {
        lock(&self.relay_path).take()
    }

    pub(crate) fn warnings(&self) -> Vec<String> {
        lock(&self.warnings).iter().cloned().collect()
    }

    /// Returns the usage counters of `offload`.
    pub(crate) fn used(&self, offload: Offload) -> &WorkerCounters {
        &self.used[offload as usize]
    }

    /// Sends an event to the control thread. Drops the event and returns `false` if the channel is
    /// full.
    pub(crate) fn notify_control(&self, event: Event) -> bool {
        self.control.try_send(event).is_ok()
    }

    /// Passes a sealed packet to the opening worker of `queue`. Returns `false` if that worker's
    /// channel is full.
    pub(crate) fn steer(&self, queue: usize, packet: SteeredPacket) -> bool {
        let sent = self.steered[queue].try_send(packet).is_ok();
        self.stop.opening[queue].wake();
        sent
    }

    /// Reports to the control thread that a send to `hop` failed with `EMSGSIZE`.
    pub(crate) fn report_too_big(&self, hop: &Hop, len: usize) {
        if let Some(to) = hop.to.as_socket() {
            self.notify_control(Event::MtuExceeded { socket: hop.socket, to, len });
        }
    }

    /// Makes the workers send packets individually, because UDP GSO has failed as `why` says.
    pub(crate) fn stop_batching(&self, why: String) {
        if self.offloads.fell_back(Offload::UdpSegment, why.clone()) {
            tracing::warn!(offload = %Offload::UdpSegment, error = %why, "UDP GSO failed; sending packets individually");
        }
    }

    /// Marks a network as broken after a permanent read or write error on its TAP.
    pub(crate) fn tap_failed(&self, network: &NetworkState, error: &io::Error) {
        let id = network.forwarding.network;
        let tap = &network.tap.name;
        let is_new = self.broken.send_if_modified(|broken| broken.insert(id));
        if is_new {
            tracing::warn!(network = %id, %tap, %error, "TAP device failed; the network is down until the device is recreated");
        }
    }

    /// Logs a thread failure and adds it to the status warnings.
    pub(crate) fn worker_failed(&self, thread: &str, why: &str) {
        tracing::error!(thread, why, "tunnel thread failed; restarting it");
        let mut warnings = lock(&self.warnings);
        // Bound the set, because an attacker who can crash a thread may also control the message.
        if warnings.len() < MAX_WARNINGS {
            warnings.insert(format!("thread {thread} failed and was restarted: {why}"));
        }
    }

    fn traffic_of(&self, network: NetworkId) -> Arc<TrafficCounters> {
        let mut network_traffic = lock(&self.network_traffic);
        let new = || Arc::new(TrafficCounters::new(self.sockets.len()));
        Arc::clone(network_traffic.entry(network).or_insert_with(new))
    }

    /// Clears a network's broken flag and wakes the workers after its TAP was replaced or removed.
    fn changed(&self, network: NetworkId) {
        self.broken.send_if_modified(|broken| broken.remove(&network));
        self.stop.wake_all();
    }

    /// Passes a packet sealed for `node` to the control thread for relaying. Returns `false` if the
    /// channel is full.
    pub(crate) fn relay(&self, node: NodeId, packet: &[u8]) -> bool {
        self.notify_control(Event::Relay { to: node, packet: packet.to_vec() })
    }
}

/// Locks `mutex` and ignores poisoning, because a panic cannot leave the guarded values
/// inconsistent.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The capacity of the channel on which a worker receives packets from other threads.
const MAX_STEERED: usize = 1024;

/// The maximum number of stored warnings.
const MAX_WARNINGS: usize = 32;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thread_failure_warnings_are_bounded() {
        let (shared, _ends) = Shared::open(TunnelConfig::on_loopback(16_813)).unwrap();
        for time in 0..2 * MAX_WARNINGS {
            shared.worker_failed("seal-test", &format!("failure {time}"));
        }
        assert_eq!(shared.warnings().len(), MAX_WARNINGS);
    }
}
