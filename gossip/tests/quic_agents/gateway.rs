use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::{FutureExt as _, StreamExt as _, stream::FuturesOrdered};
use tokio::{
    net::UdpSocket,
    sync::{mpsc, watch},
    task::JoinSet,
};
use weft_gossip::quic::QuicConfig;

use crate::cluster::LOOPBACK;

/// A simulated NAT in front of one host. The host sees each sender at a separate gateway port and
/// replies to that port.
pub(crate) struct Gateway {
    /// The gateway address at which senders reach the host.
    pub(crate) address: SocketAddr,
    rules: Arc<Mutex<Rules>>,
    host: watch::Sender<SocketAddr>,
    _task: JoinSet<()>,
}

#[derive(Debug, Default)]
struct Rules {
    blocked: BTreeSet<SocketAddr>,
    all_blocked: bool,
    delay: Duration,
    /// Incremented each time all NAT mappings are flushed.
    generation: u64,
}

impl Gateway {
    /// Starts a gateway with no host behind it yet.
    pub(crate) async fn start() -> Self {
        let inner = Arc::new(UdpSocket::bind("127.0.0.1:0").await.unwrap());
        let address = inner.local_addr().unwrap();
        let rules = Arc::new(Mutex::new(Rules::default()));
        let host = watch::Sender::new(address);
        let mut task = JoinSet::new();
        task.spawn(translate(inner, rules.clone(), host.subscribe()));
        Self { address, rules, host, _task: task }
    }

    /// Configures an agent to run behind the gateway and advertise the gateway's address.
    pub(crate) fn place_behind(&self, config: &mut QuicConfig) {
        // Pick a port that is free now. The kernel is unlikely to reassign the port before the
        // agent binds it.
        let free = std::net::UdpSocket::bind(LOOPBACK).and_then(|socket| socket.local_addr());
        config.bind = free.unwrap();
        config.advertise = Some(self.address);
        self.host.send_replace(config.bind);
    }

    /// Returns the bind address of the agent behind the gateway.
    pub(crate) fn host(&self) -> SocketAddr {
        *self.host.borrow()
    }

    /// Drops all packets between the host and `sender`.
    pub(crate) fn block(&self, sender: SocketAddr) {
        self.rules.lock().unwrap().blocked.insert(sender);
    }

    /// Drops all packets in both directions.
    pub(crate) fn block_all(&self) {
        self.rules.lock().unwrap().all_blocked = true;
    }

    pub(crate) fn unblock_all(&self) {
        let mut rules = self.rules.lock().unwrap();
        rules.blocked.clear();
        rules.all_blocked = false;
    }

    /// Adds `delay` to every round trip.
    pub(crate) fn delay(&self, delay: Duration) {
        self.rules.lock().unwrap().delay = delay;
    }

    /// Flushes the NAT mappings, so that the host sees every sender at a new port.
    pub(crate) fn forget_mappings(&self) {
        self.rules.lock().unwrap().generation += 1;
    }
}

async fn translate(
    inner: Arc<UdpSocket>,
    rules: Arc<Mutex<Rules>>,
    host: watch::Receiver<SocketAddr>,
) {
    let mut mappings: BTreeMap<SocketAddr, mpsc::Sender<Vec<u8>>> = BTreeMap::new();
    let mut tasks = JoinSet::new();
    let mut generation = 0;
    let mut packet = [0; 65_536];
    loop {
        let Ok((length, sender)) = inner.recv_from(&mut packet).await else { continue };
        let now = rules.lock().unwrap().generation;
        if now != generation {
            generation = now;
            mappings.clear();
        }
        let mapping = mappings.entry(sender).or_insert_with(|| {
            let (packets, to_send) = mpsc::channel(1024);
            let mapping =
                Mapping { sender, inner: inner.clone(), rules: rules.clone(), generation };
            tasks.spawn(mapping.run(to_send, *host.borrow()));
            packets
        });
        // Drop the packet if the queue is full, as a router would.
        let _ = mapping.try_send(packet[..length].to_vec());
    }
}

/// The NAT mapping of one sender.
struct Mapping {
    sender: SocketAddr,
    inner: Arc<UdpSocket>,
    rules: Arc<Mutex<Rules>>,
    generation: u64,
}

impl Mapping {
    async fn run(self, mut to_send: mpsc::Receiver<Vec<u8>>, host: SocketAddr) {
        let outer = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let mut packet = [0; 65_536];
        let mut under_way = FuturesOrdered::new();
        loop {
            tokio::select! {
                out = to_send.recv() => {
                    let Some(out) = out else { return };
                    let delay = self.rules.lock().unwrap().delay;
                    under_way.push_back(tokio::time::sleep(delay).map(|()| out));
                }
                Some(out) = under_way.next() => {
                    if self.is_open() {
                        let _ = outer.send_to(&out, host).await;
                    }
                }
                // Ignore receive errors, which report ICMP errors for earlier packets.
                Ok((length, from)) = outer.recv_from(&mut packet) => {
                    if from == host && self.is_open() {
                        let _ = self.inner.send_to(&packet[..length], self.sender).await;
                    }
                }
            }
        }
    }

    fn is_open(&self) -> bool {
        let rules = self.rules.lock().unwrap();
        let blocked = rules.all_blocked || rules.blocked.contains(&self.sender);
        rules.generation == self.generation && !blocked
    }
}

/// A UDP black hole that counts the packets sent to it.
pub(crate) struct Sink {
    socket: std::net::UdpSocket,
}

impl Sink {
    pub(crate) fn open() -> Self {
        let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        socket.set_nonblocking(true).unwrap();
        Self { socket }
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.socket.local_addr().unwrap()
    }

    /// Returns the number of packets received since the last call.
    pub(crate) fn packets(&self) -> usize {
        std::iter::from_fn(|| self.socket.recv_from(&mut [0; 2048]).ok()).count()
    }
}
