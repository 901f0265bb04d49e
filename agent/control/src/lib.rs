//! The control plane of a weft node, written as a deterministic state machine.
//!
//! This crate decides which networks exist, which endpoint has which address, what the kernel
//! should contain and what DNS returns. It has no async code, I/O, clock or entropy source, so the
//! agent and the simulator run the same logic.
//!
//! Data flows in one direction:
//!
//! 1. The agent passes an [`Event`] (a [`request`], a gossip update or a kernel result) to the
//!    [`Controller`].
//! 2. The controller updates the node's [`state`] and derives a [`cluster`] snapshot from the
//!    records of all nodes.
//! 3. [`projection`] computes the desired kernel state, the DNS directory and this node's records.
//! 4. The controller returns [`Effect`]s. The agent executes them and reports the results and the
//!    data plane status as new events.

#[doc(hidden)]
pub mod apply;
pub mod capabilities;
pub mod cluster;
mod compat;
mod controller;
pub mod definition;
mod event;
#[cfg(any(test, feature = "fixture"))]
pub mod fixture;
mod floating_claim;
mod host_port;
pub mod limits;
mod listing;
pub mod lookup;
mod merge;
pub mod peer_cache;
mod policy_definition;
pub mod port_index;
pub mod projection;
mod publisher;
mod reference;
pub mod refusal;
pub mod request;
mod service_definition;
pub mod service_labels;
#[doc(hidden)]
pub mod service_options;
pub mod settings_definition;
pub mod state;
mod store;
pub mod syntax;
pub mod validate;
mod weight;

pub use controller::{Config, Controller, GRANT_DEADLINE, HOST_SANDBOX, Start};
#[doc(hidden)]
pub use controller::{DryRun, Fork};
pub use event::{
    AttachWork, DefaultRoute, Effect, Event, KernelResult, KernelWork, Now, Snapshot, Verdicts,
};
pub use floating_claim::FloatingReading;
pub use store::Durable;
