//! The data plane of one host: namespaces, links, FDB, neighbours, ports, uplinks, rules, services and
//! published ports.
//!
//! State flows one way. The owner publishes a whole [`Desired`] state on a `watch` channel; one task
//! per network and one for the host read the kernel, plan the difference (pure functions), apply
//! it, and publish a [`Status`]. Everything in the kernel that is ours carries our mark, so that a
//! restarted agent adopts what its predecessor left and writes only what differs.
//!
//! Plain networks are carried by the kernel. Encrypted ones are carried by the tunnel of weft-seal,
//! which gets of each a TAP and a snapshot of what it forwards; all else is the same for both.

mod compat;
mod flow_cache;
mod host;
mod reconciler;
mod rules;
mod sandbox;
mod services;
mod sys;
mod tables;

pub use compat::*;
pub use host::{
    preflight::{Missing, probe},
    published::HostPorts,
    underlay::{Underlay, UnderlayChanges, UnderlayError, advertise_address, successor},
};
pub use reconciler::supervisor::{Config, DataPlane, DetachError, QueryError, StartError};
pub use sandbox::{
    attach::AttachError,
    default_route::set_default_routes,
    dns_redirect::{DnsRedirect, hold_dns, redirect_dns, refuse_dns},
    macvlan::{ParentError, Parents},
    shaping::{TokenBucket, limit_port},
};
pub use services::maglev;
pub use sys::{
    namespace::{Namespace, NamespaceError, namespace_name},
    netlink::NetlinkError,
    nft::{NetfilterError, load as load_rules},
    process::Process,
    reconcile::KernelError,
    route::add_route,
};
use weft_desired::EXPOSED_PREFIX;
pub use weft_desired::{
    AddressPair, AttachSpec, Attached, Carriage, Connection, Desired, FoundPort, HostRules,
    InForce, IngressRoutes, NetworkPolicy, NetworkStatus, OverlayNetwork, Port, PortLost, Prefix,
    RemoteEndpoint, Sandbox, SandboxState, Seen, Status, Table, TableStatus, Transport, Uplink,
    VxlanPath, VxlanPathState, VxlanPaths, exposed_name,
};
