use std::io::Write;

use clap::{Args, Subcommand};

use super::{Client, client::encode, node_add, output::Output};
use crate::api::types::{NodeLiveness, NodeStatus};

/// List nodes (same as `weft node ls`)
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  weft nodes --format json")]
pub(super) struct Nodes {}

impl Nodes {
    pub(super) async fn run(self, agent: &Client, out: &mut Output<'_>) -> anyhow::Result<()> {
        let nodes: Vec<NodeStatus> = agent.get("/v1/nodes").await?;
        Ok(out.show_all(&nodes, HEADINGS, row)?)
    }
}

/// Manage nodes
#[derive(Args, Debug)]
pub(super) struct Node {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List nodes
    #[command(after_help = "Examples:
  weft node ls")]
    Ls,
    Add(node_add::Add),
    /// Permanently remove one or more nodes
    ///
    /// The other nodes disconnect from a removed node, delete its DNS names and reclaim its
    /// addresses. A removed host can only rejoin as a new node. Run this command on an issuer (see
    /// `weft issuer ls`) or on the host that has the CA key, which by default is the host that
    /// created the cluster.
    #[command(after_help = "Examples:
  weft node rm h3")]
    Rm {
        /// Node names or IDs, as shown by `weft node ls`
        #[arg(required = true, value_name = "NODE")]
        nodes: Vec<String>,
    },
}

impl Node {
    pub(super) async fn run(self, agent: &Client, out: &mut Output<'_>) -> anyhow::Result<()> {
        match self.command {
            Command::Ls => Nodes {}.run(agent, out).await?,
            Command::Add(command) => command.run(agent, out).await?,
            Command::Rm { nodes } => {
                for node in nodes {
                    let () = agent.delete(&format!("/v1/nodes/{}", encode(&node))).await?;
                    writeln!(out, "{node}")?;
                }
            }
        }
        Ok(())
    }
}

const HEADINGS: [&str; 9] =
    ["NODE", "NAME", "STATE", "ADDRESS", "VTEP", "RTT", "ENCRYPTION", "ENDPOINTS", "VERSION"];

fn row(node: &NodeStatus) -> [String; 9] {
    [
        node.id.short(),
        format!("{}{}", node.name, if node.this { " *" } else { "" }),
        format!("{}{}", state(node.state), if node.draining { ", draining" } else { "" }),
        node.address.to_string(),
        node.vtep.to_string(),
        node.rtt_ms.map_or_else(
            || "-".into(),
            |ms| format!("{ms:.2} ms{}", if node.relayed { " via relay" } else { "" }),
        ),
        if node.sealing.is_some() { "yes" } else { "no" }.into(),
        node.endpoints.to_string(),
        node.version.clone(),
    ]
}

pub(super) fn state(state: NodeLiveness) -> &'static str {
    match state {
        NodeLiveness::Alive => "alive",
        NodeLiveness::Suspect => "suspect",
        NodeLiveness::Left => "left",
    }
}
