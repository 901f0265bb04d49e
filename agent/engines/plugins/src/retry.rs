//! Retries engine requests while the agent is unreachable or busy. Engines do not retry, so a
//! container would otherwise fail to start during a brief outage.

use std::time::Duration;

use tokio::time::{self, Instant};
use weft_api::client::ClientError;
use weft_docker::answers::{RETRY_INTERVAL, RETRY_WINDOW};

use super::network_config::DesiredNetworkError;

/// The total timeout of one plugin call.
pub(super) const DEADLINE: Duration = Duration::from_mins(2);

/// Classifies errors as transient, and so worth retrying, or permanent.
pub(super) trait Transient {
    fn is_transient(&self) -> bool;
}

impl Transient for ClientError {
    fn is_transient(&self) -> bool {
        match self {
            Self::Unreachable { .. } | Self::Broken(_) => true,
            Self::Refused { status, problem } => status.as_u16() == 503 && problem.field.is_none(),
            // Retrying cannot fix a host that has not joined, a permission error, a malformed
            // response or an outdated agent. A timeout has used up the retry window.
            Self::NotJoined
            | Self::Denied { .. }
            | Self::Answer(_)
            | Self::TimedOut { .. }
            | Self::Outdated { .. } => false,
        }
    }
}

impl Transient for DesiredNetworkError {
    fn is_transient(&self) -> bool {
        match self {
            Self::Agent(error) => error.is_transient(),
            Self::Missing { .. } | Self::Differs { .. } | Self::Plain { .. } => false,
        }
    }
}

/// Calls the idempotent operation `call`, retrying while the agent is unreachable or busy.
///
/// # Errors
///
/// Returns the first permanent error, or the last transient error once the retry window expires.
pub(super) async fn with_retry<T, E: Transient, F: Future<Output = Result<T, E>>>(
    call: impl Fn() -> F,
) -> Result<T, E> {
    let start = Instant::now();
    loop {
        match call().await {
            Err(error) if error.is_transient() && start.elapsed() < RETRY_WINDOW => {
                time::sleep(RETRY_INTERVAL).await;
            }
            outcome => return outcome,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[derive(Debug, PartialEq)]
    struct TestError(bool);

    impl Transient for TestError {
        fn is_transient(&self) -> bool {
            self.0
        }
    }

    #[tokio::test(start_paused = true)]
    async fn transient_errors_retry_until_timeout() {
        let calls = &Cell::new(0);
        let until = |back: u32, is_transient: bool| {
            calls.set(0);
            with_retry(move || {
                calls.set(calls.get() + 1);
                let answer = if calls.get() < back { Err(TestError(is_transient)) } else { Ok(()) };
                async move { answer }
            })
        };
        assert_eq!(until(50, true).await, Ok(()));
        assert_eq!(until(u32::MAX, true).await, Err(TestError(true)));
        assert!(calls.get() > 200, "{calls:?}");
        assert_eq!(until(50, false).await, Err(TestError(false)));
        assert_eq!(calls.get(), 1);
    }
}
