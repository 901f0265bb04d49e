//! Access to the local host: its configuration, underlay address, sandboxes and requirement checks.
//! Both the daemon and the commands that run without it use this crate.

pub mod open_ports;
pub mod checks;
pub mod container;
pub mod join;
pub mod logging;
pub mod peer_name;
pub mod process;
pub mod sandbox;
pub mod socket;
pub mod state_files;
pub mod underlay_address;
pub mod accounts;
pub mod advertise;
pub mod config;
pub mod text_file;
