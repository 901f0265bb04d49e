//! Features of the host's own network namespace.
//!
//! [`firewall`] and [`published`] are applied by the host's reconciler task. [`underlay`],
//! [`routing`], [`limits`] and [`path_probe`] inspect the host and report to the agent.

pub(crate) mod firewall;
pub mod limits;
pub(crate) mod path_probe;
pub(crate) mod published;
pub(crate) mod routing;
pub(crate) mod underlay;
