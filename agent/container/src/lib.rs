//! Interprets the names, labels and mounts of containers, for every engine and for the commands.
//! Performs no I/O.

#![doc(hidden)]

pub mod inspected;
pub mod mounts;
pub mod naming;
pub mod labels;
pub mod bandwidth;
