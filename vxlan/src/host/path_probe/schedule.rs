//! The intervals between probes. Does no I/O and reads no clock.
//!
//! Busy paths have fixed intervals. The others take turns, so that their traffic stays within a
//! budget. Probes are aligned to a time grid, because a wakeup costs more than sending a probe.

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

/// The intervals of one path. TCP probes have the interval of full-size ones.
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
    /// Takes the class and the link MTU of every path.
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
        let seconds = |count: u32, rate| Duration::from_secs(count.div_ceil(rate).into());
        let turn = |period| self.turn(rank, period);

        let (small, full_size) = match class {
            Class::Watched if rotates(self.peers as usize) => {
                let rotation = seconds(self.watched, WATCHED_RATE);
                (turn(rotation.max(INTERVAL)), turn(rotation.max(FULL_SIZE_INTERVAL)))
            }
            Class::Quiet if rotates(self.peers as usize) => {
                let small = seconds(self.peers, QUIET_RATE).clamp(INTERVAL, MAX_QUIET_INTERVAL);
                let full_size = Duration::from_secs(self.bytes.div_ceil(QUIET_BYTES_PER_SECOND));
                (turn(small), turn(full_size.max(FULL_SIZE_INTERVAL)))
            }
            Class::Busy | Class::Watched | Class::Quiet => {
                let full_size = BUSY_FULL_SIZE_PACE.saturating_mul(self.busy);
                let full_size = full_size.clamp(FULL_SIZE_INTERVAL, MAX_BUSY_FULL_SIZE_INTERVAL);
                (self.aligned(INTERVAL), self.aligned(full_size))
            }
        };

        Pace { small, full_size, inbound: seconds(self.peers, WATCHED_RATE).max(INTERVAL) }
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
        let next = now + length - (now + length - turn) % length;
        Interval { period, delay: Duration::from_secs(next) - self.age }
    }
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
/// A TCP probe can wait 3 s for a ping, and confirming its loss takes 8 s. A busy path thus reports
/// it within 30 s.
const MAX_BUSY_FULL_SIZE_INTERVAL: Duration = Duration::from_secs(18);
/// The number of watched paths that get a probe of each kind each second.
const WATCHED_RATE: u32 = 10;
/// The number of quiet paths that get a small probe each second.
const QUIET_RATE: u32 = 3;
const MAX_QUIET_INTERVAL: Duration = Duration::from_secs(60);
/// The budget for full-size probes on quiet paths. The replies to the peers' probes add as much.
const QUIET_BYTES_PER_SECOND: u64 = 400;
/// Approximate number of hosts probed in one batch, chosen so that the replies fit in the socket
/// buffer.
const BATCH_SIZE: u32 = 40;
