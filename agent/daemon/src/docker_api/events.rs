//! Streams the response to `GET /events`.

use std::{
    convert::Infallible,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use hyper::body::{Body, Frame};
use tokio::{
    sync::{mpsc, watch},
    time,
};
use tokio_util::task::TaskTracker;

use super::{
    catalogue::{Feed, unix_time},
    filters::Filters,
    json,
};

/// The age up to which a new subscriber receives past events, unless it passes `since`. Clients list
/// the containers before they subscribe, and would otherwise miss a change in between.
const REPLAY: Duration = Duration::from_secs(5);

/// A client's selection of events. Times are since the Unix epoch.
pub(super) struct Subscription {
    pub(super) filters: Filters,
    pub(super) since: Option<Duration>,
    pub(super) until: Option<Duration>,
}

/// A response body with one JSON event per line.
pub(super) struct Lines(mpsc::Receiver<Bytes>);

impl Body for Lines {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        self.0.poll_recv(context).map(|line| line.map(|line| Ok(Frame::data(line))))
    }
}

impl Subscription {
    pub(super) fn start(self, feed: watch::Receiver<Feed>, tracker: &TaskTracker) -> Lines {
        let (sender, lines) = mpsc::channel(1);
        let next = {
            let Feed { events, dropped, .. } = &*feed.borrow();
            let since = self.since.unwrap_or_else(|| unix_time().saturating_sub(REPLAY));
            dropped + events.iter().take_while(|event| event.time < since).count()
        };

        tracker.spawn(async move {
            tokio::select! {
                _ = self.send(feed, next, &sender) => {}
                () = sender.closed() => {}
            }
        });
        Lines(lines)
    }

    /// Sends the events from number `next` on. Ends if the client falls so far behind that events
    /// are lost, which makes it list the containers again.
    async fn send(
        &self,
        mut feed: watch::Receiver<Feed>,
        mut next: usize,
        sender: &mpsc::Sender<Bytes>,
    ) -> Option<()> {
        loop {
            let event = {
                let Feed { events, dropped, .. } = &*feed.borrow_and_update();
                events.get(next.checked_sub(*dropped)?).cloned()
            };
            let Some(event) = event else {
                // Wait for the next event, but not beyond the subscription's end.
                let left =
                    self.until.map_or(Duration::MAX, |until| until.saturating_sub(unix_time()));
                time::timeout(left, feed.changed()).await.ok()?.ok()?;
                continue;
            };

            if self.until.is_some_and(|until| event.time > until) {
                return None;
            }
            next += 1;
            if self.since.is_none_or(|since| event.time >= since)
                && self.filters.match_event(&event)
            {
                sender.send(format!("{}\n", json::event(&event)).into()).await.ok()?;
            }
        }
    }
}
