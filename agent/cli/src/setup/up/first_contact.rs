//! Checks that the agent of a host that has just joined reaches the cluster.

use std::time::Duration;

use anyhow::bail;
use tokio::time::{self, Instant};
use weft_api::types::{NodeLiveness, NodeStatus};

use crate::Client;

const CONTACT_TIMEOUT: Duration = Duration::from_secs(30);

/// Waits until the agent of `node`, which is this host, sees another member alive.
pub(super) async fn wait(agent: &Client, node: &NodeStatus) -> anyhow::Result<()> {
    let deadline = Instant::now() + CONTACT_TIMEOUT;
    while Instant::now() < deadline {
        let nodes = agent.nodes().await?;
        if nodes.iter().any(|peer| !peer.this && peer.state == NodeLiveness::Alive) {
            return Ok(());
        }
        time::sleep(super::POLL_INTERVAL).await;
    }

    bail!(
        "this host has joined, but no member has responded to its address {} within {} s; it keeps \
         its identity, and its agent keeps trying. If the members reach this host at another \
         address, set `advertise` in /etc/weft/weft.toml and run `systemctl restart weft`. \
         Otherwise allow UDP port {} between the hosts",
        node.address.ip(),
        CONTACT_TIMEOUT.as_secs(),
        node.address.port()
    )
}
