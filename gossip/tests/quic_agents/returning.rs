//! Tests the statement exchange and the membership rules on real connections.

use std::{sync::atomic::Ordering, time::Duration};

use base64::{Engine, engine::general_purpose::STANDARD_NO_PAD as BASE64};
use time::OffsetDateTime;
use tokio::sync::watch;
use tokio_util::{
    sync::{CancellationToken, DropGuard},
    task::TaskTracker,
};
use weft_gossip::{
    Decision, Entry, Gossip, Roster, Statement,
    identity::{Authority, Identity, NODE_VALIDITY, Validity},
    membership::Rules,
    quic::{Dismissed, FailureReason, QuicCarrier},
};

use crate::cluster::{Agent, Cluster};

#[tokio::test]
async fn expired_nodes_deliver_their_own_entries() {
    let cluster = Cluster::start();
    let ca = &cluster.issuing().authority;
    let [one, two, unlisted] =
        [cluster.admit("one").await, cluster.admit("two").await, cluster.admit("old").await];
    let one = Node::start(&one, vec![listing(ca, &one)], Duration::ZERO).await;
    let two = Node::start(&two, vec![listing(ca, &two)], Duration::ZERO).await;
    let unlisted = Node::start(&unlisted, Vec::new(), Duration::ZERO).await;
    for node in [&one, &two, &unlisted] {
        node.agent.clock_error.store(400 * 86_400, Ordering::Relaxed);
    }
    one.reaches(&two.agent).await;
    assert_eq!(unlisted.is_refused_by(&one).await, FailureReason::Expired);
}

#[tokio::test]
async fn returning_node_learns_new_ca_from_unknown_member() {
    let cluster = Cluster::start();
    let (old, now) = (&cluster.issuing().authority, OffsetDateTime::now_utc());
    let [returning, newer, forged] =
        [cluster.admit("back").await, cluster.admit("new").await, cluster.admit("forged").await];
    let new = old.successor(now);
    let authority = new.root().public_key().node_id();
    let certificate = BASE64.encode(new.root().der());
    let replace = old.decide(&Decision::Replace { authority, certificate });
    let statements = vec![
        new.decide(&Decision::Retire { authority: None }),
        new.list(&Entry::Succession { replace }),
        listing(&new, &returning),
    ];
    // This member has only ever trusted the new CA, and is not listed yet.
    let validity = Validity::starting(now, NODE_VALIDITY);
    let renewed = new.issue(&newer.key().public_key(), newer.name(), validity);
    let newer = newer.succeeded(new.root().clone()).unwrap().settled().unwrap();
    let newer = Node::start(&newer.renewed(renewed).unwrap(), statements, Duration::ZERO).await;

    let returning = Node::start(&returning, Vec::new(), Duration::ZERO).await;
    newer.reaches(&returning.agent).await;
    assert!(returning.gossip.statements().borrow().is_retired(None));

    let forged = Node::start(&forged, vec![listing(old, &forged)], Duration::ZERO).await;
    for member in [&newer, &returning] {
        assert_eq!(forged.is_refused_by(member).await, FailureReason::WrongAuthority);
    }
    let read = forged.gossip.statements().borrow().ids().len();
    assert_eq!(read, 1, "a refused node has read statements");
}

#[tokio::test]
async fn removed_node_that_connects_first_is_not_admitted() {
    let cluster = Cluster::start();
    let ca = &cluster.issuing().authority;
    let [returning, informed, removed] =
        [cluster.admit("back").await, cluster.admit("peer").await, cluster.admit("gone").await];
    let (node, name) = (removed.node(), removed.name().clone());
    let removal = ca.decide(&Decision::Remove { node, name, successor: None });
    let informed = Node::start(&informed, vec![removal], Duration::ZERO).await;
    let marker = listing(ca, &removed);
    let removed = Node::start(&removed, vec![marker], Duration::ZERO).await;
    let returning = Node::start(&returning, Vec::new(), Duration::from_secs(3)).await;

    removed.agent.send(&returning.agent, "");
    let has_met = |_: &_| returning.gossip.statements().borrow().is_listed(node).then_some(());
    returning.agent.until("the removed node has sent its statements", has_met).await;
    assert!(returning.agent.carrier.sessions(node).is_empty());
    returning.reaches(&informed.agent).await;
    assert_eq!(removed.is_refused_by(&returning).await, FailureReason::Revoked);
    assert!(returning.agent.carrier.sessions(node).is_empty());
}

#[tokio::test]
async fn peer_without_statement_exchange_is_verified() {
    let cluster = Cluster::start();
    let node = Node::start(&cluster.admit("new").await, Vec::new(), Duration::ZERO).await;
    node.reaches(&cluster.issuer).await;

    let identity = cluster.admit("forged").await;
    let now = OffsetDateTime::now_utc();
    let (key, validity) = (identity.key().public_key(), Validity::starting(now, NODE_VALIDITY));
    let foreign =
        Authority::generate(identity.cluster(), now).issue(&key, identity.name(), validity);
    let forged = Agent::start(identity.renewed(foreign).unwrap());
    forged.send(&node.agent, "hello");
    let refused = forged.failure_with(node.agent.address()).await;
    assert_eq!(refused.reason, FailureReason::WrongAuthority, "{refused}");
}

/// A transport with a roster, and the gossip task that holds its statements.
struct Node {
    agent: Agent,
    gossip: Gossip,
    _stop: DropGuard,
}

impl Node {
    async fn start(identity: &Identity, statements: Vec<Statement>, hold: Duration) -> Self {
        let roster = Roster::new(Rules::default(), hold);
        let agent = Agent::bound_by(identity.clone(), |config| {
            QuicCarrier::bind_with_roster(config, roster.clone()).unwrap()
        });
        let (identities, dismissed) =
            (agent.carrier.identities(), watch::channel(Dismissed::new()));
        let mut config =
            weft_gossip::config_with_roster(identities, 1, dismissed.1, roster.clone());
        config.statements = statements;
        let stop = CancellationToken::new();
        let gossip =
            Gossip::start(config, agent.carrier.clone(), &TaskTracker::new(), stop.clone());
        roster.attach(gossip.clone()).await.unwrap();
        Self { agent, gossip, _stop: stop.drop_guard() }
    }

    /// Dials `other`, and waits until both ends have a session for traffic keys.
    async fn reaches(&self, other: &Agent) {
        self.agent.send(other, "");
        for (one, peer) in [(&self.agent, other), (other, &self.agent)] {
            one.until("a session", |carrier| carrier.sessions(peer.node()).pop()).await;
        }
    }

    async fn is_refused_by(&self, other: &Self) -> FailureReason {
        self.agent.send(&other.agent, "");
        self.agent.failure_with(other.agent.address()).await.reason
    }
}

fn listing(signer: &Authority, member: &Identity) -> Statement {
    signer.list(&Entry::Member { node: member.node(), name: member.name().clone(), revision: 0 })
}
