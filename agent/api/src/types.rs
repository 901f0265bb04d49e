//! The JSON request and response bodies of the agent's API, shared by the server and the CLI.

mod cluster_findings;
mod drain;
mod dry_run;
mod encryption;
mod events;
mod findings;
mod members;
mod notes;
mod policies;
mod project;
mod services;
mod steps;
mod suggestion;
mod flows;
mod why;

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
};

use ipnet::IpNet;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
pub use weft_control::request::{
    Attach, CreateNetwork, CreateService, PortRequest, PublishedPort, Sandbox, SpaceStatus,
    UpdateNetwork, UpdateService, Vip,
};
use weft_control::request::{Description, SettingLists};
use weft_model::{
    DnsName, EndpointId, Label, Labels, MacAddr, Network, NetworkId, NodeId, SandboxId, Sealing,
    Suite, VtepAddr,
};

pub use self::cluster_findings::{ClusterFindings, FindingText, SharedFinding, UnknownNode};
pub use self::drain::{
    Drain, DrainPeer, DrainStatus, DrainStopping, Exited, UnaskedNode, WaitedFor,
};
pub use self::dry_run::{
    ClosedPort, ClosedToHosts, DryRun, DryRunOutcome, NameRefusal, RefusedChange, ReplacedLabels,
};
pub use self::encryption::{DefaultEncryption, EncryptNetwork, HostFault, TunnelTest};
pub use self::events::Event;
pub use self::findings::{About, Finding, FindingId, Severity};
pub use self::flows::{
    FLOW_HISTORY, Flow, FlowEnd, FlowEndKind, FlowGap, FlowGapReason, FlowReport, FlowVerdict,
    Queries,
};
pub use self::members::{
    AdmitNode, BlockNode, ConnectName, ConnectPeer, ConnectedName, JoinRequest, JoinResponse,
    MemberState, MemberStatus, RenameNode,
};
pub use self::notes::Note;
pub use self::policies::{PolicyFields, PolicyStatus};
pub use self::project::{ProjectContainer, ProjectOnHost};
pub use self::services::{BackendStatus, PublicationStatus, ServiceMode, ServiceStatus};
pub use self::steps::{Outcome, Step};
pub use self::suggestion::{Evidence, OmittedFlows, SuggestedCluster, SuggestedPolicy, Suggestion};
pub use self::why::{NameRecord, NetworkAnswer, Why};

/// The body of `POST /v1/networks/NETWORK/docker`.
#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
#[serde(deny_unknown_fields)]
pub struct AddToDocker {
    pub mode: weft_model::DockerMode,
}

/// A network and its endpoints, as shown by `weft network ls` and `weft network inspect`.
#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
pub struct NetworkStatus {
    #[serde(flatten)]
    pub network: Network,
    pub state: NetworkState,
    #[serde(default)]
    pub settings: SettingLists,
    /// The MTU in bytes that newly attached containers get.
    pub mtu: u16,
    pub endpoints: Vec<EndpointStatus>,
    /// This node's address usage in the network, one entry per address family.
    pub addresses: Vec<SpaceStatus>,
    /// Whether the network's containers may read the metrics and the scrape targets.
    #[serde(default)]
    pub metrics: bool,
}

#[derive(Clone, Debug, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum NetworkState {
    Ready,
    /// Another network with the same name or VNI takes precedence. No new containers can be
    /// attached.
    Conflict,
}

/// A cluster CA, as shown by `weft authority ls`.
#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
pub struct AuthorityStatus {
    /// The fingerprint of the CA's public key.
    pub fingerprint: NodeId,
    pub since: String,
    /// Whether this is the current CA, which signs new node certificates.
    pub present: bool,
    /// The nodes that still use a certificate from this CA after it was replaced.
    pub needed_by: Vec<Label>,
}

/// A request to connect this host to a network: the body of `POST /v1/exposures`.
#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Expose {
    /// The name or ID of the network.
    pub network: String,
    /// Static addresses for the host, at most one per address family.
    #[serde(default)]
    pub addresses: Vec<IpAddr>,
}

/// An endpoint (one container's attachment to one network), as shown by `weft attach`, `weft ps`
/// and `weft network inspect`.
#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
pub struct EndpointStatus {
    pub id: EndpointId,
    pub name: Label,
    pub aliases: Vec<DnsName>,
    pub network: Label,
    pub network_id: NetworkId,
    pub node: Label,
    pub node_id: NodeId,
    pub mac: MacAddr,
    /// The endpoint's addresses, each with the prefix length of its subnet.
    #[schemars(with = "Vec<String>")]
    pub addresses: Vec<IpNet>,
    /// The interface name inside the container. Only the endpoint's own node reports it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ifname: Option<String>,
    /// The host ports that are forwarded to the endpoint. Only the endpoint's own node reports
    /// them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<PublishedPort>,
    /// Whether DNS returns the endpoint. Its node must be alive, and the owner of its address block
    /// must confirm the delegation.
    pub reachable: bool,
    /// Whether the endpoint is drained: services send it no new connections until `weft drain
    /// --undo`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub draining: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<Label>,
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub labels: Labels,
    #[serde(flatten)]
    pub group: ReplicaGroup,
}

