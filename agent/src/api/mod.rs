//! The types of the agent's JSON API, and the client that the CLI and engine plugins use.
//!
//! This is the agent's bottom layer. The [`server`](crate::server) serves these types over a Unix
//! socket.

pub(crate) mod findings;
pub(crate) mod peer_reads;
pub(crate) mod peer_drains;
pub(crate) mod client;
pub(crate) mod progress;
pub mod types;

pub use crate::compat::api::*;
