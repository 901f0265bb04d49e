//! Requests to the controller and their responses.
//!
//! The HTTP API, the CLI and the container engine plugins share these types. The agent delivers
//! each request as an [`Event`](crate::Event) and receives the response as an
//! [`Effect`](crate::Effect).

mod planned;
mod policy_fields;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    path::PathBuf,
};

use ipnet::IpNet;
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize};
use weft_ipam::Ask;
use weft_model::{
    Check, DnsName, Driver, Endpoint, EndpointId, Family, Label, Labels, MacAddr, Network,
    NetworkId, NetworkSettings, PortRange, Prefer, Protocol, Publication, SandboxId, ServicePort,
    Spread, Subnet, parse,
};

pub use self::{
    planned::{Planned, PlannedOnNetwork},
    policy_fields::PolicyFields,
};
use crate::{
    floating_claim::FloatingReading,
    limits::{MAX_PORTS, label_bytes, refuse_bulk, too_many_ports},
    listing::Listing,
    refusal::{Refusal, RefusalKind, refuse},
};

/// Identifies a request until its response is sent. The caller chooses the id and must never reuse
/// it.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct RequestId(pub u64);

/// An operation for the controller to perform.
#[derive(Clone, Debug)]
#[allow(clippy::large_enum_variant, reason = "the variants are public, and requests are rare")]
pub enum Request {
    CreateNetwork(CreateNetwork),
    RemoveNetwork {
        network: String,
        force: bool,
    },
    UpdateNetwork {
        network: String,
        update: UpdateNetwork,
    },
    /// Records that `weft apply` has removed the audit or learning policy `name`, so that a later
    /// request to remove that policy succeeds.
    NoteEnded {
        network: String,
        name: Label,
    },
    /// Adds the entries of `more` to the lists in a network's settings.
    ExtendNetwork {
        network: String,
        more: SettingLists,
    },
    /// Adds an existing network to Docker, or with `None` undoes that.
    SetDockerMode {
        network: String,
        mode: Option<weft_model::DockerMode>,
    },
    /// Sets whether a network's containers may read the metrics and the scrape targets.
    SetMetrics {
        network: String,
        enabled: bool,
    },
    /// Encrypts an existing network. The caller has tested the tunnels between its hosts.
    EncryptNetwork {
        network: String,
    },
    /// Records that a plain network may send clear text between public addresses.
    ChooseClearText {
        network: String,
    },
    /// Accepts the current result of each conflict between concurrent changes in a network, so that
    /// the overridden changes are no longer reported.
    DismissConflicts {
        network: String,
    },
    /// Removes a network created by a container engine, if it is unused.
    EndNetwork(NetworkId),
    Attach(AttachRequest),
    /// Reserves an address for a future endpoint, and prefers the container's previous address. The
    /// container is one of `requesters`; the caller may not know which.
    Reserve {
        network: NetworkId,
        ask: Ask,
        requesters: Vec<Requester>,
    },
    /// Stops keeping `ip` for the container that last had it.
    ForgetPredecessor {
        network: NetworkId,
        ip: IpAddr,
    },
    Release(EndpointId),
    Describe(EndpointId, Description),
    /// Publishes or withdraws the Docker API listing of a local endpoint.
    SetListing(EndpointId, Option<Box<Listing>>),
    /// Publishes the names of this host's projects.
    SetProjectList(weft_zone::ProjectList),
    /// Corrects the floating address claims of local endpoints to match the addresses on their
    /// interfaces.
    CorrectFloating(Vec<FloatingReading>),
    Detach {
        endpoint: String,
        network: Option<String>,
    },
    Drain {
        target: DrainTarget,
        draining: bool,
    },
    /// Drains the endpoints of a container that is being stopped, for `seconds`.
    DrainStopping {
        endpoints: BTreeSet<EndpointId>,
        seconds: u64,
    },
    /// Records a state of the container of an endpoint. The response does not wait for the disk.
    Mark(EndpointId, Mark),
    /// Returns the endpoints on other hosts whose containers may replace this drained host's
    /// containers in the Docker API.
    ListedSuccessors,
    /// Publishes host ports for a container engine's endpoint and marks the endpoint as its
    /// sandbox's default route. `None` closes the ports and clears the mark.
    Ports(EndpointId, Option<Vec<PortRequest>>),
    Service(ServiceOrder),
    /// Changes services in order, and stops before the first change that would be refused.
    Services(Vec<ServiceOrder>),
    Expose {
        network: String,
        addresses: Vec<IpAddr>,
    },
    Hide {
        network: String,
    },
    AddPolicy {
        network: String,
        policy: PolicyFields,
        /// A suffix for the policy's name, by which the client recognises the policy later.
        owner: Option<Label>,
    },
    RemovePolicy {
        network: String,
        name: Label,
    },
    /// Adds policies with an owner in order, and stops before the first that would be refused. Fails
    /// if that is the first of all.
    AddPolicies {
        network: String,
        policies: Vec<PolicyFields>,
        owner: Label,
        /// The changes that the client makes next. The policies are judged by the result of all.
        later: Planned,
    },
    /// Removes policies in order, and stops before the first that does not exist.
    RemovePolicies {
        network: String,
        names: Vec<Label>,
    },
    Usage,
}

