use std::{
    io::Write,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::Context;
use clap::Args;
use tokio::time::{self, Instant};

use super::{
    Client,
    init::Init,
    install::SYSTEMD,
    join::{Join, NodeOptions},
};
use crate::api::types::Status;

/// Create or join a cluster and start the agent
///
/// With --token-file, joins the cluster that issued the token. Otherwise creates a new cluster. If
/// this host is already in a cluster, only starts the agent, so it is safe to run this command
/// again.
#[derive(Args, Debug)]
#[command(after_help = "Example:
  h1# weft up
  h2# ssh h1 weft token create | weft up --token-file -")]
pub(super) struct Up {
    /// Join using the token from `weft token create` in this file, or - for standard input
    #[arg(long, value_name = "PATH")]
    token_file: Option<PathBuf>,
    #[command(flatten)]
    node: NodeOptions,
}

/// The maximum time to wait for the agent to start.
const START: Duration = Duration::from_secs(30);
const LOOK: Duration = Duration::from_millis(100);

impl Up {
    pub(super) async fn run(self, agent: &Client, out: &mut impl Write) -> anyhow::Result<()> {
        let runs = agent.get::<Status>("/v1/status").await.is_ok();
        anyhow::ensure!(
            runs || Path::new(SYSTEMD).is_dir(),
            "this host has no systemd to start the agent: use weft init or weft join, and have weft agent run by what starts services here"
        );
        let is_member = self.node.state_dir.join("identity").is_dir();
        match (is_member, self.token_file) {
            (true, _) => writeln!(out, "this host is in a cluster already")?,
            (false, Some(file)) => Join::with_token_file(file, self.node).join(out).await?,
            (false, None) => Init::new(self.node).create(out)?,
        }
        if !runs {
            let enabled = Command::new("systemctl").args(["enable", "--now", "weft"]).status();
            let enabled = enabled.context("cannot run systemctl")?;
            anyhow::ensure!(enabled.success(), "the agent does not start: see journalctl -u weft");
        }
        let deadline = Instant::now() + START;
        let status = loop {
            match agent.get::<Status>("/v1/status").await {
                Ok(status) => break status,
                Err(error) if deadline <= Instant::now() => return Err(error.into()),
                Err(_) => time::sleep(LOOK).await,
            }
        };
        let nodes: usize = status.nodes.values().sum();
        writeln!(out, "the agent runs; the cluster has {nodes} hosts")?;
        match nodes {
            1 => writeln!(
                out,
                "next: weft token create, and on another host weft up --token-file -"
            )?,
            _ => writeln!(
                out,
                "next: weft network create app, weft run --network app --name web -d -- COMMAND"
            )?,
        }
        Ok(())
    }
}
