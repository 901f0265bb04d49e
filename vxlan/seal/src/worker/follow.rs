use std::time::Duration;

use crate::{arrival::Arrival, lease::Lease};

/// The pure decision whether a worker should run on the core where its packets arrive.
///
/// Staying on that core saves waking another one, which costs more than the packet. However, the
/// worker then competes with the sender and cannot avoid other processes. It therefore follows only
/// light, steady traffic from one core, and only while it rarely waits for that core.
#[derive(Debug)]
pub(super) struct Follow {
    /// The core with the most recent arrivals, and its score of up to [`QUORUM`].
    core: usize,
    votes: u8,
    is_following: bool,
    last_arrival: Duration,
    /// The delay in microseconds that following may still cause. A debt is negative.
    credit: i64,
    /// The start of the sampling interval, and the packets since then.
    interval: Duration,
    packets: usize,
    /// The time at which following may resume.
    resume: Duration,
}

impl Follow {
    pub(super) fn new() -> Self {
        Self {
            core: 0,
            votes: 0,
            is_following: false,
            last_arrival: Duration::ZERO,
            credit: MAX_CREDIT,
            interval: Duration::ZERO,
            packets: 0,
            resume: Duration::ZERO,
        }
    }

    /// Returns the core to which the worker should be pinned.
    pub(super) fn core(&self) -> Option<usize> {
        self.is_following.then_some(self.core)
    }

    pub(super) fn last_arrival(&self) -> Duration {
        self.last_arrival
    }

    #[inline]
    pub(super) fn carried(&mut self, packets: usize) {
        self.packets = self.packets.saturating_add(packets);
    }

    /// Advances to `now`. Calls `arrival` unless following is paused.
    pub(super) fn observe(&mut self, now: Duration, arrival: impl FnOnce() -> Option<Arrival>) {
        if self.packets > MAX_PACKETS {
            self.resume = self.resume.max(now + BULK_PAUSE);
        }
        if now.saturating_sub(self.interval) >= SAMPLE_INTERVAL {
            (self.interval, self.packets) = (now, 0);
        }
        if now < self.resume {
            return self.stop();
        }
        // The packet may arrive after `now` was read.
        let arrival = arrival().map(|Arrival { core, at }| (core, now.abs_diff(at)));
        if let Some((_, delay)) = arrival.filter(|_| self.is_following) {
            self.charge(now, delay);
        }
        if now.saturating_sub(self.last_arrival) > Lease::TERM {
            self.stop();
        }
        // An old arrival is left over from a pause, or the process is in a time namespace.
        if let Some((core, _)) = arrival.filter(|(_, delay)| *delay < Lease::TERM) {
            self.last_arrival = now;
            self.credit = MAX_CREDIT.min(self.credit + CREDIT_PER_ARRIVAL);
            self.vote(core);
        }
    }

    /// Stops following until a core has a new quorum.
    pub(super) fn stop(&mut self) {
        (self.votes, self.is_following) = (0, false);
    }

    fn charge(&mut self, now: Duration, delay: Duration) {
        if delay >= Lease::TERM {
            self.resume = now + STARVED_PAUSE;
            return self.stop();
        }
        self.credit -= delay.saturating_sub(FREE_DELAY).as_micros() as i64;
        if self.credit < 0 {
            self.stop();
        }
    }

    fn vote(&mut self, core: usize) {
        if core != self.core {
            // One stray packet, such as a probe, does not move the worker.
            self.votes = self.votes.saturating_sub(QUORUM / 2);
            if self.votes > 0 {
                return;
            }
            (self.core, self.is_following) = (core, false);
        }
        self.votes = QUORUM.min(self.votes + 1);
        if self.votes == QUORUM && !self.is_following && self.credit >= COST_OF_PINNING {
            self.credit -= COST_OF_PINNING;
            self.is_following = true;
        }
    }
}

const QUORUM: u8 = 8;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(10);
/// The most packets per sampling interval that count as light traffic: 5,000 per second. This
/// bounds the time that the worker takes from a sender that needs its whole core.
const MAX_PACKETS: usize = 50;
const BULK_PAUSE: Duration = Duration::from_millis(100);