/// A state of a container that the controller cannot derive.
#[derive(Clone, Debug)]
pub enum Mark {
    Paused(bool),
    /// The container has exited, although its engine keeps the sandbox.
    Exited,
    /// On a drained host, `successor` has replaced this container in the Docker API. `None` means
    /// that it no longer does. The mark is deleted when the host's drain ends.
    Withdrawal {
        role: String,
        successor: Option<EndpointId>,
    },
}

/// The response to a successful request.
#[derive(Clone, Debug)]
pub enum Answer {
    Done,
    Network(NetworkId),
    Endpoint(EndpointId),
    Endpoints(BTreeSet<EndpointId>),
    Reservation(Reservation),
    Ports(Vec<PublishedPort>),
    Service(ServiceKey),
    Policy(Label),
    /// The number of changes that were made.
    Made(usize),
    Usage(SpaceUsage),
}

impl Answer {
    /// Returns the value of this answer.
    ///
    /// # Errors
    ///
    /// Fails if the answer has a value of another type, which is a bug in the caller.
    pub fn value<T: TryFrom<Self, Error = Self>>(self) -> Result<T, Refusal> {
        T::try_from(self).map_err(|answer| {
            let why = format!("internal error: unexpected response {answer:?} from the controller");
            Refusal::new(RefusalKind::Failed, why)
        })
    }
}

/// Lets [`Answer::value`] return the value of each listed variant.
macro_rules! answer_values {
    ($($variant:ident($value:ty)),* $(,)?) => {$(
        impl TryFrom<Answer> for $value {
            type Error = Answer;

            fn try_from(answer: Answer) -> Result<Self, Answer> {
                match answer {
                    Answer::$variant(value) => Ok(value),
                    other => Err(other),
                }
            }
        }
    )*};
}

answer_values! {
    Network(NetworkId),
    Endpoint(EndpointId),
    Endpoints(BTreeSet<EndpointId>),
    Reservation(Reservation),
    Ports(Vec<PublishedPort>),
    Service(ServiceKey),
    Policy(Label),
    Made(usize),
    Usage(SpaceUsage),
}

/// This node's address usage by network, with one entry for each address family.
pub type SpaceUsage = BTreeMap<NetworkId, Vec<SpaceStatus>>;

/// An attach request whose sandbox has been resolved to an id.
#[derive(Clone, Debug)]
pub struct AttachRequest {
    pub attach: Attach,
    pub sandbox: SandboxId,
    /// The ids of the address reservations made for this endpoint.
    pub reserved: Vec<EndpointId>,
}

