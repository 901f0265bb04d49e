//! Detects a state directory that was cloned or restored from an old backup. An agent with such a
//! copy could allocate addresses that are already in use.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, interval};
use tokio_util::sync::CancellationToken;
use weft_gossip::{
    Carrier as _, Gossip,
    identity::Identity,
    quic::{FailureReason, QuicCarrier},
};
pub use weft_host::state_files::StaleState;
use weft_model::{Chain, Member};
use weft_storage::off_worker;

pub use crate::compat::stale_state::keep_marks;
use crate::{
    findings::{Reporter, unwritable},
    host::clock,
};

/// The period after startup in which a cloned identity stops the agent. After that the agent keeps
/// running, and `weft status` reports the problem.
const DETECTION_WINDOW: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const PERSIST_INTERVAL: Duration = Duration::from_secs(5);
/// The interval, in seconds, at which the agent stores a timestamp and publishes it to peers. A
/// restored backup that is older than this interval can be detected.
const MARK_SECONDS: u64 = 600;

/// Completes if the state directory turns out to be a copy: another host proves that it has the
/// same identity, or peers hold newer records from this node than its disk does.
pub async fn found(carrier: &QuicCarrier, gossip: &Gossip) -> StaleState {
    let began = Instant::now();
    let mut ticks = interval(POLL_INTERVAL);
    loop {
        ticks.tick().await;
        // If peers know of an agent run that the state directory does not record, the directory is
        // an old backup.
        if gossip.counters().forgotten_lives > 0 {
            return StaleState::Restored;
        }
        if began.elapsed() >= DETECTION_WINDOW {
            // Stop looking for clones, but keep polling for a restored backup, because the first
            // response from a peer may come late.
            ticks.reset_after(PERSIST_INTERVAL);
            continue;
        }

        let failures = carrier.last_failures();
        for (address, last) in &failures {
            // A peer may reject one of two connections from the same agent, so ignore peers that
            // are connected.
            let is_connected = carrier.peers().iter().any(|peer| peer.address == *address);
            if is_connected {
                continue;
            }

            // The peer reports that the host at `other` uses this node's identity. Verify that
            // directly.
            let Some(other) = last.failure.copied_from() else { continue };
            match failures.get(&other) {
                Some(attempt) if attempt.failure.reason == FailureReason::OwnIdentity => {
                    return StaleState::Copied(other);
                }
                // Sending any datagram starts a TLS handshake, which reveals the other host's
                // identity.
                Some(_) | None => carrier.send(other, Bytes::new()),
            }
        }
    }
}

/// Persists this node's gossip generation and a periodic timestamp mark, and publishes the mark.
/// Peers use both to detect an old copy of the state directory. Runs until `stop` is cancelled.
pub(crate) async fn keep_marks_reporting(
    identity: Identity,
    gossip: Gossip,
    findings: Reporter,
    stop: CancellationToken,
) {
    let mut stored_generation = gossip.counters().generation;
    let mut mark = identity.last_mark().unwrap_or(0);
    let mut ticks = interval(PERSIST_INTERVAL);

    while stop.run_until_cancelled(ticks.tick()).await.is_some() {
        let generation = gossip.counters().generation;
        let now = clock::unix_seconds();
        // Require a running peer, because an old copy that recorded a new mark while isolated would
        // look current after a restart.
        let is_peer = |member: &Member| member.id != identity.node();
        let is_mark_due = now >= mark.saturating_add(MARK_SECONDS)
            && gossip.view().borrow().running().any(is_peer);

        let identity = identity.clone();
        // Write at most one value per tick. A new generation goes first.
        let written = if generation > stored_generation {
            let written = off_worker(move || identity.keep_generation(generation)).await;
            if written.is_ok() {
                stored_generation = generation;
            }
            written
        } else if is_mark_due {
            let written = off_worker(move || identity.keep_mark(now)).await;
            if written.is_ok() {
                mark = now;
            }
            written
        } else {
            continue;
        };

        findings.set(
            written.as_ref().err().map(|error| unwritable("its gossip generation", Chain(error))),
        );
        match written {
            // Publish a mark that was just written. This fails only during shutdown.
            Ok(()) if mark == now => drop(gossip.set_mark(mark).await),
            Ok(()) => {}
            Err(error) => {
                tracing::warn!(error = %Chain(&error), "failed to persist the gossip generation or timestamp mark")
            }
        }
    }
}
