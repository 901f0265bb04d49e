//! The state that decides which peers this node accepts: the replicated statements and the local
//! rules.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use tokio::{sync::watch, time::Instant};
use weft_model::{ClusterView, NodeId};
use weft_replication::membership::Rules;

use crate::{Gossip, Statement, Statements, Stopped};

/// A handle to the statements and rules, shared by the transport and the record verifier.
///
/// The transport and the verifier are created before the gossip task, which holds the statements.
/// The transport therefore accepts no member until [`Self::attach`] has been called.
#[derive(Clone, Debug)]
pub struct Roster {
    gossip: watch::Sender<Option<Gossip>>,
    rules: watch::Sender<Arc<Rules>>,
    open_at: Instant,
}

impl Roster {
    /// Creates a roster that accepts no member until `hold` has elapsed.
    ///
    /// Statements are already exchanged during that time. A returning node therefore learns of a
    /// removal from any reachable member, even if the removed node connects first.
    pub fn new(rules: Rules, hold: Duration) -> Self {
        Self {
            gossip: watch::Sender::new(None),
            rules: watch::Sender::new(Arc::new(rules)),
            open_at: Instant::now() + hold,
        }
    }

    /// Connects the roster to the gossip task.
    ///
    /// # Errors
    /// Fails if the gossip task has stopped.
    pub async fn attach(&self, gossip: Gossip) -> Result<(), Stopped> {
        gossip.block(self.rules().blocked.clone()).await?;
        self.gossip.send_replace(Some(gossip));
        Ok(())
    }

    pub fn rules(&self) -> Arc<Rules> {
        Arc::clone(&self.rules.borrow())
    }

    /// Replaces the set of blocked nodes. Their connections close within a second.
    ///
    /// # Errors
    /// Fails if the gossip task has stopped.
    pub async fn block(&self, nodes: BTreeSet<NodeId>) -> Result<(), Stopped> {
        self.rules.send_modify(|rules| Arc::make_mut(rules).blocked.clone_from(&nodes));
        self.attached().await.block(nodes).await
    }

    /// Returns the current statements, which are empty before [`Self::attach`].
    pub(crate) fn statements(&self) -> Arc<Statements> {
        let statements = self.gossip.borrow().as_ref().map(Gossip::statements);
        statements.map_or_default(|statements| Arc::clone(&statements.borrow()))
    }

    /// Returns the current view, which is empty before [`Self::attach`].
    pub(crate) fn view(&self) -> Arc<ClusterView> {
        let view = self.gossip.borrow().as_ref().map(Gossip::view);
        view.map_or_default(|view| Arc::clone(&view.borrow()))
    }

    pub(crate) async fn learn(&self, statements: Vec<Statement>) -> Result<(), Stopped> {
        self.attached().await.learn(statements).await
    }

    pub(crate) async fn attached(&self) -> Gossip {
        let mut gossip = self.gossip.subscribe();
        let attached = gossip.wait_for(Option::is_some).await.ok().and_then(|one| one.clone());
        attached.expect("the roster holds the sender, and the value is set")
    }

    /// Waits until the delay after startup has passed, during which no member is admitted.
    pub(crate) async fn opened(&self) {
        if Instant::now() < self.open_at {
            tokio::time::sleep_until(self.open_at).await;
        }
    }
}
