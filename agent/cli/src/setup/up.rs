mod first_contact;
pub(crate) mod open_firewall;

use std::{
    io::Write,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::Context;
use clap::Args;
use serde_json::json;
use tokio::time::{self, Instant};
use weft_api::{client::ClientError, types::Status};
use weft_host::{config::Config, join::dial_address, open_ports, state_files};
use weft_shell::command;
use weft_terminal::output::Output;

use super::{
    init::Init,
    install::SYSTEMD,
    join::{Join, NodeOptions},
    over_ssh::Message,
    redundancy,
};
use crate::Client;

/// Create or join a cluster and start the agent
///
/// Without --token-file, creates a new cluster, so run it that way on the first host only. Add the
/// other hosts with `weft node add HOST`, or join each with a token if there is no SSH access. If this
/// host is already in a cluster, the command leaves its membership alone. With --token-file, it fails
/// if a new member reaches no other within 30 s. If Docker is running, it waits for Docker to add the
/// cluster's networks, and warns if that times out.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  h1# weft up --open-firewall
  h1# weft node add --open-firewall root@h2
  h3# weft up --open-firewall --token-file token.txt")]
pub(crate) struct Up {
    /// Join using the token from `weft token create` in this file, or - for standard input
    #[arg(long, value_name = "PATH")]
    token_file: Option<PathBuf>,
    /// Open weft's UDP ports in this host's firewall, with the commands that `weft check` prints.
    /// The agent opens them again after a reboot
    #[arg(long)]
    open_firewall: bool,
    /// Serve `weft node add HOST` on standard input and output
    #[arg(long, hide = true)]
    over_ssh: bool,
    #[command(flatten)]
    node: NodeOptions,
}

/// The way in which this host has come to be in a cluster.
#[derive(Clone, Copy, Eq, PartialEq)]
enum Entry {
    /// It was a member before this command.
    Earlier,
    Created,
    /// It has reached an issuer.
    Joined,
    /// It could not reach the issuer, so its request went over SSH.
    Carried,
}

/// The hint for a cluster that has several hosts, but no network yet.
pub(crate) const NEXT_NETWORK: &str =
    "Next, create a network with `weft network create appnet --docker`.";

/// The maximum time to wait for the agent to start.
const START_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Up {
    pub(crate) async fn run(self, agent: &Client, out: &mut Output<'_>) -> anyhow::Result<()> {
        let was_running = agent.status().await.is_ok();
        if !was_running {
            require_unit()?;
        }

        let state_dir = self.node.state_dir.clone();
        let is_over_ssh = self.over_ssh;
        let has_token = self.token_file.is_some();
        let firewall_flag = self.open_firewall.then_some("--open-firewall");
        let mut firewall_config = None;
        if self.open_firewall {
            firewall_config = Some(Config { state_dir: state_dir.clone(), ..Config::load(None)? });
        }
        let entry = self.prepare_host(firewall_config.as_ref(), out).await?;

        if !was_running {
            start_agent()?;
        }
        let status = wait_for_agent(agent).await?;

        let is_joining = match entry {
            Entry::Earlier => first_contact::is_pending(agent).await?,
            Entry::Created => false,
            Entry::Joined | Entry::Carried => true,
        };
        if is_joining && is_over_ssh && entry != Entry::Joined {
            let config = Config { state_dir: state_dir.clone(), ..Config::load(None)? };
            let address = dial_address(&config)?;
            Message::Dial { address }.send(out.verbatim())?;
            first_contact::wait_for_issuer(agent, address).await?;
        } else if is_joining && has_token {
            // After `weft join`, a plain `weft up` may start the agent while no member is up.
            first_contact::wait(agent, status.node.address).await?;
        }

        // A new cluster has no networks yet that Docker would have to add.
        if entry != Entry::Created {
            wait_for_docker(agent).await;
        }
        if let Some(config) = &firewall_config {
            open_firewall::print_member_rules(config, agent, out).await?;
        }
        if is_over_ssh {
            // `weft node add` reports the result and the next steps.
            return Ok(());
        }

        let cluster = status.cluster;
        let node = &status.node;
        out.show(&json!({"cluster": cluster, "node": node.id, "name": node.name}), |_| Ok(()))?;

        let is_starting_restored =
            !was_running && state_files::restored_marker(&state_dir).exists();
        if is_joining || is_starting_restored {
            // The agent may not know all its peers yet, so a node count would mislead.
            writeln!(out, "The agent is running. Run `weft node ls` to list the cluster's nodes.")?;
            return Ok(());
        }

        let nodes: usize = status.nodes.values().sum();
        writeln!(out, "The agent is running. Nodes in the cluster: {nodes}.")?;
        match nodes {
            1 => {
                writeln!(
                    out,
                    "Next, add the other hosts with `{}`.",
                    command!("weft node add {} root@HOST...", firewall_flag)
                )?;
            }
            _ if status.networks == 0 => writeln!(out, "{NEXT_NETWORK}")?,
            _ => {}
        }
        redundancy::suggest(agent, &state_dir, out).await
    }

    /// Creates or joins a cluster unless this host is in one, and opens the ports of
    /// `firewall_config`.
    async fn prepare_host(
        self,
        firewall_config: Option<&Config>,
        out: &mut Output<'_>,
    ) -> anyhow::Result<Entry> {
        let entry = if self.node.state_dir.join("identity").is_dir() {
            // Keep this wording, because the Ansible role matches "in a cluster already".
            writeln!(out, "This host is in a cluster already.")?;
            Entry::Earlier
        } else if let Some(file) = self.token_file {
            let join = Join::with_token_file(file, self.node).check()?;
            if firewall_config.is_some() {
                // A stateless firewall would drop the issuer's response.
                open_firewall::open(&join.plan.expected_config(), out)?;
            }

            if self.over_ssh {
                let joined = join.join_over_ssh(out).await?;
                if joined.was_carried { Entry::Carried } else { Entry::Joined }
            } else {
                join.join(out).await?;
                Entry::Joined
            }
        } else {
            Init::new(self.node).create(out)?;
            Entry::Created
        };

        if let Some(config) = firewall_config {
            open_firewall::open(config, out)?;
            open_ports::keep_open(config)?;
        }
        Ok(entry)
    }
}

/// Fails unless this host has a systemd unit that can start the agent.
fn require_unit() -> anyhow::Result<()> {
    anyhow::ensure!(
        Path::new(SYSTEMD).is_dir(),
        "cannot start the agent: this host does not run systemd; run `weft init` or \
         `weft join TOKEN`, then start `weft agent` from your service manager"
    );

    // The exit status for an empty list varies between versions of systemd, so check the output.
    // If systemctl has printed an error, `start_agent` shows it.
    let mut list = Command::new("systemctl");
    list.args(["list-unit-files", "--no-legend", "weft.service"]);
    let output = list.output().context("cannot run systemctl")?;
    anyhow::ensure!(
        !output.stdout.is_empty() || !output.stderr.is_empty(),
        "cannot start the agent: weft is not installed on this host; run `weft install` first"
    );
    Ok(())
}

fn start_agent() -> anyhow::Result<()> {
    let enabled = Command::new("systemctl").args(["enable", "--quiet", "--now", "weft"]).status();
    let enabled = enabled.context("cannot run systemctl")?;
    anyhow::ensure!(
        enabled.success(),
        "cannot start the agent; run `journalctl -u weft` for details"
    );
    Ok(())
}

async fn wait_for_agent(agent: &Client) -> Result<Status, ClientError> {
    let deadline = Instant::now() + START_TIMEOUT;
    loop {
        let status = agent.status().await;
        if status.is_ok() || deadline <= Instant::now() {
            return status;
        }
        time::sleep(POLL_INTERVAL).await;
    }
}

/// Waits until the agent has added the cluster's networks to Docker, because the user's next
/// command may start containers on them. Prints a warning if that fails.
async fn wait_for_docker(agent: &Client) {
    if let Err(error) = agent.wait_for_docker().await {
        weft_terminal::output::warn(error);
    }
}
