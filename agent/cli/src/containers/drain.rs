mod advice;
mod progress;

use std::{
    collections::{BTreeMap, BTreeSet},
    io::Write,
    time::Duration,
};

use clap::Args;
use weft_api::types::{self, DrainDetails, DrainStatus, DrainStopping, EndpointStatus, NodeStatus};
use weft_control::cluster::lookup::Reference;
use weft_model::{CollectTree as _, EndpointId, command};

pub(crate) use self::progress::Wait;
use crate::{
    Client, Format,
    client::ClientError,
    common::{
        agent_support, duration,
        output::{self, Output},
    },
};

/// Drain connections from a container or a node
///
/// Stops new connections and waits for open ones to close. The command returns when every node has
/// acknowledged the drain and all TCP connections are closed, or when the timeout expires. The
/// target keeps draining, even across agent restarts, until it exits or you run the command with
/// --undo. The drain of a node and those of its containers are undone separately.
///
/// The command shows the nodes and clients that it waits for. It does not wait for weft's health
/// checks, or for connections to a scraped port that serves only metrics.
///
/// A drained node keeps serving each service until another backend is ready, and stays out of it until
/// --undo once that one has proved to work. For a service that it keeps serving, the command waits only
/// for the connections that were open at the start. It does not wait for direct connections between a
/// service's replicas. It names both, and each service that it leaves without a ready backend.
///
/// Exits with status 4 if connections remain open or a node has not acknowledged the drain.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  weft drain web-1 --stop
  weft drain web-1 --timeout 2m && docker stop web-1
  weft drain web-2 --node h2 --ignore prometheus
  weft drain h2
  weft drain h2 --undo")]
pub(crate) struct Drain {
    /// Name or ID of an endpoint, ID of a Docker container, SERVICE.PROJECT for its replicas on one host, or name of any node. A container
    /// is drained on all of its networks
    #[arg(value_name = "ENDPOINT|CONTAINER|NODE")]
    target: String,
    /// Node on which the container runs (default: this node)
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
    /// Drain only on this network
    #[arg(long, value_name = "NETWORK", conflicts_with = "stop")]
    network: Option<String>,
    /// Maximum time to wait, such as 500ms, 30s or 2m
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = duration::parse)]
    timeout: Duration,
    /// Do not wait for the connections from this container or address, for this node, or for the
    /// clients of this service if it keeps serving. Repeatable
    #[arg(long, value_name = "PEER", value_delimiter = ',')]
    ignore: Vec<String>,
    /// Stop draining and accept new connections again
    #[arg(long, conflicts_with_all = ["stop", "timeout", "ignore"])]
    undo: bool,
    /// Stop the container after draining, through Docker or with SIGTERM. Works only on its own host
    #[arg(long)]
    stop: bool,
}

/// The error for a drain that timed out.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct DrainIncomplete(String);

impl Drain {
    pub(crate) async fn run(self, agent: &Client, out: &mut Output<'_>) -> anyhow::Result<()> {
        let Self { target, node, network, timeout, ignore, undo, stop } = self;
        let (mut body, mut node) =
            (types::Drain { target: target.clone(), network, to_stop: stop }, node);
        if !ignore.is_empty() {
            agent_support::require_0_4_0(agent, "--ignore").await?;
        }
        if undo {
            let endpoints = send(agent, &mut body, &mut node, Client::undo_drain).await?;
            warn_if_still_draining(agent, &body.target, node.as_deref(), &endpoints).await;
            return Ok(out.show_line(&endpoints, &target)?);
        }
        let begun: Vec<DrainDetails> = send(agent, &mut body, &mut node, Client::drain).await?;
        let ids: BTreeSet<EndpointId> = begun.iter().map(|it| it.status.id).collect_tree();
        let replaced = advice::warn(agent, &begun, &ignore).await;
        let mut printed = BTreeMap::new();
        let wait = Wait { node: node.as_deref(), ignore: &ignore, survives_restart: true };
        let left =
            wait.run(agent, &ids, timeout, |progress| progress.print(&mut printed, out)).await?;
        if stop {
            // The agent stops one container at a time.
            let extra = STOP_TIMEOUT.saturating_mul(ids.len().try_into().unwrap_or(u32::MAX));
            match agent.with_extra_time(extra).stop_drained(&body).await {
                // The container has already exited.
                Err(error) if error.is_missing() => {}
                stopped => stopped?,
            }
            if out.format == Format::Table {
                writeln!(out, "{target}: stop requested")?;
            }
        }
        if left.is_empty() {
            return Ok(());
        }
        let pending: Vec<_> = left.iter().map(progress::describe).collect();
        let has_peers =
            left.iter().any(|it| !it.peers.is_empty() || !it.status.waits_for.is_empty());
        let hint = match advice::ignore_option(&left, &replaced, &ignore) {
            _ if stop || !has_peers => String::new(),
            Some(option) => format!("; to skip clients, repeat the command with {option}"),
            None => "; to skip a peer, repeat the command with --ignore PEER".to_owned(),
        };
        let message =
            format!("the drain timed out after {timeout:?}: {}{hint}", pending.join("; "));
        Err(DrainIncomplete(message).into())
    }
}

