use std::{
    collections::{BTreeMap, BTreeSet},
    io::Write,
    time::Duration,
};

use clap::Args;
use serde::Serialize;
use tokio::time::{self, Instant};
use weft_model::{EndpointId, project_labels};

use super::{
    Client, Format,
    client::ClientError,
    duration,
    output::{self, Output},
};
use crate::api::types::{
    self, DrainStatus, DrainStopping, EndpointStatus, NodeStatus, ServiceMode, ServiceStatus,
};

/// Drain connections from a container or from this node
///
/// Stops new connections and waits for open ones to close. The command returns when every node has
/// acknowledged the drain and all TCP connections are closed, or when the timeout expires. The
/// target keeps draining, even across agent restarts, until it exits or you run the command with
/// --undo. The drain of a node and those of its containers are undone separately.
///
/// Warns of each service that the drain leaves without a ready backend.
///
/// Exits with status 4 if connections remain open or a node has not acknowledged the drain.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  weft drain web-1 --stop
  weft drain web-1 --timeout 2m && docker stop web-1
  weft drain h2
  weft drain h2 --undo")]
pub(super) struct Drain {
    /// Name or ID of a local endpoint, ID of a Docker container, SERVICE.PROJECT for its local replicas, or name of this node. A container
    /// is drained on all of its networks
    #[arg(value_name = "ENDPOINT|CONTAINER|NODE")]
    target: String,
    /// Drain only on this network
    #[arg(long, value_name = "NETWORK", conflicts_with = "stop")]
    network: Option<String>,
    /// Maximum time to wait, such as 500ms, 30s or 2m
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = duration::parse)]
    timeout: Duration,
    /// Stop draining and accept new connections again
    #[arg(long, conflicts_with_all = ["stop", "timeout"])]
    undo: bool,
    /// Stop the container after draining, through Docker or with SIGTERM
    #[arg(long)]
    stop: bool,
}

/// The error for a drain that timed out, with one message per unfinished endpoint.
#[derive(Debug, thiserror::Error)]
#[error("{}", .0.join("; "))]
pub(super) struct DrainIncomplete(Vec<String>);

/// A progress report for one draining endpoint.
#[derive(Clone, Debug, Eq, PartialEq, Serialize)]
pub(super) struct Progress<'a> {
    #[serde(flatten)]
    status: &'a DrainStatus,
    /// Whether the endpoint has finished draining.
    drained: bool,
    elapsed_ms: u128,
}

impl Drain {
    pub(super) async fn run(self, agent: &Client, out: &mut Output<'_>) -> anyhow::Result<()> {
        let Self { target, network, timeout, undo, stop } = self;
        let body = types::Drain { target, network, to_stop: stop };
        if undo {
            let endpoints: BTreeSet<EndpointId> = agent.post("/v1/drain/undo", &body).await?;
            warn_if_still_draining(agent, &endpoints).await;
            return Ok(out.show_line(&endpoints, &body.target)?);
        }
        let begun: Vec<DrainStatus> = agent.post("/v1/drain", &body).await?;
        let ids: BTreeSet<EndpointId> = begun.iter().map(|endpoint| endpoint.id).collect();
        warn_of_services_without_backend(agent, &ids).await;
        let mut printed = BTreeMap::new();
        let left =
            wait(agent, &ids, timeout, |progress| print_progress(&progress, &mut printed, out))
                .await?;
        if stop {
            // The agent stops one container at a time.
            let extra = STOP_TIMEOUT.saturating_mul(ids.len().try_into().unwrap_or(u32::MAX));
            match agent.with_extra_time(extra).post("/v1/drain/stop", &body).await {
                // The container has already exited.
                Err(error) if error.is_missing() => {}
                stopped => stopped?,
            }
            if out.format == Format::Table {
                writeln!(out, "{}: stop requested", body.target)?;
            }
        }
        if left.is_empty() {
            Ok(())
        } else {
            Err(DrainIncomplete(left.iter().map(describe_pending).collect()).into())
        }
    }
}

