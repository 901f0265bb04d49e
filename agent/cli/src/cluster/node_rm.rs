//! `weft node rm`, which asks before it removes a working host that the cluster still needs.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use weft_api::types::{IssuerStatus, NodeLiveness, NodeStatus};
use weft_control::cluster::lookup::Reference;
use weft_model::{Label, NodeId};
use weft_shell::command;
use weft_terminal::{
    consent,
    output::{self, Output},
};

use super::issuer;
use crate::Client;

/// The time within which the failure detector notices that an agent has stopped.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(8);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A result of the removal that needs consent.
struct Loss {
    effect: String,
    remedy: String,
}

/// Removes `nodes` from the cluster. Warns afterwards if one was an issuer, or had the last copy of
/// the CA key.
pub(super) async fn remove(
    nodes: &[String],
    force: bool,
    agent: &Client,
    out: &mut Output<'_>,
) -> anyhow::Result<()> {
    let before = agent.issuers().await?;
    if !force {
        confirm(nodes, &before, agent).await?;
    }

    let remove = async |node: &String| agent.remove_node(node).await;
    let removed = out.remove_each(nodes, remove).await;

    // Nodes may be gone now, so a failure to look for warnings must not fail the command.
    let Ok(after) = agent.issuers().await else { return removed };
    for former in &before {
        if after.iter().any(|issuer| issuer.id == former.id) {
            continue;
        }
        if !former.ca_key {
            issuer::warn_of_undone_removals(&former.name);
        } else if !after.iter().any(|issuer| issuer.ca_key) {
            output::warn(format_args!(
                "{} had the cluster CA key, which you need to add issuers and rotate the CA; keep \
                 its identity/ca.key or a backup, and run `weft status` for the next step",
                former.name
            ));
        }
    }
    removed
}

/// Asks one question about all losses, because one `--force` accepts them all.
async fn confirm(nodes: &[String], issuers: &[IssuerStatus], agent: &Client) -> anyhow::Result<()> {
    let targets = read_targets(nodes, issuers, agent).await?;

    let mut losses = Vec::from_iter(lost_ca_key(&targets, issuers));
    losses.extend(targets.iter().filter(|node| runs_containers(node)).map(lost_containers));
    if losses.is_empty() {
        return Ok(());
    }

    let effects: Vec<&str> = losses.iter().map(|loss| loss.effect.as_str()).collect();
    let remedies: Vec<&str> = losses.iter().map(|loss| loss.remedy.as_str()).collect();
    let remedy = format!("{}; or repeat this command with --force", remedies.join("; "));
    consent::require(false, &effects.join(", and "), &remedy)
}

/// Reads the `nodes` that the agent would remove. It refuses to remove itself, and removes none
/// unless it is an issuer.
///
/// An agent that has just been stopped has closed its connection, but counts as running for a few
/// more seconds. Waits for the failure detector in that case.
async fn read_targets(
    nodes: &[String],
    issuers: &[IssuerStatus],
    agent: &Client,
) -> anyhow::Result<Vec<NodeStatus>> {
    let is_issuer = |id: NodeId| issuers.iter().any(|issuer| issuer.id == id);
    let deadline = Instant::now() + DETECTION_TIMEOUT;
    loop {
        let mut targets = agent.nodes().await?;
        let may_remove = targets.iter().any(|node| node.this && is_issuer(node.id));
        targets.retain(|node| may_remove && !node.this && is_named(nodes, &node.name, node.id));

        let is_in_doubt = targets.iter().any(|node| runs_containers(node) && node.rtt_ms.is_none());
        if !is_in_doubt || Instant::now() >= deadline {
            return Ok(targets);
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn is_named(nodes: &[String], name: &Label, id: NodeId) -> bool {
    nodes.iter().any(|text| Reference::new(text).matches(name, id))
}

fn runs_containers(node: &NodeStatus) -> bool {
    node.state == NodeLiveness::Alive && !node.agent_stopped && node.containers > 0
}

fn lost_containers(NodeStatus { name, containers, .. }: &NodeStatus) -> Loss {
    let plural = if *containers == 1 { "" } else { "s" };
    let list = command!("weft ps --node {}", name);
    Loss {
        effect: format!("permanently cut off {containers} container{plural} on {name}"),
        remedy: format!("first move or stop the containers that `{list}` lists"),
    }
}

/// Returns a loss if the `targets` include every host that has the CA key, and one of those is
/// alive, so that the key can still be copied.
fn lost_ca_key(targets: &[NodeStatus], issuers: &[IssuerStatus]) -> Option<Loss> {
    let mut live_holder = None;
    for holder in issuers.iter().filter(|issuer| issuer.ca_key) {
        let node = targets.iter().find(|node| node.id == holder.id)?;
        if node.state == NodeLiveness::Alive {
            live_holder = Some(&node.name);
        }
    }

    let name = live_holder?;
    Some(Loss {
        effect: format!(
            "remove {name}, the only host with the cluster CA key, which you need to add issuers \
             and rotate the CA"
        ),
        remedy: format!(
            "copy /var/lib/weft/identity/ca.key from {name} to this host and restart this agent, \
             or save it with `weft backup > FILE` on {name} before you force the removal"
        ),
    })
}
