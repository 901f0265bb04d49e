use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use tokio::{sync::mpsc, task::JoinSet};
use weft_gossip::{
    identity::Identity,
    quic::{PeerStatus, QuicCarrier, RELAYED_BYTES, RelayPath, Session, Timing},
};
use weft_model::NodeId;

use crate::{
    cluster::{Agent, Cluster, TIMEOUT, throughout},
    gateway::Gateway,
    member::{Member, all_alive},
};

type Inbox = mpsc::Sender<(NodeId, Bytes)>;

/// An in-memory relay that forwards datagrams between registered nodes, as a third member would.
#[derive(Default)]
struct MemoryRelay {
    inboxes: Arc<Mutex<BTreeMap<NodeId, Inbox>>>,
    carried: Arc<AtomicU64>,
    failed: Arc<AtomicBool>,
    tasks: JoinSet<()>,
}

impl MemoryRelay {
    fn relay(&mut self, node: NodeId) -> RelayPath {
        let (outbound, mut to_carry) = mpsc::channel::<(NodeId, Bytes)>(256);
        let (inbox, inbound) = mpsc::channel(256);
        self.inboxes.lock().unwrap().insert(node, inbox);
        let (inboxes, carried) = (self.inboxes.clone(), self.carried.clone());
        let failed = self.failed.clone();
        self.tasks.spawn(async move {
            while let Some((to, datagram)) = to_carry.recv().await {
                assert!(datagram.len() <= RELAYED_BYTES.into(), "{}", datagram.len());
                carried.fetch_add(1, Ordering::Relaxed);
                let inbox = inboxes.lock().unwrap().get(&to).cloned();
                if let Some(inbox) = inbox.filter(|_| !failed.load(Ordering::Relaxed)) {
                    let _ = inbox.try_send((node, datagram));
                }
            }
        });
        RelayPath { outbound, inbound }
    }

    fn carried(&self) -> u64 {
        self.carried.load(Ordering::Relaxed)
    }
}

/// Three members, of which two have no direct path to each other.
struct Lab {
    gateways: [Gateway; 2],
    memory_relay: MemoryRelay,
    cut_off: [Member; 2],
    third: Member,
    _dir: tempfile::TempDir,
}

impl Lab {
    async fn start(has_relay: bool) -> Self {
        let cluster = Cluster::start();
        let mut memory_relay = MemoryRelay::default();
        let gateways = [Gateway::start().await, Gateway::start().await];
        let mut agents = Vec::new();
        for (gateway, name) in gateways.iter().zip(["one", "two"]) {
            let identity = cluster.admit(name).await;
            let relay = has_relay.then(|| memory_relay.relay(identity.node()));
            agents.push(behind_gateway(identity, gateway, relay));
        }
        gateways[0].block(gateways[1].host());
        gateways[1].block(gateways[0].host());
        let seeds = [cluster.issuer.address()];
        let third = Member::start(cluster.issuer, 1, &[]);
        let cut_off = agents.into_iter().map(|agent| Member::start(agent, 1, &seeds));
        let cut_off = <[Member; 2]>::try_from(cut_off.collect::<Vec<_>>()).ok().unwrap();
        let lab = Self { gateways, memory_relay, cut_off, third, _dir: cluster.dir };
        all_alive(&[&lab.cut_off[0], &lab.cut_off[1], &lab.third]).await;
        lab
    }

    fn assert_alive(&self) {
        let [one, two] = &self.cut_off;
        assert!(one.sees_alive(two) && two.sees_alive(one), "{}", one.agent.state());
    }

    /// Asserts throughout `span` that the two separated members see each other as alive.
    async fn watch(&self, span: Duration) {
        throughout(span, || self.assert_alive()).await;
    }

    /// Waits until the two separated members agree on a direct or `relayed` session, and returns
    /// both ends.
    async fn agreed(&self, relayed: bool) -> [Session; 2] {
        let [one, two] = &self.cut_off;
        let both = |_: &QuicCarrier| {
            let here = one.agent.carrier.session(two.node())?;
            let there = two.agent.carrier.session(one.node())?;
            let same = here.id() == there.id();
            (same && here.relayed() == relayed).then_some([here, there])
        };
        one.agent.until("agreed", both).await
    }
}

fn behind_gateway(identity: Identity, gateway: &Gateway, relay: Option<RelayPath>) -> Agent {
    Agent::start_with(identity, |config| {
        gateway.place_behind(config);
        config.relay = relay;
        let retry_direct = Duration::from_secs(2);
        config.timing = Timing { retry_direct, overlap: retry_direct, ..Timing::default() };
    })
}

fn status(at: &Member, of: &Member) -> Option<PeerStatus> {
    at.agent.carrier.peers().into_iter().find(|peer| peer.node == of.node())
}

#[tokio::test]
async fn separated_peers_connect_over_relay() {
    let lab = Lab::start(true).await;
    let [one, two] = &lab.cut_off;
    let [here, there] = lab.agreed(true).await;
    assert_eq!(here.peer().node, two.node());
    assert_eq!(there.peer().node, one.node());
    assert_ne!(here.dialled(), there.dialled());
    let root = |s: &Session| s.export::<32>("weft data root", b"").unwrap();
    assert_eq!(root(&here), root(&there));

    let peer = status(one, two).unwrap();
    assert!(peer.relayed && peer.address == two.agent.address(), "{peer:?}");
    assert!(status(one, &lab.third).is_some_and(|peer| !peer.relayed));
    one.push(two).await;
    two.push(one).await;

    // Send a message that spans many relay datagrams.
    let large: Vec<u8> = (0..300_000_u32).map(|i| (i % 251) as u8).collect();
    let before = lab.memory_relay.carried();
    one.agent.carrier.introduce(two.node(), two.agent.address());
    let rejected = two.gossip.counters().rejected;
    one.agent.send(&two.agent, [&[0xff][..], &large].concat());
    two.agent
        .until("received", |_| (two.gossip.counters().rejected > rejected).then_some(()))
        .await;
    assert!(lab.memory_relay.carried() - before > 250);
    lab.watch(Duration::from_secs(3)).await;
}

