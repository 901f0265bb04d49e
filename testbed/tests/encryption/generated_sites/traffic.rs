//! Sends datagrams between the containers of all members.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    io::ErrorKind,
    net::{Ipv4Addr, UdpSocket},
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use weft_testbed::{Container, Host, eventually, pace};

use super::{model::Network, wiretap::PREFIX};

const PORT: u16 = 7000;
/// The sizes of the datagrams in bytes. The large one becomes fragments that fill the MTU.
const SIZES: [usize; 2] = [100, 3000];
/// The time for which a round waits for datagrams that should arrive.
const ROUND_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The containers of the members that have power, by host.
#[derive(Debug, Default)]
pub(super) struct Traffic {
    workloads: BTreeMap<u8, Workload>,
    round: u32,
}

/// A container on both networks, and its listening socket.
#[derive(Debug)]
struct Workload {
    socket: UdpSocket,
    container: Container,
}

/// One datagram of a round.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) struct Probe {
    network: Network,
    from: u8,
    to: u8,
    bytes: usize,
}

impl Traffic {
    pub(super) fn start_container(&mut self, index: u8, host: &Arc<Host>) -> anyhow::Result<()> {
        let container = host.container(&format!("on-h{index}"))?;
        for network in Network::BOTH.map(Network::name) {
            let what = format!("h{index} attaches a container to {network}");
            eventually(Duration::from_mins(1), &what, || container.attach(network, ""))?;
        }

        let socket = open_socket(&container, PORT)?;
        self.workloads.insert(index, Workload { socket, container });
        Ok(())
    }

    pub(super) fn forget_container(&mut self, index: u8) {
        self.workloads.remove(&index);
    }

    /// Sends all probes between all containers, and returns those that arrive intact. Returns early
    /// once the `expected` ones have.
    pub(super) fn round(&mut self, expected: &BTreeSet<Probe>) -> anyhow::Result<BTreeSet<Probe>> {
        self.round += 1;
        let sent = self.send()?;

        let start = Instant::now();
        let mut arrived = BTreeSet::new();
        loop {
            pace(POLL_INTERVAL);
            for (&host, workload) in &self.workloads {
                while let Some(payload) = workload.receive()? {
                    arrived.extend(sent.get(&payload).filter(|probe| probe.to == host));
                }
            }
            if arrived.is_superset(expected) || start.elapsed() >= ROUND_TIMEOUT {
                return Ok(arrived);
            }
        }
    }

    /// Returns the probes that it has sent, by their payloads.
    fn send(&self) -> anyhow::Result<BTreeMap<Vec<u8>, Probe>> {
        let mut sent = BTreeMap::new();
        for (&from, sender) in &self.workloads {
            // Use a new socket, because datagrams that wait for ARP would fill an old one's buffer.
            let socket = open_socket(&sender.container, 0)?;
            for (&to, receiver) in self.workloads.iter().filter(|(to, _)| **to != from) {
                for network in Network::BOTH {
                    let ip = receiver.container.on(network.name())?.ip4.context("no address")?;
                    for bytes in SIZES {
                        let probe = Probe { network, from, to, bytes };
                        let payload = probe.payload(self.round);
                        socket.send_to(&payload, (ip, PORT))?;
                        sent.insert(payload, probe);
                    }
                }
            }
        }
        Ok(sent)
    }
}

impl Workload {
    fn receive(&self) -> anyhow::Result<Option<Vec<u8>>> {
        let mut buffer = [0; 4096];
        match self.socket.recv(&mut buffer) {
            Ok(length) => Ok(Some(buffer[..length].to_vec())),
            Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(None),
            Err(error) => Err(error.into()),
        }
    }
}

impl Probe {
    /// Returns the probes of all sizes in both directions.
    pub(super) fn between(network: Network, one: u8, other: u8) -> impl Iterator<Item = Self> {
        let directions = [(one, other), (other, one)].into_iter();
        directions.flat_map(move |(from, to)| SIZES.map(|bytes| Self { network, from, to, bytes }))
    }

    /// Returns the text that the probe's payload repeats.
    pub(super) fn marker(self) -> String {
        format!("{PREFIX}{self}>")
    }

    fn payload(self, round: u32) -> Vec<u8> {
        let text = format!("{}{round}", self.marker());
        text.bytes().cycle().take(self.bytes).collect()
    }
}

impl fmt::Display for Probe {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { network, from, to, bytes } = self;
        write!(f, "{bytes} bytes from h{from} to h{to} on {}", network.name())
    }
}

fn open_socket(container: &Container, port: u16) -> anyhow::Result<UdpSocket> {
    let socket = container.inside(|| Ok(UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port))?))?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}
