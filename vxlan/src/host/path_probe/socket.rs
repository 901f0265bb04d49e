use std::{
    io,
    net::{IpAddr, Ipv6Addr, SocketAddr},
};

use socket2::{Domain, Protocol, SockFilter, SockRef, Socket, Type};
use tokio::net::UdpSocket;

use super::prober::Probe;

/// Sends pings in the probe network and hears those of other hosts, which the kernel answers.
#[derive(Debug)]
pub(super) struct PingSocket {
    socket: UdpSocket,
    hears_requests: bool,
}

/// An ICMPv6 message that came in.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Ping {
    Request { from: Ipv6Addr },
    Reply { from: Ipv6Addr, sequence: u16 },
}

impl PingSocket {
    /// Makes a raw socket in the calling thread's namespace.
    pub(super) fn open() -> io::Result<std::net::UdpSocket> {
        let socket = Socket::new(Domain::IPV6, Type::RAW, Some(Protocol::ICMPV6))?;
        socket.set_nonblocking(true)?;
        // Probes leave together, and so come their answers. The system may grant less.
        socket.set_recv_buffer_size(BUFFER_BYTES)?;
        socket.set_send_buffer_size(BUFFER_BYTES)?;
        weft_seal::never_fragment(&socket, Ipv6Addr::UNSPECIFIED.into())?;
        // Nothing in these calls depends on the protocol.
        Ok(socket.into())
    }

    /// Must be called inside a tokio runtime.
    pub(super) fn new(socket: std::net::UdpSocket) -> io::Result<Self> {
        Ok(Self { socket: UdpSocket::from_std(socket)?, hears_requests: true })
    }

    /// Says whether the pings of other hosts are received, too: each of them wakes the agent.
    pub(super) fn hear_requests(&mut self, wanted: bool) {
        let socket = SockRef::from(&self.socket);
        let changed = match (self.hears_requests, wanted) {
            (false, true) => socket.detach_filter(),
            (true, false) => socket.attach_filter(&ONLY_REPLIES),
            (false, false) | (true, true) => return,
        };
        match changed {
            Ok(()) => self.hears_requests = wanted,
            Err(error) => tracing::debug!(%error, "the filter of probes was not changed"),
        }
    }

    /// Waits until something has come in. Cancel-safe.
    pub(super) async fn readable(&self) {
        // Without a runtime there is nothing to wait for either.
        let _ = self.socket.readable().await;
    }

    /// Takes the next ping that has come in, if one has.
    pub(super) fn receive(&self) -> Option<Ping> {
        // Of large ones the header is enough.
        let mut header = [0; HEADER];
        while let Ok((_, from)) = self.socket.try_recv_from(&mut header) {
            let IpAddr::V6(from) = from.ip() else { continue };
            match header {
                [ECHO_REQUEST, ..] => return Some(Ping::Request { from }),
                [ECHO_REPLY, _, _, _, a, b, c, d] if [a, b] == IDENTIFIER => {
                    return Some(Ping::Reply { from, sequence: u16::from_be_bytes([c, d]) });
                }
                _ => {}
            }
        }
        None
    }

    /// Sends a probe. One that does not leave the host counts as lost.
    pub(super) fn send(&self, Probe { to, sequence, size }: Probe) {
        let mut message = vec![0; usize::from(size) - IPV6_HEADER];
        message[0] = ECHO_REQUEST;
        // The kernel writes the checksum.
        message[4..6].copy_from_slice(&IDENTIFIER);
        message[6..8].copy_from_slice(&sequence.to_be_bytes());
        if let Err(error) = self.socket.try_send_to(&message, SocketAddr::new(to.into(), 0)) {
            tracing::debug!(%to, %error, "a probe was not sent");
        }
    }
}

/// RFC 4443 §4: type, code, checksum, identifier, sequence number.
const HEADER: usize = 8;
const ECHO_REQUEST: u8 = 128;
const ECHO_REPLY: u8 = 129;
/// Classic BPF (socket(7), `SO_ATTACH_FILTER`); a message begins with its type.
const ONLY_REPLIES: [SockFilter; 4] = [
    SockFilter::new((libc::BPF_LD | libc::BPF_B | libc::BPF_ABS) as u16, 0, 0, 0),
    SockFilter::new((libc::BPF_JMP | libc::BPF_JEQ) as u16, 0, 1, ECHO_REPLY as u32),
    SockFilter::new(libc::BPF_RET as u16, 0, 0, u32::MAX),
    SockFilter::new(libc::BPF_RET as u16, 0, 0, 0),
];
/// Tells our pings from those that an operator sends by hand.
const IDENTIFIER: [u8; 2] = *b"wf";
const IPV6_HEADER: usize = 40;
const BUFFER_BYTES: usize = 1 << 20;
