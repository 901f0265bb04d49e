mod advice;
mod progress;

use std::{
    collections::{BTreeMap, BTreeSet},
    io::Write,
    time::Duration,
};

use clap::Args;
use weft_api::types::{self, DrainStatus, DrainStopping, NodeStatus};
use weft_control::cluster::lookup::Reference;
use weft_model::{CollectTree as _, EndpointId};
use weft_shell::command;

pub(crate) use self::progress::Wait;
use weft_terminal::{
    duration,
    output::{self, Format, Output},
};

use crate::{Client, client::ClientError};

/// Drain connections from a container or a node
///
/// Stops new connections and waits for open ones to close. The command returns when every reachable
/// node has acknowledged the drain and all TCP connections are closed, or when the timeout expires. The
/// target keeps draining, even across agent restarts, until it exits or you run the command with
/// --undo. The drain of a node and those of its containers are undone separately.
///
/// The command shows the nodes and clients that it waits for, and names the nodes that it could not
/// ask. It does not wait for weft's health checks, or for connections to a scraped port that serves only
/// metrics.
///
/// A drained node keeps serving each service until another backend is ready, and stays out of it until
/// --undo once that one has proved to work. For a service that it keeps serving, the command waits only
/// for the connections that were open at the start. It does not wait for direct connections between a
/// service's replicas. It names both, and each service that it leaves without a ready backend.
///
/// Exits with status 4 if connections remain open or a reachable node has not acknowledged the drain.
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
        let body = types::Drain { target: target.clone(), network, to_stop: stop };
        let mut request = Request { body, node };

        if undo {
            let endpoints = request.send(agent, Client::undo_drain).await?;
            warn_if_still_draining(agent, &request, &endpoints).await;
            return Ok(out.show_line(&endpoints, &target)?);
        }

        let begun: Vec<DrainStatus> = request.send(agent, Client::drain).await?;
        let ids: BTreeSet<EndpointId> = begun.iter().map(|drain| drain.id).collect_tree();
        // `replaced` has the endpoints whose clients can move to another backend.
        let replaced = advice::warn(agent, &begun, &ignore).await;

        let mut printed = BTreeMap::new();
        let wait = Wait { node: request.node.as_deref(), ignore: &ignore, survives_restart: true };
        let unfinished =
            wait.run(agent, &ids, timeout, |progress| progress.print(&mut printed, out)).await?;

        if stop {
            request.stop_containers(agent, ids.len()).await?;
            if out.format == Format::Table {
                writeln!(out, "{target}: stop requested")?;
            }
        }
        if unfinished.is_empty() {
            return Ok(());
        }

        let pending: Vec<_> = unfinished.iter().map(progress::describe).collect();
        let hint = if stop { String::new() } else { ignore_hint(&unfinished, &replaced, &ignore) };
        let message =
            format!("the drain timed out after {timeout:?}: {}{hint}", pending.join("; "));
        Err(DrainIncomplete(message).into())
    }
}

/// Returns the end of the timeout message, which suggests `--ignore`. It is empty if no client or
/// node holds up the `unfinished` drains.
fn ignore_hint(
    unfinished: &[DrainStatus],
    replaced: &BTreeSet<EndpointId>,
    ignore: &[String],
) -> String {
    let has_peers =
        unfinished.iter().any(|drain| !drain.peers.is_empty() || !drain.waits_for.is_empty());
    if !has_peers {
        return String::new();
    }

    match advice::ignore_option(unfinished, replaced, ignore) {
        Some(option) => format!("; to skip clients, repeat the command with {option}"),
        None => "; to skip a peer, repeat the command with --ignore PEER".to_owned(),
    }
}

/// A drain request and the node that must handle it.
struct Request {
    body: types::Drain,
    /// The node that has the target, or `None` for this node.
    node: Option<String>,
}

