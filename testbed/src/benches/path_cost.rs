//! Compares the kernel's cost of an operation on several network paths, with little noise.
//!
//! One thread holds both ends of each path, so a packet crosses the whole path inside the sending
//! system call and no scheduler delay is measured. The paths take turns of one millisecond, so
//! drift in the machine's speed affects all of them alike. Include a copy of the first path as a
//! control: its ratio shows the remaining noise.

use std::{
    fmt,
    fs::File,
    io::Read as _,
    net::SocketAddr,
    path::PathBuf,
    time::{Duration, Instant},
};

use anyhow::{Context as _, ensure};
use nix::{
    sched::{CloneFlags, CpuSet, sched_getcpu, sched_setaffinity, setns},
    unistd::Pid,
};
use socket2::{Domain, Socket, Type};
use weft_testbed::{in_network_namespace, report::percentile};

const TURN: Duration = Duration::from_millis(1);
const WARM_UP_ROUNDS: usize = 20;
const MESSAGE_BYTES: usize = 64;
const TIMEOUT: Duration = Duration::from_secs(5);

/// A path from a client to a server.
#[derive(Debug)]
pub(crate) struct Path {
    pub(crate) name: &'static str,
    /// The client's network namespace.
    pub(crate) client: PathBuf,
    /// The server's network namespace.
    pub(crate) server: PathBuf,
    /// The address that the client connects to.
    pub(crate) target: SocketAddr,
    /// The address that the server binds. It differs from `target` on a path with NAT.
    pub(crate) listen: SocketAddr,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Operation {
    /// Opens a TCP connection, exchanges a request and a response, and closes it.
    Connect,
    /// Exchanges a request and a response on an established TCP connection.
    RoundTrip,
    /// Sends one UDP datagram.
    Datagram,
}

/// The operations per second of one path, in each round.
#[derive(Debug)]
pub(crate) struct Rates(Vec<f64>);

/// The median of the per-round ratios of two rates, with its 95% confidence interval.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Ratio {
    pub(crate) median: f64,
    low: f64,
    high: f64,
}

/// Measures `operation` on all `paths` for `rounds` rounds. Returns the rates in the same order.
pub(crate) fn measure(
    paths: &[Path],
    operation: Operation,
    rounds: usize,
) -> anyhow::Result<Vec<Rates>> {
    ensure!(rounds > 0, "at least one round is required");
    let first = paths.first().context("at least one path is required")?;
    // This runs on a new thread, so the caller keeps its namespace and CPU affinity.
    in_network_namespace(&first.client, || {
        let mut cpu = CpuSet::new();
        cpu.set(sched_getcpu()?)?;
        sched_setaffinity(Pid::from_raw(0), &cpu)?;
        let failed = |path: &Path| format!("{operation:?} failed on the path {:?}", path.name);
        let open = |path| Ends::open(path, operation).with_context(|| failed(path));
        let all = paths.iter().map(open).collect::<anyhow::Result<Vec<_>>>()?;
        let mut rates: Vec<_> = paths.iter().map(|_| Rates(Vec::new())).collect();
        for round in 0..WARM_UP_ROUNDS + rounds {
            // Rotate the order, so that no path always runs first.
            for index in (0..paths.len()).map(|turn| (round + turn) % paths.len()) {
                let rate = all[index].take_turn().with_context(|| failed(&paths[index]))?;
                rates[index].0.extend((round >= WARM_UP_ROUNDS).then_some(rate));
            }
        }
        Ok(rates)
    })
}

impl Rates {
    pub(crate) fn median(&self) -> f64 {
        percentile(&self.0, 50.0)
    }

    /// Returns this rate as a multiple of `base`, comparing only turns of the same round.
    pub(crate) fn relative_to(&self, base: &Self) -> Ratio {
        let ratios: Vec<f64> = self.0.iter().zip(&base.0).map(|(own, base)| own / base).collect();
        // The number of samples below the true median is binomial, with deviation sqrt(n) / 2.
        let margin = 100.0 * 1.96 / 2.0 / (ratios.len() as f64).sqrt();
        let [low, median, high] =
            [-margin, 0.0, margin].map(|offset| percentile(&ratios, 50.0 + offset));
        Ratio { median, low, high }
    }
}

