//! The data plane of one host: namespaces, links, FDB and neighbour entries, ports, uplinks,
//! firewall rules, services and published ports.
//!
//! State flows in one direction. The agent publishes the complete [`Desired`] state on a `watch`
//! channel. One task per network and one for the host read the kernel, compute the difference with
//! pure functions, apply it, and publish a [`Status`]. Every kernel object that weft creates is
//! marked, so a restarted agent adopts the existing objects and changes only what differs.
//!
//! Unencrypted networks use the kernel's VXLAN devices. Encrypted networks use the `weft-tunnel`
//! tunnel, which receives a TAP device and a forwarding table for each network. Everything else is
//! the same for both.
//!
//! | Module | Purpose |
//! |---|---|
//! | `preflight` | Builds a sample network to check the host |
//! | `reconciler` | Tasks that apply the desired state and report status |
//! | `tables` | Plans and applies changes to links, FDB, neighbours and routes |
//! | `rules` | Generates the nftables firewall rules |
//! | `admissions` | The addresses that DNS answers open under domain policies |
//! | `services` | The service load balancer |
//! | `fast_path` | tc programs that forward packets past the rules |
//! | `sandbox` | Changes inside container namespaces |
//! | `host` | Published ports, host firewall, underlay and path probes |
//! | `status` | The channel on which all tasks publish their status |
//! | `sys` | Wrappers for netlink, nftables, namespaces and sysctls |

mod preflight;
mod reconciler;
mod admissions;
mod sandbox;
mod host;
mod fast_path;
mod rules;
mod services;
mod status;
mod tables;
mod sys;

pub use admissions::AdmitError;
pub use host::firewall::missed::Bridge;
pub use host::published::published_targets;
pub use host::underlay::{RoutedRanges, UnstableAddresses, route_source};
pub use host::{
    firewall::ports::PortDenial,
    vxlan_ports::{foreign_vxlan_device, is_own_vxlan_port},
};
pub use host::{
    firewall::ports::PortFilter,
    limits,
    published::HostPorts,
    routing::RouteQuery,
    underlay::{
        HostAddress, InterfaceKind, Underlay, UnderlayChanges, UnderlayError, advertise_address,
        host_addresses, successor,
    },
};
pub use preflight::{Preflight, probe, probe_unless_restarted};
pub use reconciler::dead_hosts::DeadHosts;
pub use reconciler::flow_reading::{FlowReading, OpenFlow};
pub use reconciler::{
    handle::{Config, DataPlane, StartError},
    pass::{DetachError, QueryError},
};
pub use sandbox::next_hop::next_hop;
pub use sandbox::{
    default_route::set_default_routes,
    dns_redirect::{DNS_HEARTBEAT_PORT, DnsRedirect, redirect_dns, refuse_dns, rewrite_dns},
    error::{AttachError, ParentError},
    macvlan::Parents,
    reject_route::{Reject, add_reject_route},
    shaping::{TokenBucket, limit_port},
};
pub use services::maglev::table as maglev_table;
pub use sys::{
    ipv6::has_ipv6,
    namespace::{Namespace, NamespaceError, namespace_name},
    netlink::NetlinkError,
    nft::{NetfilterError, load as load_rules},
    process::Process,
    reconcile::{KernelError, Missing},
    route::add_route,
};
use weft_desired::EXPOSED_PREFIX;
pub use weft_desired::{
    AddressPair, AttachSpec, Attached, Carriage, Connection, Decision, Desired, EgressConnection,
    EgressPolicy, Flow, Flows, FoundPort, HostRules, InForce, IngressRoutes, NetworkPolicy,
    NetworkStatus, OverlayNetwork, Port, PortLost, Prefix, RemoteEndpoint, Sandbox, SandboxState,
    Seen, Status, Table, TableStatus, Transport, Uplink, Verdict, VxlanPath, VxlanPathState,
    VxlanPaths, exposed_name,
};
pub use weft_desired::{Admission, DesiredPlane, MAX_ADMITTED, NatStatus, PlaneStatus};
