use std::{
    env, fs,
    io::Write,
    process::{Command, Stdio},
    time::Duration,
};

use anyhow::{Context as _, ensure};
use clap::Args;
use tokio::time::{self, Instant};
use weft_model::Label;

use super::Client;
use crate::{
    api::types::{CreateToken, CreatedToken, NodeLiveness, NodeStatus},
    host::advertise::Advertise,
};

/// Add hosts to the cluster over SSH
///
/// Installs this binary on each host, joins the host to the cluster, starts its agent and waits
/// until it is reachable. A host that has the weft package keeps that version. A host that is
/// already in a cluster stays in it.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  weft node add root@192.0.2.12 root@192.0.2.13")]
pub(super) struct Add {
    /// SSH destinations. Installation requires root
    #[arg(required = true, value_name = "root@HOST")]
    targets: Vec<String>,
    /// Node name, when adding a single host (default: its hostname up to the first dot)
    #[arg(long, value_name = "NODE")]
    name: Option<Label>,
    /// Underlay address, when adding a single host (default: the address of its default route)
    #[arg(long, value_name = "ADDR[:PORT]")]
    advertise: Option<Advertise>,
    /// SSH command, with options separated by spaces
    #[arg(long, value_name = "COMMAND", default_value = "ssh", env = "WEFT_SSH")]
    ssh: String,
}

/// The maximum time to wait for a new node to become alive.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The script that runs on the remote host. Its standard input carries the token on one line,
/// followed by the binary, so the token never appears in a process list or a file. `read` consumes
/// only the first line.
const REMOTE_SCRIPT: &str = r#"set -eu
PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
IFS= read -r token
if [ -e /usr/bin/weft ]; then
  cat >/dev/null
else
  dir=$(mktemp -d /usr/local/.weft-XXXXXX)
  trap 'rm -rf "$dir"' EXIT
  cat >"$dir/weft"
  chmod 755 "$dir/weft"
  "$dir/weft" install >/dev/null
fi
printf '%s\n' "$token" | weft up --token-file - "$@" >/dev/null
weft nodes --format json"#;

impl Add {
    pub(super) async fn run(self, agent: &Client, out: &mut impl Write) -> anyhow::Result<()> {
        let alone = self.name.is_none() && self.advertise.is_none();
        ensure!(
            alone || self.targets.len() == 1,
            "--name and --advertise apply to a single host; run `weft node add` once for each host"
        );
        for target in &self.targets {
            self.add(target, agent, out).await?;
        }
        Ok(())
    }

    async fn add(&self, target: &str, agent: &Client, out: &mut impl Write) -> anyhow::Result<()> {
        let body = CreateToken { ttl_seconds: 600, uses: 1 };
        let token: CreatedToken = agent.post("/v1/tokens", &body).await?;
        let own = env::current_exe().context("cannot locate the weft binary")?;
        let program = fs::read(&own).with_context(|| format!("cannot read {}", own.display()))?;
        writeln!(out, "{target}: copying weft, {} MB", program.len() / 1_000_000)?;
        let stdout = self.over_ssh(target, &[token.token.as_bytes(), b"\n", &program].concat())?;
        let nodes: Vec<NodeStatus> = serde_json::from_slice(&stdout)
            .context("cannot parse the node list from the remote host")?;
        let node = nodes
            .iter()
            .find(|node| node.this)
            .context("the remote host is missing from its own node list")?;

        let deadline = Instant::now() + JOIN_TIMEOUT;
        loop {
            let known: Vec<NodeStatus> = agent.get("/v1/nodes").await?;
            let peer = known.iter().find(|known| known.id == node.id);
            if let Some(peer) = peer.filter(|peer| peer.state == NodeLiveness::Alive) {
                let rtt = peer.rtt_ms.map(|ms| format!(", RTT {ms:.1} ms"));
                let rtt = rtt.unwrap_or_default();
                writeln!(out, "{}: joined the cluster at {}{rtt}", peer.name, peer.address)?;
                return Ok(());
            }
            ensure!(
                Instant::now() < deadline,
                "node {} joined but is unreachable from this host; allow UDP port {} between \
                 the hosts",
                node.name,
                node.address.port()
            );
            time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Runs the setup script on `target` and returns its standard output.
    fn over_ssh(&self, target: &str, input: &[u8]) -> anyhow::Result<Vec<u8>> {
        let mut words = self.ssh.split_whitespace();
        let ssh = words.next().context("--ssh is empty")?;
        let mut child = Command::new(ssh)
            .args(words)
            .arg(target)
            .arg(self.remote_command())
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
        ensure!(ended.status.success(), "cannot add {target} to the cluster; see the output above");
        Ok(ended.stdout)
    }

    /// Builds the command line for the remote shell. Node names and addresses contain no shell
    /// metacharacters, so they need no quoting.
    fn remote_command(&self) -> String {
        let quoted = REMOTE_SCRIPT.replace('\'', r"'\''");
        let mut command = format!("sh -c '{quoted}' weft");
        if let Some(name) = &self.name {
            command.push_str(&format!(" --name {name}"));
        }
        if let Some(advertise) = self.advertise {
            command.push_str(&format!(" --advertise {}", advertise.socket_address()));
        }
        command
    }
}
