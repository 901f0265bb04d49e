//! A minimal client for the Docker Engine API: JSON over HTTP on a Unix socket.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use bytes::BytesMut;
use http_body_util::{BodyExt as _, Full};
use hyper::{
    Method, Request, Response, StatusCode,
    body::{Bytes, Incoming},
    client::conn::http1,
};
use hyper_util::rt::TokioIo;
use serde::Deserialize;
use tokio::{net::UnixStream, time};
use tokio_util::task::TaskTracker;
use weft_api::client::encode;
use weft_container::engine::{ContainerInspect, ContainerSummary, Needs};
use weft_docker::api::{ApiRequest, ClientError, DEADLINE, Event};
use weft_model::DnsName;

use super::activation::Activation;

/// A Docker Engine API client. Each request opens a new connection.
#[derive(Clone, Debug)]
pub(super) struct Client {
    socket: PathBuf,
    activation: Arc<Activation>,
    tracker: TaskTracker,
}

impl Client {
    /// Creates a client. Connection tasks run on `tracker` and exit after their last response.
    pub(super) fn new(socket: &Path, tracker: TaskTracker) -> Self {
        let activation = Arc::new(Activation::new(1));
        Self { socket: socket.into(), activation, tracker }
    }

    /// Sends a request, and returns the body of its response.
    pub(super) async fn send(&self, request: &ApiRequest) -> Result<Bytes, ClientError> {
        let (method, body) = match request {
            ApiRequest::Ping => return self.connect().await.map(|_| Bytes::new()),
            ApiRequest::CreateNetwork(body) => (Method::POST, Some(body.to_string().into())),
            ApiRequest::RemoveNetwork(_) => (Method::DELETE, None),
            _ => (Method::GET, None),
        };
        self.body(method, &request.path(), body).await
    }

    pub(super) async fn inspect(
        &self,
        id: &str,
        needs: Needs,
    ) -> Result<ContainerInspect, ClientError> {
        let request = ApiRequest::Container(id.to_owned());
        serde_json::from_slice(&self.send(&request).await?)
            .and_then(|json| ContainerInspect::decode(json, needs))
            .map_err(|error| request.invalid_response(error))
    }

    /// Lists containers. `needed` names the fields that the caller will read.
    pub(super) async fn list(
        &self,
        request: &ApiRequest,
        needed: &[&str],
    ) -> Result<Vec<ContainerSummary>, ClientError> {
        let body = self.send(request).await?;
        ContainerSummary::decode_list(&body, needed)
            .map_err(|error| request.invalid_response(error))
    }

    pub(super) async fn read(&self, path: &str) -> Result<Bytes, ClientError> {
        self.body(Method::GET, path, None).await
    }

    /// Returns the ID of the container whose name, converted to a DNS name, equals `name`.
    pub(super) async fn id_of(&self, name: &DnsName) -> Result<Option<String>, ClientError> {
        let listed = self.list(&ApiRequest::NamedLike(name.to_string()), &["Id", "Names"]).await?;

        let is_same = |given: &String| {
            DnsName::askable(given.trim_start_matches('/')).is_ok_and(|given| given == *name)
        };
        let named =
            listed.into_iter().find(|container| container.names.iter().flatten().any(is_same));
        Ok(named.map(|container| container.id))
    }

    /// Returns the past events of the container `id`, or of all containers if `id` is `None`,
    /// oldest first. Docker keeps only its last 256 events.
    pub(super) async fn history(&self, id: Option<&str>) -> Result<Vec<Event>, ClientError> {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let until = format!("{}.{:09}", now.as_secs(), now.subsec_nanos());
        let filters = encode(
            &serde_json::json!({"type": ["container"], "container": id.as_slice()}).to_string(),
        );
        let path = format!("/events?since=1&until={until}&filters={filters}");

        let lines = self.body(Method::GET, &path, None).await?;
        Ok(serde_json::Deserializer::from_slice(&lines).into_iter().map_while(Result::ok).collect())
    }

