use std::{future, net::SocketAddr, time::Duration};

use futures::future::BoxFuture;
use tokio::time::{self, Instant};

use super::{acceptor::Context, link::Link, refusal::Failure, timing::BackOff};

/// Dials one peer over one path, with one attempt at a time and exponential backoff.
pub(super) struct Dialer {
    dial: Option<BoxFuture<'static, Attempt>>,
    back_off: BackOff,
    retry_at: Instant,
}

/// The dialled address and the result of the attempt.
pub(super) type Attempt = (SocketAddr, Result<Link, Failure>);

impl Dialer {
    pub(super) fn new(now: Instant) -> Self {
        Self { dial: None, back_off: BackOff::default(), retry_at: now }
    }

    /// Returns the earliest time for the next attempt, or `None` while an attempt is in progress.
    pub(super) fn free_at(&self) -> Option<Instant> {
        self.dial.is_none().then_some(self.retry_at)
    }

    /// Starts a dial attempt. If the peer `was_silent` on an earlier attempt and
    /// [`MAX_CONCURRENT_REDIALS`] redials are already in progress, postpones the attempt instead.
    pub(super) fn begin(&mut self, address: SocketAddr, was_silent: bool, context: &Context) {
        let turn = was_silent.then(|| context.redials.clone().try_acquire_owned());
        let Ok(turn) = turn.transpose() else {
            self.retry_at = Instant::now() + context.timing.dial.mul_f64(rand::random());
            return;
        };
        let context = context.clone();
        self.dial = Some(Box::pin(async move {
            let _turn = turn;
            (address, dial(address, &context).await)
        }));
    }

    /// Waits for the current attempt to finish. Cancel-safe. Never completes if no attempt is in
    /// progress.
    pub(super) async fn outcome(&mut self) -> Attempt {
        let Some(dial) = &mut self.dial else { return future::pending().await };
        let attempt = dial.await;
        self.dial = None;
        attempt
    }

    /// Delays the next attempt by the next backoff interval, capped at `limit`.
    pub(super) fn delay_retry(&mut self, limit: Duration) {
        self.retry_at = Instant::now() + self.back_off.next(limit, rand::random());
    }

    /// Resets the backoff so that the next attempt can start immediately.
    pub(super) fn clear(&mut self) {
        self.back_off.reset();
        self.retry_at = Instant::now();
    }

    pub(super) fn cancel(&mut self) {
        self.dial = None;
    }
}

async fn dial(address: SocketAddr, context: &Context) -> Result<Link, Failure> {
    let limit = context.timing.dial;
    let timed_out = |_| Failure::timeout(limit);
    let link = time::timeout(limit, context.connect(address)).await.map_err(timed_out)??;
    // Restart the timeout. Its purpose is to detect unresponsive peers quickly, and this peer has
    // responded but may have a long round-trip time.
    time::timeout(limit, link.accepted()).await.map_err(timed_out)??;
    Ok(link)
}

/// Maximum number of concurrent redials across all peers. Without the limit, overloaded hosts would
/// keep each other overloaded with handshakes alone.
pub(super) const MAX_CONCURRENT_REDIALS: usize = 6;