/// An address reserved for a future endpoint. Reservations do not survive an agent restart.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Reservation {
    pub id: EndpointId,
    pub ip: IpAddr,
}

/// The user-supplied metadata of an endpoint.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Description {
    pub name: Label,
    pub aliases: Vec<DnsName>,
    pub service: Option<Label>,
    pub labels: Labels,
}

/// A container that requests an address.
#[derive(Clone, Debug)]
pub struct Requester {
    pub description: Description,
    /// Whether the container has run before. The details that the engine has not reported yet are
    /// then the same as in that run.
    pub is_restart: bool,
}

/// The unique key of a service.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct ServiceKey {
    pub network: NetworkId,
    pub name: Label,
}

/// A user-supplied reference to a service.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct ServiceName {
    pub service: Label,
    /// The network's name or id. May be omitted if only one network has a service with this name.
    pub network: Option<String>,
}

/// An operation on a service.
#[derive(Clone, Debug)]
#[allow(clippy::large_enum_variant, reason = "`Publication` is `Copy`, and requests are rare")]
pub enum ServiceOrder {
    Create(CreateService),
    Update {
        name: ServiceName,
        update: UpdateService,
        /// If set, the update fails unless the service is still at this revision.
        revision: Option<u64>,
    },
    /// Publishes a port. Creates the service without a VIP if it does not exist.
    Publish {
        name: ServiceName,
        publication: Publication,
    },
    /// Removes all matching published ports.
    Unpublish {
        name: ServiceName,
        port: Option<u16>,
        target: u16,
        protocol: Protocol,
    },
    Remove(ServiceName),
}

/// The endpoints that a drain request applies to.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum DrainTarget {
    Endpoint(EndpointId),
    /// The local endpoints with this name or id, in `network` or in all networks if it is `None`.
    Named {
        endpoint: String,
        network: Option<String>,
    },
    /// All endpoints on this host, including any attached later.
    Node,
}

/// Request body of `POST /v1/networks`.
#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
#[serde(deny_unknown_fields)]
pub struct CreateNetwork {
    pub name: Label,
    /// The network driver: `overlay` spans all hosts, `bridge` is local to this host, and `macvlan`
    /// attaches containers to the link of a host interface.
    #[serde(default)]
    pub driver: Driver,
    /// Subnets in CIDR notation, at most one per IP family. If empty, an IPv4 subnet is chosen
    /// automatically.
    #[serde(default)]
    pub subnets: Vec<Subnet>,
    #[serde(default)]
    pub gateways: Vec<IpAddr>,
    #[serde(default)]
    #[schemars(with = "Vec<String>")]
    pub ip_ranges: Vec<IpNet>,
    #[serde(default)]
    pub aux_addresses: BTreeMap<String, IpAddr>,
    #[serde(default)]
    pub internal: bool,
    /// Encrypts traffic between hosts. Hosts without encryption support cannot attach endpoints to
    /// the network. `false` leaves the decision to the agent, which encrypts the network if a member
    /// has a public address. To choose clear text, set the option `encrypted` to `false`.
    #[serde(default)]
    pub encrypted: bool,
    /// Adds a unique local IPv6 subnet if `subnets` has no IPv6 subnet.
    #[serde(default)]
    pub ipv6: bool,
    #[serde(default)]
    pub labels: Labels,
    /// Driver options: `mtu` (bytes), `multicast`, `encrypted`, `icc` and `transient`, plus
    /// `parent` and `macvlan_mode` for macvlan networks. Boolean options accept `true`, `false`, or
    /// an empty string for true. A `transient` network is deleted once container engines have
    /// removed it and it is unused.
    #[serde(default)]
    pub options: BTreeMap<String, String>,
    /// Lets each host connect to its own containers. Only the Docker driver sets this. It is not
    /// serialised, because the network's ID is a hash of the serialised request.
    #[serde(skip)]
    pub host_access: bool,
}

