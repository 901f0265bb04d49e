//! Desired and observed state of a host's data plane.
//!
//! The agent's pure core turns events into a [`Desired`] value. The data plane programs that value
//! into the kernel and reports the result as a [`Status`]. This crate defines both types without
//! async code or IO, so the core can be tested without a kernel.

mod admission;
mod nat_addresses;
mod flows;
mod plane;
mod firewall;
mod status;
mod network;
mod path;
mod policy;
mod services_status;
mod services;
mod port;

pub use admission::{Admission, MAX_ADMITTED, surplus};
pub use firewall::{FirewallBlocks, FirewallRule};
pub use flows::{Flow, Flows};
pub use nat_addresses::NatBlock;
pub use network::{
    AddressPair, Desired, HostRules, IngressRoutes, OverlayNetwork, Port, RemoteEndpoint,
    Transport, Uplink, UplinkPools,
};
pub use path::{
    Detour, HostRoute, PROBE_MTU, PROBE_NETWORK, PROBE_PORT, PathFault, PathFaults, ProbedHost,
    VxlanPath, VxlanPathState, VxlanPaths, probe_address, probe_mac, probe_vni,
};
pub use plane::{DesiredPlane, EgressSources, NatStatus, PlaneStatus};
pub use policy::PortBlock;
pub use policy::{Connection, Decision, EgressConnection, EgressPolicy, NetworkPolicy, Verdict};
pub use port::{
    AttachSpec, Attached, EXPOSED_PREFIX, FoundPort, PortLost, Prefix, Sandbox, SandboxState,
    exposed_name,
};
pub use services::{
    Backend, DesiredServices, Frontend, HostPort, HostPublish, NetworkBalance, Owner, Pool, Taken,
};
pub use services::{PortRun, port_runs};
pub use services_status::{
    Counters, HostServicesStatus, NetworkServicesStatus, PortTraffic, ServicesStatus, Traffic,
};
pub use status::{Carriage, InForce, NetworkStatus, Seen, Status, Table, TableStatus};
