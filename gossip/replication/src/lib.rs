//! Sans-IO replication of node records across the cluster.
//!
//! Each node writes records under its own typed [`Key`]s. A [`Replicator`] distributes them to all
//! other nodes and merges every node's records into an immutable [`ClusterView`], from which the
//! agent derives the desired kernel state. A change travels on two paths: an eager push directly to
//! the members, and periodic anti-entropy, which repairs lost pushes.
//!
//! The crate performs no IO and has no clock or entropy source. The caller passes in messages, the
//! time and a seeded RNG, and executes the returned [`Effect`]s. The agent and the simulation
//! therefore run the same deterministic code.

mod budget;
mod config;
mod counters;
mod detector;
mod frame;
#[cfg(test)]
mod golden;
mod leave;
pub mod membership;
mod message;
pub mod network;
mod outbox;
mod own_records;
mod push;
mod replica;
mod replicator;
mod statement;
mod sync;
mod table;
mod view;

pub use budget::{OverBudget, Resource};
pub use config::{Config, Timing};
pub use counters::{Counters, Flow};
pub use replicator::{Alive, Effect, Replicator};
pub use statement::{Appointment, Decision, Entry, Signer, Statement, Statements, Unsigned};
pub use table::{EncodeError, MAX_RECORD_BYTES, MAX_VALUE_BYTES};
pub use weft_model::{Bucket, ClusterView, Key, Liveness, Member, Record, UnknownKey};
