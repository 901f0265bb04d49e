mod dialogue;

use std::{env, fs, io::Write, time::Duration};

use anyhow::{Context as _, ensure};
use clap::Args;
use tokio::time::{self, Instant};
use weft_api::types::{CreateToken, NodeLiveness, NodeStatus};
use weft_host::{advertise::AdvertiseOption, config::Config};
use weft_model::{Chain, ClusterId, Label};
use weft_remote::{Destinations, Script, Shell, Ssh};
use weft_terminal::output::{self, Output};

use self::dialogue::Dialogue;
use crate::setup::up::open_firewall::print_member_rules;
use crate::{Client, client::ClientError};

/// Add hosts to the cluster over SSH
///
/// Installs this binary on each host, joins the host to the cluster, starts its agent and waits
/// until it is reachable. A host that has the weft package keeps that version. A host that belongs
/// to another cluster is not changed. If a host fails, the command continues with the others.
///
/// If this host is behind NAT, it needs no port forwarding. The join then goes over SSH, and this host
/// connects to the new host's public address.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  weft node add root@192.0.2.12 admin@192.0.2.13
  weft node add --open-firewall root@h2")]
pub(crate) struct Add {
    /// SSH destinations. The user must be root, or able to run sudo without a password
    #[arg(required = true, value_name = "[USER@]HOST")]
    targets: Vec<String>,
    /// Node name, when adding a single host (default: its hostname up to the first dot)
    #[arg(long, value_name = "NODE")]
    name: Option<Label>,
    /// Underlay address, interface or subnet (default: the address of the route to this host). An
    /// address applies to a single host
    #[arg(long, value_name = "ADDR|INTERFACE[:PORT]")]
    advertise: Option<AdvertiseOption>,
    /// Open weft's UDP ports in each new host's firewall, as `weft up --open-firewall` does
    #[arg(long)]
    open_firewall: bool,
    #[command(flatten)]
    ssh: Ssh,
}

/// The maximum time to wait for a new node to become alive.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

const SCRIPT: Script = Script {
    text: include_str!("node_add.sh"),
    failures: &[
        (
            weft_remote::NOT_ROOT,
            "the user is not root and cannot run sudo without a password; log in as root, or run \
             `sudo weft up --token-file -` on that host",
        ),
        (
            78,
            "it belongs to another cluster, and was not changed; to delete its networks and \
             identity, run `weft uninstall --purge` on that host, then add it again",
        ),
        (
            79,
            "it has another CPU architecture than this host; install the weft package on it, then \
             add it again",
        ),
        (80, "it has no `nft` command; install the nftables package on it, then add it again"),
        (
            81,
            "it has no `ip` command; install the iproute2 package on it (iproute on RHEL), then \
             add it again",
        ),
        (
            82,
            "see the output above; if it cannot reach this host, upgrade its weft package, which \
             is too old to join over SSH",
        ),
    ],
};

impl Add {
    pub(crate) async fn run(self, agent: &Client, out: &mut Output<'_>) -> anyhow::Result<()> {
        let has_single_host_option =
            self.name.is_some() || self.advertise.is_some_and(AdvertiseOption::is_address);
        ensure!(
            !has_single_host_option || self.targets.len() == 1,
            "--name and --advertise apply to a single host; repeat `weft node add` for each host"
        );
        let shells = self.targets.iter().map(|target| self.ssh.to(target));
        let shells = shells.collect::<anyhow::Result<Vec<_>>>()?;

        let mut added = Vec::new();
        let mut failed = Vec::new();
        for (target, shell) in self.targets.iter().zip(shells) {
            match self.add(target, shell, agent, out).await {
                Ok(node) => added.push(node),
                // Stop if the local agent has failed, because that would repeat for every host.
                Err(error) if self.targets.len() == 1 || error.is::<ClientError>() => {
                    return Err(error);
                }
                Err(error) => {
                    output::report(Chain(error.as_ref()));
                    failed.push(target);
                }
            }
        }
        out.show(&added, |_| Ok(()))?;
        ensure!(failed.is_empty(), "cannot add {}; see the errors above", output::list(&failed));

        let config = Config::load(None).unwrap_or_default();
        // The hosts have joined, so only warn if this host's own firewall is unreadable.
        if self.open_firewall
            && let Err(error) = print_member_rules(&config, agent, out).await
        {
            output::warn(format_args!("cannot check this host's firewall: {error:#}"));
        }

        if agent.networks().await.is_ok_and(|networks| networks.is_empty()) {
            writeln!(out, "{}", crate::setup::up::NEXT_NETWORK)?;
        }
        crate::setup::redundancy::suggest(agent, &config.state_dir, out).await
    }

