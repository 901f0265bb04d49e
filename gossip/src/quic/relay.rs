use std::{
    fmt, io,
    net::{IpAddr, Ipv6Addr, SocketAddr},
    pin::Pin,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll},
};

use bytes::Bytes;
use quinn::{
    AsyncUdpSocket, UdpPoller,
    udp::{RecvMeta, Transmit},
};
use tokio::sync::mpsc;
use weft_model::NodeId;

/// A fallback path for QUIC packets to members that are not directly reachable. The channels carry
/// opaque datagrams of up to [`RELAYED_BYTES`], addressed by node ID, for example over the
/// encrypted data path through a third member.
///
/// The relay is untrusted, and TLS still authenticates the peer end to end. Delivery is not
/// guaranteed: datagrams are dropped when a channel is full.
#[derive(Debug)]
pub struct RelayPath {
    pub outbound: mpsc::Sender<(NodeId, Bytes)>,
    pub inbound: mpsc::Receiver<(NodeId, Bytes)>,
}

/// Maximum size of a relayed datagram, equal to the minimum that QUIC requires (RFC 9000 §14).
pub const RELAYED_BYTES: u16 = 1200;

/// Returns the virtual address that stands for `node` on the relay path. The address never appears
/// on the wire.
///
/// The address is in the reserved, unrouted range 100::/8 (RFC 6666 uses a small part of it as a
/// discard prefix). It holds the first 15 bytes of the node ID, and the port holds the last byte.
pub(super) fn virtual_address(node: NodeId) -> SocketAddr {
    let id = node.as_bytes();
    let mut octets = [PREFIX; 16];
    octets[1..].copy_from_slice(&id[..15]);
    SocketAddr::new(Ipv6Addr::from(octets).into(), PORTS | u16::from(id[15]))
}

/// Returns the node encoded in a virtual relay address, or `None` for a real address.
pub(super) fn node_behind(address: SocketAddr) -> Option<NodeId> {
    let IpAddr::V6(ip) = address.ip() else { return None };
    let octets = ip.octets();
    let [high, low] = address.port().to_be_bytes();
    if octets[0] != PREFIX || u16::from_be_bytes([high, 0]) != PORTS {
        return None;
    }
    let mut id = [low; 16];
    id[..15].copy_from_slice(&octets[1..]);
    Some(NodeId::from(id))
}

/// A quinn socket that multiplexes the real UDP socket and the relay path.
///
/// Virtual relay addresses are IPv6, so the socket presents itself as IPv6 even if the real socket
/// is IPv4.
pub(super) struct RelaySocket {
    real: Arc<dyn AsyncUdpSocket>,
    real_is_v4: bool,
    outbound: mpsc::Sender<(NodeId, Bytes)>,
    inbound: Mutex<mpsc::Receiver<(NodeId, Bytes)>>,
    /// Alternates the polling order, so that neither the relay nor the real socket starves.
    relay_first: AtomicBool,
}

impl RelaySocket {
    pub(super) fn new(real: Arc<dyn AsyncUdpSocket>, relay: RelayPath) -> io::Result<Self> {
        let real_is_v4 = real.local_addr()?.is_ipv4();
        let RelayPath { outbound, inbound } = relay;
        let inbound = Mutex::new(inbound);
        Ok(Self { real, real_is_v4, outbound, inbound, relay_first: AtomicBool::new(false) })
    }

    fn send_relayed(&self, node: NodeId, transmit: &Transmit<'_>) {
        let segment = transmit.segment_size.unwrap_or(transmit.contents.len()).max(1);
        for datagram in transmit.contents.chunks(segment) {
            // Drop the packet if the relay channel is full or closed.
            let _ = self.outbound.try_send((node, Bytes::copy_from_slice(datagram)));
        }
    }

    /// Fills `bufs` with relayed datagrams, each from the virtual address of its sender. Drops a
    /// datagram that does not fit into its buffer.
    fn poll_relay(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [io::IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let mut inbound = self.inbound.lock().unwrap_or_else(PoisonError::into_inner);
        let mut count = 0;
        while count < bufs.len().min(meta.len()) {
            let Poll::Ready(Some((node, datagram))) = inbound.poll_recv(cx) else { break };
            let Some(room) = bufs[count].get_mut(..datagram.len()) else { continue };
            room.copy_from_slice(&datagram);
            let len = datagram.len();
            let addr = virtual_address(node);
            meta[count] = RecvMeta { addr, len, stride: len.max(1), ..RecvMeta::default() };
            count += 1;
        }
        if count == 0 { Poll::Pending } else { Poll::Ready(Ok(count)) }
    }

    /// Receives from the UDP socket, and converts IPv4 sources to IPv4-mapped addresses.
    fn poll_real(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [io::IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let received = self.real.poll_recv(cx, bufs, meta);
        if let Poll::Ready(Ok(count)) = received {
            for meta in &mut meta[..count] {
                // Discard real packets that spoof a virtual relay address.
                if node_behind(meta.addr).is_some() {
                    meta.len = 0;
                }
                if let SocketAddr::V4(v4) = meta.addr {
                    meta.addr = SocketAddr::new(v4.ip().to_ipv6_mapped().into(), v4.port());
                }
            }
        }
        received
    }
}

impl AsyncUdpSocket for RelaySocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        // Poll only the real socket for writability. The relay never blocks, because it drops
        // packets when it is full.
        self.real.clone().create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        if let Some(node) = node_behind(transmit.destination) {
            self.send_relayed(node, transmit);
            return Ok(());
        }
        if !self.real_is_v4 {
            return self.real.try_send(transmit);
        }
        let ip = transmit.destination.ip().to_canonical();
        let destination = SocketAddr::new(ip, transmit.destination.port());
        self.real.try_send(&Transmit { destination, ..transmit.clone() })
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [io::IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let relay_first = self.relay_first.fetch_xor(true, Ordering::Relaxed);
        let first = if relay_first {
            self.poll_relay(cx, bufs, meta)
        } else {
            self.poll_real(cx, bufs, meta)
        };
        match (first, relay_first) {
            (Poll::Ready(ready), _) => Poll::Ready(ready),
            (Poll::Pending, true) => self.poll_real(cx, bufs, meta),
            (Poll::Pending, false) => self.poll_relay(cx, bufs, meta),
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        let address = self.real.local_addr()?;
        Ok(match address {
            SocketAddr::V4(v4) => SocketAddr::new(v4.ip().to_ipv6_mapped().into(), v4.port()),
            SocketAddr::V6(_) => address,
        })
    }

    fn max_transmit_segments(&self) -> usize {
        self.real.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.real.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.real.may_fragment()
    }
}

impl fmt::Debug for RelaySocket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RelaySocket").field("real", &self.real).finish_non_exhaustive()
    }
}

const PREFIX: u8 = 0x01;
/// High byte of a virtual address's port, which keeps the port non-zero.
const PORTS: u16 = 0x0100;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn virtual_address_round_trips(id in any::<[u8; 16]>()) {
            let node = NodeId::from(id);
            prop_assert_eq!(node_behind(virtual_address(node)), Some(node));
        }

        #[test]
        fn real_unicast_address_is_never_virtual(
            ip in any::<u128>(), port in any::<u16>(), v4 in any::<u32>(),
        ) {
            let global = Ipv6Addr::from(ip >> 3 | 1 << 125);
            let unique = Ipv6Addr::from(ip >> 8 | 0xfd << 120);
            for ip in [global.into(), unique.into(), IpAddr::from(v4.to_be_bytes())] {
                prop_assert_eq!(node_behind(SocketAddr::new(ip, port)), None);
            }
        }
    }
}
