use std::net::SocketAddr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_model::{Label, NodeId};

/// A node that belongs to the cluster, whether or not this host has its records.
#[derive(Clone, Debug, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
pub struct MemberStatus {
    pub id: NodeId,
    pub name: Label,
    pub state: MemberState,
    /// Whether the node's key is on the member list, so that it can return with an expired
    /// certificate.
    pub listed: bool,
}

/// The state of a member, as seen by this host.
#[derive(Clone, Copy, Debug, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum MemberState {
    Alive,
    Suspect,
    Left,
    /// This host has no records of the node. The node can return until it is removed.
    Absent,
    /// The node is blocked on this host.
    Blocked,
}

impl MemberState {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Alive => "alive",
            Self::Suspect => "suspect",
            Self::Left => "left",
            Self::Absent => "absent",
            Self::Blocked => "blocked",
        }
    }
}

/// The body of `POST /v1/members`.
#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
#[serde(deny_unknown_fields)]
pub struct AdmitNode {
    pub id: NodeId,
}

/// The body of `POST /v1/joins`: the join of a host that cannot reach the issuer.
#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
#[serde(deny_unknown_fields)]
pub struct JoinRequest {
    /// The host's signed certificate request, with its proof of a join token.
    pub request: String,
    /// The address and port at which the issuer will dial the host's agent.
    pub address: SocketAddr,
}

/// The response to `POST /v1/joins`.
#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
pub struct JoinResponse {
    /// The certificates and seeds for the joining host.
    pub response: String,
}

/// The body of `POST /v1/blocks`.
#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
#[serde(deny_unknown_fields)]
pub struct BlockNode {
    /// The node's name, ID or ID prefix.
    pub node: String,
}

/// The body of `POST /v1/members/{node}/name`.
#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
#[serde(deny_unknown_fields)]
pub struct RenameNode {
    pub name: Label,
}

/// The body of `POST /v1/peer-names`.
#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
#[serde(deny_unknown_fields)]
pub struct ConnectName {
    /// The DNS name of another member, as `NAME` or `NAME:PORT`.
    pub name: String,
}

/// The result of `POST /v1/peer-names`.
#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
pub struct ConnectedName {
    /// The address of the name at which a member is connected.
    pub address: SocketAddr,
}

/// The body of `POST /v1/peers`.
#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
#[serde(deny_unknown_fields)]
pub struct ConnectPeer {
    /// The address and port of another member's agent.
    pub address: SocketAddr,
}