impl CreateNetwork {
    /// Returns whether the request chooses encryption or clear text, or `None` if the agent decides.
    pub fn encryption_choice(&self) -> Option<bool> {
        if self.encrypted {
            return Some(true);
        }

        // A file that release 0.8.0 has exported has the label instead of the option.
        let label = self.labels.get(Network::ENCRYPTED_LABEL).filter(|value| *value == "false");
        parse::switch(self.options.get("encrypted").or(label)?).ok()
    }
}

/// The features that the operator has enabled on a network.
#[derive(Clone, Debug, Default, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
// The API shows only these two of the settings.
#[schemars(rename = "NetworkSettings")]
pub struct SettingLists {
    /// The host ports that containers may publish with the label `weft.publish`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub label_ports: Vec<PortRange>,
    /// The prefixes of the container labels that the network's read-only Docker API serves. If
    /// absent, the API is off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub docker_api: Option<BTreeSet<String>>,
}

impl SettingLists {
    /// The settings of a new network.
    pub const NONE: Self = Self { label_ports: Vec::new(), docker_api: None };
}

impl From<&NetworkSettings> for SettingLists {
    fn from(settings: &NetworkSettings) -> Self {
        Self { label_ports: settings.label_ports.clone(), docker_api: settings.docker_api.clone() }
    }
}

/// Request body of `PATCH /v1/networks/NETWORK`. Omitted fields are left unchanged.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema, Serialize)]
#[serde(deny_unknown_fields)]
pub struct UpdateNetwork {
    /// The host ports that containers may publish with the label `weft.publish`. An empty list
    /// allows none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub label_ports: Option<Vec<PortRange>>,
    /// The prefixes of the labels that the read-only Docker API serves. `null` disables the API.
    #[serde(
        default,
        deserialize_with = "deserialize_some",
        skip_serializing_if = "Option::is_none"
    )]
    pub docker_api: Option<Option<BTreeSet<String>>>,
}

#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
pub struct SpaceStatus {
    pub family: Family,
    /// The number of addresses that this node can allocate without contacting another node.
    pub owned: u64,
    pub free: u64,
    pub leased: u64,
    pub quarantined: u64,
    /// Deprecated name of `quarantined`.
    #[serde(default)]
    pub resting: u64,
}

/// Request body of `POST /v1/endpoints`.
#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Attach {
    /// The name or id of the network to attach to.
    pub network: String,
    pub name: Label,
    pub sandbox: Sandbox,
    #[serde(default)]
    pub aliases: Vec<DnsName>,
    /// Static IP addresses, at most one per IP family.
    #[serde(default)]
    pub addresses: Vec<IpAddr>,
    #[serde(default)]
    pub mac: Option<MacAddr>,
    /// The interface name inside the container. Defaults to the first free `ethN`.
    #[serde(default)]
    pub ifname: Option<String>,
    /// Whether this endpoint may provide the container's default route. Ignored on internal
    /// networks.
    #[serde(default = "yes")]
    pub default_route: bool,
    /// The priority for the default route. The container's endpoint with the highest priority
    /// provides the route.
    #[serde(default)]
    pub gateway_priority: i32,
    #[serde(default)]
    pub service: Option<Label>,
    #[serde(default)]
    pub labels: Labels,
    /// Host ports to forward to the endpoint.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<PortRequest>,
}

fn yes() -> bool {
    true
}

/// A network namespace on this host.
#[derive(Clone, Debug, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Sandbox {
    Pid(u32),
    Path(PathBuf),
    /// A namespace managed by a container engine, which moves the interface into it. The path may
    /// not exist yet. Not accepted in API requests.
    Engine(PathBuf),
    /// The host's own network namespace. Used only by `POST /v1/exposures`.
    Host,
}

impl Sandbox {
    /// The sandbox id in the record of an endpoint with [`Self::Host`].
    pub(crate) const HOST_ID: &str = "host";
}

