//! `weft compose`, which reviews a Compose project and spreads it over several hosts.

mod check;
mod deploy;
mod review;
mod spread;
mod replicas;
mod data;
mod shared_data;
mod mounts;
mod networking;
mod drivers;
mod clear_text;
mod ports;
mod traefik;
mod conversion;
mod host_state;
mod hosts;
mod program;
mod advice;
mod project;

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
