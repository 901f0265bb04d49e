use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU8, Ordering},
    },
    time::Duration,
};

use tokio::time::Instant;
use tokio_util::{
    sync::{CancellationToken, DropGuard},
    task::TaskTracker,
};
use weft_gossip::{ClusterView, Gossip, Key, Liveness, Record};
use weft_model::{NetworkId, Node, NodeId, NodeState, WantRecord};

use crate::cluster::{Agent, TIMEOUT, gossip_config};

/// A test agent that also gossips over its transport.
pub(crate) struct Member {
    pub(crate) agent: Agent,
    pub(crate) gossip: Gossip,
    /// Number of records published so far, used to generate unique keys.
    published: AtomicU8,
    _stop: DropGuard,
}

impl Member {
    pub(crate) fn start(agent: Agent, generation: u32, seeds: &[SocketAddr]) -> Self {
        let identity = &agent.identity;
        let mut config = gossip_config(&agent.carrier, &agent.roster, generation);
        config.seeds = seeds.to_vec();
        let address = agent.address();
        let node = Node {
            name: identity.name().clone(),
            vtep: address.ip().into(),
            address,
            version: "0.1.0".into(),
            state: NodeState::Up,
            underlay_mtu: 1500,
            routes: weft_model::Routes::default(),
            addresses: vec![],
            resolvers: vec![],
            sealing: None,
            interface_mtu: None,
            metrics: None,
            draining: false,
            protocol: None,
            issuer: None,
            public_addresses: Vec::new(),
            has_public_peer: false,
            pinned_interface: None,
            settings: None,
        };
        config.records = vec![(Key::Node, Record::Node(Box::new(node)))];
        let cancel = CancellationToken::new();
        let carrier = agent.carrier.clone();
        let gossip = Gossip::start(config, carrier, &TaskTracker::new(), cancel.clone());
        Self { agent, gossip, published: AtomicU8::new(0), _stop: cancel.drop_guard() }
    }

    pub(crate) fn node(&self) -> NodeId {
        self.agent.node()
    }

    pub(crate) fn view(&self) -> Arc<ClusterView> {
        self.gossip.view().borrow().clone()
    }

    pub(crate) fn sees_alive(&self, other: &Self) -> bool {
        let view = self.view();
        view.members.get(&other.node()).is_some_and(|member| member.liveness == Liveness::Alive)
    }

    /// Publishes a record and waits until `other` has received it. Returns the elapsed time.
    pub(crate) async fn replicate_to(&self, other: &Self) -> Duration {
        let network = NetworkId::from([self.published.fetch_add(1, Ordering::Relaxed); 16]);
        let begin = Instant::now();
        let record = Record::Want(WantRecord::default().into());
        self.gossip.publish(vec![(Key::Want(network), Some(record))]).await.unwrap();
        let mut view = other.gossip.view();
        let has = |view: &Arc<ClusterView>| {
            view.members.get(&self.node()).is_some_and(|m| m.wants.contains_key(&network))
        };
        let arrived = tokio::time::timeout(TIMEOUT, view.wait_for(has)).await.is_ok();
        assert!(arrived, "the record did not arrive: {}", other.agent.state());
        begin.elapsed()
    }

    /// Publishes records until one reaches `other` with no anti-entropy message in between, which
    /// proves that eager push works.
    pub(crate) async fn push(&self, other: &Self) {
        let exchanges = || other.gossip.counters().gossip.received_messages;
        let end = Instant::now() + TIMEOUT;
        loop {
            let before = exchanges();
            let took = self.replicate_to(other).await;
            if exchanges() == before {
                return;
            }
            let state = || other.agent.state();
            assert!(
                Instant::now() < end,
                "no record arrived by push, the last took {took:?}: {}",
                state()
            );
        }
    }
}

/// Waits until all `members` see each other as alive.
pub(crate) async fn all_alive(members: &[&Member]) {
    for member in members {
        let others = members.iter().filter(|other| other.node() != member.node());
        for other in others {
            let alive = |_: &_| member.sees_alive(other).then_some(());
            member.agent.until("all members alive", alive).await;
        }
    }
}
