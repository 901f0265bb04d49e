//! The requests, responses and errors of the Docker Engine API. Performs no I/O.

use std::{collections::BTreeMap, error::Error, io, path::PathBuf, time::Duration};

use http::StatusCode;
use ipnet::Ipv4Net;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{Value, json};
use weft_container::inspected::Inspected;

use crate::protocol::{EngineId, nullable};

/// The timeout of one Docker API request. Inspecting a container blocks until it has finished
/// starting.
pub const DEADLINE: Duration = Duration::from_secs(10);
/// The characters to encode in a query value (RFC 3986 §2.3).
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

#[derive(Clone, Debug)]
pub enum ApiRequest {
    Ping,
    /// Lists the networks, without their containers.
    Networks,
    /// Inspects a network, given its name or ID.
    Network(String),
    CreateNetwork(Value),
    RemoveNetwork(String),
    /// Lists all containers. Unlike an inspection, no list waits for one that is starting.
    Containers,
    /// Lists the containers that can be started.
    Stopped,
    /// Lists the containers with this name.
    Named(String),
    /// Lists the containers with a name that starts like this, in any case.
    NamedLike(String),
    /// Inspects a container.
    Container(String),
    Image(String),
}

impl ApiRequest {
    pub fn path(&self) -> String {
        let list = |filters: Value| {
            format!(
                "/containers/json?all=true&filters={}",
                utf8_percent_encode(&filters.to_string(), RESERVED)
            )
        };
        let matching = |pattern: String| list(json!({"name": [pattern.replace('.', r"\.")]}));
        match self {
            Self::Ping => "/_ping".into(),
            Self::Networks => "/networks".into(),
            Self::Network(name) | Self::RemoveNetwork(name) => format!("/networks/{name}"),
            Self::CreateNetwork(_) => "/networks/create".into(),
            Self::Containers => "/containers/json?all=true".into(),
            Self::Stopped => list(json!({"status": ["created", "exited", "restarting"]})),
            Self::Named(name) => matching(format!("^/?{name}$")),
            Self::NamedLike(name) => matching(format!("(?i)^/?{name}")),
            Self::Container(id) => format!("/containers/{id}/json"),
            Self::Image(id) => format!("/images/{id}/json"),
        }
    }

    /// Decodes the response to this request.
    pub fn decode<T: DeserializeOwned>(&self, body: &[u8]) -> Result<T, ClientError> {
        serde_json::from_slice(body)
            .map_err(|source| ClientError::InvalidResponse { path: self.path(), source })
    }
}

/// The response to `GET /images/ID/json`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Image {
    pub(crate) config: Option<ContainerConfig>,
}

/// The response to `GET /networks/ID`.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct NetworkInspect {
    #[serde(default)]
    pub(crate) id: String,
    pub(crate) name: String,
    /// The attached containers, keyed by container ID, or by `ep-<endpoint ID>` while a container
    /// is starting. A manager lists Swarm networks with `null` here.
    #[serde(default, deserialize_with = "nullable")]
    pub(crate) containers: BTreeMap<String, Member>,
    #[serde(default)]
    pub(crate) driver: String,
    #[serde(default, deserialize_with = "nullable")]
    pub(crate) options: BTreeMap<String, String>,
    #[serde(default, deserialize_with = "nullable")]
    pub(crate) labels: BTreeMap<String, String>,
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
    /// Returns whether Docker lists the endpoint on this network.
    pub(crate) fn has(&self, id: &EngineId) -> bool {
        self.containers.values().any(|member| member.endpoint_id == *id)
    }

    /// Returns the network's first IPv4 subnet.
    pub(crate) fn subnet_v4(&self) -> Option<Ipv4Net> {
        self.ipam.config.iter().flatten().find_map(|config| config.subnet.parse().ok())
    }
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Member {
    pub(crate) name: String,
    #[serde(rename = "EndpointID")]
    pub(crate) endpoint_id: EngineId,
}

/// An entry in the response to `GET /containers/json`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ContainerSummary {
    #[serde(default)]
    pub id: String,
    pub(crate) network_settings: Option<NetworkSettings>,
    #[serde(default, deserialize_with = "nullable")]
    pub(crate) host_config: HostConfig,
    /// The container's names, each with a leading slash.
    pub names: Option<Vec<String>>,
    pub labels: Option<BTreeMap<String, String>>,
    /// The state, such as `created` or `exited`. It changes only once a start has completed.
    #[serde(default)]
    pub state: String,
}