/// Posts `body` for `node`. Without a node, a target that is not on this host may be the name of
/// another node, and both arguments are then changed to select it.
async fn send<T>(
    agent: &Client,

    body: &mut types::Drain,
    node: &mut Option<String>,
    call: impl AsyncFn(&Client, Option<&str>, &types::Drain) -> Result<T, ClientError>,
) -> anyhow::Result<T> {
    if node.is_none() {
        let error = match call(agent, None, body).await {
            Err(error) if error.is_missing() && body.network.is_none() => error,
            outcome => return Ok(outcome?),
        };
        let nodes = agent.nodes().await?;
        let wanted = Reference::new(&body.target);
        let named = nodes.iter().find(|it| wanted.is_name(&it.name)).ok_or(error)?;
        // The endpoint of `weft expose` has the name of its own node, and nothing else.
        let is_exposure = |it: &EndpointStatus| {
            it.node_id == named.id && it.labels.is_empty() && it.aliases.is_empty()
        };
        let endpoints = agent.endpoints().await?;
        if let Some(EndpointStatus { name, node, .. }) =
            endpoints.iter().find(|it| it.name == named.name && !is_exposure(it))
        {
            anyhow::bail!(
                "{name} is the name of both a node and a container; run `{}` for the node, or \
                 `{}` for the container",
                command!("weft drain {} --node {}", named.id, name),
                command!("weft drain {} --node {}", name, node)
            );
        }
        // A container on that node may have the same name.
        body.target = named.id.to_string();
        *node = Some(named.id.to_string());
    }
    agent_support::require_0_4_0(agent, "draining another host").await?;
    Ok(call(agent, node.as_deref(), body).await?)
}

/// Warns about those of `endpoints` that another drain keeps out of service, after the drain of
/// `target` on `node` was undone.
async fn warn_if_still_draining(
    agent: &Client,
    target: &str,
    node: Option<&str>,
    endpoints: &BTreeSet<EndpointId>,
) {
    // The undo has succeeded, so a failed query must not fail the command.
    let all = agent.drains(node).await.unwrap_or_default();
    let nodes = agent.nodes().await.unwrap_or_default();
    let is_called = |it: &NodeStatus, text| Reference::new(text).matches(&it.name, it.id);
    let Some(host) = nodes.iter().find(|it| node.map_or(it.this, |text| is_called(it, text)))
    else {
        return;
    };
    for DrainStatus { name, network, .. } in
        all.iter().map(|drain| &drain.status).filter(|it| endpoints.contains(&it.id))
    {
        // The record of another node may not show the undo yet.
        let (why, undo) = if host.draining && !is_called(host, target) {
            ("its host is drained", command!("weft drain {} --undo", host.name))
        } else {
            let undo = command!("weft drain {} --undo", name)
                .option("node", (!host.this).then_some(&host.name));
            ("it was drained separately or is stopping", undo)
        };
        output::warn(format_args!(
            "{name} on {network} is still draining because {why}; run `{undo}` to end that drain"
        ));
    }
}

/// Drains the `endpoints` of a stopping command for `period`, in place of an earlier period.
/// Returns whether the agent ends the drain by itself.
///
/// # Errors
///
/// Fails if the agent is unreachable.
pub(crate) async fn stopping(
    agent: &Client,
    endpoints: &BTreeSet<EndpointId>,
    period: Duration,
) -> Result<bool, ClientError> {
    let body = DrainStopping { endpoints: endpoints.clone(), seconds: period.as_secs() };
    match agent.drain_stopping(&body).await {
        // An agent of release 0.2.0 has only drains that last until they are undone.
        Err(error) if error.is_missing() => {
            for id in endpoints {
                let body = types::Drain { target: id.to_string(), network: None, to_stop: false };
                agent.drain(None, &body).await?;
            }
            Ok(false)
        }
        outcome => outcome.map(|_| true),
    }
}

/// The time for which the agent waits for Docker to stop one container.
const STOP_TIMEOUT: Duration = Duration::from_secs(300);
