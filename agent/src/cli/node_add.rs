use std::{
    env, fs,
    io::{self, Write},
    process::{Command, Stdio},
    time::Duration,
};

use anyhow::{Context as _, ensure};
use clap::Args;
use serde::de::IgnoredAny;
use tokio::time::{self, Instant};
use weft_model::{ClusterId, Label};

use super::{Client, client::encode, output::Output};
use crate::{
    api::types::{CreateToken, CreatedToken, MemberStatus, NodeLiveness, NodeStatus, Status},
    config::Config,
    host::advertise::AdvertiseOption,
};

/// Add hosts to the cluster over SSH
///
/// Installs this binary on each host, joins the host to the cluster, starts its agent and waits
/// until it is reachable. A host that has the weft package keeps that version. A host that belongs
/// to another cluster is not changed.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  weft node add root@192.0.2.12 admin@192.0.2.13
  weft node add --open-firewall root@h2")]
pub(super) struct Add {
    /// SSH destinations. The user must be root, or able to run sudo without a password
    #[arg(required = true, value_name = "[USER@]HOST")]
    targets: Vec<String>,
    /// Node name, when adding a single host (default: its hostname up to the first dot)
    #[arg(long, value_name = "NODE")]
    name: Option<Label>,
    /// Underlay address, interface or subnet (default: the address of the default route). An address
    /// applies to a single host
    #[arg(long, value_name = "ADDR|INTERFACE[:PORT]")]
    advertise: Option<AdvertiseOption>,
    /// Open weft's UDP ports in each new host's firewall, as `weft up --open-firewall` does
    #[arg(long)]
    open_firewall: bool,
    /// SSH command, with options separated by spaces
    #[arg(long, value_name = "COMMAND", default_value = "ssh", env = "WEFT_SSH")]
    ssh: String,
}

/// The maximum time to wait for a new node to become alive.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

const REMOTE_SCRIPT: &str = include_str!("node_add.sh");

/// Runs the script in its first argument as root. `sudo` cannot prompt for a password, because
/// standard input carries the binary.
const AS_ROOT: &str = r#"script=$1; shift; sudo=
[ "$(id -u)" = 0 ] || { sudo -n true </dev/null || exit 77; sudo="sudo -n"; }
exec $sudo sh -c "$script" weft "$@""#;

impl Add {
    pub(super) async fn run(self, agent: &Client, out: &mut Output<'_>) -> anyhow::Result<()> {
        let alone = self.name.is_none() && !self.advertise.is_some_and(AdvertiseOption::is_address);
        ensure!(
            alone || self.targets.len() == 1,
            "--name and --advertise apply to a single host; run `weft node add` once for each host"
        );
        if let Some(target) = self.targets.iter().find(|target| target.starts_with('-')) {
            anyhow::bail!("invalid SSH destination {target:?}; pass SSH options with --ssh");
        }
        let mut added = Vec::new();
        for target in &self.targets {
            added.push(self.add(target, agent, out).await?);
        }
        out.show(&added, |_| Ok(()))?;
        if agent.get::<Vec<IgnoredAny>>("/v1/networks").await.is_ok_and(|all| all.is_empty()) {
            writeln!(out, "{}", super::up::NEXT_NETWORK)?;
        }
        let config = Config::load(None).unwrap_or_default();
        super::redundancy::suggest(agent, &config.state_dir, out).await
    }