impl Request {
    /// Sends the request with `call`. If the target is not found on this host, but is the name of
    /// another node, rewrites the request to drain that node and sends it again.
    async fn send<T>(
        &mut self,
        agent: &Client,
        call: impl AsyncFn(&Client, Option<&str>, &types::Drain) -> Result<T, ClientError>,
    ) -> anyhow::Result<T> {
        if self.node.is_none() {
            let not_found = match call(agent, None, &self.body).await {
                Err(error) if error.is_missing() && self.body.network.is_none() => error,
                outcome => return Ok(outcome?),
            };

            let nodes = agent.nodes().await?;
            let wanted = Reference::new(&self.body.target);
            let node = nodes.iter().find(|node| wanted.is_name(&node.name)).ok_or(not_found)?;
            ensure_unambiguous(agent, node).await?;

            // Use the ID, because an endpoint on that node may have the node's name.
            self.body.target = node.id.to_string();
            self.node = Some(node.id.to_string());
        }

        Ok(call(agent, self.node.as_deref(), &self.body).await?)
    }

    async fn stop_containers(&self, agent: &Client, count: usize) -> Result<(), ClientError> {
        // Allow time for each container, because the agent stops one at a time.
        let extra = STOP_TIMEOUT.saturating_mul(count.try_into().unwrap_or(u32::MAX));
        match agent.with_extra_time(extra).stop_drained(&self.body).await {
            // The container has already exited.
            Err(error) if error.is_missing() => Ok(()),
            stopped => stopped,
        }
    }
}

/// Fails if a container has the same name as `node`.
async fn ensure_unambiguous(agent: &Client, node: &NodeStatus) -> anyhow::Result<()> {
    let name = &node.name;
    for endpoint in agent.endpoints().await?.iter().filter(|endpoint| endpoint.name == *name) {
        // The endpoint that `weft expose` creates is always named after its node. It is no
        // container, so it does not make the name ambiguous.
        let is_exposure = endpoint.node_id == node.id
            && endpoint.labels.is_empty()
            && endpoint.aliases.is_empty();
        anyhow::ensure!(
            is_exposure,
            "{name} is the name of both a node and a container; run `{}` for the node, or `{}` \
             for the container",
            command!("weft drain {} --node {}", node.id, name),
            command!("weft drain {} --node {}", name, endpoint.node)
        );
    }
    Ok(())
}

/// Warns about each of `endpoints` that is still draining after the request `undone`. That happens
/// if both the container and its host were drained, or the container is stopping.
async fn warn_if_still_draining(
    agent: &Client,
    undone: &Request,
    endpoints: &BTreeSet<EndpointId>,
) {
    // The undo has succeeded, so a failed query must not fail the command.
    let drains = agent.drains(undone.node.as_deref()).await.unwrap_or_default();
    let nodes = agent.nodes().await.unwrap_or_default();
    let host = nodes.iter().find(|node| match &undone.node {
        Some(text) => Reference::new(text).matches(&node.name, node.id),
        None => node.this,
    });
    let Some(host) = host else { return };

    // If this command undid the host's drain, ignore `host.draining`, which may be out of date.
    let is_host_drained =
        host.draining && !Reference::new(&undone.body.target).matches(&host.name, host.id);

    for drain in drains.iter().filter(|drain| endpoints.contains(&drain.id)) {
        let DrainStatus { name, network, .. } = drain;
        let (why, undo) = if is_host_drained {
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

/// Drains the `endpoints` of a `weft run` command that is about to stop. The drain lasts for
/// `period`, and calling this again sets a new period.
///
/// # Errors
///
/// Fails if the agent is unreachable.
pub(crate) async fn stopping(
    agent: &Client,
    endpoints: &BTreeSet<EndpointId>,
    period: Duration,
) -> Result<(), ClientError> {
    let body = DrainStopping { endpoints: endpoints.clone(), seconds: period.as_secs() };
    agent.drain_stopping(&body).await.map(drop)
}

/// The time for which the agent waits for Docker to stop one container.
const STOP_TIMEOUT: Duration = Duration::from_mins(5);
