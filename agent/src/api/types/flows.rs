//! The response types of `weft flows`.

use std::net::IpAddr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_model::{EndpointId, Label, NetworkId};

/// The connection attempts that hosts have recorded: the response to `GET /v1/flows`.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema, Serialize)]
pub struct FlowReport {
    pub flows: Vec<Flow>,
    /// The reasons why `flows` is incomplete. Empty if it is complete.
    pub gaps: Vec<FlowGap>,
    /// The requested networks that record flows, which are those with a policy.
    pub recorded: Vec<Label>,
}

/// The connection attempts from one address to one address and port that had the same verdict.
#[derive(Clone, Debug, Deserialize, Eq, JsonSchema, Ord, PartialEq, PartialOrd, Serialize)]
pub struct Flow {
    pub network: Label,
    pub network_id: NetworkId,
    pub source: FlowEnd,
    /// For a connection through a VIP, this is the backend.
    pub destination: FlowEnd,
    /// The IP protocol: a name such as `tcp`, `udp` or `icmp`, or else its number.
    pub protocol: String,
    /// The destination port of a TCP or UDP flow.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    pub verdict: FlowVerdict,
    /// The responsible policy. Absent if no policy matched, or if it has since been removed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub policy: Option<Label>,
    /// The node that recorded the flow.
    pub node: Label,
    /// The number of attempts. Each retransmission of a denied packet counts as one.
    pub count: u64,
    /// The time since the last attempt.
    pub idle_seconds: u64,
}

/// The source or destination of a flow.
#[derive(Clone, Debug, Deserialize, Eq, JsonSchema, Ord, PartialEq, PartialOrd, Serialize)]
pub struct FlowEnd {
    pub kind: FlowEndKind,
    /// The name of the container that has the address now.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<Label>,
    pub address: IpAddr,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<EndpointId>,
    /// The service that the container backs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<Label>,
}

#[derive(
    Clone, Copy, Debug, Deserialize, Eq, JsonSchema, Ord, PartialEq, PartialOrd, Serialize,
)]
#[serde(rename_all = "lowercase")]
pub enum FlowEndKind {
    Container,
    /// An address of the network that no container has, usually because the container has exited.
    Unknown,
    /// An address outside the network's subnets.
    External,
}

#[derive(
    Clone, Copy, Debug, Deserialize, Eq, JsonSchema, Ord, PartialEq, PartialOrd, Serialize,
)]
#[serde(rename_all = "lowercase")]
pub enum FlowVerdict {
    Allowed,
    Denied,
    /// Allowed, although an audit policy would deny it.
    Audited,
}

/// A node whose flows are missing from a report, entirely or in part.
#[derive(Clone, Debug, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
pub struct FlowGap {
    pub node: Label,
    pub reason: FlowGapReason,
    pub message: String,
}

#[derive(Clone, Copy, Debug, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum FlowGapReason {
    /// The node's agent did not return its flows.
    Unreachable,
    /// The node runs a release that does not record flows.
    Outdated,
    /// The node's flow table for a network was full.
    Full,
    /// The node could not read a network's flows from its kernel.
    Failed,
}

impl FlowVerdict {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Allowed => "allowed",
            Self::Denied => "denied",
            Self::Audited => "audited",
        }
    }
}