    /// Sets a container's restart policy to `no`.
    pub(super) async fn disable_restart(&self, name: &str) -> Result<(), ClientError> {
        let body = Bytes::from_static(br#"{"RestartPolicy":{"Name":"no"}}"#);
        let path = format!("/containers/{}/update", encode(name));
        self.body(Method::POST, &path, Some(body)).await.map(drop)
    }

    /// Stops a container with its configured stop signal and timeout. Succeeds if it is already
    /// stopped.
    pub(super) async fn stop_container(&self, id: &str) -> Result<(), ClientError> {
        let path = format!("/containers/{id}/stop");
        time::timeout(STOP_DEADLINE, async {
            let mut connection = self.connect().await?;
            let response = connection.exchange(Method::POST, &path, None).await?;
            match response.status() {
                StatusCode::NOT_MODIFIED => Ok(()),
                _ => success_body(response).await.map(drop),
            }
        })
        .await
        .map_err(|_| ClientError::TimedOut { path: path.clone() })?
    }

    /// Subscribes to future container and network events.
    pub(super) async fn events(&self) -> Result<Events, ClientError> {
        // The filter is `{"type":["container","network"]}`, URL-encoded.
        let path = "/events?filters=%7B%22type%22%3A%5B%22container%22%2C%22network%22%5D%7D";
        let mut connection = self.connect().await?;
        let response = check_status(connection.exchange(Method::GET, path, None).await?).await?;
        Ok(Events { body: response.into_body(), pending: BytesMut::new(), _connection: connection })
    }

    async fn body(
        &self,
        method: Method,
        path: &str,
        body: Option<Bytes>,
    ) -> Result<Bytes, ClientError> {
        let result = time::timeout(DEADLINE, async {
            let mut connection = self.connect().await?;
            let response = connection.exchange(method, path, body).await?;
            success_body(response).await
        });
        result.await.map_err(|_| ClientError::TimedOut { path: path.into() })?
    }

    /// Connects and negotiates the API version, because Docker rejects versions that are too old or
    /// too new.
    async fn connect(&self) -> Result<Connection, ClientError> {
        let unreachable = |source| ClientError::Unreachable { socket: self.socket.clone(), source };
        // Reject a link to Podman's socket, as `podman-docker` installs, because Podman loads no
        // Docker plugins.
        let podman = || ClientError::Podman { socket: self.socket.clone() };
        if fs::read_link(&self.socket).is_ok_and(|target| target.ends_with("podman.sock")) {
            return Err(podman());
        }
        if self.activation.would_start(&self.socket).await {
            return Err(unreachable(io::Error::other("the daemon is stopped")));
        }

        let stream = UnixStream::connect(&self.socket).await.map_err(unreachable)?;
        let (sender, connection) =
            http1::handshake(TokioIo::new(stream)).await.map_err(ClientError::broken)?;
        self.tracker.spawn(async move {
            if let Err(error) = connection.await {
                tracing::debug!(%error, "connection to Docker closed");
            }
        });

        // Ping the daemon. The response's headers reveal Podman, and give Docker's API version.
        let mut connection = Connection { sender, version: None };
        let pong = connection.exchange(Method::HEAD, "/_ping", None).await?;
        if pong.headers().contains_key("libpod-api-version") {
            return Err(podman());
        }
        let version = pong.headers().get("api-version").and_then(|value| value.to_str().ok());
        let version =
            version.ok_or_else(|| ClientError::NotDocker { socket: self.socket.clone() })?;
        connection.version = Some(negotiate(version).to_owned());
        Ok(connection)
    }
}

/// Returns the lower of the daemon's API version and the newest version that this client supports.
fn negotiate(daemon: &str) -> &str {
    let number = |text: &str| -> Option<(u32, u32)> {
        let (major, minor) = text.split_once('.')?;
        Some((major.parse().ok()?, minor.parse().ok()?))
    };
    if number(daemon) > number(MAX_API_VERSION) { MAX_API_VERSION } else { daemon }
}

/// An HTTP connection to the Docker daemon.
struct Connection {
    sender: http1::SendRequest<Full<Bytes>>,
    version: Option<String>,
}

impl Connection {
    async fn exchange(
        &mut self,
        method: Method,
        path: &str,
        body: Option<Bytes>,
    ) -> Result<Response<Incoming>, ClientError> {
        let version = self.version.as_ref().map(|version| format!("/v{version}"));
        let request = Request::builder()
            .method(method)
            .uri(format!("{}{path}", version.unwrap_or_default()))
            .header("host", "docker")
            .header("content-type", "application/json")
            .body(Full::new(body.unwrap_or_default()))
            .expect("the path contains only valid identifiers");
        self.sender.ready().await.map_err(ClientError::broken)?;
        self.sender.send_request(request).await.map_err(ClientError::broken)
    }
}

/// Docker's event stream, with one JSON value per line.
pub(super) struct Events {
    body: Incoming,
    pending: BytesMut,
    _connection: Connection,
}

impl Events {
    /// Waits for the next event. Cancel-safe.
    ///
    /// # Errors
    ///
    /// Fails if the connection to Docker closes.
    pub(super) async fn next(&mut self) -> Result<Event, ClientError> {
        loop {
            if let Some(end) = self.pending.iter().position(|byte| *byte == b'\n') {
                let line = self.pending.split_to(end + 1);
                match serde_json::from_slice(&line) {
                    Ok(event) => return Ok(event),
                    Err(_) => continue,
                }
            }
            let frame = self.body.frame().await.ok_or(ClientError::Ended)?;
            if let Ok(data) = frame.map_err(ClientError::broken)?.into_data() {
                self.pending.extend_from_slice(&data);
            }
        }
    }
}

async fn success_body(response: Response<Incoming>) -> Result<Bytes, ClientError> {
    let response = check_status(response).await?;
    Ok(response.into_body().collect().await.map_err(ClientError::broken)?.to_bytes())
}

async fn check_status(response: Response<Incoming>) -> Result<Response<Incoming>, ClientError> {
    let status = response.status();
    if status.is_success() {
        return Ok(response);
    }
    let body = response.into_body().collect().await.map_err(ClientError::broken)?.to_bytes();
    let message = serde_json::from_slice::<Problem>(&body).map_or_else(
        |_| String::from_utf8_lossy(&body).trim().to_owned(),
        |problem| problem.message,
    );
    Err(ClientError::Refused { status, message })
}

#[derive(Deserialize)]
struct Problem {
    message: String,
}

/// The newest Docker API version that this client has been tested with.
const MAX_API_VERSION: &str = "1.48";
/// The timeout of a request to stop a container.
const STOP_DEADLINE: Duration = Duration::from_mins(5);

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
        net::UnixListener,
    };

    use super::*;

    #[tokio::test]
    async fn podman_is_not_taken_for_docker() {
        let directory = tempfile::tempdir().unwrap();
        let [link, socket] = ["docker.sock", "podman.sock"].map(|it| directory.path().join(it));
        let listener = UnixListener::bind(&socket).unwrap();
        std::os::unix::fs::symlink(&socket, &link).unwrap();
        // Nothing accepts yet, so a connection would time out.
        let linked = Client::new(&link, TaskTracker::new()).send(&ApiRequest::Ping).await;
        assert!(matches!(linked, Err(ClientError::Podman { .. })), "{linked:?}");

        let serve = async {
            let mut lines = BufReader::new(listener.accept().await.unwrap().0).lines();
            while !lines.next_line().await.unwrap().unwrap().is_empty() {}
            let pong = b"HTTP/1.1 200 OK\r\nApi-Version: 1.41\r\nLibpod-Api-Version: 5.4.2\r\n\r\n";
            lines.get_mut().write_all(pong).await.unwrap();
        };
        let client = Client::new(&socket, TaskTracker::new());
        let (direct, ()) = tokio::join!(client.send(&ApiRequest::Ping), serve);
        assert!(matches!(direct, Err(ClientError::Podman { .. })), "{direct:?}");
    }

    #[test]
    fn negotiation_picks_lower_api_version() {
        for (daemon, expected) in
            [("1.41", "1.41"), ("1.45", "1.45"), ("1.52", "1.48"), ("2.0", "1.48")]
        {
            assert_eq!(negotiate(daemon), expected);
        }
    }
}
