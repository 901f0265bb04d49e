use std::{
    net::{IpAddr, SocketAddr},
    str::FromStr,
};

use clap::{Args, Subcommand};
use serde_json::json;
use weft_api::types::{
    AdmitNode, BlockNode, ConnectName, ConnectPeer, Finding, FindingId, MemberStatus, NodeLiveness,
    NodeStatus, RenameNode,
};
use weft_host::{advertise::Advertise, peer_name::PeerName};
use weft_model::{Label, NodeId};
use weft_terminal::output::Output;

use super::{node_add, node_rm, node_upgrade};
use crate::Client;

/// Same as `weft node ls`
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  weft nodes --format json")]
pub(crate) struct Nodes {}

impl Nodes {
    pub(crate) async fn run(self, agent: &Client, out: &mut Output<'_>) -> anyhow::Result<()> {
        let nodes = agent.nodes().await?;
        let findings = agent.local_findings().await?;
        let mut without_records = agent.members().await?;
        without_records.retain(|member| nodes.iter().all(|node| node.id != member.id));

        let is_terminal = std::io::IsTerminal::is_terminal(&std::io::stdout());
        let rows = nodes
            .iter()
            .map(|node| {
                let loss = if is_terminal { loss_percent(node) } else { None };
                row(node, loss, &findings)
            })
            .chain(without_records.iter().map(row_without_records));
        // "ENCRYPTION" wrongly suggests that traffic is encrypted. Rename it only on a terminal,
        // because scripts read the headings.
        let headings = HEADINGS.map(|heading| match heading {
            "ENCRYPTION" if is_terminal => "CAN ENCRYPT",
            other => other,
        });
        Ok(out.show(&nodes, |out| out.table(headings, rows))?)
    }
}

/// Manage nodes
#[derive(Args, Debug)]
pub(crate) struct Node {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List nodes, including absent and blocked ones
    #[command(after_help = "Examples:
  weft node ls")]
    Ls,
    /// Audit the member list (see `weft node ls`)
    ///
    /// Lists every node that may connect. A listed node can return after any downtime, even if its
    /// certificate has expired. Remove the nodes that you have discarded with `weft node rm NODE`.
    #[command(after_help = "Examples:
  weft node members --format json")]
    Members,
    Add(node_add::Add),
    Upgrade(node_upgrade::Upgrade),
    /// Change a node's name
    ///
    /// The node keeps its ID, its addresses and its containers. Run this command on the node itself
    /// or on an issuer. Both must be reachable.
    #[command(after_help = "Examples:
  weft node rename debian db1")]
    Rename {
        /// Node name or ID, as shown by `weft node ls`
        #[arg(value_name = "NODE")]
        node: String,
        /// New name
        #[arg(value_name = "NAME")]
        name: Label,
    },
    /// Contact a member at a new address, or by its DNS name
    ///
    /// Use this command if a restored host cannot find the cluster, or after all hosts have changed
    /// their addresses. The two hosts then exchange the addresses of the other members.
    ///
    /// If a member responds at a DNS name, this host stores the name, and resolves it again whenever
    /// a member is unreachable. The file /var/lib/weft/peer-names lists up to 16 names. To remove
    /// one, delete its line.
    #[command(after_help = "Examples:
  weft node connect 192.0.2.12
  weft node connect hub.example.com")]
    Connect {
        /// Underlay address or DNS name of a host in this cluster
        #[arg(value_name = "HOST[:PORT]")]
        peer: Peer,
    },
    /// Refuse a node on this host, without an issuer
    ///
    /// This host disconnects from the node and ignores its containers. The node stays a member, and
    /// other hosts still accept it, so run this command on each of them. Remove the node with `weft
    /// node rm NODE` once an issuer is reachable.
    #[command(after_help = "Examples:
  weft node block h3")]
    Block {
        /// Node name or ID, as shown by `weft node ls`
        #[arg(value_name = "NODE")]
        node: String,
    },
    /// Accept a node that was blocked on this host
    #[command(after_help = "Examples:
  weft node unblock h3")]
    Unblock {
        /// Node name or ID, as shown by `weft node ls`
        #[arg(value_name = "NODE")]
        node: String,
    },
    /// Let a node whose certificate expired before it was on the member list return
    ///
    /// Run this command on an issuer. Anyone who has the node's key can then connect, so admit only
    /// a node whose disk you still control. The command also clears a removal-undone finding.
    #[command(after_help = "Examples:
  weft node admit ac63213f8e605f1d9c0b7a4e2d6f8a13")]
    Admit {
        /// Full node ID, as shown in the certificate-expired finding
        #[arg(value_name = "ID")]
        id: NodeId,
    },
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
        /// Do not ask before removing a working host that has containers, or the only known copy
        /// of the CA key. Without a terminal, the command refuses that unless you pass this option
        #[arg(long)]
        force: bool,
    },
}