fn record_name<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Label, D::Error> {
    let text = String::deserialize(deserializer)?;
    weft_model::QualifiedName::parse_record_name(&text).map_err(serde::de::Error::custom)
}

/// Request body of `POST /v1/services`.
#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
#[serde(deny_unknown_fields)]
pub struct CreateService {
    /// `SERVICE`, or `SERVICE.PROJECT` for the containers of one project.
    #[serde(deserialize_with = "record_name")]
    pub name: Label,
    /// The name or id of the service's network.
    pub network: String,
    #[serde(default)]
    pub vip: Vip,
    /// The VIP ports to forward to backends. If empty, all TCP and UDP ports are forwarded
    /// unchanged.
    #[serde(default)]
    pub ports: Vec<ServicePort>,
    #[serde(default)]
    pub spread: Spread,
    #[serde(default, skip_serializing_if = "Prefer::is_none")]
    pub prefer: Prefer,
    /// Session affinity: the number of seconds for which a client address keeps using the same
    /// backend.
    #[serde(default)]
    pub affinity: Option<u32>,
    #[serde(default)]
    pub check: Option<Check>,
    /// Seconds after which an unanswered connection to a backend on an unreachable host is reset. 0
    /// disables the reset.
    #[serde(default)]
    pub reset_after: Option<u32>,
    #[serde(default)]
    pub published: Vec<Publication>,
    #[serde(default)]
    pub labels: Labels,
}

/// The virtual IP addresses (VIPs) to assign to a service.
#[derive(Clone, Debug, Default, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Vip {
    /// Allocate one VIP for each IP family of the network.
    #[default]
    Auto,
    /// Assign no VIP. The service name resolves to the backend addresses.
    None,
    /// Use these VIPs, at most one per IP family. VIPs for the network's other families are
    /// allocated automatically.
    Addresses(Vec<IpAddr>),
}

/// Request body of `PATCH /v1/services/SERVICE?network=…`. Omitted fields are left unchanged.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema, Serialize)]
#[serde(deny_unknown_fields)]
pub struct UpdateService {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vip: Option<Vip>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ports: Option<Vec<ServicePort>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub spread: Option<Spread>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prefer: Option<Prefer>,
    /// Session affinity in seconds. `null` disables affinity.
    #[serde(
        default,
        deserialize_with = "deserialize_some",
        skip_serializing_if = "Option::is_none"
    )]
    pub affinity: Option<Option<u32>>,
    /// The health check. `null` removes the check.
    #[serde(
        default,
        deserialize_with = "deserialize_some",
        skip_serializing_if = "Option::is_none"
    )]
    pub check: Option<Option<Check>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reset_after: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub published: Option<Vec<Publication>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub labels: Option<Labels>,
}

/// Deserialises a field into `Some`, so that an explicit `null` differs from an omitted field.
fn deserialize_some<'de, T: Deserialize<'de>, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<T>, D::Error> {
    T::deserialize(deserializer).map(Some)
}

/// A request to forward a host port to one endpoint.
#[derive(Clone, Copy, Debug, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
#[serde(deny_unknown_fields)]
pub struct PortRequest {
    /// The host address to listen on. Defaults to all addresses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_ip: Option<IpAddr>,
    /// The host port, or the first port of a range to choose from. Defaults to a free ephemeral
    /// port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_port: Option<u16>,
    /// The last port of the range to choose from. Defaults to `host_port`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_port_last: Option<u16>,
    pub container_port: u16,
    #[serde(default)]
    pub protocol: Protocol,
}

/// A host port that forwards to one endpoint.
#[derive(
    Clone, Copy, Debug, Deserialize, Eq, JsonSchema, Ord, PartialEq, PartialOrd, Serialize,
)]
pub struct PublishedPort {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_ip: Option<IpAddr>,
    pub host_port: u16,
    pub container_port: u16,
    #[serde(default)]
    pub protocol: Protocol,
}

