//! Checks that the agent of a host that has joined reaches the cluster.

use std::{net::SocketAddr, time::Duration};

use anyhow::ensure;
use tokio::time::{self, Instant};
use weft_api::{progress, types::NodeLiveness};

use crate::Client;

const CONTACT_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns whether this host has reached no member since it joined. An issuer puts itself on the
/// member list, and any other host receives that list from its first contact.
pub(super) async fn is_pending(agent: &Client) -> anyhow::Result<bool> {
    Ok(matches!(agent.members().await?.as_slice(), [only] if !only.listed))
}

/// Waits until the agent, which runs at `address`, sees another member alive.
pub(super) async fn wait(agent: &Client, address: SocketAddr) -> anyhow::Result<()> {
    ensure!(
        progress::show("waiting for a member", sees_member(agent)).await?,
        "this host has joined, but no member has responded to its address {} within {} s; it keeps \
         its identity, and its agent keeps trying. If the members reach this host at another \
         address, set `advertise` in /etc/weft/weft.toml and run `systemctl restart weft`. \
         Otherwise allow UDP port {} between the hosts",
        address.ip(),
        CONTACT_TIMEOUT.as_secs(),
        address.port()
    );
    Ok(())
}

/// Waits until the issuer, which dials `address`, or another member has reached the agent.
pub(super) async fn wait_for_issuer(agent: &Client, address: SocketAddr) -> anyhow::Result<()> {
    ensure!(
        sees_member(agent).await?,
        "this host has joined, but the issuer has not reached it at {} within {} s. Allow UDP port \
         {} and weft's other ports in its provider's firewall, and in its own with \
         --open-firewall. If the issuer must use another address, set `advertise` in this host's \
         /etc/weft/weft.toml and run `systemctl restart weft`. Then repeat `weft node add`",
        address.ip(),
        CONTACT_TIMEOUT.as_secs(),
        address.port()
    );
    Ok(())
}

/// Returns whether another member becomes alive before the timeout.
async fn sees_member(agent: &Client) -> anyhow::Result<bool> {
    let deadline = Instant::now() + CONTACT_TIMEOUT;
    while Instant::now() < deadline {
        let nodes = agent.nodes().await?;
        if nodes.iter().any(|peer| !peer.this && peer.state == NodeLiveness::Alive) {
            return Ok(true);
        }
        time::sleep(super::POLL_INTERVAL).await;
    }
    Ok(false)
}