/// The argument of `weft node connect`.
#[derive(Clone, Debug)]
enum Peer {
    Address(Advertise),
    Name(PeerName),
}

impl FromStr for Peer {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.parse::<IpAddr>().is_ok() || text.parse::<SocketAddr>().is_ok() {
            return text.parse().map(Self::Address);
        }
        text.parse().map(Self::Name).map_err(|error| {
            format!(
                "{error}; expected an address or a DNS name, such as 192.0.2.11, \
                 [2001:db8::1]:6790 or hub.example.com"
            )
        })
    }
}

impl Node {
    pub(crate) async fn run(self, agent: &Client, out: &mut Output<'_>) -> anyhow::Result<()> {
        match self.command {
            Command::Ls => Nodes {}.run(agent, out).await?,
            Command::Add(command) => command.run(agent, out).await?,
            Command::Upgrade(command) => command.run(agent, out).await?,
            Command::Rm { nodes, force } => node_rm::remove(&nodes, force, agent, out).await?,
            Command::Members => {
                let members = agent.members().await?;
                out.show_all(&members, ["NODE", "NAME", "STATE", "LISTED"], member_row)?;
            }
            Command::Rename { node, name } => {
                let request = RenameNode { name };
                agent.rename_node(&node, &request).await?;
                out.show_line(&request, &request.name)?;
            }
            Command::Connect { peer: Peer::Name(name) } => {
                let request = ConnectName { name: name.to_string() };
                let address = agent.connect_name(&request).await?.address;
                out.show_line(&json!({"connected": [address], "name": request.name}), address)?;
            }
            Command::Connect { peer: Peer::Address(address) } => {
                let address = address.socket_address();
                agent.connect_peer(&ConnectPeer { address }).await?;
                out.show_line(&json!({"connected": [address]}), address)?;
            }
            Command::Block { node } => {
                agent.block_node(&BlockNode { node: node.clone() }).await?;
                out.show_line(&json!({"blocked": [&node]}), &node)?;
            }
            Command::Unblock { node } => {
                agent.unblock_node(&node).await?;
                out.show_line(&json!({"unblocked": [&node]}), &node)?;
            }
            Command::Admit { id } => {
                agent.admit_node(&AdmitNode { id }).await?;
                out.show_line(&json!({"admitted": [id]}), id)?;
            }
        }
        Ok(())
    }
}

const HEADINGS: [&str; 9] =
    ["NODE", "NAME", "STATE", "ADDRESS", "VTEP", "RTT", "ENCRYPTION", "ENDPOINTS", "VERSION"];

/// Returns the packet loss on the VXLAN path or the encrypted path, whichever is higher.
pub(crate) fn loss_percent(node: &NodeStatus) -> Option<u8> {
    let vxlan = node.vxlan.as_ref().map(|path| path.loss_percent);
    vxlan.max(node.encrypted_loss_percent)
}

fn row(node: &NodeStatus, loss_percent: Option<u8>, findings: &[Finding]) -> [String; 9] {
    let relay = if node.relayed { " via relay" } else { "" };
    let loss = match loss_percent {
        None | Some(0) => String::new(),
        Some(percent) => format!(", {percent}% loss"),
    };

    [
        node.id.short(),
        format!("{}{}", node.name, if node.this { " *" } else { "" }),
        state(node, findings).into(),
        node.address.to_string(),
        node.vtep.to_string(),
        node.rtt_ms.map_or_else(|| "-".into(), |ms| format!("{ms:.2} ms{relay}{loss}")),
        if node.sealing.is_some() { "yes" } else { "no" }.into(),
        node.endpoints.to_string(),
        node.version.clone(),
    ]
}

/// Returns the row for a member of which only the ID, name and state are known.
fn row_without_records(member: &MemberStatus) -> [String; 9] {
    let mut cells =
        [member.id.short(), member.name.to_string(), member.state.as_str().into()].into_iter();
    std::array::from_fn(|_| cells.next().unwrap_or_else(|| "-".into()))
}

fn member_row(member: &MemberStatus) -> [String; 4] {
    let listed = if member.listed { "yes" } else { "no" };
    [member.id.short(), member.name.to_string(), member.state.as_str().into(), listed.into()]
}

/// Returns the state that all commands show for a node, given this host's `findings`.
pub(crate) fn state(node: &NodeStatus, findings: &[Finding]) -> &'static str {
    if node.this && findings.iter().any(|finding| finding.id == FindingId::NodeRemoved) {
        return "removed";
    }
    match node.state {
        NodeLiveness::Alive if node.draining => "drained",
        NodeLiveness::Alive => "alive",
        NodeLiveness::Suspect => "suspect",
        NodeLiveness::Left => "left",
    }
}