/// The delay that a worker on another core might have had too.
const FREE_DELAY: Duration = Duration::from_micros(100);
/// With this credit, at most one arrival in 700 waits for a competitor's time slice of 3 ms.
const CREDIT_PER_ARRIVAL: i64 = 4;
const MAX_CREDIT: i64 = 4000;
/// The cost of the system calls and the migration, which limits how often a worker moves.
const COST_OF_PINNING: i64 = 200;
/// The pause after a delay too long for a time slice, as behind a real-time process.
const STARVED_PAUSE: Duration = Duration::from_secs(600);

#[cfg(test)]
mod tests {
    use super::*;

    const MILLISECOND: Duration = Duration::from_millis(1);
    const PROMPT: Duration = Duration::from_micros(20);

    #[test]
    fn steady_traffic_is_followed_to_its_core() {
        let mut traffic = Traffic::new();
        assert_eq!(traffic.send(7, 70), None);
        assert_eq!(traffic.send(1, 70), Some(70));
        assert_eq!(traffic.send(1, 3), Some(70), "one stray packet must change nothing");
        assert_eq!(traffic.send(1, 3), None);
        assert_eq!(traffic.send(7, 3), Some(3));
    }

    #[test]
    fn scattered_traffic_is_not_followed() {
        let mut traffic = Traffic::new();
        assert!((0..1000).all(|turn| traffic.send(3, turn % 2).is_none()));
    }

    #[test]
    fn rare_traffic_is_not_followed() {
        let mut traffic = Traffic::new();
        assert_eq!(traffic.send(8, 1), Some(1));
        traffic.follow.observe(traffic.now + 2 * Lease::TERM, || None);
        assert_eq!(traffic.follow.core(), None);
        traffic.gap = 2 * Lease::TERM;
        assert!((0..100).all(|_| traffic.send(1, 1).is_none()));
    }

    #[test]
    fn bulk_traffic_is_not_followed() {
        let mut traffic = Traffic::new();
        assert_eq!(traffic.send(8, 1), Some(1));
        traffic.follow.carried(90);
        traffic.follow.observe(traffic.now, || panic!("bulk traffic must not touch the slot"));
        assert_eq!(traffic.follow.core(), None);

        traffic.gap = MILLISECOND / 10;
        assert!((0..10_000).all(|_| traffic.send(1, 1).is_none()));
        traffic.gap = MILLISECOND;
        assert_eq!(traffic.send(130, 1), Some(1));
    }

    #[test]
    fn busy_core_delays_few_packets() {
        let mut traffic = Traffic { pinned_delay: 3 * MILLISECOND, ..Traffic::new() };
        let delayed = (0..70_000).filter(|_| traffic.send(1, 1).is_some()).count();
        assert!((1..=100).contains(&delayed), "{delayed}");

        traffic.pinned_delay = PROMPT;
        assert_eq!(traffic.send(1000, 1), Some(1), "the core is free again");
    }

    #[test]
    fn starved_worker_stays_unpinned_for_minutes() {
        let mut traffic = Traffic { pinned_delay: 2 * Lease::TERM, ..Traffic::new() };
        assert_eq!(traffic.send(8, 1), Some(1));
        assert!((0..500_000).all(|_| traffic.send(1, 1).is_none()));
    }

    #[test]
    fn arrivals_on_another_clock_are_ignored() {
        let mut follow = Follow::new();
        for turn in 0..100 {
            let now = turn * MILLISECOND;
            follow.observe(now, || Some(Arrival { core: 1, at: now + Duration::from_secs(5) }));
            assert_eq!(follow.core(), None);
        }
    }

    struct Traffic {
        follow: Follow,
        now: Duration,
        gap: Duration,
        /// The time that the worker waits for its core while it is pinned.
        pinned_delay: Duration,
    }

    impl Traffic {
        fn new() -> Self {
            let now = Duration::from_secs(100);
            Self { follow: Follow::new(), now, gap: MILLISECOND, pinned_delay: PROMPT }
        }

        /// Delivers single packets on `core`, and returns the core that the worker then follows.
        fn send(&mut self, packets: usize, core: usize) -> Option<usize> {
            for _ in 0..packets {
                let at = self.now + self.gap;
                self.now = at + self.follow.core().map_or(PROMPT, |_| self.pinned_delay);
                self.follow.observe(self.now, || Some(Arrival { core, at }));
                self.follow.carried(1);
            }
            self.follow.core()
        }
    }
}
