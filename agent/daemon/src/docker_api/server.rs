//! Accepts the connections to one network's socket.

use std::{sync::Arc, time::Duration};

use hyper::{Request, body::Incoming, service::service_fn};
use tokio::{
    net::UnixListener,
    sync::watch,
    time::{self, Instant},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use weft_model::Label;

use super::{catalogue::Feed, routes::Api};
use crate::{findings::Reporter, host::http};

/// The maximum number of open connections. Further clients wait.
const MAX_CONNECTIONS: usize = 64;
/// The idle time after which a client is assumed to have inspected all containers in its last list.
const LINGER: Duration = Duration::from_secs(1);
/// The maximum time by which a client that is still inspecting containers can delay the agent's
/// exit.
const MAX_LINGER: Duration = Duration::from_secs(4);

/// Serves `feed` until `stop`, and then until clients have finished their inspections.
pub(super) async fn serve(
    network: Label,
    listener: UnixListener,
    feed: watch::Receiver<Feed>,
    findings: Reporter,
    tracker: TaskTracker,
    stop: CancellationToken,
) {
    let api = Arc::new(Api::new(feed, tracker, stop.clone()));
    let shared = Arc::clone(&api);
    let service = service_fn(move |request: Request<Incoming>| {
        let api = Arc::clone(&shared);
        let (head, _) = request.into_parts();
        async move { Ok::<_, !>(api.respond(&head.method, &head.uri).await) }
    });

    let name = format!("the Docker API of network {network}");
    tokio::select! {
        () = until_idle(&api, &stop) => {}
        never = http::serve(&name, MAX_CONNECTIONS, listener, service, findings) => never,
    }
}

/// Waits for `stop`, and then until no client has read a container for a while.
async fn until_idle(api: &Api, stop: &CancellationToken) {
    stop.cancelled().await;

    let deadline = Instant::now() + MAX_LINGER;
    let idle_at = || api.last_read.borrow().map(|last| deadline.min(last + LINGER));
    while let Some(at) = idle_at().filter(|at| *at > Instant::now()) {
        time::sleep_until(at).await;
    }
}