impl EndpointStatus {
    /// Returns the names and labels by which services and policies select the endpoint.
    pub fn description(&self) -> Description {
        Description {
            name: self.name.clone(),
            aliases: self.aliases.clone(),
            service: self.service.clone(),
            labels: self.labels.clone(),
        }
    }
}

/// The names that a container shares with its replicas and its replacements.
#[derive(
    Clone, Debug, Default, Deserialize, Eq, JsonSchema, Ord, PartialEq, PartialOrd, Serialize,
)]
pub struct ReplicaGroup {
    /// The container's service, or else its own name, followed by `.PROJECT` if it has a project.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub qualified_name: Option<String>,
    /// The container's Compose project, Swarm stack or Nomad job, as it is written after a
    /// service's name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<String>,
}

/// A container's traffic counters on one network since it was attached.
#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
pub struct ContainerTraffic {
    pub id: EndpointId,
    pub name: Label,
    pub network: Label,
    pub received_bytes: u64,
    pub received_packets: u64,
    pub sent_bytes: u64,
    pub sent_packets: u64,
}

/// The result of attaching a container: the new endpoint, and the container's routing and DNS
/// settings.
#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
pub struct Attached {
    #[serde(flatten)]
    pub endpoint: EndpointStatus,
    pub gateways: Vec<IpAddr>,
    /// The DNS server addresses to use inside the container.
    pub resolvers: Vec<IpAddr>,
    /// The gateway address, if it also serves DNS. Absent on macvlan networks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gateway_resolver: Option<IpAddr>,
    pub mtu: u16,
    pub domain: DnsName,
    /// Whether the container's default route uses this endpoint.
    pub default_route: bool,
    /// The ID of the container's network namespace on this host.
    pub sandbox: SandboxId,
    /// The process or path through which the network namespace was attached. It is valid while the
    /// namespace exists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reference: Option<Sandbox>,
}

#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
pub struct NodeStatus {
    pub id: NodeId,
    pub name: Label,
    pub state: NodeLiveness,
    /// Whether this is the node that served the request.
    pub this: bool,
    /// Whether the node is drained: services send no new connections to its current or future
    /// containers.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub draining: bool,
    pub address: SocketAddr,
    pub vtep: VtepAddr,
    pub version: String,
    pub underlay_mtu: u16,
    pub endpoints: usize,
    /// The number of containers that those endpoints belong to. `weft expose` adds none.
    #[serde(default)]
    pub containers: usize,
    /// Whether the host is alive, but its agent has stopped responding.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub agent_stopped: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rtt_ms: Option<f64>,
    /// Whether the local agent can reach this node's agent only through a relay node.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub relayed: bool,
    /// The node's settings for encrypted networks. Absent if the node does not support them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sealing: Option<Sealing>,
    /// The state of the VXLAN path between the local node and this node. Absent if the two share no
    /// unencrypted network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vxlan: Option<VxlanPath>,
    /// Whether the host has an IPv6 default route and no IPv4 one.
    #[serde(default)]
    pub ipv6_only: bool,
    /// Packet loss over the last 20 probes of the encrypted tunnel, in percent. Present only while
    /// the tunnel is up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encrypted_loss_percent: Option<u8>,
}

/// The state of the VXLAN path to a peer, as measured by probes.
#[derive(Clone, Debug, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct VxlanPath {
    /// One of `works`, `not received` (no packets from the peer arrive here), `not delivered` (the
    /// peer's packets arrive here, but this node's do not reach the peer), `not carrying TCP` (only
    /// pings pass), or `unknown` (for the first few seconds).
    pub state: String,
    /// The time at which the path last started or stopped working (RFC 3339).
    pub since: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rtt_ms: Option<f64>,
    /// Packet loss over the last 20 probes, in percent.
    pub loss_percent: u8,
    /// The size in bytes of the largest underlay packet that reaches the peer.
    pub path_mtu: u16,
}

#[derive(
    Clone, Copy, Debug, Deserialize, Eq, JsonSchema, Ord, PartialEq, PartialOrd, Serialize,
)]
#[serde(rename_all = "lowercase")]
pub enum NodeLiveness {
    Alive,
    Suspect,
    Left,
}

/// The status of this node and its view of the cluster: the response to `GET /v1/status`.
#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
pub struct Status {
    pub version: String,
    /// The current time on this host (RFC 3339).
    #[serde(default)]
    pub clock: String,
    pub cluster: weft_model::ClusterId,
    pub node: NodeStatus,
    pub nodes: BTreeMap<NodeLiveness, usize>,
    pub networks: usize,
    pub endpoints: usize,
    pub local_endpoints: usize,
    /// The expiry time of this node's certificate (RFC 3339).
    pub certificate_expires: String,
    pub tables: Vec<TableStatus>,
    /// The networks whose fast path is wholly or partly off on this host, with the reason. These networks
    /// work, but forward more slowly.
    #[serde(default)]
    pub flow_cache_off: BTreeMap<String, String>,
    pub encryption: EncryptionStatus,
    /// Problems that need an operator's attention, most severe first. Empty if the node is healthy.
    pub findings: Vec<Finding>,
}

