//! The local host, as both the daemon and the commands that work without it see it: the
//! configuration, the underlay address, sandboxes, and the checks of its requirements.

#![doc(hidden)]

pub mod checks;
pub mod container;
pub mod join;
pub mod logging;
pub mod process;
pub mod sandbox;
pub mod socket;
pub mod state_files;
pub mod underlay_address;
pub mod advertise;
pub mod config;
pub mod text_file;