/// Names the services of `endpoints` that have no ready backend left, even if they have no clients
/// now.
async fn warn_of_services_without_backend(agent: &Client, endpoints: &BTreeSet<EndpointId>) {
    // The drain has begun, so a failed query must not fail the command.
    let Ok(all) = agent.get::<Vec<EndpointStatus>>("/v1/endpoints").await else { return };
    let projects: BTreeMap<_, _> =
        all.iter().map(|it| (it.id, project_labels(&it.labels))).collect();
    let services: Vec<ServiceStatus> = agent.get("/v1/services").await.unwrap_or_default();
    for ServiceStatus { name, network, mode, backends, .. } in &services {
        let project = |id| projects.get(id).filter(|_| *mode == ServiceMode::Implied);
        let ready = backends.iter().filter(|it| matches!(it.state.as_str(), "ready" | "starting"));
        let served: BTreeSet<_> = ready.map(|it| project(&it.id)).collect();
        if backends
            .iter()
            .any(|it| endpoints.contains(&it.id) && !served.contains(&project(&it.id)))
        {
            let name = name.as_service();
            output::warn(format_args!(
                "service {name} of network {network} is left without a ready backend; if it has \
                 clients, start a replica on another host, or repeat this command with --undo"
            ));
        }
    }
}

/// Warns about those of `endpoints` that another drain keeps out of service.
async fn warn_if_still_draining(agent: &Client, endpoints: &BTreeSet<EndpointId>) {
    // The undo has succeeded, so a failed query must not fail the command.
    let all: Vec<DrainStatus> = agent.get("/v1/drain").await.unwrap_or_default();
    for DrainStatus { id, name, network, .. } in all {
        if endpoints.contains(&id) {
            let nodes: Vec<NodeStatus> = agent.get("/v1/nodes").await.unwrap_or_default();
            let (why, target) = match nodes.iter().find(|node| node.this && node.draining) {
                Some(node) => ("this host is drained", &node.name),
                None => ("it was drained separately or is stopping", &name),
            };
            output::warn(format_args!(
                "{name} on {network} is still draining because {why}; run `weft drain {target} \
                 --undo` to end that drain"
            ));
        }
    }
}