impl ContainerSummary {
    /// Returns the container's own name. Its other names come from legacy links.
    pub fn name(&self) -> Option<&str> {
        let mut names = self.names.iter().flatten().map(|name| name.trim_start_matches('/'));
        names.find(|name| !name.contains('/'))
    }

    pub(crate) fn label(&self, key: &str) -> Option<&str> {
        self.labels.as_ref()?.get(key).map(String::as_str)
    }

    pub(crate) fn is_running(&self) -> bool {
        ["running", "paused", "restarting"].contains(&self.state.as_str())
    }

    pub(crate) fn networks(&self) -> impl Iterator<Item = (&String, &EndpointSettings)> {
        self.network_settings.iter().flat_map(|settings| &settings.networks)
    }

    /// Returns whether the container is configured for a network. Until its first start, the key
    /// is the name or ID that the user gave.
    pub(crate) fn uses(&self, id: &EngineId, name: &str) -> bool {
        let mut keys = self.networks().map(|(name, _)| name);
        keys.any(|key| key == name || id.as_str().starts_with(key))
    }
}

/// The response to `GET /containers/ID/json`.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct ContainerInspect {
    pub(crate) id: String,
    /// The container name, with a leading slash.
    pub(crate) name: String,
    /// The ID of the container's image.
    #[serde(default)]
    pub(crate) image: String,
    /// The time of creation, in the format of RFC 3339.
    #[serde(default)]
    pub(crate) created: String,
    pub(crate) config: ContainerConfig,
    #[serde(default, deserialize_with = "nullable")]
    pub(crate) host_config: HostConfig,
    pub(crate) network_settings: NetworkSettings,
    #[serde(default)]
    pub(crate) state: ContainerState,
    #[serde(default, deserialize_with = "nullable")]
    pub(crate) mounts: Vec<Mount>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct Mount {
    /// For example `volume`, `bind` or `tmpfs`.
    #[serde(rename = "Type")]
    pub(crate) kind: String,
    /// The driver of a volume.
    pub(crate) driver: String,
    pub(crate) destination: String,
    #[serde(rename = "RW")]
    pub(crate) writable: bool,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct HostConfig {
    pub(crate) network_mode: String,
    /// The published ports, with keys such as `80/tcp`.
    #[serde(deserialize_with = "nullable")]
    pub(crate) port_bindings: BTreeMap<String, Option<Vec<HostBinding>>>,
    pub(crate) publish_all_ports: bool,
    /// The servers from `--dns`.
    #[serde(deserialize_with = "nullable")]
    pub(crate) dns: Vec<String>,
    pub(crate) restart_policy: RestartPolicy,
}

impl HostConfig {
    /// Returns the container whose network namespace this one uses.
    pub(crate) fn owner(&self) -> Option<String> {
        Inspected::owner_in(&self.network_mode)
    }
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct RestartPolicy {
    pub name: String,
    pub maximum_retry_count: u64,
}

/// The host side of a published port. An empty field selects the default.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct HostBinding {
    pub(crate) host_ip: String,
    pub(crate) host_port: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct ContainerState {
    #[serde(default)]
    pub(crate) status: String,
    #[serde(default)]
    pub(crate) running: bool,
    #[serde(default)]
    pub(crate) paused: bool,
    #[serde(default)]
    pub(crate) pid: u32,
    /// The health status, or `None` if the container has no health check.
    #[serde(default)]
    pub(crate) health: Option<Health>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Health {
    pub(crate) status: String,
    #[serde(default)]
    pub(crate) failing_streak: Option<u32>,
    /// The latest checks, oldest first.
    #[serde(default)]
    pub(crate) log: Option<Vec<HealthCheck>>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct HealthCheck {
    pub(crate) exit_code: i32,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct ContainerConfig {
    /// The stop signal's name or number. Docker defaults to SIGTERM.
    #[serde(default)]
    pub(crate) stop_signal: Option<String>,
    /// The stop timeout in seconds.
    #[serde(default)]
    /// -1 stands for no limit.
    pub(crate) stop_timeout: Option<i64>,
    /// The exposed ports, with keys such as `80/tcp`.
    #[serde(default)]
    pub(crate) exposed_ports: Option<BTreeMap<String, serde::de::IgnoredAny>>,
    #[serde(default)]
    pub(crate) labels: Option<BTreeMap<String, String>>,
    pub(crate) healthcheck: Option<HealthConfig>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct HealthConfig {
    #[serde(deserialize_with = "nullable")]
    pub(crate) test: Vec<String>,
    /// Zero selects the default.
    pub(crate) retries: i64,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct NetworkSettings {
    /// The path of the container's network namespace.
    #[serde(default)]
    pub(crate) sandbox_key: PathBuf,
    #[serde(default, deserialize_with = "nullable")]
    pub(crate) networks: BTreeMap<String, EndpointSettings>,
    /// The ports that Docker's own drivers publish.
    #[serde(default, deserialize_with = "nullable")]
    ports: BTreeMap<String, Option<Vec<HostBinding>>>,
}

impl NetworkSettings {
    pub(crate) fn has_ports(&self) -> bool {
        !self.ports.is_empty()
    }

    pub(crate) fn has_host_ports(&self) -> bool {
        self.ports.values().flatten().any(|bindings| !bindings.is_empty())
    }
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct EndpointSettings {
    #[serde(rename = "NetworkID", default)]
    pub(crate) network_id: String,
    #[serde(rename = "EndpointID", default)]
    pub(crate) endpoint_id: String,
    #[serde(default)]
    pub(crate) aliases: Option<Vec<String>>,
    #[serde(default, deserialize_with = "nullable")]
    pub(crate) driver_opts: BTreeMap<String, String>,
    /// Legacy container links, each as `CONTAINER:ALIAS`.
    #[serde(default)]
    pub(crate) links: Option<Vec<String>>,
    /// The endpoint's DNS names. Added in API version 1.44.
    #[serde(rename = "DNSNames", default)]
    pub(crate) dns_names: Option<Vec<String>>,
    /// Added in API version 1.48.
    #[serde(default)]
    pub(crate) gw_priority: i64,
    #[serde(default)]
    pub(crate) gateway: String,
    #[serde(rename = "IPv6Gateway", default)]
    pub(crate) gateway_v6: String,
    #[serde(rename = "IPAddress", default)]
    pub(crate) address: String,
    #[serde(rename = "GlobalIPv6Address", default)]
    pub(crate) address_v6: String,
    #[serde(rename = "IPAMConfig", default, deserialize_with = "nullable")]
    pub(crate) fixed: FixedAddresses,
}

/// The values of `--ip` and `--ip6`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct FixedAddresses {
    #[serde(rename = "IPv4Address")]
    pub(crate) v4: String,
    #[serde(rename = "IPv6Address")]
    pub(crate) v6: String,
}

/// One event from the `GET /events` stream.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Event {
    #[serde(rename = "Type")]
    pub kind: String,
    pub action: String,
    pub actor: Actor,
    /// The Unix time in seconds.
    #[serde(rename = "time", default)]
    pub time: u64,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Actor {
    #[serde(rename = "ID")]
    pub id: String,
    #[serde(default, deserialize_with = "nullable")]
    pub attributes: BTreeMap<String, String>,
}

/// An error from a Docker Engine API request.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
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
    Broken(#[source] Box<dyn Error + Send + Sync>),
    #[error("Docker closed the event stream")]
    Ended,
    #[error("cannot parse Docker's response to {path}")]
    InvalidResponse { path: String, source: serde_json::Error },
}

impl ClientError {
    pub fn broken(source: impl Error + Send + Sync + 'static) -> Self {
        Self::Broken(source.into())
    }

    /// Returns whether Docker responded with 404 Not Found.
    pub fn is_missing(&self) -> bool {
        matches!(self, Self::Refused { status: StatusCode::NOT_FOUND, .. })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn null_maps_decode_as_empty() {
        let body = br#"[{"Name": "ingress", "Containers": null, "Options": null, "Labels": null}]"#;
        let networks: Vec<NetworkInspect> = ApiRequest::Networks.decode(body).unwrap();
        assert!(networks[0].containers.is_empty());
        let actor: Actor = serde_json::from_str(r#"{"ID": "a", "Attributes": null}"#).unwrap();
        assert!(actor.attributes.is_empty());
    }
}
