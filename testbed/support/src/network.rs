//! A simulated network with latency, packet loss, partitions and host crashes.
//!
//! The network runs in virtual time and draws all randomness from one seed, so simulations are
//! reproducible.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    ops::RangeInclusive,
    time::{Duration, Instant},
};

use rand::{RngExt, SeedableRng, rngs::StdRng};

/// A simulated network that carries messages of type `M`.
#[derive(Debug)]
pub struct Network<M> {
    /// In-flight messages, keyed by arrival time and a sequence number that breaks ties.
    in_flight: BTreeMap<(Instant, u64), Parcel<M>>,
    /// Partition number of each isolated address. Unlisted addresses form the main partition.
    partitions: BTreeMap<SocketAddr, u32>,
    /// Blocked one-way paths, as (source, destination).
    cut: BTreeSet<(SocketAddr, SocketAddr)>,
    latency: RangeInclusive<Duration>,
    loss: f64,
    rng: StdRng,
    traffic: Traffic,
}

/// A delivered message with its source and destination.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Parcel<M> {
    pub from: SocketAddr,
    pub to: SocketAddr,
    pub message: M,
}

/// Message counters of the simulated network.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Traffic {
    pub messages: u64,
    /// Messages dropped by packet loss, a partition or a blocked path.
    pub dropped: u64,
}

impl<M> Network<M> {
    /// Creates a lossless network with a latency of 0.5 to 2 ms.
    pub fn new(seed: u64) -> Self {
        Self {
            in_flight: BTreeMap::new(),
            partitions: BTreeMap::new(),
            cut: BTreeSet::new(),
            latency: Duration::from_micros(500)..=Duration::from_millis(2),
            loss: 0.0,
            rng: StdRng::seed_from_u64(seed),
            traffic: Traffic::default(),
        }
    }

    /// Sets the latency of subsequent messages, which is drawn uniformly from the range.
    pub fn set_latency(&mut self, latency: RangeInclusive<Duration>) {
        self.latency = latency;
    }

    /// Sets the loss probability of subsequent messages, from 0 to 1.
    pub fn set_loss(&mut self, loss: f64) {
        self.loss = loss;
    }

    /// Moves the addresses in `island` into a new partition, where they can reach only each other.
    /// Existing partitions remain.
    pub fn isolate(&mut self, island: impl IntoIterator<Item = SocketAddr>) {
        let number = self.partitions.values().max().map_or(1, |last| last + 1);
        self.partitions.extend(island.into_iter().map(|address| (address, number)));
    }

    /// Blocks traffic from `one` to `other`. The reverse direction is unaffected.
    pub fn cut(&mut self, one: SocketAddr, other: SocketAddr) {
        self.cut.insert((one, other));
    }

    /// Removes all partitions and unblocks all paths.
    pub fn heal(&mut self) {
        self.partitions.clear();
        self.cut.clear();
    }

    /// Drops all in-flight messages to `address`, as if its host had lost power.
    pub fn crash(&mut self, address: SocketAddr) {
        self.in_flight.retain(|_, parcel| parcel.to != address);
    }

    pub fn send(&mut self, now: Instant, from: SocketAddr, to: SocketAddr, message: M) {
        self.traffic.messages += 1;
        let cut = self.partitions.get(&to) != self.partitions.get(&from)
            || self.cut.contains(&(from, to));
        let lost = self.rng.random_bool(self.loss);
        let due = now + self.rng.random_range(self.latency.clone());
        if cut || lost {
            self.traffic.dropped += 1;
        } else {
            self.in_flight.insert((due, self.traffic.messages), Parcel { from, to, message });
        }
    }

    /// Returns the arrival time of the next in-flight message.
    pub fn next_arrival(&self) -> Option<Instant> {
        self.in_flight.first_key_value().map(|((due, _), _)| *due)
    }

    /// Removes and returns the next message that has arrived by `now`.
    pub fn receive(&mut self, now: Instant) -> Option<Parcel<M>> {
        let first = self.in_flight.first_entry()?;
        let (arrival, _) = *first.key();
        if arrival <= now { Some(first.remove()) } else { None }
    }

    /// Returns the message counters since the network was created.
    pub fn traffic(&self) -> Traffic {
        self.traffic
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_arrives_after_latency() {
        let mut network = Network::new(1);
        let (start, latency) = (Instant::now(), Duration::from_millis(30));
        network.set_latency(latency..=latency);
        network.send(start, address(1), address(2), "hello");
        assert_eq!(network.receive(start + Duration::from_millis(29)), None);
        assert_eq!(network.next_arrival(), Some(start + latency));
        let parcel = Parcel { from: address(1), to: address(2), message: "hello" };
        assert_eq!(network.receive(start + latency), Some(parcel));
    }

    #[test]
    fn partition_blocks_traffic_until_healed() {
        let mut network = Network::new(1);
        network.isolate([address(1), address(2)]);
        assert_eq!(network.reached(), [(1, 2), (2, 1)]);
        network.heal();
        network.cut(address(1), address(3));
        assert_eq!(network.reached(), [(1, 2), (2, 1), (2, 3), (3, 1), (3, 2)]);
    }

    #[test]
    fn loss_and_crash_drop_messages() {
        let mut network = Network::new(7);
        network.set_loss(0.2);
        let now = Instant::now();
        (0..1000).for_each(|_| network.send(now, address(1), address(2), (0, 0)));
        let dropped = network.traffic().dropped;
        assert!((150..250).contains(&dropped), "{dropped}");
        network.crash(address(2));
        assert_eq!(network.next_arrival(), None);
    }

    impl Network<(u8, u8)> {
        /// Returns every (source, destination) pair among three hosts for which a message is
        /// delivered.
        fn reached(&mut self) -> Vec<(u8, u8)> {
            let now = Instant::now();
            for (from, to) in [(1, 2), (1, 3), (2, 1), (2, 3), (3, 1), (3, 2)] {
                self.send(now, address(from), address(to), (from, to));
            }
            let later = now + Duration::from_secs(1);
            let mut reached: Vec<_> =
                std::iter::from_fn(|| self.receive(later)).map(|parcel| parcel.message).collect();
            reached.sort_unstable();
            reached
        }
    }

    fn address(n: u8) -> SocketAddr {
        ([10, 0, 0, n], 6790).into()
    }
}