    async fn add(
        &self,
        target: &str,
        agent: &Client,
        out: &mut impl Write,
    ) -> anyhow::Result<NodeStatus> {
        let status: Status = agent.get("/v1/status").await?;
        let own = env::current_exe().context("cannot locate the weft binary")?;
        let program = fs::read(&own).with_context(|| format!("cannot read {}", own.display()))?;
        let body = CreateToken { ttl_seconds: 600, uses: 1 };
        let token: CreatedToken = agent.post("/v1/tokens", &body).await?;
        writeln!(out, "{target}: copying weft, {} MB", program.len() / 1_000_000)?;
        let input = [token.token.as_bytes(), b"\n", &program].concat();
        let stdout = self.over_ssh(target, status.cluster, &input);
        // The token is still valid if the host did not need it. Otherwise it no longer exists.
        let _: Result<(), _> = agent.delete(&format!("/v1/tokens/{}", encode(&token.id))).await;
        let node = own_node(&stdout?).with_context(|| {
            format!("cannot find the output of `weft nodes` in the response from {target}")
        })?;

        let deadline = Instant::now() + JOIN_TIMEOUT;
        loop {
            let known: Vec<NodeStatus> = agent.get("/v1/nodes").await?;
            let peer = known.iter().find(|known| known.id == node.id);
            if let Some(peer) = peer.filter(|peer| peer.state == NodeLiveness::Alive) {
                let rtt = peer.rtt_ms.map(|ms| format!(", RTT {ms:.1} ms"));
                let rtt = rtt.unwrap_or_default();
                writeln!(out, "{}: joined the cluster at {}{rtt}", peer.name, peer.address)?;
                return Ok(peer.clone());
            }
            if deadline <= Instant::now() {
                let members: Vec<MemberStatus> = agent.get("/v1/members").await?;
                let (name, port) = (&node.name, node.address.port());
                ensure!(
                    members.iter().any(|member| member.id == node.id),
                    "{target} runs node {name}, which is not a member of this cluster and may have \
                     been removed; run `weft status` on that host"
                );
                anyhow::bail!(
                    "node {name} joined but is unreachable from this host; allow UDP port {port} \
                     between the hosts, or run `weft up --open-firewall` on both"
                );
            }
            time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Runs the setup script on `target` and returns its standard output.
    fn over_ssh(&self, target: &str, cluster: ClusterId, input: &[u8]) -> anyhow::Result<Vec<u8>> {
        let mut words = self.ssh.split_whitespace();
        let ssh = words.next().context("--ssh is empty")?;
        let mut child = Command::new(ssh)
            .args(words)
            .arg(target)
            .arg(self.remote_command(cluster))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .with_context(|| format!("cannot run {ssh}"))?;
        let mut stdin = child.stdin.take().expect("stdin is piped");
        // Ignore write errors: if ssh exits early, it has already printed the reason.
        let _ = stdin.write_all(input);
        drop(stdin);
        let ended =
            child.wait_with_output().with_context(|| format!("cannot wait for {ssh} to exit"))?;
        let reason = match ended.status.code() {
            Some(0) => return Ok(ended.stdout),
            Some(77) => {
                "the user is not root and cannot run sudo without a password; log in as root, or \
                 run `sudo weft up --token-file -` on that host"
            }
            Some(78) => {
                "it belongs to another cluster, and was not changed; to delete its networks and \
                 identity, run `weft uninstall --purge` on that host, then add it again"
            }
            Some(79) => {
                "it has another CPU architecture than this host; install the weft package on it, \
                 then add it again"
            }
            _ => {
                // Cloud images print on standard output which user to log in as.
                io::stderr().write_all(&ended.stdout)?;
                "see the output above"
            }
        };
        anyhow::bail!("cannot add {target} to the cluster: {reason}")
    }

    /// Builds the command line for the remote shell. Node names contain no shell metacharacters,
    /// but the brackets of an IPv6 address would be a glob pattern.
    fn remote_command(&self, cluster: ClusterId) -> String {
        let [as_root, script] = [AS_ROOT, REMOTE_SCRIPT].map(|text| text.replace('\'', r"'\''"));
        let architecture = env::consts::ARCH;
        let mut command = format!("sh -c '{as_root}' weft '{script}' {cluster} {architecture}");
        if let Some(name) = &self.name {
            command.push_str(&format!(" --name {name}"));
        }
        if let Some(advertise) = self.advertise {
            command.push_str(&format!(" --advertise '{advertise}'"));
        }
        if self.open_firewall {
            command.push_str(" --open-firewall");
        }
        command
    }
}

/// Returns the remote host's own entry in the node list that `output` contains. The login shell may
/// print any text before and after the list.
fn own_node(output: &[u8]) -> Option<NodeStatus> {
    memchr::memchr_iter(b'[', output).find_map(|start| {
        let mut values = serde_json::Deserializer::from_slice(&output[start..]).into_iter();
        let nodes: Vec<NodeStatus> = values.next()?.ok()?;
        nodes.into_iter().find(|node| node.this)
    })
}
