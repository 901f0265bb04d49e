use std::{
    io::{ErrorKind, Read as _, Write as _},
    net::{IpAddr, SocketAddr, TcpListener, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use anyhow::Context as _;
use serde_json::Value;

use crate::{Container, eventually, pace, traffic::ping::joined};

/// Sends `bytes` over one TCP connection, verifies every byte at the receiver, and returns the
/// duration.
///
/// # Errors
///
/// Fails if the connection cannot be opened, breaks or stalls for 30 s, or if the data is
/// corrupted.
pub fn transfer(
    from: &Container,
    to: &Container,
    address: IpAddr,
    bytes: usize,
) -> anyhow::Result<Duration> {
    let (mut client, mut server) = connect(from, to, address)?;
    let start = Instant::now();
    let expected = content(bytes);
    let data = expected.clone();
    let sender = thread::spawn(move || {
        client.write_all(&data).context("failed to write to the TCP connection")
    });
    let mut received = Vec::with_capacity(bytes);
    server.read_to_end(&mut received).context("failed to read from the TCP connection")?;
    let took = start.elapsed();
    joined(sender)?;
    anyhow::ensure!(received.len() == bytes, "{} of {bytes} bytes arrived", received.len());
    let wrong = || received.iter().zip(&expected).position(|(got, sent)| got != sent);
    anyhow::ensure!(received == expected, "corrupted byte at offset {:?}", wrong());
    Ok(took)
}

/// A background TCP connection that carries numbered blocks at a fixed interval.
#[derive(Debug)]
pub struct Flow {
    stop: Arc<AtomicBool>,
    sender: JoinHandle<anyhow::Result<u64>>,
    receiver: JoinHandle<anyhow::Result<(u64, Duration)>>,
}

/// The statistics of a finished [`Flow`].
#[derive(Clone, Copy, Debug)]
pub struct FlowSummary {
    pub sent_blocks: u64,
    pub received_blocks: u64,
    /// The longest time between two received blocks. A retransmission timeout adds at least 200 ms.
    pub longest_gap: Duration,
}

impl Flow {
    /// Opens the connection and starts sending one block per interval `every`.
    ///
    /// # Errors
    ///
    /// Fails if the connection cannot be opened.
    pub fn start(
        from: &Container,
        to: &Container,
        address: IpAddr,
        every: Duration,
    ) -> anyhow::Result<Self> {
        let (mut client, mut server) = connect(from, to, address)?;
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let sender = thread::spawn(move || {
            let start = Instant::now();
            let mut sent: u64 = 0;
            while !stopped.load(Ordering::Relaxed) {
                let mut block = [0; BLOCK];
                block[..8].copy_from_slice(&sent.to_be_bytes());
                client.write_all(&block).context("failed to write to the TCP connection")?;
                sent += 1;
                let due = every.saturating_mul(u32::try_from(sent).unwrap_or(u32::MAX));
                pace(due.saturating_sub(start.elapsed()));
            }
            Ok(sent)
        });
        let receiver = thread::spawn(move || {
            let (mut received, mut longest, mut last) = (0, Duration::ZERO, Instant::now());
            let mut block = [0; BLOCK];
            loop {
                match server.read_exact(&mut block) {
                    Ok(()) => {}
                    Err(error) if error.kind() == ErrorKind::UnexpectedEof => {
                        return Ok((received, longest));
                    }
                    Err(error) => {
                        return Err(error).context("failed to read from the TCP connection");
                    }
                }
                anyhow::ensure!(
                    block[..8] == u64::to_be_bytes(received),
                    "received a block out of sequence"
                );
                received += 1;
                longest = longest.max(last.elapsed());
                last = Instant::now();
            }
        });
        Ok(Self { stop, sender, receiver })
    }

    /// Closes the connection and returns its statistics.
    ///
    /// # Errors
    ///
    /// Fails if the connection broke or a block was missing.
    pub fn stop(self) -> anyhow::Result<FlowSummary> {
        self.stop.store(true, Ordering::Relaxed);
        let sent_blocks = joined(self.sender)?;
        let (received_blocks, longest_gap) = joined(self.receiver)?;
        Ok(FlowSummary { sent_blocks, received_blocks, longest_gap })
    }
}

/// The result of an iperf3 run.
#[derive(Clone, Copy, Debug)]
pub struct Throughput {
    pub gigabits_per_second: f64,
    pub retransmits: u64,
}

/// Measures one TCP flow between two containers with iperf3.
///
/// # Errors
///
/// Fails if iperf3 is not installed or reports an error.
pub fn throughput(
    from: &Container,
    to: &Container,
    address: IpAddr,
    seconds: u32,
) -> anyhow::Result<Throughput> {
    let server = to.sh("iperf3 --server --one-off --daemon")?;
    eventually(Duration::from_mins(1), &format!("iperf3 listens ({server})"), || {
        to.sh("ss -tlnH 'sport = 5201' | grep -q 5201")
    })?;
    let text = from
        .exec(&[
            "iperf3",
            "--client",
            &address.to_string(),
            "--time",
            &seconds.to_string(),
            "--omit",
            "1",
            "--json",
        ])?
        .ok()?;
    let report: Value = serde_json::from_str(&text)?;
    let number = |pointer: &str| {
        report
            .pointer(pointer)
            .and_then(Value::as_f64)
            .with_context(|| format!("no {pointer} in the iperf3 report"))
    };
    Ok(Throughput {
        gigabits_per_second: number("/end/sum_received/bits_per_second")? / 1e9,
        retransmits: number("/end/sum_sent/retransmits")? as u64,
    })
}

/// Opens a TCP connection from `from` to `to`, and returns the client and server sockets.
pub(crate) fn connect(
    from: &Container,
    to: &Container,
    address: IpAddr,
) -> anyhow::Result<(TcpStream, TcpStream)> {
    let listener = to.inside(|| Ok(TcpListener::bind(SocketAddr::new(address, 0))?))?;
    let target = listener.local_addr()?;
    let client = from
        .inside(|| Ok(TcpStream::connect_timeout(&target, TIMEOUT)?))
        .with_context(|| format!("{} cannot connect to {target}", from.name()))?;
    let (server, _) = listener.accept()?;
    for stream in [&client, &server] {
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.set_write_timeout(Some(TIMEOUT))?;
    }
    Ok((client, server))
}

/// Returns `bytes` of test data. Each block starts with its number, which exposes lost or repeated
/// segments. Generating every byte would cost more than the transfer in an unoptimised build.
fn content(bytes: usize) -> Vec<u8> {
    let block: Vec<u8> = (0..BLOCK).map(|at| ((at * 31) ^ (at >> 8)) as u8).collect();
    let mut data = block.repeat(bytes.div_ceil(BLOCK));
    for (number, block) in (0_u64..).zip(data.as_chunks_mut::<BLOCK>().0) {
        block[..8].copy_from_slice(&number.to_be_bytes());
    }
    data.truncate(bytes);
    data
}

const BLOCK: usize = 1024;
const TIMEOUT: Duration = Duration::from_secs(30);