#[tokio::test]
async fn direct_path_replaces_relay_without_gap() {
    let lab = Lab::start(true).await;
    let relayed = lab.agreed(true).await;
    lab.gateways.iter().for_each(Gateway::unblock_all);
    let direct = lab.agreed(false).await;
    let [one, two] = &lab.cut_off;
    assert!(
        relayed.iter().all(Session::is_live),
        "the relayed session must stay open during the overlap"
    );
    let mut all = one.agent.carrier.sessions(two.node()).into_iter();
    assert!(all.any(|session| session.relayed()), "{}", one.agent.state());
    let closed = |_: &QuicCarrier| {
        assert!(status(one, two).is_some() && status(two, one).is_some(), "a session is missing");
        (!relayed[0].is_live()).then_some(())
    };
    one.agent.until("relayed session closed", closed).await;
    // If both members dialled at once, the other direction's session may have won since.
    let [kept, _] = lab.agreed(false).await;
    assert!(kept.id() == direct[0].id() || kept.dialled() != direct[0].dialled());
    assert!(status(one, two).is_some_and(|peer| !peer.relayed));

    let before = lab.memory_relay.carried();
    lab.watch(Duration::from_secs(2)).await;
    assert!(
        lab.memory_relay.carried() - before < 10,
        "the relay must be idle once the direct path works"
    );
    let failures = one.agent.carrier.last_failures();
    assert!(!failures.contains_key(&two.agent.address()), "{failures:?}");

    // The members fall back to the relay when the direct path fails again.
    lab.gateways[0].block_all();
    lab.gateways[1].block_all();
    lab.agreed(true).await;
}

#[tokio::test]
async fn failed_relay_does_not_break_gossip() {
    let lab = Lab::start(true).await;
    lab.memory_relay.failed.store(true, Ordering::Relaxed);
    let [one, two] = &lab.cut_off;
    let lost = |_: &QuicCarrier| status(one, two).is_none().then_some(());
    one.agent.until("disconnected", lost).await;
    lab.watch(Duration::from_secs(4)).await;
    one.replicate_to(two).await;
    one.push(&lab.third).await;

    lab.gateways.iter().for_each(Gateway::unblock_all);
    lab.agreed(false).await;
}

#[tokio::test]
async fn separated_peers_gossip_through_third_member() {
    let lab = Lab::start(false).await;
    lab.watch(Duration::from_secs(4)).await;
    let [one, two] = &lab.cut_off;
    one.replicate_to(two).await;
    two.replicate_to(one).await;
    assert!(status(one, two).is_none() && status(two, one).is_none());
}

#[tokio::test]
async fn forged_relay_datagram_is_ignored() {
    let cluster = Cluster::start();
    let mut memory_relay = MemoryRelay::default();
    let identity = cluster.admit("beta").await;
    let relay = memory_relay.relay(identity.node());
    let beta = Agent::start_with(identity, |config| config.relay = Some(relay));
    let inbox = memory_relay.inboxes.lock().unwrap()[&beta.node()].clone();
    for length in [0, 1, 20, 1200, 1500, 65_000] {
        for fill in [0, 0x40, 0xc0, 0xff] {
            let datagram = Bytes::from(vec![fill; length]);
            inbox.send((NodeId::from([7; 16]), datagram)).await.unwrap();
        }
    }
    let drained = async {
        while inbox.capacity() < inbox.max_capacity() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TIMEOUT, drained).await.expect("the transport drains the relay channel");
    assert!(beta.carrier.peers().is_empty());
    beta.send(&cluster.issuer, "still here");
    assert_eq!(&cluster.issuer.recv().await.message[..], b"still here");
}

#[tokio::test]
async fn ipv4_and_ipv6_hosts_connect_over_relay() {
    let cluster = Cluster::start();
    let mut memory_relay = MemoryRelay::default();
    let mut agents = Vec::new();
    for (name, bind) in [("four", "127.0.0.1:0"), ("six", "[::1]:0")] {
        let identity = cluster.admit(name).await;
        let relay = memory_relay.relay(identity.node());
        agents.push(Agent::start_with(identity, |config| {
            config.bind = bind.parse().unwrap();
            config.relay = Some(relay);
        }));
    }
    let (four, six) = (&agents[0], &agents[1]);
    for (here, there) in [(four, six), (six, four)] {
        here.carrier.introduce(there.node(), there.address());
        here.carrier.keep([there.node()].into());
    }

    let both = |_: &QuicCarrier| {
        let here = four.carrier.session(six.node())?;
        let there = six.carrier.session(four.node())?;
        (here.relayed() && here.id() == there.id()).then_some(())
    };
    four.until("agreed", both).await;

    // Direct IPv4 connections still work alongside the relay.
    four.send(&cluster.issuer, "hello");
    assert_eq!(cluster.issuer.recv().await.address, four.address());
}
