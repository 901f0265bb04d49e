//! Decides whether and when each frame of one direction arrives.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};

use super::{Direction, ETHERNET_HEADER_BYTES, Link, LinkCounters, Oversize, oversize};

/// One direction of a link, with the frames that are on their way.
#[derive(Debug)]
pub(super) struct Lane {
    pub(super) direction: Direction,
    pub(super) link: Link,
    pub(super) counters: LinkCounters,
    random: SmallRng,
    /// The time at which the rate limit has let all queued frames through.
    idle_at: Instant,
    in_flight: VecDeque<InFlight>,
}

#[derive(Debug)]
struct InFlight {
    due: Instant,
    frame: Vec<u8>,
}

impl Lane {
    /// Creates a lane with its own random numbers, so that other traffic does not affect its losses.
    pub(super) fn new(direction: Direction, link: Link, seed: u64, now: Instant) -> Self {
        let hosts = u16::from_be_bytes([direction.from, direction.to]);
        Self {
            direction,
            link,
            counters: LinkCounters::default(),
            random: SmallRng::seed_from_u64(seed.rotate_left(16) ^ u64::from(hosts)),
            idle_at: now,
            in_flight: VecDeque::new(),
        }
    }

    /// Takes a frame from the sender, and returns the ICMP error for it, if there is one.
    pub(super) fn send(&mut self, frame: &[u8], now: Instant) -> Option<Vec<u8>> {
        self.counters.packets += 1;
        self.counters.bytes += frame.len() as u64;

        let loss_percent = self.link.loss_percent;
        if loss_percent > 0.0 && self.random.random::<f64>() * 100.0 < loss_percent {
            self.counters.lost += 1;
            return None;
        }

        let packet_bytes = frame.len() - ETHERNET_HEADER_BYTES;
        let Some(mtu) = self.link.mtu.filter(|mtu| packet_bytes > usize::from(mtu.bytes)) else {
            self.enqueue(frame.to_vec(), now);
            return None;
        };

        self.counters.oversized += 1;
        if mtu.oversize == Oversize::Dropped {
            return None;
        }
        let Some(fragments) = oversize::fragments(frame, mtu.bytes) else {
            return oversize::icmp_error(frame, mtu.bytes);
        };
        for fragment in fragments {
            self.enqueue(fragment, now);
        }
        None
    }

    pub(super) fn next_due(&self) -> Option<Instant> {
        Some(self.in_flight.front()?.due)
    }

    /// Returns the oldest frame if it has arrived. Later frames wait for it, whatever their jitter.
    pub(super) fn receive(&mut self, now: Instant) -> Option<Vec<u8>> {
        if self.next_due()? > now {
            return None;
        }
        Some(self.in_flight.pop_front()?.frame)
    }

    fn enqueue(&mut self, frame: Vec<u8>, now: Instant) {
        let mut departure = now;
        if let Some(rate) = self.link.rate {
            if self.idle_at > now + rate.queue {
                self.counters.overflowed += 1;
                return;
            }
            let nanoseconds = frame.len() as f64 * 8000.0 / rate.megabits_per_second;
            departure = self.idle_at.max(now) + Duration::from_nanos(nanoseconds as u64);
            self.idle_at = departure;
        }

        let due = departure + self.draw_delay();
        self.in_flight.push_back(InFlight { due, frame });
    }

    fn draw_delay(&mut self) -> Duration {
        let Link { delay, jitter, .. } = self.link;
        if jitter.is_zero() {
            return delay;
        }
        (delay + jitter.mul_f64(2.0 * self.random.random::<f64>())).saturating_sub(jitter)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIRECTION: Direction = Direction { from: 1, to: 2 };
    const MILLISECOND: Duration = Duration::from_millis(1);

    #[test]
    fn jitter_varies_the_delay_within_its_bounds() {
        let now = Instant::now();
        let link = Link::default().delay(20 * MILLISECOND).jitter(5 * MILLISECOND);
        let mut lane = Lane::new(DIRECTION, link, 1, now);

        let delays: Vec<_> = (0..200).map(|_| lane.draw_delay().as_millis()).collect();

        assert_eq!(delays.iter().min(), Some(&15));
        assert_eq!(delays.iter().max(), Some(&24));
    }

    #[test]
    fn shorter_delay_does_not_reorder_frames() {
        let now = Instant::now();
        let mut lane = Lane::new(DIRECTION, Link::default().delay(20 * MILLISECOND), 1, now);

        lane.send(&[1; 100], now);
        lane.link = Link::default();
        lane.send(&[2; 100], now);

        assert!(arrivals(&mut lane, now + 19 * MILLISECOND).is_empty());
        assert_eq!(arrivals(&mut lane, now + 20 * MILLISECOND), [1, 2]);
    }

    #[test]
    fn rate_spaces_a_burst_and_drops_its_tail() {
        let now = Instant::now();
        let mut lane = Lane::new(DIRECTION, Link::default().rate(8.0, 3 * MILLISECOND), 1, now);

        for number in 0..10 {
            lane.send(&[number; 1000], now);
        }

        assert_eq!(arrivals(&mut lane, now + 2 * MILLISECOND), [0, 1]);
        assert_eq!(arrivals(&mut lane, now + 100 * MILLISECOND), [2, 3]);
        assert_eq!(lane.counters.overflowed, 6);
    }

    #[test]
    fn seed_selects_the_lost_frames() {
        let survivors = |seed| {
            let now = Instant::now();
            let mut lane = Lane::new(DIRECTION, Link::default().loss_percent(25.0), seed, now);
            for number in 0..200 {
                lane.send(&[number; 100], now);
            }
            arrivals(&mut lane, now)
        };

        assert_eq!(survivors(1), survivors(1));
        assert_ne!(survivors(1), survivors(2));
        assert!((130..170).contains(&survivors(1).len()));
    }

    /// Returns the first byte of each frame that has arrived by `now`.
    fn arrivals(lane: &mut Lane, now: Instant) -> Vec<u8> {
        std::iter::from_fn(|| lane.receive(now)).map(|frame| frame[0]).collect()
    }
}
