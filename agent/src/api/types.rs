//! What goes over the API's socket: JSON bodies of requests and answers. The CLI reads the same.

mod drain;
mod events;
mod findings;
mod services;
mod steps;
mod why;

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
};

use ipnet::IpNet;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_model::{
    DnsName, EndpointId, Label, Labels, MacAddr, Network, NetworkId, NodeId, Policy, SandboxId,
    Sealing, Suite, VtepAddr,
};

pub use self::drain::{Drain, DrainStatus, WaitedFor};
pub use self::events::Event;
pub use self::findings::{Finding, FindingId, Severity};
pub use self::services::{BackendStatus, PublicationStatus, ServiceMode, ServiceStatus};
pub use self::steps::{Outcome, Step};
pub use self::why::{NameRecord, NetworkAnswer, Why};
pub use weft_control::request::{
    Attach, CreateNetwork, CreateService, PortRequest, PublishedPort, Sandbox, SpaceStatus,
    UpdateService, Vip,
};

/// A network as `network ls` and `network inspect` show it.
#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
pub struct NetworkStatus {
    #[serde(flatten)]
    pub network: Network,
    pub state: NetworkState,
    /// Bytes, as containers that are attached now get it.
    pub mtu: u16,
    pub endpoints: Vec<EndpointStatus>,
    /// This node's address space, a row a family.
    pub addresses: Vec<SpaceStatus>,
}

#[derive(Clone, Debug, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum NetworkState {
    Ready,
    /// Another network has its name or VNI and goes before it; nothing new can be attached.
    Conflict,
}

/// An authority as `authority ls` shows it.
#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
pub struct AuthorityStatus {
    /// Of its key.
    pub fingerprint: NodeId,
    pub since: String,
    /// Whether it is the one that certifies nodes now.
    pub present: bool,
    /// The nodes that still have certificates of it.
    pub needed_by: Vec<Label>,
}

/// A policy as `policy ls` shows it.
#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
pub struct PolicyStatus {
    pub name: Label,
    pub network: Label,
    pub network_id: NetworkId,
    #[serde(flatten)]
    pub policy: Policy,
    /// Packets of connections to endpoints of the host that answers, since it last loaded its rules.
    pub refused: u64,
}

/// `POST /v1/exposures`
#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Expose {
    /// A network's name or id.
    pub network: String,
    /// Fixed addresses, one a family at most.
    #[serde(default)]
    pub addresses: Vec<IpAddr>,
}

/// An endpoint as `attach`, `ps` and `inspect` show it.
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
    /// With the subnet's prefix length.
    #[schemars(with = "Vec<String>")]
    pub addresses: Vec<IpNet>,
    /// In the sandbox; known on its own node only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ifname: Option<String>,
    /// Ports of its host that lead to it; known on its own node only.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<PublishedPort>,
    /// Whether names are answered with it: its node is alive and its lender agrees.
    pub reachable: bool,
    /// Whether it gets no new connections of services, until somebody undoes that.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub draining: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<Label>,
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub labels: Labels,
}

/// What a container has received and sent in a network since it was attached.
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

/// What `attach` returns: an endpoint of this host, and what a sandbox needs to resolve names.
#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
pub struct Attached {
    #[serde(flatten)]
    pub endpoint: EndpointStatus,
    pub gateways: Vec<IpAddr>,
    /// Where names are answered, as seen from the sandbox.
    pub resolvers: Vec<IpAddr>,
    /// The gateway, where it answers names too: not in a macvlan network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gateway_resolver: Option<IpAddr>,
    pub mtu: u16,
    pub domain: DnsName,
    /// Whether the sandbox's default route leads through it.
    pub default_route: bool,
    /// Names the sandbox on this host.
    pub sandbox: SandboxId,
    /// What it was attached by, and where it can be found as long as it is there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reference: Option<Sandbox>,
}

#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
pub struct NodeStatus {
    pub id: NodeId,
    pub name: Label,
    pub state: NodeLiveness,
    /// Whether this is the node that answers.
    pub this: bool,
    /// Whether its containers get no new connections of services, those to come included.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub draining: bool,
    pub address: SocketAddr,
    pub vtep: VtepAddr,
    pub version: String,
    pub underlay_mtu: u16,
    pub endpoints: usize,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rtt_ms: Option<f64>,
    /// Whether the two agents reach each other through another node alone.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub relayed: bool,
    /// How it takes part in encrypted networks; absent if it does not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sealing: Option<Sealing>,
    /// How VXLAN packets pass between it and this node; absent where they share no plain network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vxlan: Option<VxlanPath>,
}

/// How VXLAN packets pass to another node, as probes have found it.
#[derive(Clone, Debug, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct VxlanPath {
    /// `works`; `not received`: none of its packets arrives here; `not delivered`: its packets arrive
    /// here, and this node's do not arrive there; `unknown` for some seconds at first.
    pub state: String,
    /// Since when it works, or does not. RFC 3339.
    pub since: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rtt_ms: Option<f64>,
    /// Of the last 20 probes.
    pub loss_percent: u8,
    /// Bytes: the largest underlay packet that gets there.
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

