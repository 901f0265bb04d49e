use std::{
    io::ErrorKind,
    net::{IpAddr, SocketAddr, UdpSocket},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use anyhow::Context as _;

use crate::{
    Container,
    traffic::ping::{enlarge_receive_buffer, joined},
    wait::Ticker,
};

/// A background stream of numbered UDP datagrams, sent at a fixed interval.
///
/// The sender pauses while it is far ahead of the receiver. A busy machine thus overflows no queue,
/// and every lost datagram is a fault.
#[derive(Debug)]
pub struct Sequence {
    stop: Arc<AtomicBool>,
    /// The total number of datagrams, set when the sender stops.
    all: Arc<OnceLock<u64>>,
    sender: JoinHandle<anyhow::Result<u64>>,
    receiver: JoinHandle<anyhow::Result<Arrived>>,
}

/// The statistics of a finished [`Sequence`].
#[derive(Clone, Copy, Debug, Default)]
pub struct SequenceSummary {
    pub sent: u64,
    pub arrived: Arrived,
}

/// The receiver's statistics for a [`Sequence`].
#[derive(Clone, Copy, Debug, Default)]
pub struct Arrived {
    /// The number of distinct datagrams received.
    pub datagrams: u64,
    /// The number of datagrams received out of order.
    pub late: u64,
    pub twice: u64,
    /// The longest time between two received datagrams.
    pub longest_gap: Duration,
}

impl SequenceSummary {
    pub fn lost(&self) -> u64 {
        self.sent.saturating_sub(self.arrived.datagrams)
    }
}

impl Sequence {
    /// Starts sending one datagram per interval `every`.
    ///
    /// # Errors
    ///
    /// Fails if a container has exited.
    pub fn start(
        from: &Container,
        to: &Container,
        address: IpAddr,
        payload_bytes: usize,
        every: Duration,
    ) -> anyhow::Result<Self> {
        let receiver = to.inside(|| Ok(UdpSocket::bind(SocketAddr::new(address, 0))?))?;
        enlarge_receive_buffer(&receiver)?;
        let target = receiver.local_addr()?;
        let unspecified = if address.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
        let sender = from.inside(|| Ok(UdpSocket::bind(unspecified)?))?;
        sender.connect(target).with_context(|| format!("no route to {target}"))?;
        receiver.set_read_timeout(Some(Duration::from_millis(50)))?;
        let stop = Arc::new(AtomicBool::new(false));
        let all: Arc<OnceLock<u64>> = Arc::default();
        let (sending, total) = (Arc::clone(&stop), Arc::clone(&all));
        let highest = Arc::new(AtomicU64::new(0));
        let received = Arc::clone(&highest);
        let sender = thread::spawn(move || {
            let (mut ticker, mut sent) = (Ticker::new(every), 0_u64);
            let mut payload = vec![0; payload_bytes.max(8)];
            while !sending.load(Ordering::Relaxed) {
                if sent - received.load(Ordering::Relaxed) < WINDOW {
                    payload[..8].copy_from_slice(&sent.to_be_bytes());
                    sender.send(&payload).context("cannot send a datagram")?;
                    sent += 1;
                }
                ticker.wait();
            }
            Ok(sent)
        });
        let receiver = thread::spawn(move || receive(&receiver, &total, &highest));
        Ok(Self { stop, all, sender, receiver })
    }

    /// Stops sending, waits for datagrams in flight and returns the statistics.
    ///
    /// # Errors
    ///
    /// Fails if the sender or the receiver hit a socket error.
    pub fn stop(self) -> anyhow::Result<SequenceSummary> {
        self.stop.store(true, Ordering::Relaxed);
        let sent = joined(self.sender);
        // Set the total even if the sender failed, so that the receiver thread exits.
        let _ = self.all.set(*sent.as_ref().unwrap_or(&0));
        let sent = sent?;
        Ok(SequenceSummary { sent, arrived: joined(self.receiver)? })
    }
}

/// Counts datagrams until the sender has stopped and all have arrived, or the missing ones have
/// timed out. It returns only after a read timeout, so that trailing duplicates are counted.
/// It keeps the highest number that has arrived in `highest`.
fn receive(
    socket: &UdpSocket,
    all: &OnceLock<u64>,
    highest: &AtomicU64,
) -> anyhow::Result<Arrived> {
    let mut arrived = Arrived::default();
    let mut seen = Vec::new();
    let (mut last, mut buffer) = (Instant::now(), [0; 65536]);
    loop {
        let length = match socket.recv(&mut buffer) {
            Ok(length) => length,
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
                let complete = all.get().is_some_and(|&all| arrived.datagrams >= all);
                if complete || all.get().is_some() && last.elapsed() > LOSS_TIMEOUT {
                    return Ok(arrived);
                }
                continue;
            }
            Err(error) => return Err(error).context("cannot receive a datagram"),
        };
        let number =
            buffer[..length].first_chunk().copied().context("received a truncated datagram")?;
        let number = u64::from_be_bytes(number);
        arrived.late += u64::from(number < highest.fetch_max(number, Ordering::Relaxed));

        let number = usize::try_from(number)?;
        if seen.len() <= number {
            seen.resize(number + 1, false);
        }
        if std::mem::replace(&mut seen[number], true) {
            arrived.twice += 1
        } else {
            arrived.datagrams += 1
        }
        arrived.longest_gap = arrived.longest_gap.max(last.elapsed());
        last = Instant::now();
    }
}

/// The most datagrams in flight. The windows of 16 streams fill half of a TAP's queue.
const WINDOW: u64 = 64;

/// The time after the last received datagram at which missing datagrams count as lost.
const LOSS_TIMEOUT: Duration = crate::wait::REPLY_TIMEOUT;
