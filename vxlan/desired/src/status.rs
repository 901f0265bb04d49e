use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use weft_model::{EndpointId, MacAddr, NetworkId};

use crate::{OverlayNetwork, ServicesStatus};

/// What the data plane holds and how it gets on, as last seen by its reconcilers.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Status {
    /// Every network that has a namespace here, desired or left over.
    pub networks: BTreeMap<NetworkId, NetworkStatus>,
    /// The tables of the host's namespace.
    pub host: BTreeMap<Table, TableStatus>,
    /// Host settings that had to be changed, such as `net.ipv4.ip_forward=1`, since this start.
    pub sysctls_changed: BTreeSet<String>,
    /// The services of networks, and the published ports.
    pub services: ServicesStatus,
}

/// One network's tables and ports.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct NetworkStatus {
    /// The namespace's name under the runtime directory.
    pub namespace: String,
    /// False for a leftover: its namespace goes with its last port.
    pub desired: bool,
    /// What carries it between hosts; absent for a leftover that nothing is known of.
    pub carriage: Option<Carriage>,
    pub in_force: InForce,
    pub tables: BTreeMap<Table, TableStatus>,
    pub ports: BTreeSet<EndpointId>,
    pub seen: Seen,
    /// Why all of its packets take the slow path, if they do.
    pub flow_cache_off: Option<String>,
}

/// What the containers of a network show by what they send.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Seen {
    /// Who has announced a floating address last, as far as this host's gateway knows.
    pub floating: BTreeMap<IpAddr, MacAddr>,
    /// Ports whose packets were dropped in the last minutes, as their source was another address than
    /// the port's: this one, or one of several.
    pub foreign: BTreeMap<EndpointId, IpAddr>,
}

/// The last desired state that the kernel held, for each purpose on its own.
///
/// A consumer asks for its own purpose: what fails for another one is no concern of its.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct InForce {
    /// What can be forwarded to: links, FDB and neighbour entries. The names of remote endpoints
    /// depend on this alone.
    pub forwarding: Option<Arc<OverlayNetwork>>,
    /// What leaves the network: the uplink, its routes and the translation of sources.
    pub egress: Option<Arc<OverlayNetwork>>,
    /// What is protected: which addresses each port may send from, and what may pass the gateway.
    pub protection: Option<Arc<OverlayNetwork>>,
}

/// What carries a network between hosts.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Carriage {
    Vxlan,
    /// The tunnel, through a TAP.
    Sealed {
        /// Whether the tunnel has the TAP's queues: if not, nothing leaves the host.
        served: bool,
    },
    /// Nothing: it is this host's alone.
    Local,
    /// An interface of the host, and whatever is behind it.
    Macvlan,
}

impl Carriage {
    /// The word in status and metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Vxlan => "vxlan",
            Self::Sealed { .. } => "sealed",
            Self::Local => "local",
            Self::Macvlan => "macvlan",
        }
    }
}

/// A kernel table with a reconciler of its own.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub enum Table {
    /// Bridge, and VXLAN device or TAP.
    Links,
    /// The host ends of the ports.
    Ports,
    /// The MTU of the ports, at both ends.
    Mtu,
    /// MAC → bridge port, and VTEP.
    Fdb,
    /// IP → MAC, on networks that the kernel carries.
    Neighbours,
    /// The veth to the host's namespace, its addresses and routes.
    Uplink,
    /// The routes between this host's router and others', for clients from outside.
    Ingress,
    /// nftables.
    Rules,
    /// Kernel settings.
    Sysctls,
    /// The exceptions in others' firewalls, where there are any.
    Firewall,
}

/// Counts since the agent's start; the label values of its metrics.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct TableStatus {
    /// Operations applied.
    pub applied: u64,
    /// Of these, the ones that no change of the desired state had asked for: repairs.
    pub drift: u64,
    /// Operations or readings that failed.
    pub failed: u64,
    /// From the last change of the desired state to the pass that had nothing left to do.
    pub lag: Option<Duration>,
    /// Why the last pass was incomplete, if it was.
    pub error: Option<String>,
}

impl Table {
    /// The table's name as metrics and logs show it.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Links => "links",
            Self::Ports => "ports",
            Self::Mtu => "mtu",
            Self::Fdb => "fdb",
            Self::Neighbours => "neighbours",
            Self::Uplink => "uplink",
            Self::Ingress => "ingress",
            Self::Rules => "rules",
            Self::Sysctls => "sysctls",
            Self::Firewall => "firewall",
        }
    }
}
