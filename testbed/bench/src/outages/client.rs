//! A client that starts requests at a steady rate, whether or not the earlier ones have ended.

use std::{
    collections::BTreeSet,
    fmt,
    net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket},
    ops::AddAssign,
    path::PathBuf,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, ensure};
use weft_testbed::{Answer, By, Question, eventually, in_network_namespace, pace, query};

use crate::join;

pub(super) const PORT: u16 = 8000;

pub(super) struct Client {
    pub(super) contender: Contender,
    pub(super) namespace: PathBuf,
    /// The name or the address of the servers.
    pub(super) target: String,
    pub(super) replicas: usize,
}

#[derive(Clone, Copy, Eq, PartialEq)]
pub(super) enum Contender {
    /// From host to host, as the control.
    Bare,
    Swarm,
    Plain,
    Encrypted,
    Vip,
}

#[derive(Clone, Copy, Default)]
pub(super) struct Tally {
    pub(super) requests: u32,
    pub(super) failed: u32,
    /// The requests that succeeded, but took at least [`DELAYED`].
    pub(super) delayed: u32,
}

impl Client {
    /// Waits until every replica has answered.
    pub(super) fn wait_for_replicas(&self) -> anyhow::Result<()> {
        let what = format!("all replicas of {} answer ({})", self.target, self.contender);
        let mut answered = BTreeSet::new();

        eventually(RECOVERY_TIMEOUT, &what, || {
            answered.insert(self.request()?.name);
            ensure!(answered.len() == self.replicas, "only {answered:?} have answered");
            Ok(())
        })
    }

    /// Starts requests during `span`, and waits for all of them.
    pub(super) fn request_for(&self, span: Duration) -> Tally {
        let start = Instant::now();

        thread::scope(|scope| {
            let mut requests = Vec::new();
            let mut due = Duration::ZERO;
            while due < span {
                pace(due.saturating_sub(start.elapsed()));
                requests.push(scope.spawn(|| self.time_request()));
                due += INTERVAL;
            }

            let mut tally = Tally::default();
            for request in requests {
                tally.requests += 1;
                match join(request) {
                    Ok(time) if time < DELAYED => {}
                    Ok(_) => tally.delayed += 1,
                    Err(_) => tally.failed += 1,
                }
            }
            tally
        })
    }

    fn time_request(&self) -> anyhow::Result<Duration> {
        let start = Instant::now();
        self.request()?;
        Ok(start.elapsed())
    }

    /// Connects to the target's first address, waiting for up to 30 s, and reads the reply.
    fn request(&self) -> anyhow::Result<Answer> {
        By::Tcp.request(&self.namespace, SocketAddr::new(self.resolve()?, PORT))
    }

    fn resolve(&self) -> anyhow::Result<IpAddr> {
        if let Ok(address) = self.target.parse() {
            return Ok(address);
        }

        let socket = in_network_namespace(&self.namespace, || Ok(UdpSocket::bind("0.0.0.0:0")?))?;
        socket.connect((DOCKER_RESOLVER, 53))?;
        let reply = query(&socket, &self.target, Question::A, DNS_TIMEOUT)?;
        reply.addresses.first().copied().context("the name has no address")
    }
}

impl Contender {
    pub(super) fn is_weft(self) -> bool {
        matches!(self, Self::Plain | Self::Encrypted | Self::Vip)
    }
}

impl fmt::Display for Contender {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Bare => "bare link",
            Self::Swarm => "Swarm, by name",
            Self::Plain => "weft, by name",
            Self::Encrypted => "weft encrypted, by name",
            Self::Vip => "weft, VIP",
        })
    }
}

impl AddAssign for Tally {
    fn add_assign(&mut self, other: Self) {
        self.requests += other.requests;
        self.failed += other.failed;
        self.delayed += other.delayed;
    }
}

const INTERVAL: Duration = Duration::from_millis(100);
/// The time after which TCP repeats a lost SYN.
const DELAYED: Duration = Duration::from_secs(1);
const DOCKER_RESOLVER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);
const DNS_TIMEOUT: Duration = Duration::from_secs(5);
const RECOVERY_TIMEOUT: Duration = Duration::from_mins(3);
