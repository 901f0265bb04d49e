//! Schedules anti-entropy rounds: every gossip interval after a change, and less often in a small
//! idle cluster.

use std::time::Instant;

use super::{Replicator, TICKS_PER_INTERVAL};
use crate::Timing;

impl Replicator {
    /// Returns whether rounds may slow down. That requires a small cluster, direct contact with
    /// every live peer, no recent change and no recently lost member.
    pub(super) fn is_idle(&self, now: Instant) -> bool {
        let Timing { grace, .. } = self.config.timing;
        let is_recently_lost =
            |node| self.detector.silence(node, now).is_some_and(|span| span <= grace);
        self.schedule.idle_from <= now
            && self.detector.known() <= MAX_IDLE_PEERS
            && self.detector.all_direct_within(self.config.timing.ping_after(), now)
            && !self.detector.suspects().any(is_recently_lost)
    }

    /// Returns the time at which the next timer is due.
    pub(super) fn next_tick(&self, now: Instant) -> Instant {
        let soonest = now + self.config.timing.gossip_interval / TICKS_PER_INTERVAL;
        if self.leaving.is_some() {
            return soonest;
        }
        let next_ping = self.detector.next_silence(self.config.timing.ping_after());
        let due = next_ping.map_or(self.schedule.round, |at| at.min(self.schedule.round));
        due.max(soonest)
    }

    /// Restarts the idle timer after a change, so that peers that missed the push catch up in the
    /// next rounds.
    pub(super) fn note_change(&mut self, now: Instant) {
        self.schedule.idle_from = now + IDLE_AFTER * self.config.timing.gossip_interval;
        self.advance_round();
    }

    /// Moves the next round forward to one gossip interval after the last round.
    pub(super) fn advance_round(&mut self) {
        let soon = self.schedule.last_round + self.config.timing.gossip_interval;
        self.schedule.round = self.schedule.round.min(soon);
        self.schedule.tick = self.schedule.tick.min(soon);
    }
}

/// Maximum number of peers for slow rounds. A slow round contacts every peer, which would increase
/// traffic in a larger cluster.
const MAX_IDLE_PEERS: usize = 7;
/// Number of gossip intervals without a change after which rounds slow down to one every
/// [`IDLE_ROUNDS`] intervals.
pub(super) const IDLE_AFTER: u32 = 10;
pub(super) const IDLE_ROUNDS: u32 = 2;
