//! The response types of `weft flows`.

use std::{collections::BTreeSet, net::IpAddr, time::Duration};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_model::{Endpoint, EndpointId, Label, NetworkId};

use super::ReplicaGroup;

/// The time for which a host keeps a flow after it was last seen.
pub const FLOW_HISTORY: Duration = Duration::from_hours(7 * 24);

/// The flows that hosts have observed: the response to `GET /v1/flows`.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema, Serialize)]
pub struct FlowReport {
    pub flows: Vec<Flow>,
    /// The external names that DNS has refused within the last hour.
    #[serde(default)]
    pub refused_names: Vec<Queries>,
    /// The external names that containers have resolved. Omits names that do not exist.
    #[serde(default)]
    pub lookups: Vec<Queries>,
    /// The reasons why `flows` is incomplete. Empty if it is complete.
    pub gaps: Vec<FlowGap>,
    /// The requested networks that record flows, which are those with a policy.
    pub recorded: Vec<Label>,
    /// The part of the requested period in which all responding hosts were recording.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed_seconds: Option<u64>,
    /// The last records of the containers in this report that have exited. Only for other agents.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(skip)]
    pub exited: Vec<Endpoint>,
}

/// The connections from one container to one address and port that had the same verdict.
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
    /// A selector for the source that also matches its other replicas and its replacements.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source_selector: Option<String>,
    /// The same for the destination, if that is a container.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub destination_selector: Option<String>,
    /// The name that the source resolved to the destination's address. If several names had that
    /// address, each has a copy of the flow.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub domain: Option<String>,
    /// The number of established connections, including those that predate the recording.
    #[serde(default)]
    pub open: u64,
    /// The verdict for a new connection under the current policies. Absent if an end is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub current_verdict: Option<FlowVerdict>,
    /// The policy that is responsible for `current_verdict`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub current_policy: Option<Label>,
    /// The advice on how to allow this traffic, if the current policies deny or audit it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remedy: Option<String>,
}

/// The source or destination of a flow.
#[derive(Clone, Debug, Deserialize, Eq, JsonSchema, Ord, PartialEq, PartialOrd, Serialize)]
pub struct FlowEnd {
    pub kind: FlowEndKind,
    /// The name of the container that had the address at the time. It may have exited since.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<Label>,
    pub address: IpAddr,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<EndpointId>,
    /// The service that the container backs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<Label>,
    #[serde(flatten)]
    pub group: ReplicaGroup,
}

#[derive(
    Clone, Copy, Debug, Deserialize, Eq, JsonSchema, Ord, PartialEq, PartialOrd, Serialize,
)]
#[serde(rename_all = "lowercase")]
pub enum FlowEndKind {
    Container,
    /// An address of the network whose container at the time is not known.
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

#[derive(
    Clone, Copy, Debug, Deserialize, Eq, JsonSchema, Ord, PartialEq, PartialOrd, Serialize,
)]
#[serde(rename_all = "lowercase")]
pub enum FlowGapReason {
    /// The node's agent did not return its flows.
    Unreachable,
    /// The node runs a release that records no flows, or only some.
    Outdated,
    /// The node's flow table for a network was full.
    Full,
    /// The node could not read a network's flows from its kernel.
    Failed,
}

/// One container's DNS queries for an external name, which were all refused or all answered.
#[derive(Clone, Debug, Deserialize, Eq, JsonSchema, Ord, PartialEq, PartialOrd, Serialize)]
#[schemars(rename = "RefusedQueries")]
pub struct Queries {
    pub network: Label,
    pub network_id: NetworkId,
    pub source: FlowEnd,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source_selector: Option<String>,
    pub domain: String,
    /// The queried record types, such as `A` or `SRV`.
    #[serde(default)]
    pub types: BTreeSet<String>,
    pub node: Label,
    pub count: u64,
    /// The time since the last query.
    pub idle_seconds: u64,
    /// `allowed` if the name resolves under the current policies, and otherwise `denied`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub current_verdict: Option<FlowVerdict>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub current_policy: Option<Label>,
    /// The advice on how to allow this traffic, if the current policies deny or audit it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remedy: Option<String>,
}

impl FlowReport {
    /// Adds another host's observations. The observed period becomes the shorter of the two.
    pub fn merge(&mut self, other: Self) {
        self.flows.extend(other.flows);
        self.refused_names.extend(other.refused_names);
        self.lookups.extend(other.lookups);
        self.gaps.extend(other.gaps);
        self.recorded.extend(other.recorded);
        self.exited.extend(other.exited);
        let periods = self.observed_seconds.into_iter().chain(other.observed_seconds);
        self.observed_seconds = periods.min();
    }
}

impl Flow {
    /// Returns the verdict under the current policies. Falls back to the recorded verdict if the
    /// current verdict is unknown.
    pub fn verdict_now(&self) -> FlowVerdict {
        self.current_verdict.unwrap_or(self.verdict)
    }

    /// Formats the port and the protocol, such as `80/tcp`. Returns only the protocol for a flow
    /// without a port, such as `icmp`.
    pub fn port(&self) -> String {
        let Self { protocol, port, .. } = self;
        port.map_or_else(|| protocol.clone(), |port| format!("{port}/{protocol}"))
    }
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