impl Attach {
    /// Returns the service that the endpoint backs: the `service` field, or else the `weft.service`
    /// label.
    ///
    /// # Errors
    ///
    /// Fails if the label's value is not a valid service name.
    pub fn service(&self) -> Result<Option<Label>, Refusal> {
        if self.service.is_some() || self.is_from_engine() {
            return Ok(self.service.clone());
        }

        let Some(text) = self.labels.get(SERVICE_LABEL) else { return Ok(None) };
        text.parse().map(Some).map_err(|error| {
            Refusal::field("labels", format!("invalid label {SERVICE_LABEL}={text}: {error}"))
        })
    }

    /// Returns whether a container engine's plugin sent the request. In that case an invalid label
    /// does not fail the request, because it may come from the image. `weft status` reports it
    /// instead.
    pub fn is_from_engine(&self) -> bool {
        matches!(self.sandbox, Sandbox::Engine(_)) || self.labels.contains_key("weft.engine")
    }

    /// Validates the request without reference to the cluster's state.
    ///
    /// # Errors
    ///
    /// Fails if there are two addresses of one family, if the interface or service name is invalid,
    /// or if a size limit is exceeded.
    pub fn check(&self) -> Result<(), Refusal> {
        let mut families = BTreeSet::new();
        if let Some(ip) = self.addresses.iter().find(|ip| !families.insert(Family::of(**ip))) {
            return refuse(
                "addresses",
                format!(
                    "address {ip} is a second {} address; specify at most one address per IP \
                     family",
                    Family::of(*ip)
                ),
            );
        }

        if self.ports.len() > MAX_PORTS {
            return refuse("ports", too_many_ports(self.ports.len()));
        }
        refuse_bulk("aliases", self.aliases.iter().map(|alias| alias.as_str().len()).sum())?;
        refuse_bulk("labels", label_bytes(&self.labels))?;
        self.service()?;

        match &self.ifname {
            Some(name) if !is_interface_name(name) => refuse(
                "ifname",
                format!(
                    "invalid interface name {name:?}: expected 1 to 15 characters without \
                     whitespace, slashes or colons, other than `lo`, `.` and `..`"
                ),
            ),
            _ => Ok(()),
        }
    }
}

/// The label that makes a container a backend of the named service.
pub const SERVICE_LABEL: &str = "weft.service";
/// The reserved label of a Docker container whose default route uses a network of another driver.
/// Its value names the networks that may have the route.
pub const OTHER_ROUTE_LABEL: &str = "weft.engine.route";

/// Returns whether the container's egress leaves through `endpoint`. The endpoint's flag alone
/// shows only that no other weft network has the route.
pub(crate) fn has_default_route(endpoint: &Endpoint) -> bool {
    endpoint.default_route && !endpoint.labels.contains_key(OTHER_ROUTE_LABEL)
}

/// Returns whether the kernel accepts `name` (`dev_valid_name()` in net/core/dev.c). Also rejects
/// `lo`, which exists in every namespace.
fn is_interface_name(name: &str) -> bool {
    name != "lo" && name.parse::<weft_model::InterfaceName>().is_ok()
}

impl Description {
    /// Returns whether `endpoint` already has this metadata.
    pub fn is_of(&self, endpoint: &Endpoint) -> bool {
        let Self { name, aliases, service, labels } = self;
        (name, aliases, service, labels)
            == (&endpoint.name, &endpoint.aliases, &endpoint.service, &endpoint.labels)
    }

    /// Rejects aliases or labels that exceed the size limit.
    pub(crate) fn check(&self) -> Result<(), Refusal> {
        refuse_bulk("aliases", self.aliases.iter().map(|alias| alias.as_str().len()).sum())?;
        refuse_bulk("labels", label_bytes(&self.labels))
    }
}

