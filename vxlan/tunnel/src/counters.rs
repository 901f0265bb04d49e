//! Traffic and drop counters. Each tunnel thread writes its own counters, and the agent reads the
//! sums for metrics.

use std::{
    array,
    collections::BTreeMap,
    fmt,
    sync::atomic::{AtomicU64, Ordering},
};

use weft_model::{CollectTree as _, NetworkId};

/// The reason why a frame or packet was dropped.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum DropReason {
    /// The packet's counter is a duplicate or is older than the replay window.
    Replay,
    /// The packet failed authentication.
    Auth,
    /// The packet's session tag matches no session on this node.
    UnknownPeer,
    /// There is no confirmed session with the peer.
    NoKey,
    /// The session's certificates have expired.
    Expired,
    /// The peer does not support encrypted networks.
    NoOffer,
    /// No endpoint has the frame's destination address.
    UnknownDestination,
    /// The frame's source does not belong to the peer that sent it.
    Spoofed,
    /// The packet exceeds the path MTU, and was not split.
    TooBig,
    /// The uplink cannot keep up, or a TAP queue, socket buffer or inter-thread channel was full.
    Queue,
    /// The packet or frame is invalid or uses an unsupported format.
    Malformed,
    /// The packet's key epoch is too old or too far ahead.
    Epoch,
    /// There is no working path to the peer.
    NoPath,
    /// This node does not carry the frame's network.
    UnknownNetwork,
    /// The frame is an ARP or NDP request for an unknown address, or is broadcast or multicast on a
    /// network with an empty flood list.
    Unanswerable,
}

impl DropReason {
    pub const ALL: [Self; 15] = [
        Self::Replay,
        Self::Auth,
        Self::UnknownPeer,
        Self::NoKey,
        Self::Expired,
        Self::NoOffer,
        Self::UnknownDestination,
        Self::Spoofed,
        Self::TooBig,
        Self::Queue,
        Self::Malformed,
        Self::Epoch,
        Self::NoPath,
        Self::UnknownNetwork,
        Self::Unanswerable,
    ];

    /// Returns the label used in metrics and status output.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Replay => "replay",
            Self::Auth => "auth",
            Self::UnknownPeer => "unknown-peer",
            Self::NoKey => "no-key",
            Self::Expired => "expired",
            Self::NoOffer => "no-offer",
            Self::UnknownDestination => "unknown-destination",
            Self::Spoofed => "spoofed",
            Self::TooBig => "too-big",
            Self::Queue => "queue",
            Self::Malformed => "malformed",
            Self::Epoch => "epoch",
            Self::NoPath => "no-path",
            Self::UnknownNetwork => "unknown-network",
            Self::Unanswerable => "unanswerable",
        }
    }
}

impl fmt::Display for DropReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

/// A snapshot of a tunnel's counters since it started, for metrics.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Counters {
    /// The traffic of each network. Removed networks stay listed, so that counters never decrease.
    pub networks: BTreeMap<NetworkId, Traffic>,
    /// The traffic outside any network: control packets, relayed packets and packets dropped before
    /// decryption.
    pub tunnel: Traffic,
    /// The sum of `networks` and `tunnel`.
    pub total: Traffic,
    /// The number of sending key rotations.
    pub rekeys: u64,
    /// The number of system calls made by the workers, which shows how well they batch.
    pub syscalls: u64,
}

/// Traffic counters. Packet counts refer to encrypted underlay packets, and byte counts to the
/// Ethernet frames inside them.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Traffic {
    pub sealed_packets: u64,
    pub sealed_bytes: u64,
    pub opened_packets: u64,
    pub opened_bytes: u64,
    /// The number of drops by reason. Reasons with a count of zero are omitted.
    pub drops: BTreeMap<DropReason, u64>,
}

impl Traffic {
    pub fn dropped(&self, reason: DropReason) -> u64 {
        self.drops.get(&reason).copied().unwrap_or_default()
    }

    /// Returns the number of drops for all reasons.
    pub fn dropped_total(&self) -> u64 {
        self.drops.values().sum()
    }

    fn add(&mut self, other: &Self) {
        self.sealed_packets += other.sealed_packets;
        self.sealed_bytes += other.sealed_bytes;
        self.opened_packets += other.opened_packets;
        self.opened_bytes += other.opened_bytes;
        for (&reason, count) in &other.drops {
            *self.drops.entry(reason).or_default() += count;
        }
    }
}

impl Counters {
    pub(crate) fn sum(networks: BTreeMap<NetworkId, Traffic>, tunnel: Traffic) -> Self {
        let mut total = tunnel.clone();
        for traffic in networks.values() {
            total.add(traffic);
        }
        Self { networks, tunnel, total, rekeys: 0, syscalls: 0 }
    }
}

/// A single-writer, multi-reader counter. An increment is a load and a store, without a locked
/// instruction.
#[derive(Debug, Default)]
pub(crate) struct Counter(AtomicU64);