    /// Installs weft on `target`, joins it to the cluster with a single-use token, and waits until
    /// it is reachable. Returns the new node's status.
    async fn add(
        &self,
        target: &str,
        shell: Shell,
        agent: &Client,
        out: &mut impl Write,
    ) -> anyhow::Result<NodeStatus> {
        let status = agent.status().await?;
        let path = env::current_exe().context("cannot locate the weft binary")?;
        let binary = fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?;
        let body = CreateToken { ttl_seconds: 600, uses: 1 };
        let token = agent.create_token(&body).await?;

        writeln!(out, "{target}: copying weft, {} MB", binary.len() / 1_000_000)?;
        let input = [token.token.as_bytes(), b"\n", &binary].concat();
        let arguments = self.arguments(status.cluster, binary.len());
        let arguments: Vec<_> = arguments.iter().map(String::as_str).collect();
        let dialogue = Dialogue { target, issuer: &status.node.name, agent };
        let stdout = run_script(shell, &arguments, &input, dialogue).await;
        // Revoke the token in case the host did not use it. Ignore the error that a used token
        // causes.
        let _ = agent.remove_token(&token.id).await;
        let stdout = stdout.with_context(|| format!("cannot add {target} to the cluster"))?;
        let node = weft_remote::own_node(&stdout).with_context(|| {
            format!("cannot find the output of `weft nodes` in the response from {target}")
        })?;

        Destinations::remember(node.id, target);

        let peer = await_alive(agent, target, &node).await?;
        let rtt = peer.rtt_ms.map_or_default(|ms| format!(", RTT {ms:.1} ms"));
        writeln!(out, "{}: joined the cluster at {}{rtt}", peer.name, peer.address)?;
        Ok(peer)
    }

    /// Returns the arguments of the setup script.
    fn arguments(&self, cluster: ClusterId, binary_bytes: usize) -> Vec<String> {
        let mut arguments =
            vec![cluster.to_string(), env::consts::ARCH.to_owned(), binary_bytes.to_string()];
        if let Some(name) = &self.name {
            arguments.extend(["--name".to_owned(), name.to_string()]);
        }
        if let Some(advertise) = self.advertise {
            arguments.extend(["--advertise".to_owned(), advertise.to_string()]);
        }
        if self.open_firewall {
            arguments.push("--open-firewall".to_owned());
        }
        arguments
    }
}

/// Runs the setup script, and returns its output apart from that of `weft up`. Consumes `shell`,
/// because only its end ensures that SSH's own errors have been printed.
async fn run_script(
    shell: Shell,
    arguments: &[&str],
    input: &[u8],
    dialogue: Dialogue<'_>,
) -> anyhow::Result<Vec<u8>> {
    let mut child = shell.spawn(&SCRIPT, arguments)?;
    match dialogue.run(&mut child, input).await {
        Ok(output) => SCRIPT.finish(child, output),
        Err(error) => {
            // The script ends by itself, because its input and output are closed.
            let _ = child.wait();
            Err(error)
        }
    }
}

/// Waits until this host reaches `node`, which runs on `target`. Returns this host's view of it.
async fn await_alive(
    agent: &Client,
    target: &str,
    node: &NodeStatus,
) -> anyhow::Result<NodeStatus> {
    let deadline = Instant::now() + JOIN_TIMEOUT;
    loop {
        let peer = agent.nodes().await?.into_iter().find(|known| known.id == node.id);
        if let Some(peer) = peer
            && peer.state == NodeLiveness::Alive
        {
            return Ok(peer);
        }
        if deadline <= Instant::now() {
            break;
        }
        time::sleep(POLL_INTERVAL).await;
    }

    let name = &node.name;
    let port = node.address.port();
    ensure!(
        agent.members().await?.iter().any(|member| member.id == node.id),
        "{target} runs node {name}, which is not a member of this cluster and may have been \
         removed; run `weft status` on that host"
    );
    anyhow::bail!(
        "node {name} joined but is unreachable from this host; allow UDP port {port} between the \
         hosts, or run `weft up --open-firewall` on both"
    )
}
