//! Tests whether the encrypted tunnels work.

use weft_api::{
    client::{Client, TunnelScope},
    progress,
    types::TunnelTest,
};

/// Tests the tunnels between the hosts that `scope` selects.
pub async fn test_tunnels(agent: &Client, scope: TunnelScope) -> anyhow::Result<TunnelTest> {
    let agent = agent.without_progress();
    Ok(progress::show("testing the encrypted paths", agent.test_tunnels(scope)).await?)
}
