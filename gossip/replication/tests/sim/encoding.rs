//! Checks the anti-entropy encoding against chitchat, the library that defined it. It is the only
//! implementation that does not share our code.

use std::{
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use chitchat::{
    ChitchatConfig, ChitchatHandle, ChitchatId, ChitchatMessage, Deserializable,
    FailureDetectorConfig, Serializable, spawn_chitchat,
    transport::{Socket, Transport},
};
use tokio::{
    sync::mpsc,
    time::{self, Instant},
};
use weft_model::ClusterId;

use crate::cluster::{Cluster, Packet, address, endpoint, endpoint_key, has_endpoint, node};

/// Chitchat must decode our digests and deltas, and we must decode what it encodes again.
#[tokio::test(start_paused = true)]
async fn records_cross_a_chitchat_relay() {
    let mut cluster = Cluster::of(2, 1);
    cluster.cut(1, 2);
    let relay = Relay::between(1, 2).await;
    let node_2_has_endpoint = |cluster: &Cluster| has_endpoint(&cluster.view(2), 1, 1, 7);

    let (key, record) = endpoint(1, 7, 1);
    cluster.publish(1, vec![(key, Some(record))]);
    relay.run_until(&mut cluster, node_2_has_endpoint).await;

    cluster.publish(1, vec![(endpoint_key(1, 7), None)]);
    relay.run_until(&mut cluster, |cluster| !node_2_has_endpoint(cluster)).await;

    for running in cluster.running.values() {
        let counters = running.replicator.counters();
        assert_eq!((counters.rejected, counters.forged), (0, 0));
    }
}

/// The node number of the relay.
const RELAY: u16 = 99;

/// Chitchat with weft's message framing. It has no records of its own.
struct Relay {
    _handle: ChitchatHandle,
    arrivals: mpsc::UnboundedSender<(SocketAddr, Bytes)>,
    sent: Arc<Mutex<Vec<(SocketAddr, Bytes)>>>,
}

impl Relay {
    async fn between(one: u16, other: u16) -> Self {
        let config = ChitchatConfig {
            chitchat_id: ChitchatId::new(node(RELAY).to_string(), 1 << 32, address(RELAY)),
            cluster_id: ClusterId::from([9; 16]).to_string(),
            gossip_interval: Duration::from_millis(500),
            listen_addr: address(RELAY),
            seed_nodes: vec![address(one).to_string(), address(other).to_string()],
            failure_detector_config: FailureDetectorConfig::default(),
            marked_for_deletion_grace_period: Duration::from_mins(15),
            catchup_callback: None,
            extra_liveness_predicate: None,
        };
        let (arrivals, queue) = mpsc::unbounded_channel();
        let sent = Arc::default();
        let frames = Frames(Mutex::new(Some(Framed { queue, sent: Arc::clone(&sent) })));
        let handle = spawn_chitchat(config, vec![], &frames).await.unwrap();
        Self { _handle: handle, arrivals, sent }
    }

    /// Runs the cluster and the relay until `reached` is true.
    async fn run_until(&self, cluster: &mut Cluster, reached: impl Fn(&Cluster) -> bool) {
        let deadline = Instant::now() + Duration::from_secs(90);
        while !reached(cluster) {
            assert!(Instant::now() < deadline, "condition not reached within 90 s");
            self.run(cluster, Duration::from_secs(1)).await;
        }
    }

    /// Runs the cluster and the relay in lockstep for `span`.
    async fn run(&self, cluster: &mut Cluster, span: Duration) {
        let end = Instant::now() + span;
        while Instant::now() < end {
            time::sleep(Duration::from_millis(1)).await;
            for (to, message) in std::mem::take(&mut *self.sent.lock().unwrap()) {
                cluster.network.send(cluster.now, address(RELAY), to, Packet::Message(message));
            }
            cluster.run(Duration::from_millis(1));
            for parcel in std::mem::take(&mut cluster.undelivered) {
                if let Packet::Message(message) = parcel.message {
                    self.arrivals.send((parcel.from, message)).unwrap();
                }
            }
        }
    }
}

struct Frames(Mutex<Option<Framed>>);

struct Framed {
    queue: mpsc::UnboundedReceiver<(SocketAddr, Bytes)>,
    sent: Arc<Mutex<Vec<(SocketAddr, Bytes)>>>,
}

#[async_trait::async_trait]
impl Transport for Frames {
    async fn open(&self, _: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        Ok(Box::new(self.0.lock().unwrap().take().unwrap()))
    }
}

#[async_trait::async_trait]
impl Socket for Framed {
    async fn send(&mut self, to: SocketAddr, message: ChitchatMessage) -> anyhow::Result<()> {
        let body = zstd::bulk::compress(&message.serialize_to_vec(), 1)?;
        self.sent.lock().unwrap().push((to, [&[1], &body[..]].concat().into()));
        Ok(())
    }

    async fn recv(&mut self) -> anyhow::Result<(SocketAddr, ChitchatMessage)> {
        loop {
            let Some((from, message)) = self.queue.recv().await else {
                return std::future::pending().await;
            };
            if message.first() == Some(&1) {
                let body = zstd::bulk::decompress(&message[1..], 1 << 20)?;
                let message = ChitchatMessage::deserialize(&mut &body[..])?;
                return Ok((from, message));
            }
        }
    }
}
