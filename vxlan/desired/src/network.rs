//! The desired state of networks and host rules, which the core computes and the data plane's
//! reconcilers apply to the kernel.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    sync::Arc,
};

use ipnet::IpNet;
use weft_model::{
    EndpointId, InterfaceName, Label, MacAddr, MacvlanMode, NetworkId, NodeId, Vni, VtepAddr,
};

use crate::{DesiredServices, NetworkPolicy, Prefix, ProbedHost};

/// The complete desired state of this host's data plane. Each value replaces the previous state.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Desired {
    /// The networks that this host needs, usually because they have local endpoints.
    ///
    /// Each network is behind an `Arc`, so publishing a change does not copy unchanged networks.
    pub networks: BTreeMap<NetworkId, Arc<OverlayNetwork>>,
    pub host: HostRules,
    /// The hosts whose VXLAN paths are probed over the probe network.
    pub probed: BTreeMap<NodeId, ProbedHost>,
    /// The load-balanced services and published ports.
    pub services: DesiredServices,
    /// Whether the list of ports may be missing local endpoints. If set, ports without a known
    /// endpoint stay in the kernel. Otherwise they are removed after a grace period.
    pub keep_unknown: bool,
}

/// The desired state of one network on this host. The network may span hosts or be host-local.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct OverlayNetwork {
    pub id: NetworkId,
    /// The network's display name. It does not affect forwarding.
    pub name: Label,
    pub transport: Transport,
    /// The MTU in bytes of the bridge, its ports, and the VXLAN or TAP device.
    pub mtu: u16,
    /// The anycast gateway's MAC address, which the bridge has on every host.
    pub gateway_mac: MacAddr,
    /// The anycast gateway's addresses with their subnet prefix lengths, one per address family.
    pub gateways: Vec<Prefix>,
    /// Service VIPs. The gateway answers ARP and NDP for them on every host, so their packets reach
    /// the local load balancer.
    pub vips: BTreeSet<IpAddr>,
    /// Whether egress is disabled. An internal network never gets an uplink, even if `uplink` is
    /// set.
    pub internal: bool,
    /// Whether broadcast and multicast frames are replicated to the nodes in `flood`.
    pub multicast: bool,
    /// The policy that restricts connections between endpoints.
    pub policy: NetworkPolicy,
    /// Whether `remotes` and `flood` may be incomplete. If set, no remote entries are removed from
    /// the kernel, so a newly started agent does not disconnect endpoints whose records have not
    /// arrived yet.
    pub provisional: bool,
    /// Endpoints on other hosts. An entry is ignored if a local port has the same MAC address.
    pub remotes: BTreeMap<MacAddr, RemoteEndpoint>,
    /// The MAC addresses of local and remote endpoints that act as routers. These endpoints may use
    /// source addresses outside the network's subnets.
    pub forwarders: BTreeSet<MacAddr>,
    /// Floating IP addresses, which containers claim themselves, and the MAC address of each
    /// current owner.
    pub floating: BTreeMap<IpAddr, Option<MacAddr>>,
    /// The other nodes with endpoints in the network, and their VTEPs. Used only if `multicast` is
    /// set.
    pub flood: BTreeMap<NodeId, VtepAddr>,
    /// The source addresses allowed on each local port. An attached port that is not listed keeps
    /// the addresses it was attached with. Listing a port does not create it.
    pub ports: BTreeMap<EndpointId, Port>,
    /// The network's egress link, or `None` for an internal network.
    pub uplink: Option<Uplink>,
    /// The routes for external clients that enter through one host and reach an endpoint on
    /// another, or `None` if the network has no such traffic.
    pub ingress: Option<IngressRoutes>,
}

/// The per-host routers that forward external clients' requests and the responses between the hosts
/// of a network.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct IngressRoutes {
    /// The id of the local node.
    pub own: NodeId,
    /// The other nodes that participate in the network, and their VTEPs.
    pub routers: BTreeMap<NodeId, VtepAddr>,
    /// This host's addresses in the network, at most one per family. They are the source addresses
    /// of host processes and local containers that connect through a published port. Uplink
    /// addresses cannot serve that purpose, because other hosts use the same ones.
    pub addresses: BTreeSet<IpAddr>,
}

