//! Starts an executor through a login shell.

use std::{convert::Infallible, ffi::OsString};

use clap::Args;
use weft_model::NodeId;
use weft_remote::{Attached, Input, Shell};

use crate::{Connection, protocol::system::Foreground};

/// Carry out the requests of another host's weft compose command
#[derive(Args, Debug)]
pub struct Executor {}

impl Executor {
    pub fn run(self) -> anyhow::Result<()> {
        todo!()
    }
}

/// Starts an executor for `project`, which does not hold the lock yet. Fails if the host does not
/// run `node`, or if the user cannot reach Docker.
pub fn connect(_shell: Shell, _node: NodeId, _project: &str) -> anyhow::Result<Connection> {
    todo!()
}

/// Logs in to the host of `node`, and starts a Compose command that has the login's streams.
pub fn attach(
    _shell: Shell,
    _node: NodeId,
    _command: &Foreground,
    _input: Input,
) -> anyhow::Result<Attached> {
    let _: OsString = todo!();
}

/// Replaces this process with a Compose command on this host.
pub fn run_here(_command: &Foreground) -> anyhow::Result<Infallible> {
    todo!()
}
