//! An HTTP client for the JSON API on the agent's Unix socket.
//!
//! This module sends the requests. Its submodules have a method for each call, by subject. A
//! method takes a network, node or endpoint by its name or its ID.
//!
//! Every request has a deadline. It is long, because an attach may wait a minute for an address
//! block. A command therefore also checks that the agent responds at all while it waits.

mod cluster;
mod containers;
mod diagnostics;
mod networks;
mod services;
mod route;

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use http_body_util::{BodyExt, Full};
use hyper::{
    Method, Request, StatusCode,
    body::Bytes,
    client::conn::http1,
    header::{CONTENT_TYPE, HeaderValue},
    http::response::Parts,
};
use hyper_util::rt::TokioIo;

use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::{
    net::UnixStream,
    sync::OnceCell,
    time::{self, Instant},
};

pub use self::{diagnostics::TunnelScope, networks::SuggestionQuery, route::encode};
use super::types::Problem;
use crate::{DEFAULT_STATE_DIR, Release, progress};

/// The default deadline of a request.
const DEADLINE: Duration = Duration::from_mins(2);
/// The interval between the liveness checks during a request, and the timeout of each.
const LIVENESS_INTERVAL: Duration = Duration::from_secs(2);
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(10);

/// A client of the agent's API. Each request opens a new connection.
#[derive(Clone)]
pub struct Client {
    socket: PathBuf,
    deadline: Duration,
    /// Whether a request fails before its deadline if the agent stops responding to liveness
    /// checks.
    checks_liveness: bool,
    /// Whether slow requests show a progress line on the terminal.
    shows_progress: bool,
    /// Set once the agent has proved recent enough for changes. `None` if that is not checked.
    version_check: Option<Arc<OnceCell<()>>>,
}

impl Client {
    pub fn new(socket: &Path) -> Self {
        let socket = socket.into();
        Self {
            socket,
            deadline: DEADLINE,
            checks_liveness: false,
            shows_progress: false,
            version_check: None,
        }
    }

    /// Returns a client that gives up early on a frozen agent, and shows a progress line on the
    /// terminal for requests that take longer than a second. It sends no change to an outdated agent.
    pub fn for_command(socket: &Path) -> Self {
        Self {
            checks_liveness: true,
            shows_progress: true,
            version_check: Some(Arc::default()),
            ..Self::new(socket)
        }
    }

    /// Returns a copy of the client whose requests may take `extra` time.
    pub fn with_extra_time(&self, extra: Duration) -> Self {
        Self { deadline: self.deadline.saturating_add(extra), ..self.clone() }
    }

    /// Returns a copy of the client whose requests fail after `deadline`.
    pub fn with_deadline(&self, deadline: Duration) -> Self {
        Self { deadline, ..self.clone() }
    }

    /// Returns a copy of the client without the progress line, for requests that are expected to be
    /// slow.
    pub fn without_progress(&self) -> Self {
        Self { shows_progress: false, ..self.clone() }
    }

    /// Returns the directory that contains the agent's sockets.
    pub fn directory(&self) -> &Path {
        self.socket.parent().unwrap_or_else(|| Path::new("/"))
    }

    pub async fn get<A: DeserializeOwned>(&self, path: &str) -> Result<A, ClientError> {
        self.call(Method::GET, path, Bytes::new()).await
    }

    pub async fn post<A: DeserializeOwned>(
        &self,
        path: &str,
        body: &impl Serialize,
    ) -> Result<A, ClientError> {
        let body = serde_json::to_vec(body).expect("requests serialise to JSON");
        self.change(Method::POST, path, body.into()).await
    }

    pub async fn patch<A: DeserializeOwned>(
        &self,
        path: &str,
        body: &impl Serialize,
    ) -> Result<A, ClientError> {
        let body = serde_json::to_vec(body).expect("requests serialise to JSON");
        self.change(Method::PATCH, path, body.into()).await
    }

    pub async fn delete<A: DeserializeOwned>(&self, path: &str) -> Result<A, ClientError> {
        self.change(Method::DELETE, path, Bytes::new()).await
    }

    /// Sends a `GET` request and returns the raw status, content type and body, even for an error
    /// status.
    pub async fn forward(
        &self,
        path: &str,
    ) -> Result<(StatusCode, HeaderValue, Bytes), ClientError> {
        let (head, body) = self.exchange(Method::GET, path, Bytes::new()).await?;
        let kind = head.headers.get(CONTENT_TYPE).cloned();
        Ok((head.status, kind.unwrap_or(HeaderValue::from_static("text/plain")), body))
    }

