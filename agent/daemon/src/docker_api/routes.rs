//! Answers the requests on one network's socket.

use std::{sync::Arc, time::Duration};

use axum::{
    Json,
    body::Body,
    extract::Query,
    http::{HeaderValue, Method, StatusCode, Uri, header::CONTENT_TYPE},
    response::{IntoResponse as _, Response},
};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::{
    sync::{Mutex, watch},
    task::spawn_blocking,
    time::{Instant, timeout},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{
    catalogue::{Catalogue, Container, Feed},
    events::Subscription,
    filters::{self, Filters},
    json,
};

/// How long an inspection waits for a container's listing to appear. A container that has just
/// started may inspect itself before its host has published the listing.
const LISTING_DELAY: Duration = Duration::from_secs(3);

type Failure = (StatusCode, String);

/// The state that all connections to one socket share.
pub(super) struct Api {
    feed: watch::Receiver<Feed>,
    tracker: TaskTracker,
    stop: CancellationToken,
    /// Held while a list is encoded, so that one socket occupies at most one thread.
    encoding: Arc<Mutex<()>>,
    /// The time of the latest response with containers.
    pub(super) last_read: watch::Sender<Option<Instant>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Parameters {
    filters: String,
    since: String,
    until: String,
    limit: String,
}

impl Api {
    pub(super) fn new(
        feed: watch::Receiver<Feed>,
        tracker: TaskTracker,
        stop: CancellationToken,
    ) -> Self {
        Self { feed, tracker, stop, encoding: Arc::default(), last_read: watch::Sender::new(None) }
    }

    pub(super) async fn respond(&self, method: &Method, uri: &Uri) -> Response {
        let mut response = self.route(method, uri).await.unwrap_or_else(|(status, message)| {
            (status, Json(json!({"message": message}))).into_response()
        });
        response.headers_mut().insert("api-version", HeaderValue::from_static(json::API_VERSION));
        response.headers_mut().insert("ostype", HeaderValue::from_static("linux"));
        response
    }

    /// Answers one request.
    async fn route(&self, method: &Method, uri: &Uri) -> Result<Response, Failure> {
        if !matches!(*method, Method::GET | Method::HEAD) {
            let message = format!("{method} is not allowed: weft's Docker API is read-only");
            return Err((StatusCode::METHOD_NOT_ALLOWED, message));
        }

        let Query(Parameters { filters, since, until, limit }) =
            Query::try_from_uri(uri).map_err(|error| invalid(error.body_text()))?;
        let parse_filters =
            |supported: &[&str]| Filters::parse(&filters, supported).map_err(invalid);

        let words = path_segments(uri);

        let value = match words[..] {
            ["_ping"] => return Ok("OK".into_response()),
            ["version"] => json::version(),
            ["info"] => json::info(&*self.catalogue().await?),
            ["containers", "json"] => {
                return self.list(parse_filters(filters::OF_CONTAINERS)?, count(&limit)?).await;
            }
            ["containers", text, "json"] => self.inspect(text).await?,
            ["events"] => {
                let filters = parse_filters(filters::OF_EVENTS)?;
                let since = time(&since)?;
                let until = time(&until)?;
                let lines =
                    Subscription { filters, since, until }.start(self.feed.clone(), &self.tracker);
                return Ok(json_response(Body::new(lines)));
            }
            ["networks"] => self.list_networks(&parse_filters(filters::OF_NETWORKS)?).await?,
            ["networks", text] => self.inspect_network(text).await?,
            _ => {
                let message = format!("weft's Docker API does not serve {}", uri.path());
                return Err((StatusCode::NOT_FOUND, message));
            }
        };
        Ok(Json(value).into_response())
    }

    /// Answers `GET /networks`. The list holds at most this socket's own network.
    async fn list_networks(&self, filters: &Filters) -> Result<Value, Failure> {
        let catalogue = self.catalogue().await?;
        if filters.match_network(&catalogue.network) {
            Ok(json!([json::network(&catalogue.network)]))
        } else {
            Ok(json!([]))
        }
    }

    /// Answers `GET /networks/ID`, where `text` is the network's name or a prefix of its ID.
    async fn inspect_network(&self, text: &str) -> Result<Value, Failure> {
        let catalogue = self.catalogue().await?;
        if filters::is_network(&catalogue.network, text) {
            Ok(json::network_inspection(&catalogue))
        } else {
            Err((StatusCode::NOT_FOUND, format!("network {text} not found")))
        }
    }

    /// Inspects the container that `text` identifies. Tries the listed containers, then those that
    /// have just left the list, and finally the IDs that the container engines use.
    async fn inspect(&self, text: &str) -> Result<Value, Failure> {
        let catalogue = self.catalogue().await?;
        self.last_read.send_replace(Some(Instant::now()));

        let failure = match find(&catalogue, text) {
            Ok(container) => return Ok(json::inspection(&catalogue.network, container)),
            Err(failure) => failure,
        };

        if let Some(container) = text.parse().ok().and_then(|id| self.feed.borrow().departed(id)) {
            return Ok(json::inspection(&catalogue.network, &container));
        }

        let is_engine_id =
            [12, 64].contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        if !is_engine_id {
            return Err(failure);
        }
        let container = self.wait_for_listing(text).await.ok_or(failure)?;
        Ok(json::own_inspection(&catalogue.network, &container))
    }

    /// Waits briefly for the container with this ID in its engine, which may have only just started.
    async fn wait_for_listing(&self, engine_id: &str) -> Option<Arc<Container>> {
        let container_in = |feed: &Feed| feed.catalogue.as_ref()?.by_engine_id(engine_id).cloned();

        let mut updates = self.feed.clone();
        let arrival = updates.wait_for(|feed| container_in(feed).is_some());
        let feed = timeout(LISTING_DELAY, arrival).await.ok()?.ok()?;
        container_in(&feed)
    }

    /// Answers `GET /containers/json` with at most `limit` matching containers, newest first.
    async fn list(&self, filters: Filters, limit: usize) -> Result<Response, Failure> {
        // Encode one list at a time. The blocking task holds the lock, because it keeps running if
        // the client disconnects.
        let turn = Arc::clone(&self.encoding).lock_owned().await;
        let catalogue = self.catalogue().await?;
        // Refuse to list containers during shutdown. The client would go on to inspect each listed
        // container, and would stop routing to those whose inspection fails because the agent is
        // gone.
        if self.stop.is_cancelled() {
            return Err(stopping());
        }
        self.last_read.send_replace(Some(Instant::now()));

        let encoded = spawn_blocking(move || {
            let _turn = turn;
            let network = &catalogue.network;
            let listed = catalogue.newest_first().into_iter();
            let matching = listed.filter(|container| filters.match_container(network, container));
            let entries: Vec<_> = matching
                .take(limit)
                .map(|container| json::summary(network, container).to_string())
                .collect();
            format!("[{}]\n", entries.join(","))
        });
        Ok(json_response(encoded.await.map_err(|_| stopping())?.into()))
    }

    /// Returns the catalogue. Waits while the agent catches up with its peers.
    async fn catalogue(&self) -> Result<Arc<Catalogue>, Failure> {
        let mut feed = self.feed.clone();
        let ready = feed.wait_for(|feed| feed.catalogue.is_some()).await;
        ready.ok().and_then(|feed| feed.catalogue.clone()).ok_or_else(stopping)
    }
}

/// Splits a request's path into segments. Skips a version prefix, as in `/v1.44/containers/json`.
fn path_segments(uri: &Uri) -> Vec<&str> {
    let segments = uri.path().split('/').filter(|segment| !segment.is_empty());
    segments.skip_while(|segment| segment.starts_with("v1.")).collect()
}

/// Finds a container by its ID, its name or a prefix of its ID.
fn find<'a>(catalogue: &'a Catalogue, text: &str) -> Result<&'a Container, Failure> {
    if let Some(container) = text.parse().ok().and_then(|id| catalogue.containers.get(&id)) {
        return Ok(container);
    }

    let listed = || catalogue.containers.values();
    let mut matching: Vec<_> =
        listed().filter(|container| container.details.name.as_str() == text).collect();
    if matching.is_empty() {
        matching.extend(listed().filter(|container| container.details.label.as_str() == text));
    }
    if matching.is_empty() {
        matching.extend(listed().filter(|container| filters::is_container(container, text)));
    }

    match matching[..] {
        [container] => Ok(container),
        [] => Err((StatusCode::NOT_FOUND, format!("No such container: {text}"))),
        _ => Err(invalid(format!("{text} matches {} containers; use the ID", matching.len()))),
    }
}

/// Parses the parameter `limit`. Clients send 0 or -1 for no limit.
fn count(text: &str) -> Result<usize, Failure> {
    if text.is_empty() {
        return Ok(usize::MAX);
    }
    let limit: i64 = text.parse().map_err(|_| invalid(format!("invalid limit {text:?}")))?;
    Ok(usize::try_from(limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX))
}

/// Parses a Unix time in seconds. Returns `None` if `text` is empty, which means that the parameter
/// was not given.
fn time(text: &str) -> Result<Option<Duration>, Failure> {
    if text.is_empty() {
        return Ok(None);
    }
    let time = text.parse().ok().and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    time.map(Some).ok_or_else(|| invalid(format!("invalid Unix timestamp {text:?}")))
}

fn json_response(body: Body) -> Response {
    ([(CONTENT_TYPE, "application/json")], body).into_response()
}

fn invalid(message: String) -> Failure {
    (StatusCode::BAD_REQUEST, message)
}

fn stopping() -> Failure {
    (StatusCode::SERVICE_UNAVAILABLE, "weft's Docker API is shutting down".to_owned())
}
