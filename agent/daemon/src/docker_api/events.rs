//! Streams the response to `GET /events`.

use std::{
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
    type Error = !;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, !>>> {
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
                () = self.send(feed, next, &sender) => {}
                () = sender.closed() => {}
            }
        });
        Lines(lines)
    }

    /// Sends the matching events, starting with number `next`, until the subscription or the feed
    /// ends or the client disconnects.
    ///
    /// Events are numbered from the start of the feed, including those that it has since dropped.
    async fn send(
        &self,
        mut feed: watch::Receiver<Feed>,
        mut next: usize,
        sender: &mpsc::Sender<Bytes>,
    ) {
        loop {
            let event = {
                let Feed { events, dropped, .. } = &*feed.borrow_and_update();
                // End the stream if the client has missed events, so that it lists the containers
                // again.
                let Some(index) = next.checked_sub(*dropped) else { return };
                events.get(index).cloned()
            };
            let Some(event) = event else {
                // Wait for the next event, but not beyond the subscription's end.
                let left =
                    self.until.map_or(Duration::MAX, |until| until.saturating_sub(unix_time()));
                match time::timeout(left, feed.changed()).await {
                    Ok(Ok(())) => continue,
                    Ok(Err(_)) | Err(_) => return,
                }
            };

            if self.until.is_some_and(|until| event.time > until) {
                return;
            }
            next += 1;
            let is_too_old = self.since.is_some_and(|since| event.time < since);
            if is_too_old || !self.filters.match_event(&event) {
                continue;
            }

            let line = format!("{}\n", json::event(&event));
            if sender.send(line.into()).await.is_err() {
                return;
            }
        }
    }
}
