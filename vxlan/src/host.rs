//! Features of the host's own network namespace.
//!
//! The host's reconciler task applies [`nat_addresses`], [`container_routes`], [`firewall`] and
//! [`published`]. [`underlay`], [`routing`], [`limits`] and [`path_probe`] inspect the host and
//! report to the agent.

pub(crate) mod container_routes;
pub(crate) mod firewall;
pub mod limits;
pub(crate) mod path_probe;
pub(crate) mod published;
pub(crate) mod routing;
pub(crate) mod underlay;
pub(crate) mod nat_addresses;
pub(crate) mod vxlan_ports;
