//! `weft compose`, which reviews a Compose project and spreads it over several hosts.
//!
//! A project passes through one folder for each step:
//!
//! 1. [`read`] loads the project, the files that weft wrote earlier, and the state of the hosts.
//! 2. [`review`] lists what behaves differently on weft or on several hosts.
//! 3. [`place`] assigns each service to hosts.
//! 4. [`mod@write`] turns that placement into a Compose override.
//! 5. [`deploy`] carries it out over SSH.
//!
//! [`check`] stops after the fourth step, and prints the commands from [`by_hand`] instead.
//! [`legacy_profiles`] serves the projects that were spread with release 0.5.0.

mod check;
mod deploy;
mod legacy_profiles;
mod by_hand;
mod write;
mod place;
mod review;
mod read;
#[cfg(test)]
mod fixture;

use clap::{Args, Subcommand};

use self::{check::Check, deploy::Deploy};
use crate::{Client, common::output::Output};

/// Check a Compose project, and deploy it on several hosts
#[derive(Args, Debug)]
pub(crate) struct Compose {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Check(Check),
    Deploy(Deploy),
}

impl Compose {
    pub(crate) async fn run(self, agent: &Client, out: &mut Output<'_>) -> anyhow::Result<()> {
        match self.command {
            Command::Check(check) => check.run(agent, out).await,
            Command::Deploy(deploy) => deploy.run(agent, out).await,
        }
    }
}
