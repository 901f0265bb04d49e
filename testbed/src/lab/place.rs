use std::{process::Command, sync::Arc};

use crate::{Container, Host, lab::command::Ran};

/// The location where a command runs: a host or a container.
#[derive(Debug)]
pub enum Place {
    Host(Arc<Host>),
    Container(Container),
}

impl Place {
    /// Runs a command with a timeout of one minute.
    ///
    /// # Errors
    ///
    /// Fails if the host is powered off. A non-zero exit code is not an error: see [`Ran::ok`].
    pub fn exec(&self, argv: &[&str]) -> anyhow::Result<Ran> {
        match self {
            Self::Host(host) => host.exec(argv),
            Self::Container(container) => container.exec(argv),
        }
    }

    /// Builds a command that runs on the host or in the container, with a timeout of one minute.
    pub(crate) fn command(&self, argv: &[&str]) -> anyhow::Result<Command> {
        match self {
            Self::Host(host) => host.command(argv),
            Self::Container(container) => container.command(argv),
        }
    }
}
