//! Sends unfragmented ICMP echo requests (RFC 792, RFC 4443 §4): small ones to test reachability,
//! and many sizes at once to measure the path MTU.

use std::{
    io::{self, ErrorKind},
    iter,
    net::{IpAddr, SocketAddr, UdpSocket},
    time::{Duration, Instant},
};

use etherparse::PacketBuilder;
use nix::errno::Errno;
use socket2::{Domain, Protocol, Socket, Type};
use tokio::io::Interest;
use weft_vxlan::{Namespace, NamespaceError};

/// The result of pinging a target with several packet sizes.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct Echo {
    /// The size in bytes, including the IP header, of the largest packet that got a reply.
    pub(crate) largest: Option<u16>,
    /// The round-trip time of the first reply.
    pub(crate) round_trip: Option<Duration>,
    /// The router that reported a packet as too big, and the MTU that it reported.
    pub(crate) narrow: Option<(IpAddr, u16)>,
}

/// Pings `target` from inside `namespace` with packets of up to `largest` bytes. Returns as soon as
/// the largest packet gets a reply, or after about 2.5 s.
///
/// # Errors
///
/// Fails if the namespace cannot be entered, or has no route to the target.
pub(crate) async fn echo(
    namespace: &Namespace,
    target: IpAddr,
    largest: u16,
) -> Result<Echo, EchoError> {
    namespace.run_async(move || Ok(Pinger::open(target)?.ping(largest)?)).await
}

/// Sends one small ping from the calling thread's namespace, and waits for its reply.
pub(crate) fn ping_once(target: IpAddr, identifier: u16, timeout: Duration) -> io::Result<()> {
    let pinger = Pinger { identifier, ..Pinger::open(target)? };
    let started = Instant::now();
    pinger.send(SMALL, 0)?;
    while started.elapsed() < timeout && pinger.receive(timeout)?.is_none() {}
    Ok(())
}

/// Pings `target` from the host, up to `tries` times and `pause` apart, until it replies. Unlike
/// [`echo`], this occupies no thread.
pub(crate) async fn ping_until_reply(target: IpAddr, tries: u8, pause: Duration) -> io::Result<()> {
    let pinger = Pinger::open(target)?;
    pinger.socket.set_nonblocking(true)?;

    for round in 0..tries {
        pinger.send(SMALL, round)?;
        if let Ok(result) = tokio::time::timeout(pause, pinger.wait_for_reply()).await {
            return result;
        }
    }
    Err(ErrorKind::TimedOut.into())
}

/// The size in bytes of a ping that fits any MTU.
pub(crate) const SMALL: u16 = 100;

