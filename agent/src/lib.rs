//! The weft agent and its command line.
//!
//! State flows in one direction. API requests, gossip from peers and kernel notifications become
//! events for the pure core in `weft-control`. The core returns effects, which [`control`] executes
//! against the kernel, the disk, DNS and gossip. [`observe`] reports the resulting state as status,
//! metrics and diagnostics. [`daemon`] starts these parts and connects them.

pub mod api;
pub mod cli;
mod compat;
pub mod config;
pub mod control;
pub mod daemon;
pub mod dns;
mod docker_api;
mod drain;
pub mod encryption;
pub mod engines;
pub mod health;
pub mod host;
mod labels;
pub mod membership;
mod metrics_writer;
pub mod observe;
pub mod server;
mod snapshots;
mod text_file;
mod version;

pub use compat::root::*;
pub use version::{set_commit, version};

/// The release version, or `WEFT_VERSION` at build time. [`version()`] adds the commit.
pub const VERSION: &str = match option_env!("WEFT_VERSION") {
    Some(version) => version,
    None => env!("CARGO_PKG_VERSION"),
};
