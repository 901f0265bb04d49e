//! `weft compose`, which reviews a Compose project and spreads it over several hosts.
//!
//! A project passes through one folder for each step:
//!
//! 1. [`read`] loads the project, the files that weft wrote earlier, and the state of the hosts.
//! 2. [`review`] lists what behaves differently on weft or on several hosts.
//! 3. [`place`] assigns each service to hosts.
//! 4. [`mod@write`] turns that placement into a Compose override.
//! 5. [`deploy`] carries it out over SSH, and has the commands that operate the project then.
//!
//! [`check`] stops after the fourth step, and prints the command for the fifth.

mod check;
mod deploy;
mod write;
mod place;
mod review;
mod read;
#[cfg(test)]
mod fixture;

use clap::{Args, Subcommand};
use weft_api::client::Client;
use weft_executor::Executor;
use weft_terminal::output::Output;

use self::{
    check::Check,
    deploy::{
        Deploy,
        operate::{down::Down, exec::Exec, logs::Logs, ps::Ps, restart::Restart},
    },
};

/// Check a Compose project, and run it on several hosts
#[derive(Args, Debug)]
pub struct Compose {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Check(Check),
    Deploy(Deploy),
    Ps(Ps),
    Logs(Logs),
    Exec(Exec),
    Restart(Restart),
    Down(Down),
    #[command(hide = true)]
    Executor(Executor),
}

impl Compose {
    /// Returns whether this is the executor. It must pass the SSH user's own environment to Compose,
    /// because a project's files can refer to any variable.
    pub fn is_executor(&self) -> bool {
        matches!(self.command, Command::Executor(_))
    }

    pub async fn run(self, agent: &Client, out: &mut Output<'_>) -> anyhow::Result<()> {
        match self.command {
            Command::Check(check) => check.run(agent, out).await,
            Command::Deploy(deploy) => deploy.run(agent, out).await,
            Command::Ps(ps) => ps.run(agent, out).await,
            Command::Logs(logs) => logs.run(agent, out).await,
            Command::Exec(exec) => exec.run(agent, out).await,
            Command::Restart(restart) => restart.run(agent, out).await,
            Command::Down(down) => down.run(agent, out).await,
            Command::Executor(executor) => executor.run(),
        }
    }
}