impl fmt::Display for Ratio {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.3} ({:.3} to {:.3})", self.median, self.low, self.high)
    }
}

/// The sockets at both ends of a path.
struct Ends {
    operation: Operation,
    namespace: File,
    target: SocketAddr,
    listener: Socket,
    client: Socket,
    server: Socket,
}

impl Ends {
    fn open(path: &Path, operation: Operation) -> anyhow::Result<Self> {
        let kind = if operation == Operation::Datagram { Type::DGRAM } else { Type::STREAM };
        setns(File::open(&path.server)?, CloneFlags::CLONE_NEWNET)?;
        let listener = socket(path.listen, kind)?;
        listener.set_reuse_address(true)?;
        listener.bind(&path.listen.into())?;
        let namespace = File::open(&path.client)?;
        setns(&namespace, CloneFlags::CLONE_NEWNET)?;
        let (client, server) = if kind == Type::DGRAM {
            let client = socket(path.target, kind)?;
            client.connect(&path.target.into())?;
            (client, listener.try_clone()?)
        } else {
            listener.listen(128)?;
            connect(path.target, &listener)?
        };
        Ok(Self { operation, namespace, target: path.target, listener, client, server })
    }

    /// Repeats the operation for one turn, and returns the operations per second.
    fn take_turn(&self) -> anyhow::Result<f64> {
        setns(&self.namespace, CloneFlags::CLONE_NEWNET)?;
        let (start, mut count) = (Instant::now(), 0.0);
        loop {
            self.operate()?;
            count += 1.0;
            let elapsed = start.elapsed();
            if elapsed >= TURN {
                return Ok(count / elapsed.as_secs_f64());
            }
        }
    }

    fn operate(&self) -> anyhow::Result<()> {
        match self.operation {
            Operation::Connect => {
                let (client, server) = connect(self.target, &self.listener)?;
                round_trip(&client, &server)?;
                // The server closes first, so that TIME_WAIT does not use up the client's ports.
                drop(server);
                Ok(())
            }
            Operation::RoundTrip => round_trip(&self.client, &self.server),
            Operation::Datagram => transfer(&self.client, &self.server),
        }
    }
}

fn socket(address: SocketAddr, kind: Type) -> anyhow::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), kind, None)?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.set_write_timeout(Some(TIMEOUT))?;
    Ok(socket)
}

/// Opens a TCP connection, and returns the client's socket and the server's.
fn connect(target: SocketAddr, listener: &Socket) -> anyhow::Result<(Socket, Socket)> {
    let client = socket(target, Type::STREAM)?;
    client.connect(&target.into())?;
    Ok((client, listener.accept()?.0))
}

fn round_trip(client: &Socket, server: &Socket) -> anyhow::Result<()> {
    transfer(client, server)?;
    transfer(server, client)
}

fn transfer(from: &Socket, mut to: &Socket) -> anyhow::Result<()> {
    let mut message = [0; MESSAGE_BYTES];
    from.send(&message)?;
    Ok(to.read_exact(&mut message)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratio_cancels_drift_between_rounds() {
        let base = Rates((1..=100).map(f64::from).collect());
        let half = Rates(base.0.iter().map(|rate| rate / 2.0).collect());
        assert_eq!(half.relative_to(&base), Ratio { median: 0.5, low: 0.5, high: 0.5 });
    }

    #[test]
    fn interval_of_100_rounds_spans_20_ranks() {
        let ratio = Rates((1..=100).map(f64::from).collect()).relative_to(&Rates(vec![1.0; 100]));
        assert_eq!(ratio, Ratio { median: 50.0, low: 41.0, high: 60.0 });
    }
}
