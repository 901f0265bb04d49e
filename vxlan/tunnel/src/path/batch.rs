//! Detects a path that loses UDP batches silently.
//!
//! The workers hand the kernel several packets in one send (UDP GSO). Some network cards and
//! hypervisors accept such a batch, and then drop or damage it. Single probes still arrive, so the
//! path looks healthy while every transfer stalls.
//!
//! Each round sends two full-size probes as one batch, and then a third on its own. A round counts
//! against batches only if the single probe arrives, because congestion and a smaller MTU drop that
//! one too.

use std::time::{Duration, Instant};

/// The time between rounds while batches arrive.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The time that a round's replies have to arrive. After a lost batch, the next round follows then.
const ROUND_TIMEOUT: Duration = Duration::from_secs(2);

/// The number of lost batches, without one that arrived, after which batches count as broken. It is
/// high because a full queue can also drop a batch and admit the packet behind it.
const MAX_LOST_BATCHES: u32 = 8;

/// The ids of one round's probes.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct BatchProbes {
    /// The probes that are sent together.
    pub batch: [u32; 2],
    /// The probe that is sent on its own afterwards.
    pub single: u32,
}

/// The state of the check for one peer.
#[derive(Debug, Default)]
pub(super) struct BatchCheck {
    round: Option<Round>,
    lost_batches: u32,
}

#[derive(Debug)]
struct Round {
    probes: BatchProbes,
    sent: Instant,
    /// The ids of the probes that the peer has not answered.
    unanswered: Vec<u32>,
}

impl BatchCheck {
    /// Returns the time at which the next round is due, or `None` before the first round.
    pub(super) fn deadline(&self) -> Option<Instant> {
        let round = self.round.as_ref()?;
        let is_suspect = self.lost_batches > 0 || round.has_lost_only_batch();
        let interval = if is_suspect { ROUND_TIMEOUT } else { CHECK_INTERVAL };
        Some(round.sent + interval)
    }

    /// Judges the previous round, and starts one with `probes`.
    pub(super) fn start_round(&mut self, now: Instant, probes: BatchProbes) {
        if self.round.as_ref().is_some_and(Round::has_lost_only_batch) {
            self.lost_batches += 1;
        }

        let unanswered = probes.batch.into_iter().chain([probes.single]).collect();
        self.round = Some(Round { probes, sent: now, unanswered });
    }

    /// Applies a probe reply. Returns whether `id` belongs to the current round.
    pub(super) fn reply(&mut self, id: u32) -> bool {
        let Some(round) = &mut self.round else { return false };
        let Some(position) = round.unanswered.iter().position(|sent| *sent == id) else {
            return false;
        };
        round.unanswered.remove(position);

        if round.has_batch_arrived() {
            self.lost_batches = 0;
        }
        true
    }

    /// Returns whether the path has kept losing batches, and if so starts the count again.
    pub(super) fn take_failure(&mut self) -> bool {
        let has_failed = self.lost_batches >= MAX_LOST_BATCHES;
        if has_failed {
            self.lost_batches = 0;
        }
        has_failed
    }
}

impl Round {
    fn has_batch_arrived(&self) -> bool {
        self.probes.batch.iter().all(|id| !self.unanswered.contains(id))
    }

    fn has_lost_only_batch(&self) -> bool {
        !self.has_batch_arrived() && !self.unanswered.contains(&self.probes.single)
    }
}
