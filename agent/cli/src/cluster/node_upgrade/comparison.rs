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
    let newest = nodes.iter().filter_map(|it| Release::of(&it.version)).max();
    let Some((from, to)) = newest.zip(Release::of(version)).filter(|(from, to)| to < from) else {
        return Ok(Vec::new());
    };
    plan::ensure_supported(version)?;
    let mut networks = NetworkUse::group(
        agent.get("/v1/networks").await?,
        &agent.get::<Vec<_>>("/v1/services").await?,
        &agent.get::<Vec<_>>("/v1/policies").await?,
        &nodes.iter().find(|it| it.this).context("no local node")?.name,
    );
    for host in hosts.iter().filter(|it| it.state.member.destination.is_some()) {
        match host.local_networks() {
            Ok(local) => networks.extend(local),
            Err(why) => output::warn(format_args!(
                "cannot compare the bridge networks of {}: {why}",
                host.state.member.name
            )),
        }
    }
    let impacts = networks
        .iter()
        .flat_map(|network| Rollback { from, to, nodes, network, networks: &networks }.impacts());
    let impacts: Vec<_> = impacts.collect();
    for (opens, heading) in [(true, "allow more"), (false, "stop working")] {
        let mut listed = impacts.iter().filter(|it| it.opens == opens).peekable();
        if listed.peek().is_some() {
            writeln!(out, "With {version}, these would {heading}:")?;
        }
        listed.try_for_each(|impact| write!(out, "{impact}"))?;
    }
    if impacts.is_empty() {
        writeln!(out, "{version} supports the current policies, services and ports.")?;
    }
    Ok(impacts)
}
