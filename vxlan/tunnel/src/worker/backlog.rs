//! Keeps the tunnel from filling the queue of the host's uplink.
//!
//! The kernel lets each local TCP connection have only a few packets in an interface's queue. It
//! cannot do that for a container's connection, because the TAP takes each packet at once. An
//! upload would thus fill the queue, and all of the host's traffic would wait behind it.
//!
//! The tunnel therefore drops frames, as a router with a short queue does, and TCP slows down. The
//! limit is in bytes, so a quiet flow's small frame still fits when an upload's large one does not.
//! A smaller socket buffer would drop both alike, and the probes too.

use std::{
    io,
    time::{Duration, Instant},
};

/// The bytes that one socket has sent and that have not left the host yet, as one worker sees them.
#[derive(Clone, Debug)]
pub(super) struct Backlog {
    /// An upper bound on the bytes that wait for the link.
    waiting: usize,
    /// The bytes that may still be added outside a burst.
    room: usize,
    /// The unsent bytes that do not wait for the link, such as probes that wait for a dead peer's
    /// MAC address.
    stuck: usize,
    /// The fewest unsent bytes since the first of the current refusals.
    lowest_while_refusing: Option<usize>,
    last_short: Instant,
    /// The last time that a frame was admitted, or that the backlog shrank during refusals.
    last_progress: Instant,
}

impl Backlog {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            waiting: 0,
            room: LIMIT,
            stuck: 0,
            lowest_while_refusing: None,
            last_short: now,
            last_progress: now,
        }
    }

    /// Returns whether a frame of `len` bytes may be sent. `unsent` reads the socket's unsent bytes
    /// from the kernel, and is called only if the backlog may be long.
    ///
    /// # Errors
    ///
    /// Returns the error from `unsent`.
    #[inline]
    pub(super) fn admits(
        &mut self,
        now: Instant,
        len: usize,
        unsent: impl FnOnce() -> io::Result<usize>,
    ) -> io::Result<bool> {
        if self.waiting >= SHORT {
            self.measured(now, unsent()?);
        }
        if self.waiting < SHORT {
            self.last_short = now;
        }

        // A burst that drains by itself delays nothing for long, and TCP's slow start needs it.
        let is_burst = now - self.last_short < BURST_TIME;
        let room = if is_burst { BURST_LIMIT.saturating_sub(self.waiting) } else { self.room };
        let is_admitted = charge(len) <= room;
        if is_admitted {
            self.waiting += charge(len);
            self.room = self.room.saturating_sub(charge(len));
            self.lowest_while_refusing = None;
            self.last_progress = now;
        } else if self.lowest_while_refusing.is_none() {
            self.lowest_while_refusing = Some(self.stuck + self.waiting);
        }
        Ok(is_admitted)
    }

    fn measured(&mut self, now: Instant, unsent: usize) {
        // A slow link needs seconds for a burst. Counting the rest as stuck would admit another.
        if self.lowest_while_refusing.is_some_and(|lowest| unsent < lowest) {
            self.lowest_while_refusing = Some(unsent);
            self.last_progress = now;
        }

        let had_time_to_drain = now - self.last_progress >= DRAIN_TIME;
        self.stuck = if had_time_to_drain { unsent } else { self.stuck.min(unsent) };
        let waiting = unsent - self.stuck;

        // Above the limit, as after a burst, a share of what has drained keeps quiet flows going.
        let drained = self.waiting.saturating_sub(waiting);
        self.room = LIMIT.checked_sub(waiting).unwrap_or(self.room + drained / QUIET_SHARE);
        self.waiting = waiting;
    }
}

/// Returns the most that the kernel charges to a socket for the packets of a frame, which includes
/// its own bookkeeping.
fn charge(len: usize) -> usize {
    2 * len + 1024
}

/// The backlog in bytes below which the link keeps up.
const SHORT: usize = 64 << 10;

/// The limit in bytes of a lasting backlog. A few TCP connections on a plain network queue as much.
const LIMIT: usize = 320 << 10;

/// The limit in bytes during a burst. It is far below the socket's buffer, so probes always fit.
const BURST_LIMIT: usize = 4 << 20;