impl CreateService {
    /// Returns the request for a service with the default settings.
    pub fn new(name: Label, network: String) -> Self {
        let request = serde_json::json!({"name": name, "network": network});
        serde_json::from_value(request).expect("the other fields have defaults")
    }
}

/// The update that gives an existing service the requested settings.
impl From<CreateService> for UpdateService {
    fn from(create: CreateService) -> Self {
        Self {
            vip: Some(create.vip),
            ports: Some(create.ports),
            spread: Some(create.spread),
            prefer: Some(create.prefer),
            affinity: Some(create.affinity),
            check: Some(create.check),
            reset_after: create.reset_after,
            published: Some(create.published),
            labels: Some(create.labels),
        }
    }
}

impl ServiceOrder {
    pub(crate) fn name(&self) -> ServiceName {
        match self {
            Self::Create(create) => {
                ServiceName { service: create.name.clone(), network: Some(create.network.clone()) }
            }
            Self::Update { name, .. }
            | Self::Publish { name, .. }
            | Self::Unpublish { name, .. }
            | Self::Remove(name) => name.clone(),
        }
    }

    pub(crate) fn service_mut(&mut self) -> &mut Label {
        match self {
            Self::Create(create) => &mut create.name,
            Self::Update { name, .. }
            | Self::Publish { name, .. }
            | Self::Unpublish { name, .. }
            | Self::Remove(name) => &mut name.service,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn attach(changes: serde_json::Value) -> Attach {
        let mut request = serde_json::json!({
            "network": "app", "name": "web", "sandbox": {"path": "/nonexistent/netns"},
        });
        for (field, value) in changes.as_object().unwrap() {
            request[field] = value.clone();
        }
        serde_json::from_value(request).unwrap()
    }

    #[test]
    fn port_limit_error_states_count_and_limit() {
        let request = |count: usize| {
            let port = |n: usize| serde_json::json!({"container_port": n, "host_port": n});
            attach(serde_json::json!({"ports": (1..=count).map(port).collect::<Vec<_>>()})).check()
        };
        request(MAX_PORTS).unwrap();
        let refusal = request(MAX_PORTS + 1).unwrap_err();
        assert_eq!(refusal.field, Some("ports"));
        assert!(refusal.message.contains("1025") && refusal.message.contains("1024"), "{refusal}");
    }

    #[test]
    fn oversized_aliases_and_labels_are_rejected() {
        attach(serde_json::json!({"labels": {"a": "x".repeat(1000)}})).check().unwrap();
        let aliases: Vec<_> = (0..1000).map(|n| format!("alias-{n}")).collect();
        for (field, value) in [
            ("aliases", serde_json::json!(aliases)),
            ("labels", serde_json::json!({"a": "x".repeat(300_000)})),
        ] {
            let refusal = attach(serde_json::json!({field: value})).check().unwrap_err();
            assert_eq!(refusal.field, Some(field));
        }
    }

    #[test]
    fn service_field_overrides_label() {
        let service = |changes| attach(changes).service().map(|name| name.map(|n| n.to_string()));
        let labelled = |name: &str| serde_json::json!({"labels": {"weft.service": name}});
        assert_eq!(service(labelled("web")), Ok(Some("web".into())));
        assert_eq!(service(serde_json::json!({})), Ok(None));
        let both = serde_json::json!({"service": "api", "labels": {"weft.service": "web"}});
        assert_eq!(service(both), Ok(Some("api".into())));
        let refusal = attach(labelled("not a name")).check().unwrap_err();
        assert!(refusal.message.contains("weft.service=not a name"), "{refusal}");
    }

    #[test]
    fn interface_name_follows_kernel_rules() {
        for (name, fine) in [
            ("eth0", true),
            ("", false),
            ("lo", false),
            ("a/b", false),
            ("sixteen-letters!", false),
        ] {
            assert_eq!(is_interface_name(name), fine, "{name}");
        }
    }
}
