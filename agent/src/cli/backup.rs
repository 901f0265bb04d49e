use std::{io::Write, path::PathBuf};

use clap::Args;
use weft_gossip::identity::{self, Identity};

use crate::{
    config,
    membership::{decisions, seeds},
};

/// Print what it takes to go on with the cluster if this host is lost
///
/// It holds the authority's key: whoever has it can admit nodes. `weft init --restore` makes a new node of it.
/// Needs no running agent. Containers, addresses and networks are not in it: other hosts know them.
#[derive(Args, Debug)]
#[command(after_help = "Example:
  weft backup > /media/usb/cluster.backup")]
pub(super) struct Backup {
    /// Where the identity is kept
    #[arg(long, value_name = "DIR", default_value = config::DEFAULT_STATE_DIR)]
    state_dir: PathBuf,
}

impl Backup {
    pub(super) fn run(self, out: &mut impl Write) -> anyhow::Result<()> {
        let identity = Identity::load(&self.state_dir)?;
        let mut seeds = seeds::load(&self.state_dir);
        seeds.extend(identity.seeds());
        let statements = decisions::load(&self.state_dir);
        let backup = identity::Backup::of(&identity, seeds, statements)?;
        writeln!(out, "{}", serde_json::to_string(&backup)?)?;
        Ok(())
    }
}
