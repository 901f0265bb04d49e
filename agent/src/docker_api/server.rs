//! Accepts the connections to one network's socket.

use std::{convert::Infallible, sync::Arc, time::Duration};

use hyper::{Request, body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use tokio::{
    net::{UnixListener, UnixStream},
    sync::watch,
    task::JoinSet,
    time::{self, Instant},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{catalogue::Feed, routes::Api};

/// The maximum number of open connections. Further clients wait.
const MAX_CONNECTIONS: usize = 64;
/// The pause after which a client counts as having inspected all containers of its last list.
const LINGER: Duration = Duration::from_secs(1);
/// The longest that such a client may delay the agent's exit.
const MAX_LINGER: Duration = Duration::from_secs(4);
/// The delay after a failed `accept`, which usually means that file descriptors ran out.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Serves `feed` until `stop`, and then until clients have finished their inspections.
pub(super) async fn serve(
    listener: UnixListener,
    feed: watch::Receiver<Feed>,
    tracker: TaskTracker,
    stop: CancellationToken,
) {
    let api = Arc::new(Api::new(feed, tracker, stop.clone()));
    let finished = async {
        stop.cancelled().await;
        let deadline = Instant::now() + MAX_LINGER;
        let idle_at = || api.last_read.borrow().map(|last| deadline.min(last + LINGER));
        while let Some(at) = idle_at().filter(|at| *at > Instant::now()) {
            time::sleep_until(at).await;
        }
    };
    tokio::select! {
        () = finished => {}
        never = accept(listener, &api) => match never {},
    }
}

async fn accept(listener: UnixListener, api: &Arc<Api>) -> Infallible {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            Some(_) = connections.join_next() => {}
            accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => match accepted {
                Ok((stream, _)) => drop(connections.spawn(converse(stream, Arc::clone(api)))),
                Err(_) => time::sleep(ACCEPT_RETRY_DELAY).await,
            },
        }
    }
}

async fn converse(stream: UnixStream, api: Arc<Api>) {
    let service = service_fn(|request: Request<Incoming>| {
        let (api, (head, _)) = (Arc::clone(&api), request.into_parts());
        async move { Ok::<_, Infallible>(api.respond(&head.method, &head.uri).await) }
    });
    if let Err(error) = http1::Builder::new().serve_connection(TokioIo::new(stream), service).await
    {
        tracing::debug!(%error, "Docker API connection failed");
    }
}