#[derive(Debug, thiserror::Error)]
pub(crate) enum EchoError {
    #[error(transparent)]
    Namespace(#[from] NamespaceError),
    #[error("cannot send an ICMP echo request")]
    Socket(#[from] io::Error),
}

/// A raw ICMP socket. It writes its own IP headers, so that the kernel does not fragment the
/// packets.
struct Pinger {
    socket: UdpSocket,
    source: IpAddr,
    target: IpAddr,
    identifier: u16,
}

#[derive(Debug, Eq, PartialEq)]
enum Reply {
    /// An echo reply to the request of `size` bytes that was sent in `round`.
    Echo { size: u16, round: u8 },
    /// An ICMP "fragmentation needed" or "packet too big" error that reports this MTU.
    TooLarge(u16),
}

impl Pinger {
    fn open(target: IpAddr) -> io::Result<Self> {
        let (domain, protocol, any) = match target {
            IpAddr::V4(_) => (Domain::IPV4, Protocol::ICMPV4, "0.0.0.0:0"),
            IpAddr::V6(_) => (Domain::IPV6, Protocol::ICMPV6, "[::]:0"),
        };

        // Connecting a UDP socket sends nothing, but reveals the source address that the kernel
        // would use.
        let route = UdpSocket::bind(any)?;
        route.connect((target, DISCARD))?;

        let socket = Socket::new(domain, Type::RAW, Some(protocol))?;
        match target {
            IpAddr::V4(_) => socket.set_header_included_v4(true)?,
            IpAddr::V6(_) => socket.set_header_included_v6(true)?,
        }
        let source = route.local_addr()?.ip();
        Ok(Self { socket: socket.into(), source, target, identifier: rand::random() })
    }

    /// Sends rounds of echo requests until one of `largest` bytes gets a reply or all rounds are
    /// used.
    fn ping(&self, largest: u16) -> io::Result<Echo> {
        let mut echo = Echo::default();
        let mut round_starts = Vec::new();
        for round in 0..ROUNDS {
            let started = Instant::now();
            round_starts.push(started);

            self.send_round(round, largest, echo.largest)?;

            // Collect replies until the round's time is up. A read timeout must not be zero.
            while let Some(left) = TIMEOUT.checked_sub(started.elapsed()) {
                match self.receive(left.max(Duration::from_millis(1)))? {
                    Some((_, Reply::Echo { size, round: sent_in_round })) => {
                        echo.largest = echo.largest.max(Some(size));
                        // Measure from the round in which the request was sent, which on a slow
                        // path may be an earlier one.
                        let sent = round_starts.get(usize::from(sent_in_round)).unwrap_or(&started);
                        echo.round_trip.get_or_insert_with(|| sent.elapsed());
                    }
                    Some((router, Reply::TooLarge(mtu))) => echo.narrow = Some((router, mtu)),
                    None => {}
                }
                if echo.largest == Some(largest) {
                    return Ok(echo);
                }
            }
        }
        Ok(echo)
    }

    /// Sends the requests of one round: each of `SIZES` below `largest`, and then `largest` itself,
    /// which later rounds send several times.
    ///
    /// `passed` is the largest size that has had a reply. Only sizes above it are sent again,
    /// because their earlier packets may have been lost at random.
    fn send_round(&self, round: u8, largest: u16, passed: Option<u16>) -> io::Result<()> {
        let copies = iter::repeat_n(largest, if round == 0 { 1 } else { RETRY_COPIES });
        let sizes = SIZES.iter().copied().filter(|size| *size < largest).chain(copies);

        for size in sizes.filter(|size| passed.is_none_or(|passed| *size > passed)) {
            match self.send(size, round) {
                // Skip a size that exceeds the MTU of a local interface.
                Err(error) if error.raw_os_error() == Some(Errno::EMSGSIZE as i32) => {}
                sent => sent?,
            }
        }
        Ok(())
    }

    /// Sends an echo request of `size` bytes. The size also serves as the sequence number, and
    /// `round` as the payload.
    fn send(&self, size: u16, round: u8) -> io::Result<()> {
        let mut packet = Vec::with_capacity(size.into());
        let payload = |headers| vec![round; usize::from(size).saturating_sub(headers)];
        let written = match (self.source, self.target) {
            (IpAddr::V4(source), IpAddr::V4(target)) => {
                PacketBuilder::ipv4(source.octets(), target.octets(), HOPS)
                    .icmpv4_echo_request(self.identifier, size)
                    .write(&mut packet, &payload(IPV4_HEADER_LEN + ICMP_HEADER_LEN))
            }
            (IpAddr::V6(source), IpAddr::V6(target)) => {
                PacketBuilder::ipv6(source.octets(), target.octets(), HOPS)
                    .icmpv6_echo_request(self.identifier, size)
                    .write(&mut packet, &payload(IPV6_HEADER_LEN + ICMP_HEADER_LEN))
            }
            (IpAddr::V4(_), IpAddr::V6(_)) | (IpAddr::V6(_), IpAddr::V4(_)) => {
                return Err(ErrorKind::AddrNotAvailable.into());
            }
        };
        written.map_err(io::Error::other)?;
        self.socket.send_to(&packet, SocketAddr::new(self.target, 0)).map(drop)
    }

    /// Waits up to `timeout` for one packet. Returns `None` on timeout or for an unrelated packet.
    fn receive(&self, timeout: Duration) -> io::Result<Option<(IpAddr, Reply)>> {
        self.socket.set_read_timeout(Some(timeout))?;
        match self.read() {
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
                Ok(None)
            }
            read => read,
        }
    }

    /// Waits for an echo reply from the target itself. The socket must be non-blocking.
    async fn wait_for_reply(&self) -> io::Result<()> {
        let socket = tokio::net::UdpSocket::from_std(self.socket.try_clone()?)?;
        loop {
            let read = socket.async_io(Interest::READABLE, || self.read()).await?;
            if matches!(read, Some((from, Reply::Echo { .. })) if from == self.target) {
                return Ok(());
            }
        }
    }

    /// Reads one packet, and returns its sender and meaning unless it is unrelated.
    fn read(&self) -> io::Result<Option<(IpAddr, Reply)>> {
        let mut buffer = [0; 512];
        let (length, from) = self.socket.recv_from(&mut buffer)?;
        let reply = answer(&buffer[..length], self.target, self.identifier);
        Ok(reply.map(|reply| (from.ip(), reply)))
    }
}

/// Parses a packet from the raw socket. Returns `None` unless it responds to a request with our
/// `identifier`. IPv4 packets include the IP header, and IPv6 packets do not.
fn answer(packet: &[u8], target: IpAddr, identifier: u16) -> Option<Reply> {
    const IDENTIFIER_OFFSET: usize = 4;
    const SEQUENCE_OFFSET: usize = 6;
    const MTU_OFFSET: usize = 6;

    let (message, echo_reply) = match target {
        IpAddr::V4(_) => (ipv4_payload(packet)?, ICMP_ECHOREPLY),
        IpAddr::V6(_) => (packet, ICMPV6_ECHO_REPLY),
    };
    let &[kind, code, ..] = message else { return None };
    let is_ours = |echo: &[u8]| u16_at(echo, IDENTIFIER_OFFSET) == Some(identifier);

    if kind == echo_reply && is_ours(message) {
        // Our requests carry their size as the sequence number, and their round in the first byte
        // of the payload.
        let size = u16_at(message, SEQUENCE_OFFSET)?;
        let round = *message.get(ICMP_HEADER_LEN)?;
        return Some(Reply::Echo { size, round });
    }

    // An error message quotes our request, including its IP header, after its own header.
    let quoted = message.get(ICMP_HEADER_LEN..)?;
    let request = match (target, kind, code) {
        (IpAddr::V4(_), ICMP_DEST_UNREACH, ICMP_FRAG_NEEDED) => ipv4_payload(quoted)?,
        (IpAddr::V6(_), ICMPV6_PKT_TOOBIG, _) => quoted.get(IPV6_HEADER_LEN..)?,
        _ => return None,
    };
    let mtu = u16_at(message, MTU_OFFSET)?;
    is_ours(request).then_some(Reply::TooLarge(mtu))
}

fn ipv4_payload(packet: &[u8]) -> Option<&[u8]> {
    let header_length = usize::from(packet.first()? & 0x0f) * 4;
    packet.get(header_length..)
}

fn u16_at(bytes: &[u8], offset: usize) -> Option<u16> {
    Some(u16::from_be_bytes(bytes.get(offset..offset + 2)?.try_into().ok()?))
}

const IPV4_HEADER_LEN: usize = 20;
const IPV6_HEADER_LEN: usize = 40;
const ICMP_HEADER_LEN: usize = 8;

const ICMP_ECHOREPLY: u8 = 0;
const ICMP_DEST_UNREACH: u8 = 3;
const ICMP_FRAG_NEEDED: u8 = 4;
const ICMPV6_PKT_TOOBIG: u8 = 2;
const ICMPV6_ECHO_REPLY: u8 = 129;

/// The packet sizes to try in addition to the largest. They match the MTUs of common tunnels and
/// links.
const SIZES: [u16; 14] =
    [100, 576, 1000, 1200, 1280, 1350, 1400, 1420, 1450, 1480, 1492, 1500, 4000, 8900];
/// The number of ping rounds, chosen so that their total duration exceeds the longest supported
/// round trip of 2 s.
const ROUNDS: u8 = 5;
/// The number of full-size packets in each retry. Several are sent so that random loss does not
/// look like a small MTU.
const RETRY_COPIES: usize = 3;
const TIMEOUT: Duration = Duration::from_millis(500);
const HOPS: u8 = 64;
/// The discard port (RFC 863), used only for a route lookup. No packet is sent to it.
const DISCARD: u16 = 9;

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[tokio::test]
    #[ignore = "needs root: run `make test`"]
    async fn loopback_replies_to_largest_size() {
        let here = Namespace::current().unwrap();
        for target in ["127.0.0.1", "::1"] {
            let found = echo(&here, target.parse().unwrap(), 9000).await.unwrap();
            assert_eq!((found.largest, found.narrow), (Some(9000), None), "{target}");
            assert!(found.round_trip.unwrap() < TIMEOUT);
        }
    }