/// `GET /v1/status`
#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
pub struct Status {
    pub version: String,
    /// What time it is on this host, RFC 3339.
    #[serde(default)]
    pub clock: String,
    pub cluster: weft_model::ClusterId,
    pub node: NodeStatus,
    pub nodes: BTreeMap<NodeLiveness, usize>,
    pub networks: usize,
    pub endpoints: usize,
    pub local_endpoints: usize,
    /// When this node's certificate ends, RFC 3339.
    pub certificate_expires: String,
    pub tables: Vec<TableStatus>,
    /// The networks whose flow cache is off on this host, and why. They work, more slowly.
    #[serde(default)]
    pub flow_cache_off: BTreeMap<String, String>,
    pub encryption: EncryptionStatus,
    /// What an operator should look at, the worst first; empty when all is well.
    pub findings: Vec<Finding>,
}

/// How one kernel table stands against its desired state.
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

/// How this node takes part in encrypted networks.
#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
pub struct EncryptionStatus {
    pub available: bool,
    /// Why it is not available, and what to do.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub offer: Option<Sealing>,
    /// Where sealed packets come, a socket a lane.
    pub sockets: Vec<SocketAddr>,
    /// What works, but not as well as it could: small socket buffers, for one.
    pub warnings: Vec<String>,
    pub offloads: Vec<OffloadReport>,
    /// Every other node.
    pub peers: Vec<SealedPeer>,
    /// Those with endpoints on this host.
    pub networks: Vec<SealedNetwork>,
}

#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
pub struct OffloadReport {
    pub offload: String,
    pub on: bool,
    /// In words; why it is not on.
    pub state: String,
    /// How often it carried several packets at once.
    pub used: u64,
    /// How often the kernel refused it.
    pub refused: u64,
}

/// How one node is reached by sealed packets.
#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
pub struct SealedPeer {
    pub node: Label,
    pub node_id: NodeId,
    /// `direct`, `observed` (it is behind a NAT), `relay` or `down`.
    pub path: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<SocketAddr>,
    /// The node that relays.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub via: Option<String>,
    /// Whether the node has proved that it has the key.
    pub confirmed: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub suite: Option<Suite>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rtt_ms: Option<f64>,
    /// Bytes of the largest packet that the underlay carries there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path_mtu: Option<u16>,
    /// The generation of the key that is sealed with.
    pub epoch: u16,
    /// How often keys were replaced, in both directions.
    pub rekeys: u64,
    /// Why nothing goes there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fault: Option<String>,
}

/// How one encrypted network gets on.
#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
pub struct SealedNetwork {
    pub network: Label,
    pub network_id: NetworkId,
    /// Whether it is carried to other hosts; if not, it has failed closed.
    pub carried: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fault: Option<String>,
    /// Nodes with endpoints in it that are not reached, and why.
    pub unreachable: BTreeMap<Label, String>,
    pub sealed_packets: u64,
    pub opened_packets: u64,
    /// By reason.
    pub drops: BTreeMap<String, u64>,
}

/// Makes a node an issuer, or dismisses one.
#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
#[serde(deny_unknown_fields)]
pub struct IssuerRequest {
    /// Its name or id.
    pub node: String,
    /// The authority's key in PEM, if it is not kept on this host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub authority_key: Option<String>,
}

/// A node that may admit and remove others.
#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
pub struct IssuerStatus {
    pub id: NodeId,
    pub name: Label,
    /// Whether it holds the authority's key: told of the answering node alone.
    pub authority: bool,
}

/// `POST /v1/tokens`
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

/// `GET /v1/resolve?name=…&network=…`
#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
pub struct Resolved {
    pub name: String,
    pub answers: Vec<ResolvedAddress>,
}

#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
pub struct ResolvedAddress {
    pub address: IpAddr,
    pub network: Label,
    /// The endpoint, or the service whose virtual address it is.
    pub endpoint: Label,
    /// Where the endpoint is; a virtual address is everywhere.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<Label>,
}

/// The body of every answer that is not a success.
#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
pub struct Problem {
    /// What went wrong, with object and value, and what to do.
    pub error: String,
    /// The field of the request that is to blame, where one is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub field: Option<String>,
}

impl Attached {
    /// The name servers for engines that keep a list by network. The first is the same in all of them, so
    /// podman takes it out of a container that leaves one: the gateway of another one is left then.
    pub fn name_servers(&self) -> impl Iterator<Item = IpAddr> {
        let first = self.resolvers.iter().copied();
        first.chain(self.gateway_resolver.filter(|ip| !self.resolvers.contains(ip)))
    }
}
