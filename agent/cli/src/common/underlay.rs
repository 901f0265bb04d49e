//! Reads whether the paths between hosts need encryption, and whether they can carry it.

use weft_api::{
    addresses::{is_public, spans_public},
    client::TunnelScope,
    progress,
    types::{Status, TunnelTest},
};

use crate::Client;

/// Returns whether hosts reach each other at public addresses, including those of a NAT.
pub(crate) async fn has_public_paths(agent: &Client) -> bool {
    let nodes = agent.nodes().await.unwrap_or_default();
    let crosses_nat = |status: Status| {
        status.encryption.peers.iter().filter_map(|peer| peer.address).any(|at| is_public(at.ip()))
    };
    spans_public(&Vec::from_iter(nodes.iter().map(|node| node.vtep.ip())))
        || nodes.len() > 1 && agent.status().await.is_ok_and(crosses_nat)
}

/// Tests the tunnels between the hosts that `scope` selects.
pub(crate) async fn test_tunnels(agent: &Client, scope: TunnelScope) -> anyhow::Result<TunnelTest> {
    let agent = agent.without_progress();
    Ok(progress::show("testing the encrypted paths", agent.test_tunnels(scope)).await?)
}