    #[test]
    fn only_a_reply_to_this_ping_counts() {
        const ICMPV6_ECHO_REQUEST: u8 = 128;
        let target = "2001:db8::2".parse().unwrap();
        let message = |kind| [kind, 0, 0, 0, 0, 7, 0, 100, 3];

        let reply = message(ICMPV6_ECHO_REPLY);
        assert_eq!(answer(&reply, target, 7), Some(Reply::Echo { size: 100, round: 3 }));
        assert_eq!(answer(&reply, target, 8), None);
        assert_eq!(answer(&message(ICMPV6_ECHO_REQUEST), target, 7), None);
        assert_eq!(answer(&[], target, 7), None);
    }

    #[test]
    fn fragmentation_needed_is_matched_by_identifier() {
        let target = IpAddr::from(Ipv4Addr::new(192, 0, 2, 2));
        let sent = PacketBuilder::ipv4([192, 0, 2, 1], [192, 0, 2, 2], HOPS);
        let mut packet = vec![0x45; 20];
        packet.extend([3, 4, 0, 0, 0, 0]);
        packet.extend(1400_u16.to_be_bytes());
        sent.icmpv4_echo_request(7, 1500).write(&mut packet, &[]).unwrap();
        assert_eq!(answer(&packet, target, 7), Some(Reply::TooLarge(1400)));
        assert_eq!(answer(&packet, target, 8), None);
        assert_eq!(answer(&packet[..30], target, 7), None);
    }
}
