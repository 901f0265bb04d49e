//! Waits for a drain to finish, and reports the nodes and clients that hold it up.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, Write},
    time::Duration,
};

use hyper::StatusCode;
use serde::Serialize;
use tokio::time::{self, Instant};
use weft_api::types::{DrainPeer, DrainStatus, UnaskedNode};
use weft_control::cluster::lookup::Reference;
use weft_model::{EndpointId, parse};
use weft_terminal::output::{self, Format, Output};

use super::DrainIncomplete;
use crate::{Client, client::ClientError};

/// The options for waiting until a drain has finished.
#[derive(Default)]
pub(crate) struct Wait<'a> {
    /// The node that has the endpoints, or `None` for the local node.
    pub(super) node: Option<&'a str>,
    /// The names and addresses of the clients and nodes that do not hold up the drain.
    pub(super) ignore: &'a [String],
    /// Whether to keep waiting while an agent is unreachable.
    pub(super) survives_restart: bool,
}

/// A progress report for one draining endpoint.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Progress<'a> {
    #[serde(flatten)]
    status: &'a DrainStatus,
    /// Whether the endpoint has finished draining.
    drained: bool,
    elapsed_ms: u128,
}

/// Tracks how long each draining endpoint has been quiet, which means that every node has
/// acknowledged the drain and no connection is open.
#[derive(Default)]
struct QuietPeriods {
    /// The time at which each endpoint was last seen busy, or else was first seen.
    since: BTreeMap<EndpointId, Instant>,
}

impl QuietPeriods {
    /// Records an endpoint's `status`, and returns whether it is drained. It must have been quiet
    /// for [`QUIET_PERIOD`], because a SYN may still be in flight when the last node acknowledges
    /// the drain.
    fn observe(&mut self, status: &DrainStatus, now: Instant) -> bool {
        let is_quiet = status.waits_for.is_empty() && status.connections == 0;
        if !is_quiet {
            self.since.insert(status.id, now);
            return false;
        }

        let since = *self.since.entry(status.id).or_insert(now);
        now.duration_since(since) >= QUIET_PERIOD
    }
}

