use std::{collections::BTreeSet, net::IpAddr};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_model::{EndpointId, Label, NodeId};

/// The body of `POST /v1/drain`, `POST /v1/drain/undo` and `POST /v1/drain/stop`.
#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Drain {
    /// The target to drain on the selected node: an endpoint (name or ID), a Docker container (ID),
    /// or that node itself (name or ID).
    pub target: String,
    /// Restricts draining to the container's endpoint on this network.
    #[serde(default)]
    pub network: Option<String>,
    /// Rejects the request if weft would be unable to stop the container after draining it.
    #[serde(default)]
    pub to_stop: bool,
}

/// The body of `POST /v1/drain/stopping`.
#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
#[serde(deny_unknown_fields)]
pub struct DrainStopping {
    /// The IDs of the local endpoints of a container that is being stopped.
    pub endpoints: BTreeSet<EndpointId>,
    /// The time after which the drain ends if the container is still running.
    pub seconds: u64,
}

/// The body of `POST /v1/endpoints/ENDPOINT/exit`.
#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Exited {
    /// The exit status of the endpoint's process, or 128 plus the signal that killed it.
    pub status: u8,
}

/// The progress of a draining endpoint. `GET /v1/drain` lists the draining endpoints of a host.
#[derive(Clone, Debug, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
pub struct DrainStatus {
    pub id: EndpointId,
    pub name: Label,
    pub network: Label,
    /// The nodes that have not acknowledged the drain and may still send new connections to the
    /// endpoint.
    pub waits_for: Vec<WaitedFor>,
    /// The nodes that the drain could not ask to stop new connections, or to identify a replica's
    /// direct ones. The drain does not wait for their answer.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unasked: Vec<UnaskedNode>,
    /// The number of open TCP connections to the endpoint, without those of weft's health checks and
    /// those to a port that serves only metrics.
    pub connections: usize,
    /// The clients of the counted connections. At most 256 are listed, containers and hosts first.
    #[serde(default)]
    pub peers: Vec<DrainPeer>,
    /// The direct connections from other replicas of the service, which a host's drain does not count.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub replicas: Vec<DrainPeer>,
    /// The services that the endpoint keeps serving, because they have no other ready backend. If there
    /// are any, only the connections that were open at the start of the drain count.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub serves: Vec<String>,
}

/// The open connections from one address to one port of a draining endpoint.
#[derive(Clone, Debug, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
pub struct DrainPeer {
    pub address: IpAddr,
    /// The endpoint that has the address, or `gateway` if the client's address was translated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<Label>,
    /// The port of the draining endpoint.
    pub port: u16,
    pub connections: usize,
}

#[derive(Clone, Debug, Deserialize, Eq, JsonSchema, Ord, PartialEq, PartialOrd, Serialize)]
pub struct WaitedFor {
    pub node: String,
    pub node_id: NodeId,
}

/// A node that a drain could not ask.
#[derive(Clone, Debug, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
pub struct UnaskedNode {
    pub node: String,
    pub node_id: NodeId,
    /// The reason why its answer is missing.
    pub reason: String,
}