    /// Like [`call`](Self::call), for a request that changes something.
    async fn change<A: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Bytes,
    ) -> Result<A, ClientError> {
        if let Some(check) = &self.version_check {
            check.get_or_try_init(|| self.check_version()).await?;
        }
        self.call(method, path, body).await
    }

    /// Fails if the agent is more than one release behind this program.
    ///
    /// After a package upgrade, the old agent runs until it is restarted. It could ignore a part of
    /// the request, such as the clients to which a port is restricted.
    async fn check_version(&self) -> Result<(), ClientError> {
        /// The part of a node's status that the agents of all releases report.
        #[derive(Deserialize)]
        struct Node {
            this: bool,
            version: String,
        }

        let nodes: Vec<Node> = self.get("/v1/nodes").await?;
        for Node { this, version } in nodes {
            if this && version.parse().is_ok_and(|release: Release| release < Release::PREVIOUS) {
                return Err(ClientError::Outdated { version });
            }
        }
        Ok(())
    }

    /// Sends a request and parses the JSON response. An error status becomes
    /// [`ClientError::Refused`].
    async fn call<A: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Bytes,
    ) -> Result<A, ClientError> {
        let response = self.exchange(method, path, body);
        let (Parts { status, .. }, body) = if self.shows_progress {
            progress::show("waiting for the agent", response).await
        } else {
            response.await
        }?;

        if !status.is_success() {
            let problem = serde_json::from_slice(&body).unwrap_or_else(|_| Problem {
                error: format!("{status}: {}", String::from_utf8_lossy(&body)),
                field: None,
            });
            return Err(ClientError::Refused { status, problem });
        }
        serde_json::from_slice(&body).map_err(ClientError::Answer)
    }

    /// Sends a request, and gives up at the deadline or when a liveness check times out.
    async fn exchange(
        &self,
        method: Method,
        path: &str,
        body: Bytes,
    ) -> Result<(Parts, Bytes), ClientError> {
        let started = Instant::now();
        tokio::select! {
            biased;
            response = Box::pin(self.send(method.clone(), path, body)) => return response,
            () = self.stops_responding(), if self.checks_liveness => {}
            () = time::sleep(self.deadline) => {}
        }
        let path = path.split('?').next().unwrap_or(path).to_owned();
        Err(ClientError::TimedOut { method, path, waited: started.elapsed() })
    }

    /// Sends periodic liveness checks to the agent, and completes when one of them times out.
    async fn stops_responding(&self) {
        loop {
            time::sleep(LIVENESS_INTERVAL).await;
            // Only a timeout counts as a failure. An error response shows that the agent is
            // running: it responds to `/` with 404. A refused connection is no reason to
            // give up either, because an agent that is shutting down still completes the requests
            // that it has accepted.
            let check = Box::pin(self.send(Method::GET, "/", Bytes::new()));
            if time::timeout(LIVENESS_TIMEOUT, check).await.is_err() {
                return;
            }
        }
    }

    async fn send(
        &self,
        method: Method,
        path: &str,
        body: Bytes,
    ) -> Result<(Parts, Bytes), ClientError> {
        let stream = UnixStream::connect(&self.socket)
            .await
            .map_err(|source| ClientError::connecting(&self.socket, source))?;
        exchange(stream, method, path, body).await
    }
}

