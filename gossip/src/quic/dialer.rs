use std::{future, net::SocketAddr, time::Duration};

use futures::future::BoxFuture;
use tokio::time::{self, Instant};

use super::{acceptor::Context, link::Link, refusal::Failure, timing::BackOff};

/// The attempts to reach a peer in one way, one at a time, with growing pauses.
pub(super) struct Dialer {
    dial: Option<BoxFuture<'static, Attempt>>,
    back_off: BackOff,
    retry_at: Instant,
}

/// Where was dialled, and what came of it.
pub(super) type Attempt = (SocketAddr, Result<Link, Failure>);

impl Dialer {
    pub(super) fn new(now: Instant) -> Self {
        Self { dial: None, back_off: BackOff::default(), retry_at: now }
    }

    /// When the next attempt may begin, if none is under way.
    pub(super) fn free_at(&self) -> Option<Instant> {
        self.dial.is_none().then_some(self.retry_at)
    }

    /// Begins an attempt. One at a peer that `was_silent` is put off while [`REDIALS_AT_ONCE`] such are
    /// under way.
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

    /// The outcome of the attempt under way; cancel-safe. Pends while there is none.
    pub(super) async fn outcome(&mut self) -> Attempt {
        let Some(dial) = &mut self.dial else { return future::pending().await };
        let attempt = dial.await;
        self.dial = None;
        attempt
    }

    /// Puts the next attempt off, at most by `limit`.
    pub(super) fn put_off(&mut self, limit: Duration) {
        self.retry_at = Instant::now() + self.back_off.next(limit, rand::random());
    }

    /// Lets the next attempt begin at once.
    pub(super) fn clear(&mut self) {
        self.back_off.reset();
        self.retry_at = Instant::now();
    }

    pub(super) fn give_up(&mut self) {
        self.dial = None;
    }
}

async fn dial(address: SocketAddr, context: &Context) -> Result<Link, Failure> {
    let limit = context.timing.dial;
    let late = |_| Failure::timeout(limit);
    let link = time::timeout(limit, context.connect(address)).await.map_err(late)??;
    // The limit is there to find silent peers soon. This one has answered, and may be far away.
    time::timeout(limit, link.accepted()).await.map_err(late)??;
    Ok(link)
}

/// Of one agent, to all peers together. Hosts that are too busy to answer in time would otherwise keep
/// each other so by their attempts alone.
pub(super) const REDIALS_AT_ONCE: usize = 6;