impl Wait<'_> {
    /// Waits until `endpoints` are drained or `limit` expires, and returns the unfinished endpoints.
    /// A deleted endpoint counts as drained.
    pub(crate) async fn run(
        &self,
        agent: &Client,
        endpoints: &BTreeSet<EndpointId>,
        limit: Duration,
        mut report: impl FnMut(Progress<'_>) -> io::Result<()>,
    ) -> anyhow::Result<Vec<DrainStatus>> {
        let started = Instant::now();
        let mut quiet_periods = QuietPeriods::default();
        loop {
            let mut drains = self.poll(agent, limit.saturating_sub(started.elapsed())).await?;
            let now = Instant::now();
            drains.retain(|drain| endpoints.contains(&drain.id));

            let mut unfinished = Vec::new();
            for mut status in drains {
                self.ignore.iter().for_each(|peer| skip(&mut status, peer));
                let drained = quiet_periods.observe(&status, now);

                let elapsed_ms = started.elapsed().as_millis();
                report(Progress { status: &status, drained, elapsed_ms })?;
                if !drained {
                    unfinished.push(status);
                }
            }

            if unfinished.is_empty() || started.elapsed() >= limit {
                return Ok(unfinished);
            }
            time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Reads the progress of the node's drains. With `survives_restart`, retries for up to `limit`
    /// while the local or the remote agent is down, because a drain continues after a restart.
    async fn poll(&self, agent: &Client, limit: Duration) -> anyhow::Result<Vec<DrainStatus>> {
        let started = Instant::now();
        let mut has_warned = false;
        loop {
            let error = match agent.drains(self.node).await {
                Ok(drains) => return Ok(drains),
                Err(error) => error,
            };

            // The local agent responds with 503 if the remote one is down. Treat 404 in the same
            // way, because a local agent that has just restarted may not know that node yet.
            let is_peer_down = self.node.is_some()
                && error.refusal().is_some_and(|(status, _)| {
                    [StatusCode::SERVICE_UNAVAILABLE, StatusCode::NOT_FOUND].contains(&status)
                });
            let is_agent_down = error.is_unreachable() || matches!(error, ClientError::Broken(_));
            let may_retry = self.survives_restart && started.elapsed() < limit;
            let should_retry = may_retry && (is_peer_down || is_agent_down);
            if !should_retry {
                if is_peer_down {
                    let message =
                        format!("the drain has begun, but its progress is unknown: {error}");
                    return Err(DrainIncomplete(message).into());
                }
                return Err(error.into());
            }

            if !has_warned {
                has_warned = true;
                output::warn(format_args!("cannot read the drain's progress, retrying: {error}"));
            }
            time::sleep(RETRY_INTERVAL).await;
        }
    }
}

impl Progress<'_> {
    /// Prints the report, unless it repeats the endpoint's previous one.
    pub(super) fn print(
        &self,
        printed: &mut BTreeMap<EndpointId, (DrainStatus, bool)>,
        out: &mut Output<'_>,
    ) -> io::Result<()> {
        let DrainStatus { id, name, network, .. } = self.status;
        let current = (self.status.clone(), self.drained);
        let previous = printed.insert(*id, current.clone());
        if previous == Some(current) {
            return Ok(());
        }

        match out.format {
            Format::Json => out.json_line(self),
            Format::Table if self.drained => {
                let remarks = remarks(self.status);
                writeln!(out, "{name} on {network}: drained after {} ms{remarks}", self.elapsed_ms)
            }
            Format::Table => writeln!(out, "{}", describe(self.status)),
        }?;
        out.flush()
    }
}

/// Applies one `--ignore` value to a drain. Removes the clients and nodes that `peer` names. If it
/// names a service that the endpoint keeps serving, removes all clients.
pub(super) fn skip(status: &mut DrainStatus, peer: &str) {
    let wanted = Reference::new(peer);
    let address = parse::address(peer).ok();

    let names_service = status.serves.iter().any(|service| {
        service == wanted.as_str() || service.split('.').next() == Some(wanted.as_str())
    });
    if names_service {
        status.connections = 0;
        status.peers.clear();
    }

    status.waits_for.retain(|host| host.node != wanted.as_str() && !wanted.is_id(host.node_id));
    status.unasked.retain(|host| host.node != wanted.as_str() && !wanted.is_id(host.node_id));

    let is_named = |client: &mut DrainPeer| {
        Some(client.address) == address
            || client.name.as_ref().is_some_and(|name| wanted.is_name(name))
    };
    for skipped in status.peers.extract_if(.., is_named) {
        status.connections = status.connections.saturating_sub(skipped.connections);
    }
}

/// Describes what an unfinished drain waits for.
pub(super) fn describe(status: &DrainStatus) -> String {
    let DrainStatus { name, network, waits_for, connections, peers, serves, unasked, .. } = status;
    let hosts = output::list(waits_for.iter().map(|waited| &waited.node));
    let text = match (waits_for.is_empty(), connections) {
        (false, 0) => format!("waiting for {hosts}"),
        (false, 1) => format!("waiting for {hosts}; 1 connection is open"),
        (false, n) => format!("waiting for {hosts}; {n} connections are open"),
        (true, 0) if !serves.is_empty() => "no connection holds the drain".to_owned(),
        (true, 0) if !unasked.is_empty() => {
            "all reachable nodes have stopped sending new connections".to_owned()
        }
        (true, 0) => "all nodes have stopped sending new connections".to_owned(),
        (true, 1) => "1 connection is open".to_owned(),
        (true, n) => format!("{n} connections are open"),
    };
    format!("{name} on {network}: {text}{}{}", clients(peers), remarks(status))
}

/// Describes the traffic that continues after the drain, and the nodes whose traffic is unknown.
fn remarks(status: &DrainStatus) -> String {
    let DrainStatus { serves, replicas, unasked, .. } = status;
    let mut text = String::new();
    if !serves.is_empty() {
        text += &format!("; it keeps serving {}", output::list(serves));
    }
    if !replicas.is_empty() {
        text += &format!("; not waiting for its replicas{}", clients(replicas));
    }
    for UnaskedNode { node, reason, .. } in unasked.iter().take(MAX_SHOWN) {
        text += &format!("; could not ask {node} ({reason})");
    }
    if unasked.len() > MAX_SHOWN {
        text += &format!(", or {} more", unasked.len() - MAX_SHOWN);
    }
    text
}

fn clients(peers: &[DrainPeer]) -> String {
    let mut text = String::new();
    for DrainPeer { address, name, port, .. } in peers.iter().take(MAX_SHOWN) {
        text += &match name {
            Some(name) => format!(", from {name} ({address}) to port {port}"),
            None => format!(", from {address} to port {port}"),
        };
    }
    if peers.len() > MAX_SHOWN {
        text += ", and from others";
    }
    text
}

/// The maximum number of clients, or of unasked nodes, on a line. The JSON output has more.
const MAX_SHOWN: usize = 4;
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// The interval between polls of the drain status.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The time for which an endpoint must stay idle to count as drained. A connection opened before
/// the drain is already assigned to the endpoint, and a lost SYN is retransmitted after one second
/// (RFC 6298 §2).
const QUIET_PERIOD: Duration = Duration::from_millis(1500);

#[cfg(test)]
mod tests {
    use weft_api::types::WaitedFor;
    use weft_control::fixture::node_id;

    use super::*;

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
                unasked: Vec::new(),
                connections,
                replicas: Vec::new(),
                serves: Vec::new(),
                peers: Vec::new(),
            };
            let progress = Progress { status: &status, drained, elapsed_ms: 412 };
            progress.print(&mut printed, &mut Output::new(Format::Table, &mut out)).unwrap();
        }
        insta::assert_snapshot!(String::from_utf8(out).unwrap(), @r"
        web-1 on app: waiting for h2; 7 connections are open
        web-1 on app: 1 connection is open
        web-1 on app: all nodes have stopped sending new connections
        web-1 on app: drained after 412 ms
        ");
    }

    #[test]
    fn unasked_nodes_are_named_until_they_are_ignored() {
        let status = serde_json::json!({
            "id": EndpointId::from([1; 16]), "name": "web", "network": "app", "connections": 0,
            "waits_for": [],
            "unasked": [{"node": "h3", "node_id": node_id(3), "reason": "it is unreachable"}],
        });
        let mut status: DrainStatus = serde_json::from_value(status).unwrap();

        let mut out = Vec::new();
        for drained in [false, true] {
            let progress = Progress { status: &status, drained, elapsed_ms: 412 };
            progress
                .print(&mut BTreeMap::new(), &mut Output::new(Format::Table, &mut out))
                .unwrap();
        }
        insta::assert_snapshot!(String::from_utf8(out).unwrap(), @r"
        web on app: all reachable nodes have stopped sending new connections; could not ask h3 (it is unreachable)
        web on app: drained after 412 ms; could not ask h3 (it is unreachable)
        ");

        skip(&mut status, "h3");
        assert_eq!(describe(&status), "web on app: all nodes have stopped sending new connections");
    }

    #[test]
    fn ignored_peers_are_not_awaited() {
        let left = |ignore: &[&str]| {
            let status = serde_json::json!({
                "id": EndpointId::from([1; 16]), "name": "web", "network": "app", "connections": 3,
                "waits_for": [{"node": "h2", "node_id": node_id(2)}],
                "peers": [
                    {"address": "10.1.0.9", "name": "prometheus", "port": 80, "connections": 2},
                    {"address": "2001:db8::1", "port": 443, "connections": 1},
                ],
            });
            let mut status = serde_json::from_value(status).unwrap();
            ignore.iter().for_each(|peer| skip(&mut status, peer));
            describe(&status)
        };
        assert_eq!(
            left(&["other"]),
            "web on app: waiting for h2; 3 connections are open, from prometheus (10.1.0.9) to port \
             80, from 2001:db8::1 to port 443"
        );
        let external = "web on app: 1 connection is open, from 2001:db8::1 to port 443";
        assert_eq!(left(&["H2", "Prometheus"]), external);
        assert_eq!(left(&["10.1.0.9", "2001:DB8:0::1"]), "web on app: waiting for h2");
    }
}
