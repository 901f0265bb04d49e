//! Polling and pacing. Tests wait for a condition with a deadline instead of sleeping.

use std::time::{Duration, Instant};

pub use weft_test_support::wait::{eventually, holds_for, pace, poll_every};

/// A fixed-interval timer for a sender. After a long stall it skips the missed ticks, because a
/// burst of packets could overflow buffers.
#[derive(Debug)]
pub(crate) struct Ticker {
    every: Duration,
    due: Instant,
}

impl Ticker {
    pub(crate) fn new(every: Duration) -> Self {
        Self { every, due: Instant::now() }
    }

    /// Sleeps until the next tick.
    pub(crate) fn wait(&mut self) {
        let now = Instant::now();
        self.due = (self.due + self.every).max(now.checked_sub(MAX_CATCH_UP).unwrap_or(now));
        pace(self.due.saturating_duration_since(now));
    }
}

/// The longest delay that a sender makes up for by sending the missed packets.
const MAX_CATCH_UP: Duration = Duration::from_millis(10);

/// The timeout for a reply that must arrive. It bounds a failing test, and is no speed target.
pub(crate) const REPLY_TIMEOUT: Duration = Duration::from_secs(30);