/// The duration of the longest burst, which is about the round trip of a long path.
const BURST_TIME: Duration = Duration::from_millis(100);

/// While a burst drains, new frames may take one in this many of the link's bytes.
const QUIET_SHARE: usize = 16;

/// The time without progress after which the remaining bytes count as stuck.
const DRAIN_TIME: Duration = Duration::from_millis(500);

#[cfg(test)]
mod tests {
    use super::*;

    /// A socket in front of a link, in steps of one millisecond.
    struct Uplink {
        backlog: Backlog,
        now: Instant,
        bytes_per_millisecond: usize,
        queued: usize,
        stuck: usize,
        readings: usize,
    }

    impl Uplink {
        fn new(megabits: usize) -> Self {
            let now = Instant::now();
            let backlog = Backlog::new(now);
            let bytes_per_millisecond = megabits * 125;
            Self { backlog, now, bytes_per_millisecond, queued: 0, stuck: 0, readings: 0 }
        }

        fn send(&mut self, len: usize) -> bool {
            let unsent = || {
                self.readings += 1;
                Ok(self.queued + self.stuck)
            };
            let is_admitted = self.backlog.admits(self.now, len, unsent).unwrap();
            if is_admitted {
                self.queued += len;
            }
            is_admitted
        }

        fn tick(&mut self) {
            self.now += Duration::from_millis(1);
            self.queued = self.queued.saturating_sub(self.bytes_per_millisecond);
        }

        /// Offers a large frame in every millisecond, and returns how many were admitted.
        fn upload(&mut self, milliseconds: usize) -> usize {
            let mut admitted = 0;
            for _ in 0..milliseconds {
                admitted += usize::from(self.send(LARGE));
                self.tick();
            }
            admitted
        }
    }

    const LARGE: usize = 64_000;

    #[test]
    fn overload_keeps_the_queue_short_and_the_link_busy() {
        let mut uplink = Uplink::new(100);
        uplink.upload(1000);

        for _ in 0..1000 {
            uplink.upload(1);
            assert!((1..LIMIT).contains(&uplink.queued), "{}", uplink.queued);
            assert!(uplink.send(1400), "a quiet flow must not lose frames");
        }
    }

    #[test]
    fn quiet_flow_loses_nothing_while_a_burst_drains() {
        let mut uplink = Uplink::new(40);
        while uplink.send(LARGE) {}
        uplink.upload(100);
        // Frames that were on their way to a relay reach the socket late.
        uplink.queued += 500_000;

        for _ in 0..60 {
            uplink.upload(20);
            assert!(uplink.send(100), "refused behind {} bytes", uplink.queued);
        }
        assert!(uplink.queued < LIMIT, "{}", uplink.queued);
    }

    #[test]
    fn flood_of_small_frames_does_not_keep_a_burst_queued() {
        let mut uplink = Uplink::new(100);
        for _ in 0..1000 {
            while uplink.send(1400) {}
            uplink.tick();
        }
        assert!((1..LIMIT).contains(&uplink.queued), "{}", uplink.queued);
    }

    #[test]
    fn burst_on_a_slow_link_does_not_count_as_stuck() {
        let mut uplink = Uplink::new(10);
        uplink.upload(5000);

        assert!((1..LIMIT).contains(&uplink.queued), "{}", uplink.queued);
    }

    #[test]
    fn bursts_that_drain_lose_nothing() {
        let mut uplink = Uplink::new(1000);
        for _ in 0..10 {
            assert!((0..50).all(|_| uplink.send(LARGE)));
            (0..80).for_each(|_| uplink.tick());
        }
    }

    #[test]
    fn stuck_packets_do_not_block_a_free_link() {
        let mut uplink = Uplink::new(1000);
        uplink.upload(100);
        uplink.stuck = 2 * LIMIT;

        uplink.upload(1000);

        assert_eq!(uplink.upload(1000), 1000);
    }

    #[test]
    fn small_frames_rarely_cost_a_reading() {
        let mut uplink = Uplink::new(100);
        for _ in 0..1000 {
            assert!(uplink.send(100));
            uplink.tick();
        }
        assert!(uplink.readings < 20, "{}", uplink.readings);
    }
}
