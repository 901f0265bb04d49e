//! The weft agent and its command line.
//!
//! State flows in one direction. API requests, gossip from peers and kernel notifications become
//! events for the pure core in `weft-control`. The core returns effects, which [`control`] executes
//! against the kernel, the disk, DNS and gossip. [`observe`] reports the resulting state as status,
//! metrics and diagnostics. [`daemon`] starts these parts and connects them.

mod compat;
pub mod cli;
pub mod daemon;
pub mod server;
pub mod observe;
mod docker_api;
mod drain;
pub mod engines;
pub mod health;
pub mod encryption;
pub mod membership;
pub mod control;
mod labels;
pub mod dns;
pub mod host;
pub mod api;
pub mod config;
mod snapshots;
mod metrics_writer;
mod text_file;
mod version;

pub use compat::root::*;
pub use version::{set_commit, version};

/// The release version, or `WEFT_VERSION` at build time. [`version()`] adds the commit.
pub const VERSION: &str = match option_env!("WEFT_VERSION") {
    Some(version) => version,
    None => env!("CARGO_PKG_VERSION"),
};
