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
//!
//! The modules are declared from the top down: each uses only those that follow it.

#[cfg(any(test, feature = "fixture"))]
pub mod fixture;
mod controller;
pub mod captures;
pub mod apply;
mod binding;
pub mod validate;
pub mod projection;
pub mod names;
pub mod networks;
pub mod policies;
mod balancer;
pub mod addresses;
mod host_context;
pub mod cluster;
mod reachability;
pub mod services;
pub mod records;
pub mod state;
pub mod request;
mod floating_claim;
mod host_port;
mod listing;
pub mod syntax;
pub mod limits;
pub mod refusal;

pub use self::controller::event::{
    AttachWork, CheckResults, DefaultRoute, Effect, Event, KernelResult, KernelWork, Now, Snapshot,
};
pub use self::controller::store::Durable;
pub use self::floating_claim::FloatingReading;
pub use controller::{Config, Controller, DryRun, Fork, HOST_SANDBOX, Start};
pub use reachability::{PathState, Paths};
