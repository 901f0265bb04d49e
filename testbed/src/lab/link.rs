//! Emulates imperfect links between a lab's hosts.
//!
//! Not every kernel has netem, so a thread of the lab's process delays and drops the packets. The
//! underlay diverts only the pairs of hosts that have a [`Link`], and the first one starts the
//! thread.
//!
//! ```text
//!   h1 ── p1 ──▶ links ═══ emulator ──▶ thread ──▶ emulator ═══ links ──▶ p2 ── h2
//!           nft        veth       packet socket             veth      nft
//! ```
//!
//! The veth has no offloads, so the thread sees packets of wire size with complete checksums.

pub(crate) mod emulator;
mod lane;
mod oversize;

use std::time::Duration;

/// The properties of the path from one host to another. The default is a perfect link.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Link {
    delay: Duration,
    jitter: Duration,
    loss_percent: f64,
    rate: Option<Rate>,
    mtu: Option<Mtu>,
}

impl Link {
    /// Sets the one-way delay.
    pub fn delay(self, delay: Duration) -> Self {
        Self { delay, ..self }
    }

    /// Varies each packet's delay by up to `jitter` either way. Packets keep their order.
    pub fn jitter(self, jitter: Duration) -> Self {
        Self { jitter, ..self }
    }

    pub fn loss_percent(self, loss_percent: f64) -> Self {
        Self { loss_percent, ..self }
    }

    /// Limits the rate of Ethernet frames, and drops those that would wait for longer than `queue`.
    ///
    /// # Panics
    ///
    /// Panics if the rate is not positive.
    pub fn rate(self, megabits_per_second: f64, queue: Duration) -> Self {
        assert!(megabits_per_second > 0.0, "a link's rate must be positive");
        Self { rate: Some(Rate { megabits_per_second, queue }), ..self }
    }

    /// Limits the size of IP packets.
    ///
    /// # Panics
    ///
    /// Panics if the size is below IPv4's minimum.
    pub fn mtu(self, bytes: u16, oversize: Oversize) -> Self {
        assert!(bytes >= 68, "a link's MTU must be at least 68 bytes");
        Self { mtu: Some(Mtu { bytes, oversize }), ..self }
    }

    /// Drops all IP packets. The hosts keep their carrier and their neighbour entries.
    pub fn down(self) -> Self {
        self.loss_percent(100.0)
    }
}

/// The handling of packets that exceed a link's MTU.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Oversize {
    /// The link is a black hole for them, with or without DF.
    Dropped,
    /// Like a router, the link fragments IPv4 without DF, and answers the rest with an ICMP error.
    Reported,
}

/// The traffic that has entered one direction of a link.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct LinkCounters {
    pub packets: u64,
    pub bytes: u64,
    /// Packets that were dropped at random or in an outage.
    pub lost: u64,
    /// Packets that found the queue full.
    pub overflowed: u64,
    /// Packets that exceeded the MTU.
    pub oversized: u64,
}

/// A sending and a receiving host, by index.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct Direction {
    pub(crate) from: u8,
    pub(crate) to: u8,
}

#[derive(Clone, Copy, Debug, PartialEq)]
struct Rate {
    megabits_per_second: f64,
    queue: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq)]
struct Mtu {
    bytes: u16,
    oversize: Oversize,
}

const ETHERNET_HEADER_BYTES: usize = 14;
