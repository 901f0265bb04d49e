//! A minimal client for the Docker Engine API: JSON over HTTP on a Unix socket.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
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
use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::{net::UnixStream, time};
use tokio_util::task::TaskTracker;
use weft_api::client::encode;
use weft_model::DnsName;

use super::{
    activation::Activation,
    protocol::{EngineId, nullable},
};

/// A Docker Engine API client. Each request opens a new connection.
#[derive(Clone, Debug)]
pub(super) struct Client {
    socket: PathBuf,
    activation: Arc<Activation>,
    tracker: TaskTracker,
    /// Whether an event stream is open.
    is_watched: Arc<AtomicBool>,
}

/// The response to `GET /networks/ID`.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct NetworkInspect {
    #[serde(default)]
    pub(super) id: String,
    pub(super) name: String,
    /// The attached containers, keyed by container ID, or by `ep-<endpoint ID>` while a container
    /// is starting.
    #[serde(default)]
    pub(super) containers: BTreeMap<String, Member>,
    #[serde(default)]
    pub(super) driver: String,
    #[serde(default, deserialize_with = "nullable")]
    pub(super) options: BTreeMap<String, String>,
    #[serde(rename = "IPAM", default)]
    ipam: Ipam,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Ipam {
    #[serde(default)]
    config: Option<Vec<IpamConfig>>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct IpamConfig {
    #[serde(default)]
    subnet: String,
}

impl NetworkInspect {
    /// Returns the network's first IPv4 subnet.
    pub(super) fn subnet_v4(&self) -> Option<Ipv4Net> {
        self.ipam.config.iter().flatten().find_map(|config| config.subnet.parse().ok())
    }
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Member {
    pub(super) name: String,
    #[serde(rename = "EndpointID")]
    pub(super) endpoint_id: EngineId,
}

/// An entry in the response to `GET /containers/json`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ContainerSummary {
    #[serde(default)]
    pub(super) id: String,
    pub(super) network_settings: Option<NetworkSettings>,
    #[serde(default, deserialize_with = "nullable")]
    pub(super) host_config: HostConfig,
    /// The container's names, each with a leading slash.
    names: Option<Vec<String>>,
    pub(super) labels: Option<BTreeMap<String, String>>,
    /// The state, such as `created` or `exited`. It changes only once a start has completed.
    #[serde(default)]
    pub(super) state: String,
}

impl ContainerSummary {
    /// Returns the container's own name. Its other names come from legacy links.
    pub(super) fn name(&self) -> Option<&str> {
        let mut names = self.names.iter().flatten().map(|name| name.trim_start_matches('/'));
        names.find(|name| !name.contains('/'))
    }

    /// Returns whether the container is configured for a network. Until its first start, the key
    /// is the name or ID that the user gave.
    pub(super) fn uses(&self, id: &EngineId, name: &str) -> bool {
        let mut keys = self.network_settings.iter().flat_map(|it| it.networks.keys());
        keys.any(|key| key == name || id.as_str().starts_with(key))
    }
}

/// The response to `GET /containers/ID/json`.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ContainerInspect {
    pub(super) id: String,
    /// The container name, with a leading slash.
    pub(super) name: String,
    /// The ID of the container's image.
    #[serde(default)]
    pub(super) image: String,
    /// The time of creation, in the format of RFC 3339.
    #[serde(default)]
    pub(super) created: String,
    pub(super) config: ContainerConfig,
    #[serde(default, deserialize_with = "nullable")]
    pub(super) host_config: HostConfig,
    pub(super) network_settings: NetworkSettings,
    #[serde(default)]
    pub(super) state: ContainerState,
    #[serde(default, deserialize_with = "nullable")]
    pub(super) mounts: Vec<Mount>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Mount {
    /// For example `volume`, `bind` or `tmpfs`.
    #[serde(rename = "Type")]
    pub(super) kind: String,
    /// The driver of a volume.
    pub(super) driver: String,
    pub(super) destination: String,
    #[serde(rename = "RW")]
    pub(super) writable: bool,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct HostConfig {
    pub(super) network_mode: String,
    /// The published ports, with keys such as `80/tcp`.
    #[serde(deserialize_with = "nullable")]
    pub(super) port_bindings: BTreeMap<String, Option<Vec<HostBinding>>>,
    pub(super) publish_all_ports: bool,
    /// The servers from `--dns`.
    #[serde(deserialize_with = "nullable")]
    pub(super) dns: Vec<String>,
}

/// The host side of a published port. An empty field selects the default.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct HostBinding {
    pub(super) host_ip: String,
    pub(super) host_port: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ContainerState {
    #[serde(default)]
    pub(super) status: String,
    #[serde(default)]
    pub(super) running: bool,
    #[serde(default)]
    pub(super) paused: bool,
    #[serde(default)]
    pub(super) pid: u32,
    /// The health status, or `None` if the container has no health check.
    #[serde(default)]
    pub(super) health: Option<Health>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Health {
    pub(super) status: String,
    #[serde(default)]
    pub(super) failing_streak: Option<u32>,
    /// The latest checks, oldest first.
    #[serde(default)]
    pub(super) log: Option<Vec<HealthCheck>>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct HealthCheck {
    pub(super) exit_code: i32,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ContainerConfig {
    /// The stop signal's name or number. Docker defaults to SIGTERM.
    #[serde(default)]
    pub(super) stop_signal: Option<String>,
    /// The stop timeout in seconds.
    #[serde(default)]
    pub(super) stop_timeout: Option<u64>,
    /// The exposed ports, with keys such as `80/tcp`.
    #[serde(default)]
    pub(super) exposed_ports: Option<BTreeMap<String, serde::de::IgnoredAny>>,
    #[serde(default)]
    pub(super) labels: Option<BTreeMap<String, String>>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct NetworkSettings {
    /// The path of the container's network namespace.
    #[serde(default)]
    pub(super) sandbox_key: PathBuf,
    #[serde(default, deserialize_with = "nullable")]
    pub(super) networks: BTreeMap<String, EndpointSettings>,
    /// The ports that Docker's own drivers publish.
    #[serde(default, deserialize_with = "nullable")]
    ports: BTreeMap<String, Option<Vec<HostBinding>>>,
}

impl NetworkSettings {
    pub(super) fn has_ports(&self) -> bool {
        !self.ports.is_empty()
    }

    pub(super) fn has_host_ports(&self) -> bool {
        self.ports.values().flatten().any(|bindings| !bindings.is_empty())
    }
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct EndpointSettings {
    #[serde(rename = "NetworkID", default)]
    pub(super) network_id: String,
    #[serde(rename = "EndpointID", default)]
    pub(super) endpoint_id: String,
    #[serde(default)]
    pub(super) aliases: Option<Vec<String>>,
    #[serde(default, deserialize_with = "nullable")]
    pub(super) driver_opts: BTreeMap<String, String>,
    /// Legacy container links, each as `CONTAINER:ALIAS`.
    #[serde(default)]
    pub(super) links: Option<Vec<String>>,
    /// The endpoint's DNS names. Added in API version 1.44.
    #[serde(rename = "DNSNames", default)]
    pub(super) dns_names: Option<Vec<String>>,
    /// Added in API version 1.48.
    #[serde(default)]
    pub(super) gw_priority: i64,
    #[serde(default)]
    pub(super) gateway: String,
    #[serde(rename = "IPv6Gateway", default)]
    pub(super) gateway_v6: String,
    #[serde(rename = "IPAddress", default)]
    pub(super) address: String,
    #[serde(rename = "GlobalIPv6Address", default)]
    pub(super) address_v6: String,
}

/// One event from the `GET /events` stream.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Event {
    #[serde(rename = "Type")]
    pub(super) kind: String,
    pub(super) action: String,
    pub(super) actor: Actor,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Actor {
    #[serde(rename = "ID")]
    pub(super) id: String,
    #[serde(default)]
    pub(super) attributes: BTreeMap<String, String>,
}

impl Client {
    /// Creates a client. Connection tasks run on `tracker` and exit after their last response.
    pub(super) fn new(socket: &Path, tracker: TaskTracker) -> Self {
        let activation = Arc::new(Activation::new(1));
        Self { socket: socket.into(), activation, tracker, is_watched: Arc::default() }
    }

    /// Returns whether an event stream is open, which shows that the daemon serves its API.
    pub(super) fn is_watched(&self) -> bool {
        self.is_watched.load(Ordering::Relaxed)
    }

    /// Checks that the Docker daemon responds.
    pub(super) async fn ping(&self) -> Result<(), ClientError> {
        let connected = time::timeout(DEADLINE, self.connect()).await;
        connected.map_err(|_| ClientError::TimedOut { path: "/_ping".into() })?.map(drop)
    }

    pub(super) async fn network(&self, id: &EngineId) -> Result<NetworkInspect, ClientError> {
        self.network_named(id.as_str()).await
    }

    pub(super) async fn network_named(&self, name: &str) -> Result<NetworkInspect, ClientError> {
        self.call(Method::GET, &format!("/networks/{name}"), None).await
    }

    /// Lists all Docker networks. The list does not include their containers.
    pub(super) async fn networks(&self) -> Result<Vec<NetworkInspect>, ClientError> {
        self.call(Method::GET, "/networks", None).await
    }

    pub(super) async fn container(&self, id: &str) -> Result<ContainerInspect, ClientError> {
        self.container_as(id).await
    }

    /// Inspects a container, and decodes the fields that `A` has.
    pub(super) async fn container_as<A: DeserializeOwned>(
        &self,
        id: &str,
    ) -> Result<A, ClientError> {
        self.call(Method::GET, &format!("/containers/{id}/json"), None).await
    }

    /// Returns the ID of the container whose name becomes `name` in DNS.
    pub(super) async fn id_of(&self, name: &DnsName) -> Result<Option<String>, ClientError> {
        let listed =
            self.matching(&format!("(?i)^/?{}", name.as_str().replace('.', r"\."))).await?;
        let is_same = |own: &String| {
            DnsName::askable(own.trim_start_matches('/')).ok().as_ref() == Some(name)
        };
        Ok(listed.into_iter().find(|it| it.names.iter().flatten().any(is_same)).map(|it| it.id))
    }

    /// Lists the containers with a name that matches the regular expression `pattern`.
    async fn matching(&self, pattern: &str) -> Result<Vec<ContainerSummary>, ClientError> {
        let filters = serde_json::json!({"name": [pattern]});
        let path = format!("/containers/json?all=true&filters={}", encode(&filters.to_string()));
        self.call(Method::GET, &path, None).await
    }

    /// Returns a container's past events, the oldest first. Docker keeps its last 256 events in
    /// memory.
    pub(super) async fn history(&self, id: &str) -> Result<Vec<Event>, ClientError> {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let until = format!("{}.{:09}", now.as_secs(), now.subsec_nanos());
        let filters = encode(&serde_json::json!({"container": [id]}).to_string());
        let path = format!("/events?since=1&until={until}&filters={filters}");
        let lines = self.body(Method::GET, &path, None).await?;
        Ok(serde_json::Deserializer::from_slice(&lines).into_iter().map_while(Result::ok).collect())
    }

    /// Lists all containers, including those that are not running.
    pub(super) async fn containers(&self) -> Result<Vec<ContainerSummary>, ClientError> {
        self.call(Method::GET, "/containers/json?all=true", None).await
    }

    /// Lists the containers that can be started.
    pub(super) async fn stopped(&self) -> Result<Vec<ContainerSummary>, ClientError> {
        let filters = encode(r#"{"status":["created","exited","restarting"]}"#);
        self.call(Method::GET, &format!("/containers/json?all=true&filters={filters}"), None).await
    }

    /// Returns the labels of an image, which its containers inherit.
    pub(super) async fn image_labels(
        &self,
        id: &str,
    ) -> Result<BTreeMap<String, String>, ClientError> {
        #[derive(Deserialize)]
        #[serde(rename_all = "PascalCase")]
        struct Image {
            config: Option<ContainerConfig>,
        }
        let image: Image = self.call(Method::GET, &format!("/images/{id}/json"), None).await?;
        Ok(image.config.and_then(|config| config.labels).unwrap_or_default())
    }

    /// Returns the list entry of the container `name`, if there is one.
    ///
    /// Unlike an inspection, this does not wait for a container that is starting.
    pub(super) async fn summary_of(
        &self,
        name: &str,
    ) -> Result<Option<ContainerSummary>, ClientError> {
        let listed = self.matching(&format!("^/?{}$", name.replace('.', r"\."))).await?;
        Ok(listed.into_iter().find(|container| container.name() == Some(name)))
    }

    pub(super) async fn create_network(&self, body: &impl Serialize) -> Result<(), ClientError> {
        let body = serde_json::to_vec(body).expect("the request is serialisable");
        let _: serde_json::Value =
            self.call(Method::POST, "/networks/create", Some(body.into())).await?;
        Ok(())
    }

    /// Sets a container's restart policy to `no`.
    pub(super) async fn disable_restart(&self, name: &str) -> Result<(), ClientError> {
        let body = Bytes::from_static(br#"{"RestartPolicy":{"Name":"no"}}"#);
        let path = format!("/containers/{}/update", encode(name));
        self.call::<serde_json::Value>(Method::POST, &path, Some(body)).await.map(drop)
    }

    /// Removes a Docker network by name or ID.
    pub(super) async fn remove_network(&self, name: &str) -> Result<(), ClientError> {
        self.body(Method::DELETE, &format!("/networks/{name}"), None).await.map(drop)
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
        let connected = time::timeout(DEADLINE, async {
            let mut connection = self.connect().await?;
            let response = connection.exchange(Method::GET, path, None).await?;
            Ok((check_status(response).await?, connection))
        });
        let (response, connection) =
            connected.await.map_err(|_| ClientError::TimedOut { path: path.into() })??;
        let is_watched = Arc::clone(&self.is_watched);
        is_watched.store(true, Ordering::Relaxed);
        Ok(Events {
            body: response.into_body(),
            pending: BytesMut::new(),
            is_watched,
            _connection: connection,
        })
    }

    async fn call<A: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Option<Bytes>,
    ) -> Result<A, ClientError> {
        serde_json::from_slice(&self.body(method, path, body).await?)
            .map_err(|source| ClientError::InvalidResponse { path: path.into(), source })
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
        // `podman-docker` links Docker's socket to Podman's, which loads no Docker plugins.
        let podman = || ClientError::Podman { socket: self.socket.clone() };
        if fs::read_link(&self.socket).is_ok_and(|target| target.ends_with("podman.sock")) {
            return Err(podman());
        }
        if self.activation.would_start(&self.socket).await {
            return Err(unreachable(io::Error::other("the daemon is stopped")));
        }
        let stream = UnixStream::connect(&self.socket).await.map_err(unreachable)?;
        let (sender, connection) =
            http1::handshake(TokioIo::new(stream)).await.map_err(ClientError::Broken)?;
        self.tracker.spawn(async move {
            if let Err(error) = connection.await {
                tracing::debug!(%error, "connection to Docker closed");
            }
        });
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
        self.sender.ready().await.map_err(ClientError::Broken)?;
        self.sender.send_request(request).await.map_err(ClientError::Broken)
    }
}

/// Docker's event stream, with one JSON value per line.
pub(super) struct Events {
    body: Incoming,
    pending: BytesMut,
    is_watched: Arc<AtomicBool>,
    _connection: Connection,
}

impl Drop for Events {
    fn drop(&mut self) {
        self.is_watched.store(false, Ordering::Relaxed);
    }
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
            if let Ok(data) = frame.map_err(ClientError::Broken)?.into_data() {
                self.pending.extend_from_slice(&data);
            }
        }
    }
}

async fn success_body(response: Response<Incoming>) -> Result<Bytes, ClientError> {
    let response = check_status(response).await?;
    Ok(response.into_body().collect().await.map_err(ClientError::Broken)?.to_bytes())
}

async fn check_status(response: Response<Incoming>) -> Result<Response<Incoming>, ClientError> {
    let status = response.status();
    if status.is_success() {
        return Ok(response);
    }
    let body = response.into_body().collect().await.map_err(ClientError::Broken)?.to_bytes();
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

/// An error from a Docker Engine API request.
#[derive(Debug, thiserror::Error)]
pub(super) enum ClientError {
    #[error("cannot connect to Docker at {} (start Docker, or set docker_socket in weft.toml)", socket.display())]
    Unreachable { socket: PathBuf, source: io::Error },
    #[error("the server at {} is not a Docker daemon; check docker_socket in weft.toml", socket.display())]
    NotDocker { socket: PathBuf },
    #[error("{} belongs to Podman, not Docker; run `podman network create -d weft NAME` instead", socket.display())]
    Podman { socket: PathBuf },
    #[error("Docker rejected the request ({status}): {message}")]
    Refused { status: StatusCode, message: String },
    #[error("Docker API request {path} timed out")]
    TimedOut { path: String },
    #[error("the connection to Docker was interrupted")]
    Broken(#[source] hyper::Error),
    #[error("Docker closed the event stream")]
    Ended,
    #[error("cannot parse Docker's response to {path}")]
    InvalidResponse { path: String, source: serde_json::Error },
}

impl ClientError {
    /// Returns whether Docker responded with 404 Not Found.
    pub(super) fn is_missing(&self) -> bool {
        matches!(self, Self::Refused { status: StatusCode::NOT_FOUND, .. })
    }
}

/// The newest Docker API version that this client has been tested with.
const MAX_API_VERSION: &str = "1.48";
/// The timeout of one Docker API request. Inspecting a container blocks until it has finished
/// starting.
const DEADLINE: Duration = Duration::from_secs(10);
/// The timeout of a request to stop a container.
const STOP_DEADLINE: Duration = Duration::from_secs(300);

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
        let linked = Client::new(&link, TaskTracker::new()).ping().await;
        assert!(matches!(linked, Err(ClientError::Podman { .. })), "{linked:?}");

        let serve = async {
            let mut lines = BufReader::new(listener.accept().await.unwrap().0).lines();
            while !lines.next_line().await.unwrap().unwrap().is_empty() {}
            let pong = b"HTTP/1.1 200 OK\r\nApi-Version: 1.41\r\nLibpod-Api-Version: 5.4.2\r\n\r\n";
            lines.get_mut().write_all(pong).await.unwrap();
        };
        let client = Client::new(&socket, TaskTracker::new());
        let (direct, ()) = tokio::join!(client.ping(), serve);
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
