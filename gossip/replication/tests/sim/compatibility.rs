//! Tests interoperability with version 0.1 agents, which run chitchat and do not sign records.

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
use weft_model::{ClusterId, NetworkRecord};
use weft_replication::{Key, Record};

use crate::cluster::{Cluster, Packet, address, endpoint, network, node};

#[tokio::test(start_paused = true)]
async fn mixed_version_cluster_replicates_all_records() {
    // The larger cluster uses digest hashes, which the 0.1 agent does not support. Convergence is
    // slower there, because unsigned records are accepted only directly from their writer.
    for size in [3, 66] {
        share_all_records(size).await;
    }
}

async fn share_all_records(size: u16) {
    let mut cluster = Cluster::of(size, 1);
    let legacy = LegacyAgent::join(LEGACY).await;
    legacy.set("node", NODE).await;
    let want = r#"{"v":1,"ver":4294967304,"record":{"blocks":[],"hue":3}}"#;
    legacy.set(&Key::Want(network(2)).to_string(), want).await;
    legacy.set("future/1", r#"{"v":7}"#).await;
    let is_known = |cluster: &Cluster, n| {
        cluster.view(n).members.get(&node(LEGACY)).is_some_and(|member| {
            member.wants.contains_key(&network(2))
                && (member.unknown_keys, member.undecodable) == (1, 0)
        })
    };
    legacy.run_until(&mut cluster, |cluster| (1..=size).all(|n| is_known(cluster, n))).await;

    let (key, record) = endpoint(1, 7, 1);
    cluster.publish(2, vec![(key, Some(record))]);
    let removed = Record::Network(NetworkRecord::Removed);
    cluster.publish(2, vec![(Key::Network(network(1)), Some(removed))]);
    cluster.publish(2, vec![(Key::Network(network(1)), None)]);
    legacy.run(&mut cluster, Duration::from_secs(10)).await;
    let known = legacy.values_of(2).await;
    let of = |wanted: &str| known.iter().find(|(key, _)| key == wanted).map(|(_, value)| value);
    assert!(of(&key.to_string()).unwrap().contains("web7"), "{known:?}");
    assert!(!of(&Key::Network(network(1)).to_string()).unwrap().contains("record"), "{known:?}");

    // The 0.1 agent deletes a record and is then upgraded to the current version.
    legacy.set(&Key::Want(network(2)).to_string(), r#"{"v":1,"ver":4294967305}"#).await;
    let is_changed = |cluster: &Cluster| cluster.view(1).members[&node(LEGACY)].wants.is_empty();
    legacy.run_until(&mut cluster, is_changed).await;
    drop(legacy);
    cluster.start(LEGACY, [(Key::Node, crate::cluster::node_record(LEGACY))].into());
    cluster.converge(Duration::from_secs(10));
}

/// Node number of the version 0.1 agent.
const LEGACY: u16 = 99;

const NODE: &str = r#"{"v":1,"ver":4294967300,"record":{"name":"old","vtep":"10.0.0.99","address":"10.0.0.99:4790","version":"0.1.0","state":"up","underlay_mtu":1500}}"#;

/// A minimal version 0.1 agent: chitchat with weft's message framing.
struct LegacyAgent {
    handle: ChitchatHandle,
    arrivals: mpsc::UnboundedSender<(SocketAddr, Bytes)>,
    sent: Arc<Mutex<Vec<(SocketAddr, Bytes)>>>,
}

impl LegacyAgent {
    async fn join(n: u16) -> Self {
        let config = ChitchatConfig {
            chitchat_id: ChitchatId::new(node(n).to_string(), 1 << 32 | 2, address(n)),
            cluster_id: ClusterId::from([9; 16]).to_string(),
            gossip_interval: Duration::from_millis(500),
            listen_addr: address(n),
            seed_nodes: vec![address(1).to_string()],
            failure_detector_config: FailureDetectorConfig::default(),
            marked_for_deletion_grace_period: Duration::from_secs(900),
            catchup_callback: None,
            extra_liveness_predicate: None,
        };
        let (arrivals, queue) = mpsc::unbounded_channel();
        let sent = Arc::default();
        let frames = Frames(Mutex::new(Some(Framed { queue, sent: Arc::clone(&sent) })));
        let handle = spawn_chitchat(config, vec![], &frames).await.unwrap();
        Self { handle, arrivals, sent }
    }

    /// Runs the cluster and the 0.1 agent until `reached` is true.
    async fn run_until(&self, cluster: &mut Cluster, reached: impl Fn(&Cluster) -> bool) {
        let deadline = Instant::now() + Duration::from_secs(90);
        while !reached(cluster) {
            assert!(Instant::now() < deadline, "condition not reached within 90 s");
            self.run(cluster, Duration::from_secs(1)).await;
        }
    }

    /// Runs the cluster and the 0.1 agent in lockstep for `span`.
    async fn run(&self, cluster: &mut Cluster, span: Duration) {
        let end = Instant::now() + span;
        while Instant::now() < end {
            time::sleep(Duration::from_millis(1)).await;
            for (to, message) in std::mem::take(&mut *self.sent.lock().unwrap()) {
                cluster.network.send(cluster.now, address(LEGACY), to, Packet::Message(message));
            }
            cluster.run(Duration::from_millis(1));
            for parcel in std::mem::take(&mut cluster.undelivered) {
                if let Packet::Message(message) = parcel.message {
                    self.arrivals.send((parcel.from, message)).unwrap();
                }
            }
        }
    }

    async fn set(&self, key: &str, value: &str) {
        self.handle.with_chitchat(|chitchat| chitchat.self_node_state().set(key, value)).await;
    }

    /// Returns the keys and values that the 0.1 agent holds for node `n`.
    async fn values_of(&self, n: u16) -> Vec<(String, String)> {
        let values = self.handle.with_chitchat(|chitchat| {
            let states = chitchat.node_states().iter();
            let of_node = states.filter(|(id, _)| *id.node_id == *node(n).to_string());
            let values = of_node.flat_map(|(_, state)| state.key_values());
            values.map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
        });
        values.await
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
