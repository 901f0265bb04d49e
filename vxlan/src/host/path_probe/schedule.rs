//! The intervals between probes. Does no I/O and reads no clock.
//!
//! Paths that carry traffic are probed at fixed intervals. Idle paths take turns, so that their
//! probes stay within a budget. Probes are aligned to a time grid, so that one wakeup sends many of
//! them. A wakeup costs more than a probe.

use std::time::Duration;

/// The urgency of a path's probes.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Class {
    /// The path carries traffic.
    Busy,
    /// The path is idle, but it or its peer has a fault, or its MTU has just changed.
    Watched,
    /// The path is idle and healthy.
    Quiet,
}

/// The intervals of all paths at one point in time.
#[derive(Debug)]
pub(super) struct Schedule {
    /// The time since the origin of the grid.
    age: Duration,
    peers: u32,
    busy: u32,
    watched: u32,
    /// The sum of the paths' link MTUs.
    bytes: u64,
}

/// The intervals between one path's small pings, and between its MTU-sized pings. TCP probes use
/// the `full_size` interval too.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pace {
    pub(super) small: Interval,
    pub(super) full_size: Interval,
    /// The longest time between two probes from a peer that has noticed a failure of the path.
    pub(super) inbound: Duration,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Interval {
    pub(super) period: Duration,
    /// The time until the next probe, if one is sent now. At most `period`.
    pub(super) delay: Duration,
}

impl Schedule {
    /// Builds the schedule from the class and the link MTU of every path.
    pub(super) fn new(age: Duration, paths: impl Iterator<Item = (Class, u16)>) -> Self {
        let mut schedule = Self { age, peers: 0, busy: 0, watched: 0, bytes: 0 };
        for (class, mtu) in paths {
            schedule.peers += 1;
            schedule.busy += u32::from(class == Class::Busy);
            schedule.watched += u32::from(class == Class::Watched);
            schedule.bytes += u64::from(mtu);
        }
        schedule
    }

    /// Returns the intervals of the path at position `rank` among all paths.
    pub(super) fn pace(&self, rank: u32, class: Class) -> Pace {
        let (small, full_size) = match class {
            Class::Watched if rotates(self.peers as usize) => {
                // The watched paths share a budget of probes per second.
                let rotation = time_to_probe(self.watched, WATCHED_RATE);
                let small = rotation.max(INTERVAL);
                let full_size = rotation.max(FULL_SIZE_INTERVAL);
                (self.turn(rank, small), self.turn(rank, full_size))
            }
            Class::Quiet if rotates(self.peers as usize) => {
                // Small probes have a budget in packets, and full-size probes a budget in bytes.
                let rotation = time_to_probe(self.peers, QUIET_RATE);
                let small = rotation.clamp(INTERVAL, MAX_QUIET_INTERVAL);
                let budgeted = Duration::from_secs(self.bytes.div_ceil(QUIET_BYTES_PER_SECOND));
                let full_size = budgeted.max(FULL_SIZE_INTERVAL);
                (self.turn(rank, small), self.turn(rank, full_size))
            }
            // With few peers, idle paths are probed as often as busy ones.
            Class::Busy | Class::Watched | Class::Quiet => {
                let budgeted = BUSY_FULL_SIZE_PACE.saturating_mul(self.busy);
                let full_size = budgeted.clamp(FULL_SIZE_INTERVAL, MAX_BUSY_FULL_SIZE_INTERVAL);
                (self.aligned(INTERVAL), self.aligned(full_size))
            }
        };

        // Estimate the peer's probe interval for the worst case, in which all of its paths have
        // faults and share the probe budget.
        let inbound = time_to_probe(self.peers, WATCHED_RATE).max(INTERVAL);
        Pace { small, full_size, inbound }
    }

    /// Shortens `period` by up to a second, so that the busy paths are probed in batches.
    fn aligned(&self, period: Duration) -> Interval {
        let step = Duration::from_secs(1) / self.busy.div_ceil(BATCH_SIZE).next_power_of_two();
        let excess =
            Duration::from_nanos(((self.age + period).as_nanos() % step.as_nanos()) as u64);
        Interval { period, delay: period - excess }
    }

    /// Spreads the paths evenly over `period`, which is in whole seconds.
    fn turn(&self, rank: u32, period: Duration) -> Interval {
        let now = self.age.as_secs();
        let length = period.as_secs();
        let turn = u64::from(rank) * length / u64::from(self.peers);
        let since_last_turn = (now + length - turn) % length;
        let next = now + length - since_last_turn;
        Interval { period, delay: Duration::from_secs(next) - self.age }
    }
}

/// Returns the time that it takes to probe each of `paths` once, rounded up to whole seconds.
fn time_to_probe(paths: u32, paths_per_second: u32) -> Duration {
    Duration::from_secs(paths.div_ceil(paths_per_second).into())
}

/// Returns whether there are so many peers that idle paths are probed less often than busy ones.
pub(super) fn rotates(peers: usize) -> bool {
    peers > MAX_FULL_RATE_PEERS
}

const MAX_FULL_RATE_PEERS: usize = 4;
/// The shortest interval between regular small probes to one host.
pub(super) const INTERVAL: Duration = Duration::from_secs(3);
/// The shortest interval between regular full-size probes to one host.
const FULL_SIZE_INTERVAL: Duration = Duration::from_secs(5);
/// The average interval between full-size probes, across all busy paths.
const BUSY_FULL_SIZE_PACE: Duration = Duration::from_millis(100);
/// Chosen so that TCP loss on a busy path is reported within 30 s. On top of this interval, a TCP
/// probe can wait 3 s for a ping, and confirming its loss takes 8 s.
const MAX_BUSY_FULL_SIZE_INTERVAL: Duration = Duration::from_secs(18);
/// The number of watched paths that get a probe of each kind each second.
const WATCHED_RATE: u32 = 10;
/// The number of quiet paths that get a small probe each second.
const QUIET_RATE: u32 = 3;
const MAX_QUIET_INTERVAL: Duration = Duration::from_mins(1);
/// The budget for full-size probes on quiet paths. The host sends about the same number of bytes
/// again in replies to its peers' probes.
const QUIET_BYTES_PER_SECOND: u64 = 400;
/// Approximate number of hosts probed in one batch, chosen so that the replies fit in the socket
/// buffer.
const BATCH_SIZE: u32 = 40;