/// The transport that carries a network's frames to other hosts.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Transport {
    /// Unencrypted, through a kernel VXLAN device.
    Vxlan {
        vni: Vni,
        /// This host's VTEP. All VTEPs of the network have the same address family.
        local: VtepAddr,
        /// The VXLAN UDP port, which is the same on all hosts. Usually 4789.
        port: u16,
        /// Whether to set DF on outer IPv4 packets, so that probes reveal the path MTU.
        dont_fragment: bool,
    },
    /// Encrypted, through the userspace tunnel. A TAP device replaces the VXLAN device and needs
    /// nothing in the host's namespace. Without a tunnel, no frames leave the host.
    Sealed,
    /// No transport: the network is host-local, and any remote endpoints are ignored.
    Local,
    /// Macvlan: each port is a sub-interface of a host interface, on a link shared with machines
    /// outside weft. The network has no bridge ports, rules, gateway or uplink. Its namespace only
    /// records which sandboxes are attached.
    Macvlan {
        /// The parent interface in the host's namespace. If `None`, the ports share an isolated
        /// segment in the network's namespace.
        parent: Option<InterfaceName>,
        mode: MacvlanMode,
        /// The MTU in bytes. Defaults to the parent interface's MTU.
        mtu: Option<u16>,
    },
}

impl Transport {
    /// Returns the VNI if the transport is VXLAN.
    pub fn vni(self) -> Option<Vni> {
        match self {
            Self::Vxlan { vni, .. } => Some(vni),
            Self::Sealed | Self::Local | Self::Macvlan { .. } => None,
        }
    }
}

/// An endpoint on another host.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct RemoteEndpoint {
    /// The node that hosts the endpoint. On an encrypted network, the endpoint's frames are sent
    /// and accepted only under that node's keys.
    pub node: NodeId,
    /// The VTEP of the node that hosts the endpoint.
    pub vtep: VtepAddr,
    pub ips: BTreeSet<IpAddr>,
}

/// The source MAC and IP addresses that a local port's sandbox may use.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Port {
    pub mac: MacAddr,
    pub ips: BTreeSet<IpAddr>,
}

/// The addresses of the veth pair between a network's namespace and the host's namespace.
///
/// The caller allocates them from [`HostRules::uplink_pools`]. Each network on a host needs a
/// distinct pair.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Uplink {
    /// The IPv4 addresses, which form a /31 (RFC 3021).
    pub v4: Option<AddressPair<Ipv4Addr>>,
    /// The IPv6 addresses, which form a /127 (RFC 6164).
    pub v6: Option<AddressPair<Ipv6Addr>>,
}

/// The addresses of the two ends of an uplink.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct AddressPair<A> {
    /// The address in the host's namespace, which is the network's default gateway.
    pub host: A,
    /// The address in the network's namespace, which is the host's next hop to the network.
    pub network: A,
}

/// The inputs to the firewall rules that protect the host's namespace.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct HostRules {
    /// The cluster's VXLAN UDP port.
    pub vxlan_port: u16,
    /// This host's own VTEPs.
    pub local: BTreeSet<VtepAddr>,
    /// The interface that the operator chose for the underlay. VXLAN packets that would reach a peer
    /// through a gateway on another interface are dropped.
    pub pinned_interface: Option<InterfaceName>,
    /// The VTEPs of current peers. VXLAN packets from any other source are dropped.
    pub vteps: BTreeSet<VtepAddr>,
    /// The UDP ports on which the tunnel receives encrypted packets. Empty if the host has no
    /// tunnel.
    pub sealed_ports: BTreeSet<u16>,
    /// The UDP port for agent-to-agent traffic.
    pub agent_port: Option<u16>,
    pub uplink_pools: UplinkPools,
}

/// The address ranges of a host's uplinks. Each list has at most one range of each family.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct UplinkPools {
    /// The NAT ranges, whose addresses stand for containers and services in the host's namespace.
    pub nat_ranges: Vec<IpNet>,
    /// The ranges from which the addresses of the uplinks' ends are allocated.
    pub links: Vec<IpNet>,
}

impl UplinkPools {
    /// Iterates over the NAT ranges, followed by the link pools.
    pub fn all(&self) -> impl Iterator<Item = IpNet> {
        self.nat_ranges.iter().chain(&self.links).copied()
    }
}

impl Default for HostRules {
    fn default() -> Self {
        Self {
            vxlan_port: 4789,
            local: BTreeSet::new(),
            pinned_interface: None,
            vteps: BTreeSet::new(),
            sealed_ports: BTreeSet::new(),
            agent_port: None,
            uplink_pools: UplinkPools::default(),
        }
    }
}

impl OverlayNetwork {
    /// Iterates over the subnets, each written as the gateway's address with its prefix length,
    /// such as `10.0.0.1/24`.
    pub fn subnets(&self) -> impl Iterator<Item = IpNet> + Clone {
        self.gateways.iter().filter_map(|at| IpNet::new(at.ip, at.len).ok())
    }
}
