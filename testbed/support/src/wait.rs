//! Polling and pacing. Tests wait for a condition with a deadline instead of sleeping.

use std::{
    fmt::Display,
    thread,
    time::{Duration, Instant},
};

/// Polls `probe` until it succeeds and returns its value. The pauses grow with the wait, so the
/// return can be late by a quarter of the wait. To measure a latency, use [`poll_every`].
///
/// # Errors
///
/// Times out after `deadline`. The error includes the condition `what` and the probe's last error.
pub fn eventually<T, E: Display>(
    deadline: Duration,
    what: &str,
    probe: impl FnMut() -> Result<T, E>,
) -> anyhow::Result<T> {
    poll(backoff, deadline, what, probe)
}

/// Like [`eventually`], with a fixed pause between the probes.
///
/// # Errors
///
/// See [`eventually`].
pub fn poll_every<T, E: Display>(
    pause: Duration,
    deadline: Duration,
    what: &str,
    probe: impl FnMut() -> Result<T, E>,
) -> anyhow::Result<T> {
    poll(|_| pause, deadline, what, probe)
}

fn poll<T, E: Display>(
    pause: impl Fn(Duration) -> Duration,
    deadline: Duration,
    what: &str,
    mut probe: impl FnMut() -> Result<T, E>,
) -> anyhow::Result<T> {
    let start = Instant::now();
    loop {
        // A slow probe reports an old state, so only one that starts after the deadline is final.
        let is_last = start.elapsed() >= deadline;
        match probe() {
            Ok(found) => return Ok(found),
            Err(state) if is_last => anyhow::bail!(
                "timed out after {deadline:?} waiting until {what}; last error: {state:#}"
            ),
            Err(_) => pace(pause(start.elapsed())),
        }
    }
}

/// Returns the pause before the next probe of a wait that has lasted `waited`. Many probes start a
/// program, and would take CPU time from the lab that they wait for.
fn backoff(waited: Duration) -> Duration {
    (waited / 4).clamp(Duration::from_millis(5), Duration::from_millis(500))
}

/// Polls `probe` throughout `span` and once after it, to check that a condition stays true.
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
    loop {
        let waited = start.elapsed();
        if let Err(state) = probe() {
            anyhow::bail!("condition \"{what}\" stopped holding after {waited:?}: {state:#}");
        }
        if waited >= span {
            return Ok(());
        }
        pace(backoff(waited).min(span.saturating_sub(start.elapsed())));
    }
}

/// Sleeps for `span` to pace a poll or a sender. To wait for a condition, use [`eventually`].
#[expect(clippy::disallowed_methods, reason = "all pacing goes through this function")]
pub fn pace(span: Duration) {
    thread::sleep(span);
}

/// Polling for tests that share their thread with the tasks under test.
pub mod asynchronous {
    use std::time::Duration;

    use tokio::time::{Instant, sleep};

    /// Polls until `condition` holds. After a minute, panics with the condition's last error.
    pub async fn eventually(what: &str, condition: impl AsyncFn() -> Result<(), String>) {
        let start = Instant::now();
        loop {
            let is_last = start.elapsed() > Duration::from_mins(1);
            let Err(state) = condition().await else { return };
            assert!(!is_last, "timed out waiting until {what}\n{state}");
            sleep(super::backoff(start.elapsed())).await;
        }
    }
}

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
    fn minute_of_waiting_takes_few_probes() {
        let times = std::iter::successors(Some(Duration::ZERO), |&at| Some(at + backoff(at)));
        let probes = times.take_while(|at| at.as_secs() < 60).count();
        assert!((120..150).contains(&probes), "{probes}");
    }

    #[test]
    fn empty_span_is_still_probed() {
        assert!(holds_for(Duration::ZERO, "the port is open", || Err("refused")).is_err());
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
