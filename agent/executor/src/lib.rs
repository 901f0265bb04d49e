//! The *executor*, which is the part of weft that runs on each host during `weft compose`.
//!
//! The command logs in to a host once, and starts that host's own weft as the executor. It then
//! sends the typed requests of the [`protocol`] over a [`Connection`]. The executor reads and
//! changes its host as requested, and decides nothing.

mod session;
mod operations;
mod connection;
pub mod protocol;
pub mod compose_output;
pub mod compose_plugin;
pub mod ancestors;
pub mod tree;
pub mod index;
pub mod cache;
pub mod paths;

pub use self::{
    connection::{Connection, Producer, Transport},
    session::{Executor, connect, launch, run_here},
};
