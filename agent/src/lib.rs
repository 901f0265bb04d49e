//! The weft agent and its command line.
//!
//! This crate connects the [`cli`] to the [`daemon`], and is the public Rust API of both. Their code is
//! in the crates below `agent/`, whose own paths may change in any release.

mod compat;
pub mod cli;

pub use weft_api::{VERSION, set_commit, version};
pub use weft_daemon::{control, daemon, dns, encryption, observe, server};
pub use weft_host::config;

pub use self::compat::*;

/// The types of the agent's JSON API, and its server.
pub mod api {
    pub use weft_api::types;
    pub use weft_daemon::server::{Api, router};
    pub use weft_host::socket::{SocketError, bind};
}

/// Adapters for container engines.
pub mod engines {
    pub use weft_daemon::engines::{network_cleanup as ending, *};
}

/// Health checks of backends.
pub mod health {
    pub use weft_daemon::health::*;

    /// Draining of local endpoints.
    pub mod drain {
        pub use weft_daemon::drain::{Drains, unacknowledged};
    }
}

/// The local host: its underlay address, state directory, clock, log and sandboxes.
pub mod host {
    pub use weft_daemon::host::*;
    pub use weft_host::{
        advertise,
        container::bandwidth,
        logging, process,
        sandbox::{self, private_files},
        socket, underlay_address,
    };
}

/// This node's membership of the cluster.
pub mod membership {
    pub use weft_daemon::membership::*;
    pub use weft_host::join;
}
