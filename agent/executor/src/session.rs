//! Connects a command to an executor, through one login.
//!
//! The [`client`] logs in and runs the [`bootstrap`], which finds a weft binary on the host and
//! starts it as the [`executor`]. A [`link`] then sends each request to that process's [`server`],
//! as a series of [frames](frame). If a request needs root and the SSH user is not root, the
//! executor forwards it over a second link, to a copy of itself in a container: see [`accounts`].

mod client;
mod executor;
mod accounts;
mod foreground;
mod bootstrap;
mod server;
mod link;
mod frame;
#[cfg(test)]
mod tests;

pub use self::{
    client::{connect, launch},
    executor::Executor,
    foreground::run_here,
};
