use std::{io::Write, path::PathBuf};

use anyhow::Context as _;
use clap::Args;
use time::OffsetDateTime;
use weft_gossip::identity::{Backup, Identity, NODE_VALIDITY};
use weft_model::Label;

use super::{
    join::{NodeOptions, host_label},
    read_input,
};

/// Create a cluster with this host as its first node
///
/// Writes the cluster CA and this node's identity to the state directory. The agent does not need
/// to be running. Start it afterwards, or use `weft up` to do both.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  weft init --advertise 192.0.2.11
  weft init --restore cluster.backup --name h9
  systemctl start weft")]
pub(super) struct Init {
    /// Restore the cluster CA from a `weft backup` file (- for standard input). This host becomes a
    /// new node of that cluster
    #[arg(long, value_name = "PATH")]
    restore: Option<PathBuf>,
    #[command(flatten)]
    node: NodeOptions,
}

impl Init {
    pub(super) fn new(node: NodeOptions) -> Self {
        Self { restore: None, node }
    }

    pub(super) fn run(self, out: &mut impl Write) -> anyhow::Result<()> {
        self.create(out)?;
        writeln!(out, "Next, start the agent and run `weft token create` to add more hosts.")?;
        Ok(())
    }

    /// Creates or restores the cluster, and prints the cluster and node IDs.
    pub(super) fn create(self, out: &mut impl Write) -> anyhow::Result<()> {
        let NodeOptions { name, advertise, state_dir } = self.node;
        let name: Label = name.map_or_else(host_label, Ok)?;
        let now = OffsetDateTime::now_utc();
        let identity = match self.restore {
            None => Identity::init(&state_dir, name, NODE_VALIDITY, now)?,
            Some(path) => {
                let text = read_input(&path)
                    .with_context(|| format!("cannot read backup {}", path.display()))?;
                let backup: Backup = serde_json::from_str(&text).with_context(|| {
                    format!("{} is not a valid `weft backup` file", path.display())
                })?;
                backup.restore(&state_dir, name, NODE_VALIDITY, now)?
            }
        };
        if let Some(advertise) = advertise {
            advertise.save(&state_dir)?;
        }
        writeln!(out, "cluster {}", identity.cluster())?;
        writeln!(out, "node {} ({})", identity.name(), identity.node())?;
        Ok(())
    }
}
