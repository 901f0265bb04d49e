//! The local host: its underlay address, state directory, clock, log and sandboxes.
//!
//! The [`daemon`](crate::daemon) reads these at startup. Later changes to the underlay reach the
//! [`control`](crate::control) task as events.

pub mod advertise;
pub(crate) mod alias_range;
pub mod bandwidth;
pub mod clock;
pub(crate) mod http;
mod journal;
pub mod logging;
pub(crate) mod netns_state;
pub mod orphans;
pub mod private_files;
pub mod process;
pub mod restart;
pub mod sandbox;
mod sandbox_error;
pub mod socket;
pub mod state_dir;
pub mod underlay;
pub mod underlay_address;
