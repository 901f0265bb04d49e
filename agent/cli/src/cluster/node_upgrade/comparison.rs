//! Collects the inputs of the [`rollback`](super::rollback) checks, and prints their result.

use std::io::Write as _;

use anyhow::Context as _;
use weft_api::types::NodeStatus;

use super::{
    host::Host,
    plan,
    rollback::{Impact, NetworkUse, Release, Rollback},
};
use crate::{
    Client,
    common::output::{self, Output},
};

/// Prints and returns the effects of a return to `version`. There are none unless a node is newer.
pub(super) async fn compare(
    version: &str,
    nodes: &[NodeStatus],
    hosts: &[Host],
    agent: &Client,
    out: &mut Output<'_>,
) -> anyhow::Result<Vec<Impact>> {
    let newest = nodes.iter().filter_map(|node| Release::of(&node.version)).max();
    let Some((from, to)) = newest.zip(Release::of(version)).filter(|(from, to)| to < from) else {
        return Ok(Vec::new());
    };
    plan::ensure_supported(version)?;

    let networks = read_networks(nodes, hosts, agent).await?;
    let impacts: Vec<_> = networks
        .iter()
        .flat_map(|network| Rollback { from, to, nodes, network, networks: &networks }.impacts())
        .collect();

    let (opening, stopping): (Vec<_>, Vec<_>) = impacts.iter().partition(|impact| impact.opens);
    for (listed, heading) in [(opening, "allow more"), (stopping, "stop working")] {
        if !listed.is_empty() {
            writeln!(out, "With {version}, these would {heading}:")?;
        }
        for impact in listed {
            write!(out, "{impact}")?;
        }
    }
    if impacts.is_empty() {
        writeln!(out, "{version} supports the current policies, services and ports.")?;
    }
    Ok(impacts)
}

/// Reads the networks that the local agent knows, and the bridge networks of the other `hosts`.
async fn read_networks(
    nodes: &[NodeStatus],
    hosts: &[Host],
    agent: &Client,
) -> anyhow::Result<Vec<NetworkUse>> {
    let mut networks = NetworkUse::group(
        agent.get("/v1/networks").await?,
        &agent.get::<Vec<_>>("/v1/services").await?,
        &agent.get::<Vec<_>>("/v1/policies").await?,
        &nodes.iter().find(|node| node.this).context("no local node")?.name,
    );

    for host in hosts.iter().filter(|host| host.state.member.destination.is_some()) {
        match host.local_networks() {
            Ok(local) => networks.extend(local),
            Err(why) => output::warn(format_args!(
                "cannot compare the bridge networks of {}: {why}",
                host.state.member.name
            )),
        }
    }
    Ok(networks)
}
