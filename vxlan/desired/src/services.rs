//! The desired state of load-balanced services and published ports, which the core computes and
//! the data plane applies as nftables rules.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use serde::{Deserialize, Serialize};
use weft_model::{
    Cidr, EndpointId, Family, Label, MacAddr, NetworkId, NodeId, PortRange, PortSpan, Protocol,
    Source, Spread,
};

use crate::Prefix;

/// The complete desired state of services on this host. Each value replaces the previous state.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct DesiredServices {
    /// The networks that have both a namespace on this host and at least one service.
    ///
    /// Each network is behind an `Arc`, so publishing a change does not copy unchanged networks.
    pub networks: BTreeMap<NetworkId, Arc<NetworkBalance>>,
    pub host: Arc<HostPublish>,
}

/// The load balancer configuration of one network.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct NetworkBalance {
    /// The anycast gateway's MAC address, which the bridge has on every host.
    pub gateway_mac: MacAddr,
    /// The anycast gateway's addresses with the lengths of their subnets, at most one per family.
    pub gateways: BTreeSet<Prefix>,
    /// The backend pool of each frontend.
    pub frontends: BTreeMap<Frontend, Arc<Pool>>,
    /// The addresses of backends on unreachable hosts, each with the time after which an
    /// unresponsive connection to that backend is reset.
    pub silent: BTreeMap<IpAddr, Duration>,
}

/// A load-balanced destination: a service VIP, or the target of a published port.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct Frontend {
    pub ip: IpAddr,
    pub protocol: Protocol,
    /// The destination port. `None` matches every port without a frontend of its own, and leaves
    /// the port untranslated.
    pub port: Option<u16>,
}

/// The backends that receive a frontend's connections.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Pool {
    pub service: Label,
    /// The backends eligible for new connections, all in the frontend's address family. Their order
    /// does not affect backend selection.
    pub backends: BTreeMap<EndpointId, Backend>,
    pub spread: Spread,
    /// The session affinity timeout, counted from the last new connection of a client address.
    pub affinity: Option<Duration>,
    /// The source address mode seen by backends. Always [`Source::Preserve`] for VIPs.
    pub source: Source,
}

/// One backend of a load balancer pool.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Backend {
    pub ip: IpAddr,
    /// The port that the backend listens on. `None` means the frontend's port, which lets the
    /// frontends of a port range share one pool.
    pub port: Option<u16>,
    /// The backend's relative share of new connections. The normal weight is 1, and 0 receives
    /// none.
    pub weight: u16,
    /// The node that hosts the backend.
    pub node: NodeId,
    /// Whether the backend runs on this host.
    pub local: bool,
}

/// The published ports of the host.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct HostPublish {
    /// The target of each published port, which is the address of a frontend in a network's
    /// namespace.
    pub ports: BTreeMap<HostPort, SocketAddr>,
    /// TCP ports served by a proxy that passes the client address to the backend with PROXY
    /// protocol version 2. Disjoint from `ports`.
    pub proxies: BTreeMap<HostPort, SocketAddr>,
    /// The clients that may connect to each restricted port in `ports` or `proxies`. The ranges
    /// are of the port's address family, and an empty list admits no client.
    pub allow_from: BTreeMap<HostPort, Vec<Cidr>>,
    /// Published ports that other host processes were using at the last check. The agent leaves
    /// these ports free for a while after it starts, because the host may have rebooted and those
    /// processes may still be starting.
    pub claimed: BTreeSet<HostPort>,
}

/// A TCP or UDP port on the host.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Hash, Ord, PartialEq, PartialOrd, Serialize)]
pub struct HostPort {
    /// The host address, or `None` for all addresses of the family.
    pub ip: Option<IpAddr>,
    pub family: Family,
    pub protocol: Protocol,
    pub port: u16,
}

impl fmt::Display for Frontend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { ip, protocol, port } = self;
        match port {
            Some(port) => write!(f, "{}/{protocol}", SocketAddr::new(*ip, *port)),
            None => write!(f, "{ip}/{protocol}"),
        }
    }
}

impl HostPort {
    /// Returns the bind address, which is the family's unspecified address if `ip` is `None`.
    pub fn address(&self) -> IpAddr {
        self.ip.unwrap_or(match self.family {
            Family::V4 => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
            Family::V6 => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
        })
    }

    /// Returns the range from this port to `last`, or `None` for port 0.
    pub fn up_to(self, last: u16) -> Option<PortRange> {
        let span = PortSpan { first: self.port.try_into().ok()?, last: last.try_into().ok()? };
        Some(PortRange::new(self.protocol, span))
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", SocketAddr::new(self.address(), self.port), self.protocol)
    }
}

/// Joins consecutive ports that have equal values. `sorted` must be in ascending order.
pub fn port_runs<'a, T: PartialEq>(
    sorted: impl IntoIterator<Item = (&'a HostPort, T)>,
) -> Vec<PortRun<T>> {
    let mut runs: Vec<PortRun<T>> = Vec::new();
    for (&at, value) in sorted {
        match runs.last_mut() {
            Some(run) if run.next_port() == Some(at) && run.value == value => run.last = at.port,
            _ => runs.push(PortRun { first: at, last: at.port, value }),
        }
    }
    runs
}

/// Consecutive host ports that have the same value.
pub struct PortRun<T> {
    pub first: HostPort,
    pub last: u16,
    pub value: T,
}

impl<T> PortRun<T> {
    /// Returns the port that would extend the run.
    fn next_port(&self) -> Option<HostPort> {
        let port = self.last.checked_add(1)?;
        Some(HostPort { port, ..self.first })
    }

    /// Formats the port numbers as `FIRST[-LAST]`.
    pub fn numbers(&self) -> String {
        let first = self.first.port;
        if first == self.last { first.to_string() } else { format!("{first}-{}", self.last) }
    }
}

/// The error for a host port that another process is using.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("host port {port} is in use by {}: stop that process or publish a different port", holder(owner.as_ref(), *left_for))]
pub struct Taken {
    pub port: HostPort,
    /// The process that uses the port, or `None` if it cannot be identified from `/proc`.
    pub owner: Option<Owner>,
    /// The remaining time for which the port is reserved for an owner that has exited and may
    /// restart.
    pub left_for: Option<Duration>,
}

impl Taken {
    /// Returns a human-readable description of the port's owner.
    pub fn holder(&self) -> String {
        holder(self.owner.as_ref(), self.left_for)
    }
}

fn holder(owner: Option<&Owner>, left_for: Option<Duration>) -> String {
    let owner = owner.map_or_else(|| "an unknown process".into(), ToString::to_string);
    match left_for {
        // Omit the remaining time, so that the message stays the same between checks.
        Some(_) => format!("{owner}, which has exited (the port stays reserved for one minute)"),
        None => owner,
    }
}

/// A process that uses a host port, or used it recently.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Owner {
    /// The process name from `/proc/PID/comm`.
    pub process: String,
    pub pid: u32,
    /// The 12-digit short id of the container that the process runs in or forwards the port to.
    pub container: Option<String>,
}

impl fmt::Display for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { process, pid, container } = self;
        write!(f, "{process} (process {pid}")?;
        if let Some(container) = container {
            write!(f, ", container {container}")?;
        }
        f.write_str(")")
    }
}