/// The reconciliation status of one kernel table.
#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
pub struct TableStatus {
    pub table: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<Label>,
    pub operations: u64,
    pub drift_repaired: u64,
    pub lag_ms: f64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// This node's support for encrypted networks, and the state of its tunnel.
#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
pub struct EncryptionStatus {
    pub available: bool,
    /// The reason why encryption is unavailable, with a remedy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub offer: Option<Sealing>,
    /// The UDP sockets that receive encrypted packets, one per queue.
    pub sockets: Vec<SocketAddr>,
    /// Conditions that reduce performance, such as small socket buffers.
    pub warnings: Vec<String>,
    pub offloads: Vec<OffloadReport>,
    /// The tunnel state of every other node.
    pub peers: Vec<SealedPeer>,
    /// The encrypted networks that have endpoints on this host.
    pub networks: Vec<SealedNetwork>,
}

#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
pub struct OffloadReport {
    pub offload: String,
    pub on: bool,
    /// The offload's state as text, including the reason if it is disabled.
    pub state: String,
    /// The number of times that the offload handled several packets in one operation.
    pub used: u64,
    /// The number of times that the kernel rejected the offload.
    pub refused: u64,
}

/// The state of the encrypted tunnel to one peer.
#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
pub struct SealedPeer {
    pub node: Label,
    pub node_id: NodeId,
    /// The path type: `direct`, `observed` (the peer is behind a NAT), `relay` or `down`.
    pub path: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<SocketAddr>,
    /// The name of the relay node, if the path is `relay`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub via: Option<String>,
    /// Whether the peer has proved that it holds the session key.
    pub confirmed: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub suite: Option<Suite>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rtt_ms: Option<f64>,
    /// The size in bytes of the largest underlay packet that reaches the peer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path_mtu: Option<u16>,
    /// The highest sending key epoch in the current session.
    pub epoch: u16,
    /// The number of sending key rotations in the current session.
    pub rekeys: u64,
    /// The reason why no traffic can be sent to the peer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fault: Option<String>,
}

/// The state of one encrypted network on this host.
#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
pub struct SealedNetwork {
    pub network: Label,
    pub network_id: NetworkId,
    /// Whether the network's traffic can leave this host. If false, the network has failed closed.
    pub carried: bool,
    /// Whether the network is not carried only because it is still being set up, which is normal.
    #[serde(default)]
    pub starting: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fault: Option<String>,
    /// The unreachable nodes that have endpoints on the network, each with the reason.
    pub unreachable: BTreeMap<Label, String>,
    pub sealed_packets: u64,
    pub opened_packets: u64,
    /// Counts of dropped packets, by reason.
    pub drops: BTreeMap<String, u64>,
}

/// A request to add or remove an issuer.
#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
#[serde(deny_unknown_fields)]
pub struct IssuerRequest {
    /// The name or ID of the node.
    pub node: String,
    /// The cluster CA's private key in PEM format. Required if the key is not stored on this host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub authority_key: Option<String>,
}

/// An issuer: a node that can admit nodes to the cluster and remove them.
#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
pub struct IssuerStatus {
    pub id: NodeId,
    pub name: Label,
    /// Whether the issuer holds the cluster CA's private key. Reported only for the node that
    /// served the request.
    pub authority: bool,
    /// Whether the issuer holds the cluster CA's private key. Reported for every node.
    #[serde(default)]
    pub ca_key: bool,
}

/// A request to create a join token: the body of `POST /v1/tokens`.
#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
#[serde(deny_unknown_fields)]
pub struct CreateToken {
    pub ttl_seconds: u64,
    pub uses: u32,
}

#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
pub struct CreatedToken {
    pub id: String,
    pub token: String,
    pub expires: String,
}

#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
pub struct TokenStatus {
    pub id: String,
    pub expires: String,
    pub uses_left: u32,
}

/// The addresses that a name resolves to: the response to `GET /v1/resolve`.
#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
pub struct Resolved {
    pub name: String,
    pub answers: Vec<ResolvedAddress>,
}

#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
pub struct ResolvedAddress {
    pub address: IpAddr,
    pub network: Label,
    /// The name of the endpoint that has the address, or of the service if the address is a VIP.
    pub endpoint: Label,
    /// The node that hosts the endpoint. Absent for a VIP, which every node serves.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<Label>,
}

/// The body of every error response.
#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
pub struct Problem {
    /// The error message: the object, the cause and, where possible, a remedy.
    pub error: String,
    /// The request field that caused the error, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub field: Option<String>,
}

impl Attached {
    /// Returns the DNS servers for container engines that keep one list per network.
    ///
    /// Appends the gateway as a fallback. The first server is the same on every network, so Podman
    /// removes it when a container leaves any one of them. The gateway of a remaining network then
    /// still serves DNS.
    pub fn name_servers(&self) -> impl Iterator<Item = IpAddr> {
        let first = self.resolvers.iter().copied();
        first.chain(self.gateway_resolver.filter(|ip| !self.resolvers.contains(ip)))
    }
}
