use tokio::sync::mpsc;
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use weft_gossip::quic;
use weft_seal::{RelayError, RelayPath};

/// Connects the agent's QUIC endpoint to the tunnel's relay path until `stop` is cancelled.
pub(super) fn connect(
    path: RelayPath,
    tracker: &TaskTracker,
    stop: CancellationToken,
) -> quic::RelayPath {
    let (sender, inbound) = path.split();
    let (outbound, mut datagrams) = mpsc::channel(CAPACITY);
    tracker.spawn(async move {
        while let Some(Some((node, datagram))) = stop.run_until_cancelled(datagrams.recv()).await {
            match sender.send(node, datagram) {
                Ok(()) => {}
                // Dropping the datagram is safe, because QUIC retransmits lost data.
                Err(error @ (RelayError::Full | RelayError::Size { .. })) => {
                    tracing::trace!(%node, %error, "dropped a QUIC datagram on the relay path");
                }
                Err(RelayError::Stopped) => return,
            }
        }
    });
    quic::RelayPath { outbound, inbound }
}

const CAPACITY: usize = 256;
