use std::{
    io::{self, Write},
    time::Duration,
};

use clap::Args;
use tokio::time::{self, Instant};

use super::{
    Client, duration, escape, nodes,
    output::{self, Output},
};
use crate::api::{
    progress,
    types::{self, EncryptionStatus, Finding, SealedNetwork, SealedPeer, Severity},
};

/// Show cluster health and how to fix any problems
///
/// Exits with status 0 if there are no findings, and with status 5 if there is any error or
/// warning.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  weft status
  weft status --wait 30s && deploy.sh
  weft status --details")]
pub(super) struct Status {
    /// Also show the state of kernel tables, encryption and paths to peers
    #[arg(long, short)]
    details: bool,
    /// Wait up to this long for all findings to clear, such as 30s or 2m
    #[arg(long, value_name = "TIME", value_parser = duration::parse)]
    wait: Option<Duration>,
}

/// The error for findings or failed checks that the command has already printed. Maps to exit code
/// 5.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct Unhealthy(pub(super) String);

/// The interval between status polls with `--wait`.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

impl Status {
    pub(super) async fn run(self, agent: &Client, out: &mut Output<'_>) -> anyhow::Result<()> {
        let status =
            progress::show("waiting for the cluster to become healthy", self.read(agent)).await?;
        out.show(&status, |out| show(&status, self.details, out))?;
        if status.findings.is_empty() {
            Ok(())
        } else {
            Err(Unhealthy(summary(&status.findings)).into())
        }
    }

    /// Fetches the status. With `--wait`, polls until there are no findings or the timeout expires.
    async fn read(&self, agent: &Client) -> anyhow::Result<types::Status> {
        let deadline = self.wait.map(|limit| Instant::now() + limit);
        loop {
            let status = agent.get::<types::Status>("/v1/status").await;
            let is_healthy = status.as_ref().is_ok_and(|status| status.findings.is_empty());
            if is_healthy || deadline.is_none_or(|deadline| deadline <= Instant::now()) {
                return Ok(status?);
            }
            time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Summarises findings by severity, as in "1 error, 2 warnings".
fn summary(findings: &[Finding]) -> String {
    let count = |severity, one: &str| {
        let count = findings.iter().filter(|finding| finding.severity == severity).count();
        match count {
            0 => None,
            1 => Some(format!("1 {one}")),
            _ => Some(format!("{count} {one}s")),
        }
    };
    let counts = [count(Severity::Error, "error"), count(Severity::Warning, "warning")];
    counts.into_iter().flatten().collect::<Vec<_>>().join(", ")
}

fn show(status: &types::Status, details: bool, out: &mut Output<'_>) -> io::Result<()> {
    if status.findings.is_empty() {
        writeln!(out, "No problems found.")?
    } else {
        writeln!(out, "Found {}.", summary(&status.findings))?
    }
    for Finding { severity, node, problem, remedy, .. } in &status.findings {
        let (problem, remedy) = (escape::line(problem), escape::line(remedy));
        writeln!(out, "\n! {} on {node}: {problem}\n  → {remedy}", severity.as_str())?;
    }
    writeln!(out)?;
    let node = &status.node;
    let nodes = status.nodes.iter().map(|(state, n)| format!("{n} {}", nodes::state(*state)));
    writeln!(out, "node         {} ({})", node.name, node.id)?;
    writeln!(out, "cluster      {}", status.cluster)?;
    writeln!(out, "nodes        {}", output::list(nodes))?;
    writeln!(out, "networks     {}", status.networks)?;
    writeln!(out, "endpoints    {} ({} local)", status.endpoints, status.local_endpoints)?;
    if !details {
        return Ok(());
    }
    writeln!(out, "version      {}", status.version)?;
    writeln!(out, "underlay     {} mtu {}", node.address, node.underlay_mtu)?;
    writeln!(out, "certificate  expires {}", status.certificate_expires)?;
    writeln!(out, "encryption   {}", offer(&status.encryption))?;
    for (network, reason) in &status.flow_cache_off {
        writeln!(out, "flow cache   disabled on {network}: {reason}")?;
    }
    writeln!(out)?;
    out.table(
        ["TABLE", "NETWORK", "OPERATIONS", "DRIFT REPAIRED", "LAG", "ERROR"],
        status.tables.iter().map(|table| {
            [
                table.table.clone(),
                output::list(&table.network),
                table.operations.to_string(),
                table.drift_repaired.to_string(),
                format!("{:.1} ms", table.lag_ms),
                output::list(&table.error),
            ]
        }),
    )?;
    encryption(&status.encryption, out)
}

fn encryption(encryption: &EncryptionStatus, out: &mut Output<'_>) -> io::Result<()> {
    if !encryption.offloads.is_empty() {
        writeln!(out)?;
        out.table(
            ["OFFLOAD", "STATE", "USED", "REFUSED"],
            encryption.offloads.iter().map(|offload| {
                [
                    offload.offload.clone(),
                    offload.state.clone(),
                    offload.used.to_string(),
                    offload.refused.to_string(),
                ]
            }),
        )?;
    }
    if !encryption.peers.is_empty() {
        writeln!(out)?;
        out.table(
            ["PEER", "SESSION", "PATH", "RTT", "PATH MTU", "REKEYS", "ERROR"],
            encryption.peers.iter().map(peer),
        )?;
    }
    if !encryption.networks.is_empty() {
        writeln!(out)?;
        out.table(
            ["ENCRYPTED NETWORK", "STATE", "ENCRYPTED", "DECRYPTED", "DROPPED", "ERROR"],
            encryption.networks.iter().map(network),
        )?;
    }
    Ok(())
}

/// Formats this node's encryption capabilities on one line.
fn offer(encryption: &EncryptionStatus) -> String {
    let Some(offer) = &encryption.offer else {
        let reason = encryption.reason.as_deref().unwrap_or("the agent reported no reason");
        return format!("not available: {reason}");
    };
    let relay = if offer.relay { "relay enabled" } else { "relay disabled" };
    let suites = offer.suites.iter().map(|suite| suite.as_str());
    format!("{} at {}, {relay}", output::list(suites), output::list(&encryption.sockets))
}

fn peer(peer: &SealedPeer) -> [String; 7] {
    let path = match (&peer.address, &peer.via) {
        (Some(address), _) => format!("{} {address}", peer.path),
        (None, Some(via)) => format!("{} via {via}", peer.path),
        (None, None) => peer.path.clone(),
    };
    [
        peer.node.to_string(),
        match (peer.confirmed, peer.suite) {
            (true, Some(suite)) => suite.as_str().into(),
            (true, None) => "-".into(),
            (false, _) => "no".into(),
        },
        path,
        peer.rtt_ms.map_or_else(|| "-".into(), |ms| format!("{ms:.2} ms")),
        peer.path_mtu.map_or_else(|| "-".into(), |mtu| mtu.to_string()),
        peer.rekeys.to_string(),
        output::list(&peer.fault),
    ]
}

fn network(network: &SealedNetwork) -> [String; 6] {
    [
        network.network.to_string(),
        if network.carried { "active" } else { "failed closed" }.into(),
        network.sealed_packets.to_string(),
        network.opened_packets.to_string(),
        output::list(network.drops.iter().map(|(why, n)| format!("{n} {why}"))),
        match &network.fault {
            Some(fault) => fault.clone(),
            None => output::list(network.unreachable.values()),
        },
    ]
}