/// Waits until `endpoints` are drained or `limit` expires, and returns the unfinished endpoints. A
/// deleted endpoint counts as drained.
pub(super) async fn wait(
    agent: &Client,
    endpoints: &BTreeSet<EndpointId>,
    limit: Duration,
    mut report: impl FnMut(Progress<'_>) -> std::io::Result<()>,
) -> anyhow::Result<Vec<DrainStatus>> {
    let started = Instant::now();
    let mut quiet_since: BTreeMap<EndpointId, Instant> = BTreeMap::new();
    loop {
        let all: Vec<DrainStatus> = agent.get("/v1/drain").await?;
        let now = Instant::now();
        let mut left = Vec::new();
        for status in all.into_iter().filter(|status| endpoints.contains(&status.id)) {
            let quiet = status.waits_for.is_empty() && status.connections == 0;
            if !quiet {
                quiet_since.remove(&status.id);
            }
            // A SYN may still be in flight when the last node acknowledges the drain.
            let since = *quiet_since.entry(status.id).or_insert(now);
            let drained = quiet && now.duration_since(since) >= QUIET_PERIOD;
            let elapsed_ms = started.elapsed().as_millis();
            report(Progress { status: &status, drained, elapsed_ms })?;
            if !drained {
                left.push(status);
            }
        }
        if left.is_empty() || started.elapsed() >= limit {
            return Ok(left);
        }
        time::sleep(POLL_INTERVAL).await;
    }
}

/// Prints a progress report, unless it repeats the endpoint's previous report.
fn print_progress(
    progress: &Progress<'_>,
    printed: &mut BTreeMap<EndpointId, (DrainStatus, bool)>,
    out: &mut Output<'_>,
) -> std::io::Result<()> {
    let now = (progress.status.clone(), progress.drained);
    if printed.get(&progress.status.id) == Some(&now) {
        return Ok(());
    }
    printed.insert(progress.status.id, now);
    match out.format {
        Format::Json => out.json_line(progress),
        Format::Table if progress.drained => {
            let DrainStatus { name, network, .. } = progress.status;
            writeln!(out, "{name} on {network}: drained after {} ms", progress.elapsed_ms)
        }
        Format::Table => writeln!(out, "{}", describe_pending(progress.status)),
    }?;
    out.flush()
}

fn describe_pending(status: &DrainStatus) -> String {
    let DrainStatus { name, network, waits_for, connections, .. } = status;
    let hosts = output::list(waits_for.iter().map(|waited| &waited.node));
    match (waits_for.is_empty(), connections) {
        (false, 0) => format!("{name} on {network}: waiting for {hosts}"),
        (false, 1) => format!("{name} on {network}: waiting for {hosts}; 1 connection is open"),
        (false, n) => format!("{name} on {network}: waiting for {hosts}; {n} connections are open"),
        (true, 0) => format!("{name} on {network}: all nodes have stopped sending new connections"),
        (true, 1) => format!("{name} on {network}: 1 connection is open"),
        (true, n) => format!("{name} on {network}: {n} connections are open"),
    }
}

/// Drains the `endpoints` of a stopping command for `period`, in place of an earlier period.
/// Returns whether the agent ends the drain by itself.
///
/// # Errors
///
/// Fails if the agent is unreachable.
pub(super) async fn stopping(
    agent: &Client,
    endpoints: &BTreeSet<EndpointId>,
    period: Duration,
) -> Result<bool, ClientError> {
    let body = DrainStopping { endpoints: endpoints.clone(), seconds: period.as_secs() };
    match agent.post::<BTreeSet<EndpointId>>("/v1/drain/stopping", &body).await {
        // An agent of release 0.2.0 has only drains that last until they are undone.
        Err(error) if error.is_missing() => {
            for id in endpoints {
                let body = types::Drain { target: id.to_string(), network: None, to_stop: false };
                let _: Vec<DrainStatus> = agent.post("/v1/drain", &body).await?;
            }
            Ok(false)
        }
        outcome => outcome.map(|_| true),
    }
}

/// The time for which the agent waits for Docker to stop one container.
const STOP_TIMEOUT: Duration = Duration::from_secs(300);
/// The interval between polls of the drain status.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The time for which an endpoint must stay idle to count as drained. A connection opened before
/// the drain is already assigned to the endpoint, and a lost SYN is retransmitted after one second
/// (RFC 6298 §2).
const QUIET_PERIOD: Duration = Duration::from_millis(1500);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::types::WaitedFor;
    use weft_control::fixture::node_id;

    #[test]
    fn repeated_progress_is_printed_once() {
        let mut out = Vec::new();
        let mut printed = BTreeMap::new();
        let waited = WaitedFor { node: "h2".into(), node_id: node_id(2) };
        for (waits_for, connections, drained) in [
            (vec![waited.clone()], 7, false),
            (vec![waited], 7, false),
            (vec![], 1, false),
            (vec![], 0, false),
            (vec![], 0, true),
        ] {
            let status = DrainStatus {
                id: EndpointId::from([1; 16]),
                name: "web-1".parse().unwrap(),
                network: "app".parse().unwrap(),
                waits_for,
                connections,
            };
            let progress = Progress { status: &status, drained, elapsed_ms: 412 };
            print_progress(&progress, &mut printed, &mut Output::new(Format::Table, &mut out))
                .unwrap();
        }
        insta::assert_snapshot!(String::from_utf8(out).unwrap(), @r"
        web-1 on app: waiting for h2; 7 connections are open
        web-1 on app: 1 connection is open
        web-1 on app: all nodes have stopped sending new connections
        web-1 on app: drained after 412 ms
        ");
    }
}
