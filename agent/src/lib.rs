//! The agent `weft`: the composition root of the overlay network, and its command line.
//!
//! State flows one way: requests, news of other nodes and of the kernel go to the core (weft-control),
//! which decides; [`control`] carries out what it decides; [`status`] tells.

pub mod api;
pub mod cli;
mod compat;
pub mod config;
pub mod control;
pub mod daemon;
pub mod dns;
pub mod encryption;
pub mod engines;
pub mod health;
pub mod host;
pub mod membership;
pub mod observe;
pub mod server;

pub use compat::root::*;

/// This program's version, with the commit that it was built from where the build says it.
pub const VERSION: &str = match option_env!("WEFT_VERSION") {
    Some(version) => version,
    None => env!("CARGO_PKG_VERSION"),
};
