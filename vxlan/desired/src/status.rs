//! The status of networks and kernel tables, which the reconcilers report to the agent after each
//! pass.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use weft_model::{EndpointId, MacAddr, NetworkId};

use crate::{OverlayNetwork, ServicesStatus};

/// The state and health of the data plane, as last observed by its reconcilers.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Status {
    /// Every network that has a namespace on this host, including networks that are no longer
    /// desired.
    pub networks: BTreeMap<NetworkId, NetworkStatus>,
    /// The status of each kernel table in the host's namespace.
    pub host: BTreeMap<Table, TableStatus>,
    /// The host sysctls that the agent has changed since it started, such as
    /// `net.ipv4.ip_forward=1`.
    pub sysctls_changed: BTreeSet<String>,
    /// The status of services and published ports.
    pub services: ServicesStatus,
}

/// The status of one network's kernel tables and ports.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct NetworkStatus {
    /// The namespace's name under the runtime directory.
    pub namespace: String,
    /// Whether the network is in the desired state. If not, its namespace is deleted with its last
    /// port.
    pub desired: bool,
    /// The network's transport, or `None` for a leftover network whose configuration is unknown.
    pub carriage: Option<Carriage>,
    pub in_force: InForce,
    pub tables: BTreeMap<Table, TableStatus>,
    pub ports: BTreeSet<EndpointId>,
    pub seen: Seen,
    /// The reason why the fast path is disabled, if it is. All packets then take the slow path.
    pub flow_cache_off: Option<String>,
}

/// Facts learned from the traffic of a network's containers.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Seen {
    /// The MAC address that last announced each floating IP, as seen by this host's gateway.
    pub floating: BTreeMap<IpAddr, MacAddr>,
    /// The ports that had packets dropped in the last few minutes for a spoofed source address,
    /// each with one of the offending addresses.
    pub foreign: BTreeMap<EndpointId, IpAddr>,
}

/// The last applied desired state, tracked separately for each function of the data plane.
///
/// A consumer reads only the function that it depends on, so unrelated failures do not block it.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct InForce {
    /// The state applied to links, FDB entries and neighbour entries. DNS records for remote
    /// endpoints depend only on this state.
    pub forwarding: Option<Arc<OverlayNetwork>>,
    /// The state applied to egress: the uplink, its routes and SNAT.
    pub egress: Option<Arc<OverlayNetwork>>,
    /// The state applied to filtering: each port's allowed source addresses and the gateway's
    /// firewall rules.
    pub protection: Option<Arc<OverlayNetwork>>,
}

/// The kind of transport that carries a network between hosts.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Carriage {
    Vxlan,
    /// The encrypted tunnel, through a TAP device.
    Sealed {
        /// Whether the tunnel has the TAP's queues open. If not, no frames leave the host.
        served: bool,
    },
    /// No transport, because the network is host-local.
    Local,
    /// The physical network behind a host interface.
    Macvlan,
}

impl Carriage {
    /// Returns the label used in status output and metrics.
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
    /// The bridge and the VXLAN or TAP device.
    Links,
    /// The host ends of the ports.
    Ports,
    /// The MTU at both ends of each port.
    Mtu,
    /// FDB entries, which map a MAC address to a bridge port and a VTEP.
    Fdb,
    /// Neighbour entries, which map IP to MAC addresses on networks that the kernel forwards.
    Neighbours,
    /// The veth pair to the host's namespace, with its addresses and routes.
    Uplink,
    /// The routes between the hosts' ingress routers, used by external clients.
    Ingress,
    /// The nftables rules.
    Rules,
    /// Kernel settings.
    Sysctls,
    /// The exceptions that weft adds to third-party firewalls on the host.
    Firewall,
}

/// The reconciliation status of one kernel table, exported as metrics. Counters start at zero when
/// the agent starts.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct TableStatus {
    /// The number of operations applied.
    pub applied: u64,
    /// The number of applied operations that repaired drift, as opposed to following a change to
    /// the desired state.
    pub drift: u64,
    /// The number of failed operations and reads.
    pub failed: u64,
    /// The time from the last change to the desired state until the table converged.
    pub lag: Option<Duration>,
    /// The error of the last reconciliation pass, if it was incomplete.
    pub error: Option<String>,
}

impl Table {
    /// Returns the table name used in metrics and logs.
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