/// Sends one HTTP request over `stream`, and reads the whole response.
async fn exchange(
    stream: UnixStream,
    method: Method,
    path: &str,
    body: Bytes,
) -> Result<(Parts, Bytes), ClientError> {
    let request = Request::builder()
        .method(method)
        .uri(path)
        .header("host", "weft")
        .header("content-type", "application/json")
        .body(Full::new(body))
        .expect("callers percent-encode the path");

    let (mut sender, connection) =
        http1::handshake(TokioIo::new(stream)).await.map_err(ClientError::Broken)?;
    let send = async {
        let (head, body) = sender.send_request(request).await?.into_parts();
        Ok((head, body.collect().await?.to_bytes()))
    };

    // A hyper connection makes progress only while it is polled, so poll it until the response is
    // complete.
    tokio::pin!(connection, send);
    let mut is_open = true;
    loop {
        tokio::select! {
            response = &mut send => return response.map_err(ClientError::Broken),
            _ = &mut connection, if is_open => is_open = false,
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    #[error(
        "cannot connect to the agent at {}; start it with `systemctl start weft` or `weft \
         agent`, or pass its socket with --socket",
        socket.display()
    )]
    Unreachable { socket: PathBuf, source: io::Error },
    #[error(
        "this host is not in a cluster yet; run `weft up` to create one, or `weft node add` on an \
         issuer, such as the cluster's first host, to add this host"
    )]
    NotJoined,
    #[error(
        "permission denied on {}; run the command as root, or as a member of the group set \
         as socket_group in the agent's configuration",
        socket.display()
    )]
    Denied { socket: PathBuf },
    #[error("{}", .problem.error)]
    Refused { status: StatusCode, problem: Problem },
    #[error(
        "the connection to the agent broke before the response was complete; check `journalctl \
     -u weft`, then try again"
    )]
    Broken(#[source] hyper::Error),
    #[error(
        "the agent did not respond to {method} {path} within {} s{}; check `systemctl status \
         weft` and `journalctl -u weft`",
        waited.as_secs(),
        if method.is_safe() { "" } else { ", and may still apply the change" }
    )]
    TimedOut { method: Method, path: String, waited: Duration },
    #[error(
        "cannot parse the agent's response; the agent and this command may be different versions"
    )]
    Answer(#[source] serde_json::Error),
    #[error(
        "the agent on this host runs weft {version}, and this command needs {} or later; restart \
         the agent with `systemctl restart weft` to finish the upgrade",
        Release::PREVIOUS
    )]
    Outdated { version: String },
}

impl ClientError {
    /// Classifies a failure to connect to the agent's socket.
    fn connecting(socket: &Path, source: io::Error) -> Self {
        let socket = socket.to_owned();
        // A host that has neither the socket nor an identity has never joined a cluster.
        let identity = Path::new(DEFAULT_STATE_DIR).join("identity");
        match source.kind() {
            io::ErrorKind::PermissionDenied => Self::Denied { socket },
            io::ErrorKind::NotFound if matches!(identity.try_exists(), Ok(false)) => {
                Self::NotJoined
            }
            _ => Self::Unreachable { socket, source },
        }
    }

    /// Returns whether the request failed before it reached an agent.
    pub fn is_unreachable(&self) -> bool {
        matches!(self, Self::Unreachable { .. } | Self::NotJoined | Self::Denied { .. })
    }

    /// Returns whether the agent is unreachable or does not respond.
    pub fn is_unanswered(&self) -> bool {
        self.is_unreachable() || matches!(self, Self::TimedOut { .. })
    }

    /// Returns the HTTP status and error body if the agent rejected the request.
    pub fn refusal(&self) -> Option<(StatusCode, &Problem)> {
        match self {
            Self::Refused { status, problem } => Some((*status, problem)),
            Self::Unreachable { .. }
            | Self::NotJoined
            | Self::Denied { .. }
            | Self::Broken(_)
            | Self::TimedOut { .. }
            | Self::Answer(_)
            | Self::Outdated { .. } => None,
        }
    }

    /// Returns whether the agent responded with 409 Conflict and named `field` as the cause.
    pub fn is_conflict_of(&self, field: &str) -> bool {
        let cause = self.refusal().and_then(|(_, problem)| problem.field.as_deref());
        self.is_conflict() && cause == Some(field)
    }

    /// Returns whether the agent has rejected the request itself, with a 4xx status. Any other error
    /// leaves the answer unknown.
    pub fn is_rejected(&self) -> bool {
        self.refusal().is_some_and(|(status, _)| status.is_client_error())
    }

    /// Returns whether the agent responded with 404 Not Found.
    pub fn is_missing(&self) -> bool {
        self.refusal().is_some_and(|(status, _)| status == StatusCode::NOT_FOUND)
    }

    /// Returns whether the agent responded with 409 Conflict.
    pub fn is_conflict(&self) -> bool {
        self.refusal().is_some_and(|(status, _)| status == StatusCode::CONFLICT)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tokio::{
        io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
        net::UnixListener,
    };

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn frozen_agent_fails_a_command_early_and_a_plugin_at_the_deadline() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("weft.sock");
        let _frozen = UnixListener::bind(&socket).unwrap();
        let command = Client::for_command(&socket).without_progress();
        let read = command.get::<()>("/v1/events?wait=30").await.unwrap_err().to_string();
        assert!(read.contains("did not respond to GET /v1/events within 12 s;"), "{read}");
        let write = Client::new(&socket).post::<()>("/v1/endpoints", &()).await.unwrap_err();
        let expected = "POST /v1/endpoints within 120 s, and may still apply the change";
        assert!(write.to_string().contains(expected), "{write}");
    }

