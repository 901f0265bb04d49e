use std::{net::SocketAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use quinn::{Connection, SendStream, VarInt};
use time::OffsetDateTime;
use tokio::time::Instant;
use weft_replication::membership::Signers;

use super::{
    connection::{canonical, presented},
    instance::Instance,
    refusal::{Failure, PeerRefusal},
    relay::node_behind,
    session_id::SessionId,
    traffic::{Delivery, Meter},
    trust::PeerIdentity,
};
use crate::identity::Certificate;

/// An authenticated QUIC connection to a member.
#[derive(Clone, Debug)]
pub(super) struct Link {
    pub(super) connection: Connection,
    pub(super) session: SessionId,
    /// The peer's address when the connection was established.
    pub(super) address: SocketAddr,
    pub(super) peer: Arc<PeerIdentity>,
    /// Whether the local node dialled the connection.
    pub(super) dialled: bool,
    pub(super) since: Instant,
    pub(super) since_clock: OffsetDateTime,
    pub(super) relayed: bool,
    pub(super) pass: Pass,
}

/// The result of a connection's membership check, kept so that the check can be repeated while the
/// connection is open.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pass {
    pub(super) signers: Option<Signers>,
    /// The time at which the connection closes and its keys expire.
    pub(super) expires: OffsetDateTime,
    /// The peer's clock minus the local clock.
    pub(super) clock_offset: time::Duration,
    /// The random number that identifies this run of the peer's transport.
    pub(super) instance: Instance,
}

/// A connection whose peer has proved that it holds its node key, but may not be a member.
#[derive(Debug)]
pub(super) struct Handshake {
    pub(super) connection: Connection,
    pub(super) certificate: Certificate,
    pub(super) peer: PeerIdentity,
    address: SocketAddr,
    session: SessionId,
    since: Instant,
    since_clock: OffsetDateTime,
}

impl Handshake {
    pub(super) fn new(connection: Connection, now: OffsetDateTime) -> Result<Self, PeerRefusal> {
        let certificate = presented(&connection)?;
        let peer = PeerIdentity {
            node: certificate.public_key().node_id(),
            name: certificate.name().map(str::to_owned),
            public_key: certificate.public_key(),
            validity: certificate.validity(),
        };
        let session = SessionId::of(&connection)
            .ok_or_else(|| PeerRefusal::Request("failed to derive the TLS session ID".into()))?;
        Ok(Self {
            address: canonical(connection.remote_address()),
            connection,
            certificate,
            peer,
            session,
            since: Instant::now(),
            since_clock: now,
        })
    }

    /// Returns the link to a peer that has passed the membership check.
    pub(super) fn into_link(self, pass: Pass) -> Link {
        Link {
            dialled: self.connection.side().is_client(),
            connection: self.connection,
            session: self.session,
            address: self.address,
            peer: Arc::new(self.peer),
            since: self.since,
            since_clock: self.since_clock,
            relayed: node_behind(self.address).is_some(),
            pass,
        }
    }
}

impl Link {
    /// Returns the number of ACK and PING frames received from the peer.
    pub(super) fn received_frames(&self) -> u64 {
        // Frames are counted after decryption, so a third party cannot increase the count.
        let frames = self.connection.stats().frame_rx;
        frames.acks + frames.ping
    }

    /// Returns whether the connection's membership check is outdated, because it has expired or the
    /// local clock has jumped since. Resuming a suspended host counts as a jump.
    pub(super) fn is_pass_outdated(&self, now: OffsetDateTime) -> bool {
        let jump = now - self.since_clock - self.since.elapsed();
        self.pass.expires <= now || jump.abs() > MAX_CLOCK_JUMP
    }

    pub(super) fn id(&self) -> usize {
        self.connection.stable_id()
    }

    /// Waits for the server's hello, which confirms that the client certificate was accepted. In
    /// TLS 1.3, the client finishes its handshake before the server verifies that certificate (RFC
    /// 8446 §4.4.2).
    pub(super) async fn accepted(&self) -> Result<(), Failure> {
        let mut stream = self.connection.accept_uni().await?;
        match stream.read_to_end(1).await {
            Ok(head) if head == [HELLO] => Ok(()),
            Ok(_) | Err(_) => Err(match self.connection.close_reason() {
                Some(error) => error.into(),
                None => {
                    Failure::from(&PeerRefusal::Request("the peer did not send a hello".into()))
                }
            }),
        }
    }

    /// Sends the hello that confirms to the client that its certificate was accepted.
    pub(super) async fn send_hello(&self) -> Result<(), Failure> {
        self.write(&[HELLO], Bytes::new()).await.map(drop)
    }

    /// Sends `message` on a new stream and waits until the peer acknowledges or stops the stream.
    /// Returns `false` if the connection was lost first.
    pub(super) async fn send_on_stream(&self, message: Bytes, meter: &Meter) -> bool {
        let bytes = message.len();
        let Ok(stream) = self.write(&[MESSAGE], message).await else { return false };
        meter.sent(Delivery::Stream, bytes);
        stream.stopped().await.is_ok()
    }

    async fn write(&self, head: &[u8], body: Bytes) -> Result<SendStream, Failure> {
        let lost = |_| match self.connection.close_reason() {
            Some(error) => Failure::from(error),
            None => Failure::from(&PeerRefusal::Request("the peer stopped the stream".into())),
        };
        let mut stream = self.connection.open_uni().await?;
        stream.write_all(head).await.map_err(lost)?;
        stream.write_chunk(body).await.map_err(lost)?;
        // Ignore the error. `finish` fails only if the connection was lost, which the peer task
        // handles.
        let _ = stream.finish();
        Ok(stream)
    }

    /// Sends a hello on a new stream and waits for its acknowledgement, which flushes earlier data
    /// and checks that the peer responds. Returns `false` after `limit`.
    pub(super) async fn flush(&self, limit: Duration) -> bool {
        let flushed = async {
            let mut stream = self.connection.open_uni().await.ok()?;
            stream.write_all(&[HELLO]).await.ok()?;
            stream.finish().ok()?;
            stream.stopped().await.ok()
        };
        // Give up at the timeout. Unacknowledged data may then be lost, but the transport does not
        // guarantee delivery.
        matches!(tokio::time::timeout(limit, flushed).await, Ok(Some(_)))
    }

    pub(super) fn close(&self, reason: &str) {
        self.connection.close(VarInt::from_u32(0), reason.as_bytes());
    }
}

/// Stream type of a hello, which confirms the client's certificate or requests an acknowledgement.
const HELLO: u8 = 0;
/// Stream type of a gossip message.
pub(super) const MESSAGE: u8 = 1;

const MAX_CLOCK_JUMP: Duration = Duration::from_mins(10);
