//! Graceful shutdown: tracks the acks for this node's leave announcement and schedules
//! retransmissions.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use weft_model::NodeId;

use crate::push::Push;

/// A pending leave announcement, retransmitted until every member acks it or the timeout expires.
#[derive(Debug)]
pub(crate) struct LeaveAnnouncement {
    waiting: BTreeSet<NodeId>,
    pushes: Vec<Push>,
    repeat_at: Instant,
    until: Instant,
}

impl LeaveAnnouncement {
    /// Tracks an announcement that has been sent as `pushes` to the members in `waiting`.
    pub(crate) fn new(
        waiting: BTreeSet<NodeId>,
        pushes: Vec<Push>,
        now: Instant,
        timeout: Duration,
    ) -> Self {
        Self { waiting, pushes, repeat_at: now + REPEAT, until: now + timeout }
    }

    pub(crate) fn confirm(&mut self, node: NodeId, number: u64) {
        if number == LEAVE_ACK {
            self.waiting.remove(&node);
        }
    }

    /// Returns the members that have not acked and the pushes to resend, if a retransmission is
    /// due.
    pub(crate) fn repeat(&mut self, now: Instant) -> Option<(Vec<NodeId>, Vec<Push>)> {
        if now < self.repeat_at {
            return None;
        }
        self.repeat_at = now + REPEAT;
        Some((self.waiting.iter().copied().collect(), self.pushes.clone()))
    }

    /// Returns the number of missing acks, or `None` while the announcement is still pending.
    pub(crate) fn outcome(&self, now: Instant) -> Option<usize> {
        (self.waiting.is_empty() || self.until <= now).then_some(self.waiting.len())
    }
}

/// Ack number of the leave announcement. A constant suffices because only one announcement is
/// pending at a time.
pub(crate) const LEAVE_ACK: u64 = 1;

const REPEAT: Duration = Duration::from_millis(200);
