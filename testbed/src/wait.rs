//! Polling and pacing. Tests wait for a condition with a deadline instead of sleeping.

use std::{
    fmt::Display,
    thread,
    time::{Duration, Instant},
};

/// Polls `probe` until it succeeds and returns its value.
///
/// # Errors
///
/// Times out after `deadline`. The error includes the condition `what` and the probe's last error.
pub fn eventually<T, E: Display>(
    deadline: Duration,
    what: &str,
    mut probe: impl FnMut() -> Result<T, E>,
) -> anyhow::Result<T> {
    let start = Instant::now();
    loop {
        let state = match probe() {
            Ok(found) => return Ok(found),
            Err(state) => state,
        };
        if start.elapsed() > deadline {
            anyhow::bail!(
                "timed out after {deadline:?} waiting until {what}; last error: {state:#}"
            );
        }
        pace(Duration::from_millis(5));
    }
}

/// Polls `probe` throughout `span`, to check that a condition stays true.
///
/// # Errors
///
/// Returns the probe's first error, with the condition `what` and the elapsed time.
pub fn holds_for<E: Display>(
    span: Duration,
    what: &str,
    mut probe: impl FnMut() -> Result<(), E>,
) -> anyhow::Result<()> {
    let start = Instant::now();
    while start.elapsed() < span {
        if let Err(state) = probe() {
            anyhow::bail!(
                "condition \"{what}\" stopped holding after {:?}: {state:#}",
                start.elapsed()
            );
        }
        pace(Duration::from_millis(20));
    }
    Ok(())
}

/// Sleeps for `span` to pace a poll or a sender. To wait for a condition, use [`eventually`].
#[expect(clippy::disallowed_methods, reason = "all pacing goes through this function")]
pub fn pace(span: Duration) {
    thread::sleep(span);
}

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeout_reports_condition_and_last_error() {
        let error =
            eventually(Duration::ZERO, "the port opens", || Err::<(), _>("connection refused"))
                .unwrap_err()
                .to_string();
        assert!(
            error.contains("the port opens") && error.contains("connection refused"),
            "{error}"
        );
    }

    #[test]
    fn eventually_returns_first_success() {
        let mut left = 3;
        let found = eventually(Duration::from_secs(5), "the counter reaches zero", || {
            left -= 1;
            if left == 0 { Ok("done") } else { Err(left) }
        });
        assert_eq!(found.unwrap(), "done");
    }
}
