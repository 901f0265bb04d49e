//! The failure detector's request to probe a silent peer. Does no I/O and reads no clock.

use std::time::{Duration, Instant};

/// An unanswered request to check whether a peer's host is up. The failure detector repeats the
/// request for as long as it receives nothing from the peer's agent.
#[derive(Clone, Copy, Debug)]
pub(super) struct HostCheck {
    first_requested: Instant,
    last_requested: Instant,
}

impl HostCheck {
    /// Records a request to check the host. It extends the `open` check if that was last requested
    /// less than `MAX_PAUSE` ago, and otherwise starts a new check.
    pub(super) fn request(open: Option<Self>, now: Instant) -> Self {
        let open = open.filter(|open| now < open.last_requested + MAX_PAUSE);
        Self { first_requested: open.map_or(now, |open| open.first_requested), last_requested: now }
    }

    /// Returns whether a reply to the probe sent at `sent` shows that the host is up. Probes from
    /// before the check began do not count, because the host may have answered them just before
    /// losing power.
    pub(super) fn is_answered_by(self, sent: Instant) -> bool {
        sent >= self.first_requested
    }

    /// Returns the time at which to repeat the probe, or `None` once it has passed. Each request
    /// gets one retry.
    pub(super) fn retry(self, now: Instant) -> Option<Instant> {
        Some(self.last_requested + RETRY).filter(|retry| now < *retry)
    }
}

/// The longest time between two requests during one silence: two gossip intervals.
const MAX_PAUSE: Duration = Duration::from_secs(1);
const RETRY: Duration = Duration::from_millis(250);