impl Counter {
    /// Adds `count`. Only the counter's single writer may call this method.
    #[inline]
    pub(crate) fn add(&self, count: u64) {
        self.0.store(self.0.load(Ordering::Relaxed) + count, Ordering::Relaxed);
    }

    pub(crate) fn read(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// One worker's counters for one network, aligned to avoid false sharing with other workers.
#[derive(Debug)]
#[repr(align(128))]
pub(crate) struct WorkerTraffic {
    pub(crate) packets: Counter,
    pub(crate) bytes: Counter,
    drops: [Counter; DropReason::ALL.len()],
}

impl WorkerTraffic {
    #[inline]
    pub(crate) fn carried(&self, packets: u64, bytes: u64) {
        self.packets.add(packets);
        self.bytes.add(bytes);
    }

    #[inline]
    pub(crate) fn dropped(&self, reason: DropReason, packets: u64) {
        self.drops[reason as usize].add(packets);
    }
}

impl Default for WorkerTraffic {
    fn default() -> Self {
        Self {
            packets: Counter::default(),
            bytes: Counter::default(),
            drops: array::from_fn(|_| Counter::default()),
        }
    }
}

/// The per-worker counters of one network, or of the traffic outside any network.
#[derive(Debug)]
pub(crate) struct TrafficCounters {
    /// The send counters: one entry per queue, then one for the control thread.
    pub(crate) sealing: Vec<WorkerTraffic>,
    /// The receive counters: one entry per queue, then one for the control thread.
    pub(crate) opening: Vec<WorkerTraffic>,
}

impl TrafficCounters {
    pub(crate) fn new(queues: usize) -> Self {
        let workers = || (0..=queues).map(|_| WorkerTraffic::default()).collect();
        Self { sealing: workers(), opening: workers() }
    }

    pub(crate) fn read(&self) -> Traffic {
        let sum = |counters: &[WorkerTraffic], which: fn(&WorkerTraffic) -> &Counter| {
            counters.iter().map(|worker| which(worker).read()).sum::<u64>()
        };
        let workers = || self.sealing.iter().chain(&self.opening);
        let drops = DropReason::ALL
            .into_iter()
            .map(|reason| (reason, workers().map(|s| s.drops[reason as usize].read()).sum()))
            .filter(|(_, count)| *count > 0)
            .collect_tree();
        Traffic {
            sealed_packets: sum(&self.sealing, |worker| &worker.packets),
            sealed_bytes: sum(&self.sealing, |worker| &worker.bytes),
            opened_packets: sum(&self.opening, |worker| &worker.packets),
            opened_bytes: sum(&self.opening, |worker| &worker.bytes),
            drops,
        }
    }
}

/// One counter per worker, summed by readers.
#[derive(Debug)]
pub(crate) struct WorkerCounters {
    /// The send counters: one entry per queue, then one for the control thread.
    pub(crate) sealing: Vec<WorkerCounter>,
    /// The receive counters: one entry per queue, then one for the control thread.
    pub(crate) opening: Vec<WorkerCounter>,
}

/// A counter on a cache line of its own.
#[derive(Debug, Default)]
#[repr(align(128))]
pub(crate) struct WorkerCounter(Counter);

impl WorkerCounters {
    pub(crate) fn new(queues: usize) -> Self {
        let workers = || (0..=queues).map(|_| WorkerCounter::default()).collect();
        Self { sealing: workers(), opening: workers() }
    }

    pub(crate) fn read(&self) -> u64 {
        self.sealing.iter().chain(&self.opening).map(|worker| worker.0.read()).sum()
    }
}

impl WorkerCounter {
    /// Adds `count`. Only the worker that owns the counter may call this method.
    #[inline]
    pub(crate) fn add(&self, count: u64) {
        self.0.add(count);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drop_reasons_have_unique_indices_and_labels() {
        for (place, reason) in DropReason::ALL.into_iter().enumerate() {
            assert_eq!(reason as usize, place);
            let named = DropReason::ALL.iter().filter(|other| other.as_str() == reason.as_str());
            assert_eq!(named.count(), 1, "{reason}");
        }
    }

    #[test]
    fn total_sums_workers_and_networks() {
        let (network, tunnel) = (TrafficCounters::new(2), TrafficCounters::new(2));
        network.sealing[0].carried(2, 2800);
        network.sealing[1].carried(1, 60);
        network.sealing[1].dropped(DropReason::NoKey, 3);
        network.opening[2].carried(4, 400);
        tunnel.opening[0].dropped(DropReason::Auth, 7);

        let networks = BTreeMap::from([(NetworkId::from([1; 16]), network.read())]);
        let counters = Counters::sum(networks, tunnel.read());

        assert_eq!(counters.total.sealed_packets, 3);
        assert_eq!(counters.total.sealed_bytes, 2860);
        assert_eq!(counters.total.opened_packets, 4);
        assert_eq!(counters.total.dropped(DropReason::NoKey), 3);
        assert_eq!(counters.total.dropped(DropReason::Auth), 7);
        assert_eq!(counters.total.dropped(DropReason::Replay), 0);
        assert_eq!(counters.tunnel.dropped_total(), 7);
    }
}
