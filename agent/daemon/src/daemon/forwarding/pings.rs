//! Pings the underlay address of a peer whose agent is silent.
//!
//! Pings supplement gossip's host probe, which relies on ICMP errors. Echo replies have no rate
//! limit by default, and do not depend on the agent's port. But they prove no identity: any machine
//! that takes over the address answers too.

use std::{collections::BTreeSet, io, net::SocketAddr, time::Duration};

use futures::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use weft_model::NodeId;

use crate::host::echo::ping_until_reply;

/// The pings in progress, at most one for each peer.
#[derive(Default)]
pub(super) struct Pings {
    pending: BTreeSet<NodeId>,
    results: FuturesUnordered<BoxFuture<'static, (NodeId, io::Result<()>)>>,
}

impl Pings {
    /// Starts to ping `node`, unless it is already being pinged or too many pings are in progress.
    pub(super) fn start(&mut self, node: NodeId, address: SocketAddr) {
        if self.pending.len() < MAX_PENDING && self.pending.insert(node) {
            let ping = ping_until_reply(address.ip(), TRIES, PAUSE);
            self.results.push(Box::pin(async move { (node, ping.await) }));
        }
    }

    /// Returns the next peer that replies, or `None` once all pings have ended. Cancel-safe.
    pub(super) async fn next_reply(&mut self) -> Option<NodeId> {
        while let Some((node, result)) = self.results.next().await {
            self.pending.remove(&node);
            match result {
                Ok(()) => return Some(node),
                Err(error) => tracing::debug!(%node, %error, "failed to ping a silent peer"),
            }
        }
        None
    }
}

const TRIES: u8 = 4;
const PAUSE: Duration = Duration::from_millis(250);
/// Bounds the number of sockets when many peers fall silent at once.
const MAX_PENDING: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    #[ignore = "needs root: run `make test`"]
    async fn kernel_replies_in_both_families() {
        let node = NodeId::from([1; 16]);
        let mut pings = Pings::default();

        for address in ["127.0.0.1:6790", "[::1]:6790"] {
            pings.start(node, address.parse().unwrap());
            assert_eq!(pings.next_reply().await, Some(node), "{address}");
        }
    }
}
