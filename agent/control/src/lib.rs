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

mod compat;
#[cfg(any(test, feature = "fixture"))]
pub mod fixture;
mod controller;
#[doc(hidden)]
pub mod apply;
pub mod validate;
mod event;
mod store;
mod publisher;
pub mod projection;
#[doc(hidden)]
pub mod tenancy;
pub mod state;
pub mod definition;
#[doc(hidden)]
pub mod address_plan;
pub mod lookup;
pub mod capabilities;
pub mod cluster;
pub mod peer_cache;
pub mod service_labels;
mod service_definition;
mod policy_definition;
pub mod settings_definition;
pub mod request;
#[doc(hidden)]
pub mod service_options;
mod merge;
pub mod port_index;
mod host_port;
#[doc(hidden)]
pub mod rosters;
mod listing;
mod floating_claim;
mod weight;
mod reference;
pub mod syntax;
pub mod limits;
pub mod refusal;

pub use controller::{Config, Controller, GRANT_DEADLINE, HOST_SANDBOX, Start};
#[doc(hidden)]
pub use controller::{DryRun, Fork};
pub use event::{
    AttachWork, DefaultRoute, Effect, Event, KernelResult, KernelWork, Now, Snapshot, Verdicts,
};
pub use floating_claim::FloatingReading;
pub use store::Durable;
