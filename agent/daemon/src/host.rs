//! The local host: its underlay, state directory and clock.
//!
//! The [`daemon`](crate::daemon) reads these at startup. Later changes to the underlay reach the
//! [`control`](crate::control) task as events.

#[cfg(test)]
mod address_ranges;
pub(crate) mod nat_range;
pub(crate) mod disk_space;
pub(crate) mod echo;
pub(crate) mod firewall;
pub(crate) mod http;
pub mod orphans;
pub mod restart;
pub mod state_dir;
pub mod underlay;
mod site;
pub mod clock;
