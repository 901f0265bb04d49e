use std::{
    io::{ErrorKind, Read as _},
    mem::MaybeUninit,
    net::{IpAddr, SocketAddr},
    os::fd::AsFd,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use anyhow::Context as _;
use nix::{
    libc::{MSG_DONTWAIT, MSG_PEEK},
    sys::socket::{setsockopt, sockopt::RcvBufForce},
};
use socket2::{Domain, Protocol, Socket, Type};

use crate::{Container, wait::Ticker};

/// A raw ICMP socket in a container, for pinging without starting a process (RFC 792, RFC 4443 §4).
#[derive(Debug)]
pub struct Pinger {
    socket: Socket,
    target: IpAddr,
    identifier: u16,
}

impl Pinger {
    /// Opens a socket in `from` for pinging `target`.
    ///
    /// # Errors
    ///
    /// Fails if the container has exited or has no route to `target`.
    pub fn open(from: &Container, target: IpAddr) -> anyhow::Result<Self> {
        let (domain, protocol) = match target {
            IpAddr::V4(_) => (Domain::IPV4, Protocol::ICMPV4),
            IpAddr::V6(_) => (Domain::IPV6, Protocol::ICMPV6),
        };
        let socket = from.inside(|| Ok(Socket::new(domain, Type::RAW, Some(protocol))?))?;
        socket
            .connect(&SocketAddr::new(target, 0).into())
            .with_context(|| format!("{} has no route to {target}", from.name()))?;
        let identifier = (std::process::id() & 0xffff) as u16;
        Ok(Self { socket, target, identifier })
    }

    /// Sends echo request `sequence` and returns the round-trip time, or `None` on a timeout.
    ///
    /// # Errors
    ///
    /// Fails on a socket error. An unreachable target counts as a timeout.
    pub fn echo(&self, sequence: u16, timeout: Duration) -> anyhow::Result<Option<Duration>> {
        let start = Instant::now();
        self.send(sequence)?;
        while let Some(left) = timeout.checked_sub(start.elapsed()).filter(|left| !left.is_zero()) {
            match self.receive(left)? {
                Some(answered) if answered == sequence => return Ok(Some(start.elapsed())),
                Some(_) | None => {}
            }
        }
        Ok(None)
    }

    fn send(&self, sequence: u16) -> anyhow::Result<()> {
        match self.socket.send(&echo_request(self.target, self.identifier, sequence)) {
            Ok(_) => Ok(()),
            Err(error) if is_unreachable(&error) => Ok(()),
            Err(error) => Err(error).with_context(|| format!("cannot ping {}", self.target)),
        }
    }

    /// Returns the sequence number of the next echo reply, or `None` on a timeout or another ICMP
    /// message.
    fn receive(&self, timeout: Duration) -> anyhow::Result<Option<u16>> {
        self.socket.set_read_timeout(Some(timeout))?;
        let mut buffer = [0; 2048];
        match (&self.socket).read(&mut buffer) {
            Ok(length) => Ok(self.answered(&buffer[..length])),
            Err(error) if is_unreachable(&error) => Ok(None),
            Err(error) => Err(error).context("cannot read from the raw socket"),
        }
    }

    fn is_readable(&self) -> bool {
        self.socket.recv_with_flags(&mut [MaybeUninit::uninit()], MSG_PEEK | MSG_DONTWAIT).is_ok()
    }

    fn answered(&self, packet: &[u8]) -> Option<u16> {
        // A raw IPv4 socket delivers the IP header too, whereas a raw IPv6 socket does not.
        let (message, reply) = match self.target {
            IpAddr::V4(_) => (packet.get(usize::from(packet.first()? & 0x0f) * 4..)?, 0),
            IpAddr::V6(_) => (packet, 129),
        };
        let ours = *message.first()? == reply
            && message.get(4..6)? == self.identifier.to_be_bytes().as_slice();
        ours.then(|| Some(u16::from_be_bytes([*message.get(6)?, *message.get(7)?])))?
    }
}

/// A background ping that sends echo requests at a fixed interval.
#[derive(Debug)]
pub struct PingStream {
    stop: Arc<AtomicBool>,
    /// The total number of requests, set when the sender stops.
    all: Arc<OnceLock<u64>>,
    sender: JoinHandle<anyhow::Result<u64>>,
    receiver: JoinHandle<anyhow::Result<PingSummary>>,
}

/// The statistics of a finished [`PingStream`].
#[derive(Clone, Debug, Default)]
pub struct PingSummary {
    pub sent: u64,
    pub received: u64,
    /// The longest time between two replies.
    pub longest_gap: Duration,
    /// The gaps in the reply sequence, each as the time at which it ended and the number of missing
    /// replies.
    pub holes: Vec<(Duration, u16)>,
}

impl PingSummary {
    pub fn lost(&self) -> u64 {
        self.sent.saturating_sub(self.received)
    }
}

impl PingStream {
    /// Starts sending one echo request per interval `every`.
    ///
    /// # Errors
    ///
    /// See [`Pinger::open`].
    pub fn start(from: &Container, target: IpAddr, every: Duration) -> anyhow::Result<Self> {
        let stop = Arc::new(AtomicBool::new(false));
        let outgoing = Pinger::open(from, target)?;
        let incoming = Pinger { socket: outgoing.socket.try_clone()?, ..outgoing };
        enlarge_receive_buffer(&incoming.socket)?;
        let stopped = Arc::clone(&stop);
        let sender = thread::spawn(move || {
            let mut ticker = Ticker::new(every);
            let mut sent: u64 = 0;
            while !stopped.load(Ordering::Relaxed) {
                outgoing.send((sent & 0xffff) as u16)?;
                sent += 1;
                ticker.wait();
            }
            Ok(sent)
        });
        let all: Arc<OnceLock<u64>> = Arc::default();
        let total = Arc::clone(&all);
        let receiver = thread::spawn(move || {
            let (start, mut last) = (Instant::now(), Instant::now());
            let (mut summary, mut expected) = (PingSummary::default(), 0_u16);
            // Once the sender has stopped, two seconds without a reply mean that the rest are lost.
            // If this thread has stalled for that long, they are waiting in the socket instead.
            while total.get().is_none_or(|all| {
                summary.received < *all && (last.elapsed() < LOSS_TIMEOUT || incoming.is_readable())
            }) {
                let Some(sequence) = incoming.receive(Duration::from_millis(100))? else {
                    continue;
                };
                summary.received += 1;
                summary.longest_gap = summary.longest_gap.max(last.elapsed());
                if sequence != expected {
                    let missing = sequence.wrapping_sub(expected);
                    summary.holes.push((start.elapsed(), missing));
                }
                expected = sequence.wrapping_add(1);
                last = Instant::now();
            }
            Ok(summary)
        });
        Ok(Self { stop, all, sender, receiver })
    }

    /// Stops sending, waits for outstanding replies and returns the statistics.
    ///
    /// # Errors
    ///
    /// Fails if the sender or the receiver hit a socket error.
    pub fn stop(self) -> anyhow::Result<PingSummary> {
        self.stop.store(true, Ordering::Relaxed);
        let sent = joined(self.sender);
        // Set the total even if the sender failed, so that the receiver thread exits.
        let _ = self.all.set(*sent.as_ref().unwrap_or(&0));
        let sent = sent?;
        Ok(PingSummary { sent, ..joined(self.receiver)? })
    }
}

/// Enlarges a socket's receive buffer, so that overflow on a busy machine is not mistaken for
/// network loss. SO_RCVBUFFORCE lets root exceed `rmem_max` (socket(7)).
pub(crate) fn enlarge_receive_buffer(socket: &impl AsFd) -> anyhow::Result<()> {
    setsockopt(socket, RcvBufForce, &RECEIVE_BUFFER_BYTES)
        .context("cannot enlarge the receive buffer")
}

pub(crate) fn joined<T>(thread: JoinHandle<anyhow::Result<T>>) -> anyhow::Result<T> {
    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

fn echo_request(target: IpAddr, identifier: u16, sequence: u16) -> Vec<u8> {
    let kind = if target.is_ipv4() { 8 } else { 128 };
    let mut message = vec![kind, 0, 0, 0];
    message.extend(identifier.to_be_bytes());
    message.extend(sequence.to_be_bytes());
    message.extend([0; 48]);
    // For ICMPv6 the kernel computes the checksum, because it covers a pseudo-header.
    if target.is_ipv4() {
        let sum = checksum(&message);
        message[2..4].copy_from_slice(&sum.to_be_bytes());
    }
    message
}

/// Returns the Internet checksum of an even number of bytes (RFC 1071).
fn checksum(bytes: &[u8]) -> u16 {
    let words = bytes.as_chunks().0.iter().map(|pair| u32::from(u16::from_be_bytes(*pair)));
    let mut sum: u32 = words.sum();
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    !(sum as u16)
}

fn is_unreachable(error: &std::io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::WouldBlock
            | ErrorKind::TimedOut
            | ErrorKind::HostUnreachable
            | ErrorKind::NetworkUnreachable
            | ErrorKind::Interrupted
    )
}

const RECEIVE_BUFFER_BYTES: usize = 16 << 20;
const LOSS_TIMEOUT: Duration = Duration::from_secs(2);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn echo_request_has_valid_checksum() {
        let message = echo_request(IpAddr::from([10, 0, 0, 1]), 77, 3);
        assert_eq!(checksum(&message), 0);
    }
}
