//! Pings the underlay address of a peer whose agent is silent (RFC 792, RFC 4443 §4).
//!
//! Pings supplement gossip's host probe, which relies on ICMP errors. Echo replies have no rate
//! limit by default, and do not depend on the agent's port. But they prove no identity: any machine
//! that takes over the address answers too.

use std::{collections::BTreeSet, io, net::SocketAddr, time::Duration};

use futures::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use socket2::{Domain, Protocol, Socket, Type};
use tokio::{net::UdpSocket, time};
use weft_model::NodeId;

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
            self.results.push(Box::pin(async move { (node, ping(address).await) }));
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

/// Sends echo requests to the host at `address` until it replies, for up to a second.
async fn ping(address: SocketAddr) -> io::Result<()> {
    let socket = connect(address)?;
    let echo = Echo { is_ipv4: address.is_ipv4(), token: rand::random() };

    for _ in 0..TRIES {
        socket.send(&echo.request()).await?;
        if let Ok(result) = time::timeout(PAUSE, echo.wait_for_reply(&socket)).await {
            return result;
        }
    }
    Err(io::ErrorKind::TimedOut.into())
}

/// Opens a raw socket that receives the ICMP messages of the host at `address`.
fn connect(mut address: SocketAddr) -> io::Result<UdpSocket> {
    let protocol = if address.is_ipv4() { Protocol::ICMPV4 } else { Protocol::ICMPV6 };
    let socket =
        Socket::new(Domain::for_address(address), Type::RAW.nonblocking(), Some(protocol))?;
    address.set_port(0);
    socket.connect(&address.into())?;

    // Wrap the raw socket in a `UdpSocket`, which works for any protocol. tokio has no raw socket
    // type.
    UdpSocket::from_std(socket.into())
}

struct Echo {
    is_ipv4: bool,
    /// A random identifier and sequence number, so that a late reply to an earlier ping does not count.
    token: [u8; 4],
}

impl Echo {
    fn request(&self) -> [u8; 8] {
        let mut message = [0; 8];
        message[0] = if self.is_ipv4 { ICMP_ECHO } else { ICMPV6_ECHO_REQUEST };
        message[4..].copy_from_slice(&self.token);

        // Fill in the checksum for IPv4. The kernel does that only for ICMPv6.
        if self.is_ipv4 {
            let checksum = internet_checksum(&message);
            message[2..4].copy_from_slice(&checksum.to_be_bytes());
        }
        message
    }

    async fn wait_for_reply(&self, socket: &UdpSocket) -> io::Result<()> {
        let mut packet = [0; 128];
        loop {
            let len = socket.recv(&mut packet).await?;
            if self.is_reply(&packet[..len]) {
                return Ok(());
            }
        }
    }

    fn is_reply(&self, packet: &[u8]) -> bool {
        // Skip the IP header, which a raw socket includes only for IPv4.
        let header_len = match packet.first() {
            Some(first) if self.is_ipv4 => 4 * usize::from(first & 0x0f),
            _ => 0,
        };
        let Some([kind, _code, _, _, token @ ..]) = packet.get(header_len..) else { return false };

        let reply = if self.is_ipv4 { ICMP_ECHOREPLY } else { ICMPV6_ECHO_REPLY };
        *kind == reply && *token == self.token
    }
}

/// Computes the checksum of RFC 1071.
fn internet_checksum(message: &[u8; 8]) -> u16 {
    let mut sum = 0_u16;
    for word in message.as_chunks().0 {
        let (wrapped, carry) = sum.overflowing_add(u16::from_be_bytes(*word));
        sum = wrapped + u16::from(carry);
    }
    !sum
}

const ICMP_ECHOREPLY: u8 = 0;
const ICMP_ECHO: u8 = 8;
const ICMPV6_ECHO_REQUEST: u8 = 128;
const ICMPV6_ECHO_REPLY: u8 = 129;

const TRIES: u32 = 4;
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

    #[test]
    fn only_a_reply_to_this_ping_counts() {
        let echo = Echo { is_ipv4: false, token: [1, 2, 3, 4] };

        assert!(echo.is_reply(&[ICMPV6_ECHO_REPLY, 0, 0, 0, 1, 2, 3, 4]));
        assert!(!echo.is_reply(&[ICMPV6_ECHO_REPLY, 0, 0, 0, 1, 2, 3, 5]));
        assert!(!echo.is_reply(&echo.request()));
        assert!(!echo.is_reply(&[]));
    }
}
