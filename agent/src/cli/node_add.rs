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

/// Bring other hosts into the cluster, over SSH
///
/// Copies this program to each and installs it, joins the host, starts its agent, and waits until the agents
/// hear each other. A host that has weft as a package keeps that; one that is a member already stays one.
#[derive(Args, Debug)]
#[command(after_help = "Example:
  weft node add root@192.0.2.12 root@192.0.2.13")]
pub(super) struct Add {
    /// Where ssh is to log in; installing needs root there
    #[arg(required = true, value_name = "root@HOST")]
    targets: Vec<String>,
    /// The name of a single host in the cluster; the first label of its own when absent
    #[arg(long, value_name = "NODE")]
    name: Option<Label>,
    /// The underlay address by which others reach a single host; that of its default route when absent
    #[arg(long, value_name = "ADDR[:PORT]")]
    advertise: Option<Advertise>,
    /// The program that logs in, with options, separated by blanks
    #[arg(long, value_name = "COMMAND", default_value = "ssh", env = "WEFT_SSH")]
    ssh: String,
}

/// How long the two agents may take to hear each other.
const HEARD: Duration = Duration::from_secs(30);
const LOOK: Duration = Duration::from_millis(200);

/// What runs on the other host. The token comes first, in a line, and then the program, so that neither a
/// list of processes nor a file shows the token. `read` takes no byte more than the line.
const REMOTE: &str = r#"set -eu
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
            "--name and --advertise are for one host: add the others by commands of their own"
        );
        for target in &self.targets {
            self.add(target, agent, out).await?;
        }
        Ok(())
    }

    async fn add(&self, target: &str, agent: &Client, out: &mut impl Write) -> anyhow::Result<()> {
        let body = CreateToken { ttl_seconds: 600, uses: 1 };
        let token: CreatedToken = agent.post("/v1/tokens", &body).await?;
        let own = env::current_exe().context("cannot find this program's own file")?;
        let program = fs::read(&own).with_context(|| format!("cannot read {}", own.display()))?;
        writeln!(out, "{target}: copying weft, {} MB", program.len() / 1_000_000)?;
        let said = self.over_ssh(target, &[token.token.as_bytes(), b"\n", &program].concat())?;
        let nodes: Vec<NodeStatus> =
            serde_json::from_slice(&said).context("the host does not say which node it is")?;
        let node = nodes.iter().find(|node| node.this).context("the host is no node")?;

        let deadline = Instant::now() + HEARD;
        loop {
            let known: Vec<NodeStatus> = agent.get("/v1/nodes").await?;
            let heard = known.iter().find(|known| known.id == node.id);
            if let Some(heard) = heard.filter(|heard| heard.state == NodeLiveness::Alive) {
                let rtt = heard.rtt_ms.map(|ms| format!(", round trip {ms:.1} ms"));
                let rtt = rtt.unwrap_or_default();
                writeln!(out, "{}: a node of this cluster at {}{rtt}", heard.name, heard.address)?;
                return Ok(());
            }
            ensure!(
                Instant::now() < deadline,
                "{} has joined, but is not heard here: let UDP {} pass between the hosts",
                node.name,
                node.address.port()
            );
            time::sleep(LOOK).await;
        }
    }

    /// Has the other host do its part; returns what it prints.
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
        let mut stdin = child.stdin.take().expect("it is piped");
        // Who ends before it has read all of it has said why.
        let _ = stdin.write_all(input);
        drop(stdin);
        let ended = child.wait_with_output().with_context(|| format!("{ssh} is lost"))?;
        ensure!(ended.status.success(), "{target} was not brought in: see above");
        Ok(ended.stdout)
    }

    /// One text, which a shell reads there. Names and addresses have no characters that mean something to it.
    fn remote_command(&self) -> String {
        let quoted = REMOTE.replace('\'', r"'\''");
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
