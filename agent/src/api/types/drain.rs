use std::collections::BTreeSet;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_model::{EndpointId, Label, NodeId};

/// The body of `POST /v1/drain`, `POST /v1/drain/undo` and `POST /v1/drain/stop`.
#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Drain {
    /// The target to drain: a local endpoint (name or ID), a local Docker container (ID), or this
    /// node (name or ID).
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
pub(crate) struct DrainStopping {
    /// The IDs of the local endpoints of a container that is being stopped.
    pub(crate) endpoints: BTreeSet<EndpointId>,
    /// The time after which the drain ends if the container is still running.
    pub(crate) seconds: u64,
}

/// The body of `POST /v1/endpoints/ENDPOINT/exit`.
#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Exited {
    /// The exit status of the endpoint's process, or 128 plus the signal that killed it.
    pub(crate) status: u8,
}

/// The progress of a draining endpoint. `GET /v1/drain` lists the draining endpoints of this host.
#[derive(Clone, Debug, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
pub struct DrainStatus {
    pub id: EndpointId,
    pub name: Label,
    pub network: Label,
    /// The nodes that have not acknowledged the drain and may still send new connections to the
    /// endpoint.
    pub waits_for: Vec<WaitedFor>,
    /// The number of open TCP connections to the endpoint.
    pub connections: usize,
}

#[derive(Clone, Debug, Deserialize, Eq, JsonSchema, Ord, PartialEq, PartialOrd, Serialize)]
pub struct WaitedFor {
    pub node: String,
    pub node_id: NodeId,
}
