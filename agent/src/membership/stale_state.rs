//! Finds out that this host's state directory is a copy: it would give out addresses that are somebody
//! else's.

use std::{net::SocketAddr, time::Duration};

use bytes::Bytes;
use tokio::time::{Instant, interval};
use tokio_util::sync::CancellationToken;
use weft_gossip::{
    Carrier as _, Gossip,
    identity::Identity,
    quic::{FailureReason, QuicCarrier},
};
use weft_model::Chain;

use crate::host::clock;

/// How long after its start an agent may be found to work with a copy. One that runs for longer goes on,
/// and `weft status` tells.
const SHOWS_WITHIN: Duration = Duration::from_secs(30);
const LOOK: Duration = Duration::from_millis(200);
const KEEP: Duration = Duration::from_secs(5);
/// Between two marks: a copy that is older than that is known.
const MARK_SECONDS: u64 = 600;

/// The state directory is not this host's, or not what it was last.
#[derive(Debug, thiserror::Error)]
pub enum StaleState {
    #[error(
        "the host at {0} runs with this host's identity: on the copy of the two remove the state directory, and run weft join"
    )]
    Copied(SocketAddr),
    #[error(
        "the state directory is an old copy: this host has said more since, and addresses in it may be somebody else's by now. Remove it and run weft join; containers go on meanwhile"
    )]
    Restored,
}

/// Waits until it shows that the state is a copy: another host proves that it has the same identity, or
/// members remember more of this one than its disk.
pub async fn found(carrier: &QuicCarrier, gossip: &Gossip) -> StaleState {
    let began = Instant::now();
    let mut look = interval(LOOK);
    while began.elapsed() < SHOWS_WITHIN {
        look.tick().await;
        if gossip.counters().forgotten_lives > 0 {
            return StaleState::Restored;
        }
        let failures = carrier.last_failures();
        for (address, last) in &failures {
            // Of two connections of one agent one may be refused.
            let connected = carrier.peers().iter().any(|peer| peer.address == *address);
            let Some(other) = last.failure.copied_from().filter(|_| !connected) else { continue };
            match failures.get(&other) {
                Some(met) if met.failure.reason == FailureReason::OwnIdentity => {
                    return StaleState::Copied(other);
                }
                // Anything that is sent there makes it prove who it is.
                Some(_) | None => carrier.send(other, Bytes::new()),
            }
        }
    }
    std::future::pending().await
}

/// Keeps on disk which generation this node is in, and now and then a mark that the others are told of,
/// until `stop`. By the two they know an old copy of the disk.
pub async fn keep_marks(identity: Identity, gossip: Gossip, stop: CancellationToken) {
    let mut kept = gossip.counters().generation;
    let mut mark = identity.last_mark().unwrap_or(0);
    let mut look = interval(KEEP);
    while stop.run_until_cancelled(look.tick()).await.is_some() {
        let generation = gossip.counters().generation;
        let now = clock::unix_seconds();
        let due = now >= mark.saturating_add(MARK_SECONDS);
        let written = match (generation > kept, due) {
            (true, _) => identity.keep_generation(generation).map(|()| kept = generation),
            (false, true) => identity.keep_mark(now).map(|()| mark = now),
            (false, false) => continue,
        };
        match written {
            // Gossip ends only with the agent.
            Ok(()) if mark == now => drop(gossip.set_mark(mark).await),
            Ok(()) => {}
            Err(error) => {
                tracing::warn!(error = %Chain(&error), "cannot keep the identity's marks")
            }
        }
    }
}
