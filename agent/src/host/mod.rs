//! The local host: its underlay address, state directory, clock, log and sandboxes.
//!
//! The [`daemon`](crate::daemon) reads these at startup. Later changes to the underlay reach the
//! [`control`](crate::control) task as events.

pub(crate) mod alias_range;
pub mod bandwidth;
pub(crate) mod http;
pub mod logging;
mod journal;
pub(crate) mod netns_state;
pub mod orphans;
pub mod process;
pub mod restart;
pub mod sandbox;
pub mod private_files;
mod sandbox_error;
pub mod socket;
pub mod state_dir;
pub mod underlay;
mod site;
pub(crate) mod docker_config;
pub mod clock;
pub mod underlay_address;
pub mod advertise;
