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

mod address;
mod announce;
mod attach;
mod bridge;
mod carrier;
mod cookie;
mod default_route;
mod events;
mod fdb;
mod firewall;
mod flow_cache;
mod forwarding;
mod guard;
mod host;
mod ingress;
mod link;
mod links;
mod macvlan;
mod mtu;
mod namespace;
mod neighbours;
mod netlink;
mod network;
mod nft;
mod nsid;
mod paths;
mod plane;
mod ports;
mod probe;
mod process;
mod published;
mod receive_buffer;
mod redirect;
mod route;
mod rules;
mod seen;
mod services;
mod shaping;
mod status;
mod sysctl;
mod table;
mod task;
mod tunnel_port;
mod underlay;
mod uplink;
mod work;

pub use attach::AttachError;
pub use default_route::set_default_routes;
pub use macvlan::{ParentError, Parents};
pub use namespace::{Namespace, NamespaceError, namespace_name};
pub use netlink::NetlinkError;
pub use nft::{NetfilterError, load as load_rules};
pub use plane::{Config, DataPlane, DetachError, QueryError, StartError};
pub use probe::{Missing, probe};
pub use process::Process;
pub use published::HostPorts;
pub use redirect::{DnsRedirect, hold_dns, redirect_dns, refuse_dns};
pub use route::add_route;
pub use services::maglev;
pub use shaping::{TokenBucket, limit_port};
pub use table::{Chain, KernelError};
pub use underlay::{Underlay, UnderlayChanges, UnderlayError, advertise_address, successor};
use weft_desired::EXPOSED_PREFIX;
pub use weft_desired::{
    AddressPair, AttachSpec, Attached, Carriage, Connection, Desired, FoundPort, HostRules,
    InForce, IngressRoutes, NetworkPolicy, NetworkStatus, OverlayNetwork, Port, PortLost, Prefix,
    RemoteEndpoint, Sandbox, SandboxState, Seen, Status, Table, TableStatus, Transport, Uplink,
    VxlanPath, VxlanPathState, VxlanPaths, exposed_name,
};