    #[tokio::test(start_paused = true)]
    async fn slow_request_to_a_live_agent_lasts_until_its_deadline() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("weft.sock");
        let listener = UnixListener::bind(&socket).unwrap();
        let agent = async {
            let _slow = listener.accept().await.unwrap();
            loop {
                let (mut check, _) = listener.accept().await.unwrap();
                check.readable().await.unwrap();
                let _ = check.write_all(b"HTTP/1.1 404 \r\ncontent-length: 0\r\n\r\n").await;
            }
        };
        // The paused clock would otherwise jump to a timeout while a socket is ready.
        let small_steps = async {
            loop {
                time::sleep(Duration::from_millis(100)).await;
            }
        };
        let client = Client::for_command(&socket).without_progress().with_extra_time(DEADLINE);
        let error = tokio::select! {
            response = client.get::<()>("/v1/check") => response.unwrap_err(),
            _ = async { tokio::join!(agent, small_steps) } => unreachable!(),
        };
        assert!(error.to_string().contains("within 240 s"), "{error}");
    }

    #[tokio::test]
    async fn command_sends_no_change_to_an_outdated_agent() {
        let (outcome, requests) = with_agent("0.8.0 (abc)", async |socket| {
            let command = Client::for_command(socket).without_progress();
            command.get::<()>("/v1/status").await.unwrap();
            command.post::<()>("/v1/services", &()).await
        })
        .await;

        let message = outcome.unwrap_err().to_string();
        assert!(
            message.contains("runs weft 0.8.0 (abc)") && message.contains("restart"),
            "{message}"
        );
        assert_eq!(requests, ["GET /v1/status", "GET /v1/nodes"]);
    }

    #[tokio::test]
    async fn command_checks_the_previous_release_once() {
        let ((), requests) = with_agent(&Release::PREVIOUS.to_string(), async |socket| {
            let command = Client::for_command(socket).without_progress();
            command.delete::<()>("/v1/a").await.unwrap();
            command.without_progress().delete::<()>("/v1/b").await.unwrap();
        })
        .await;

        assert_eq!(requests, ["GET /v1/nodes", "DELETE /v1/a", "DELETE /v1/b"]);
    }

    #[tokio::test]
    async fn plugin_attaches_through_an_outdated_agent() {
        let ((), requests) = with_agent("0.8.0", async |socket| {
            Client::new(socket).post::<()>("/v1/endpoints", &()).await.unwrap();
        })
        .await;

        assert_eq!(requests, ["POST /v1/endpoints"]);
    }

    #[test]
    fn encode_escapes_reserved_characters() {
        assert_eq!(encode("a/b?c d"), "a%2Fb%3Fc%20d");
        assert_eq!(encode("shop_web-1.x~"), "shop_web-1.x~");
    }

    /// Runs `client` against a fake agent of `version`, which has an outdated peer. Also returns the
    /// method and path of each request.
    async fn with_agent<T>(
        version: &str,
        client: impl AsyncFnOnce(&Path) -> T,
    ) -> (T, Vec<String>) {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("weft.sock");
        let listener = UnixListener::bind(&socket).unwrap();
        let nodes =
            json!([{"this": false, "version": "0.2.0"}, {"this": true, "version": version}]);

        let mut requests = Vec::new();
        let agent = async {
            loop {
                let mut stream = BufReader::new(listener.accept().await.unwrap().0);
                let mut line = String::new();
                stream.read_line(&mut line).await.unwrap();
                let request = line.trim_end_matches(" HTTP/1.1\r\n");
                requests.push(request.to_owned());

                let body =
                    if request == "GET /v1/nodes" { nodes.to_string() } else { "null".into() };
                let response =
                    format!("HTTP/1.1 200 \r\ncontent-length: {}\r\n\r\n{body}", body.len());
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        };
        let outcome = tokio::select! {
            outcome = client(&socket) => outcome,
            () = agent => unreachable!(),
        };
        (outcome, requests)
    }
}
