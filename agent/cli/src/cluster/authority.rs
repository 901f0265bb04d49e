use clap::{Args, Subcommand};
use weft_api::types::AuthorityStatus;
use weft_terminal::output::{self, Output};

use crate::Client;

/// Manage the cluster CA
#[derive(Args, Debug)]
pub(crate) struct Authority {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Rotate the cluster CA without downtime
    ///
    /// Run this command on the host that has the CA key. Nodes trust both CAs and renew their
    /// certificates within seconds. The old CA is retired once every node has renewed. Existing
    /// join tokens stop working. Create a new backup afterwards.
    #[command(after_help = "Examples:
  weft authority replace
  weft backup > cluster.backup")]
    Replace,
    /// List trusted CAs and the nodes that still depend on an old CA
    #[command(after_help = "Examples:
  weft authority ls")]
    Ls,
}

impl Authority {
    pub(crate) async fn run(self, agent: &Client, out: &mut Output<'_>) -> anyhow::Result<()> {
        let replaces = matches!(self.command, Command::Replace);
        if replaces {
            agent.replace_authority().await?;
        }

        let authorities = match agent.authorities().await {
            Err(error) if replaces => {
                output::warn(format_args!(
                    "the CA was replaced, but cannot be listed: {error}; run `weft authority ls`"
                ));
                return Ok(());
            }
            authorities => authorities?,
        };
        let row = |status: &AuthorityStatus| {
            let state = if status.present { "current" } else { "retiring" };
            let needed_by = output::list(&status.needed_by);
            [status.fingerprint.short(), status.since.clone(), state.to_owned(), needed_by]
        };
        Ok(out.show_all(&authorities, ["FINGERPRINT", "SINCE", "STATE", "NEEDED BY"], row)?)
    }
}
