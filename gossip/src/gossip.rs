//! The gossip task and its handle. The task connects the sans-IO replicator to the transport and
//! the clock, and publishes the cluster view to the rest of the agent through watch channels.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use futures::{StreamExt, future::BoxFuture, stream::FuturesUnordered};
use tokio::{
    sync::{broadcast, mpsc, oneshot, watch},
    time::{self, Instant},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use weft_model::{CollectTree as _, NodeId};
use weft_replication::{Alive, Effect};

use crate::{
    Carrier, ClusterView, Counters, EncodeError, GossipConfig, Key, OverBudget, Received, Record,
    Replicator, Statement, Statements, host_probe,
};

/// Handle to the gossip task of the local node. Clones share the same task.
#[derive(Clone, Debug)]
pub struct Gossip {
    commands: mpsc::Sender<Command>,
    view: watch::Receiver<Arc<ClusterView>>,
    counters: watch::Receiver<Counters>,
    over_budget: watch::Receiver<Vec<OverBudget>>,
    statements: watch::Receiver<Arc<Statements>>,
    probed_hosts: broadcast::Sender<NodeId>,
}

impl Gossip {
    /// Spawns the gossip task on `tracker`, where it runs until `cancel` fires. The local records
    /// are in the view on return. Records that fail to encode are logged and skipped.
    pub fn start<C: Carrier>(
        config: GossipConfig,
        carrier: C,
        tracker: &TaskTracker,
        cancel: CancellationToken,
    ) -> Self {
        let (commands, queue) = mpsc::channel(COMMANDS);
        let now = Instant::now().into_std();
        let replicator = Replicator::new(config, carrier.address(), rand::make_rng(), now);

        let (view, watcher) = watch::channel(Arc::clone(replicator.view()));
        let (counters, counted) = watch::channel(replicator.counters());
        let (over, over_budget) = watch::channel(Vec::new());
        let (decided, statements) = watch::channel(Arc::clone(replicator.statements()));
        let probed_hosts = broadcast::Sender::new(PROBED_HOSTS);

        let task = Task {
            replicator,
            carrier,
            commands: queue,
            leavers: Vec::new(),
            packets: Packets { counts: BTreeMap::new(), read: now },
            probes: Probes::default(),
            probed_hosts: probed_hosts.clone(),
            view,
            counters,
            over_budget: over,
            statements: decided,
        };
        tracker.spawn(task.run(cancel));
        Self { commands, view: watcher, counters: counted, over_budget, statements, probed_hosts }
    }

    /// Sets local records, or deletes those given as `None`. On return, the local view contains the
    /// change and the push to peers is queued. Peers receive the batch in one message if it fits.
    ///
    /// # Errors
    ///
    /// Fails if the gossip task has stopped, or if some records cannot be encoded. Such records
    /// keep their previous values, and the rest of the batch is still published.
    pub async fn publish(&self, records: Vec<(Key, Option<Record>)>) -> Result<(), PublishError> {
        let refused = self.request(|reply| Command::Publish { records, reply }).await?;
        if refused.is_empty() { Ok(()) } else { Err(PublishError::Refused(Refused(refused))) }
    }

    /// Announces that this node is stopping and waits for acks from all live members, up to the
    /// leave timeout. Returns the number of missing acks. The gossip task keeps running until it is
    /// cancelled.
    ///
    /// # Errors
    ///
    /// Fails if the gossip task has stopped.
    pub async fn leave(&self) -> Result<usize, Stopped> {
        self.request(|reply| Command::Leave { reply }).await
    }

    /// Drops a suspect or departed member and its records from the view. The member returns with
    /// all its records if it contacts this node again.
    ///
    /// # Errors
    ///
    /// Fails if the member is alive or the gossip task has stopped.
    pub async fn forget(&self, node: NodeId) -> Result<(), ForgetError> {
        Ok(self.call(move |replicator, now| replicator.forget(now, node)).await??)
    }

    /// Applies a signed statement and distributes it to all members. Returns `false` if the
    /// statement is not signed by the cluster CA or an authorised issuer.
    ///
    /// # Errors
    ///
    /// Fails if the gossip task has stopped.
    pub async fn decide(&self, statement: Statement) -> Result<bool, Stopped> {
        self.call(|replicator, now| replicator.decide(now, statement)).await
    }

    /// Verifies and applies statements without pushing them. On return, [`Self::statements`] has
    /// those that are valid.
    ///
    /// # Errors
    ///
    /// Fails if the gossip task has stopped.
    pub async fn learn(&self, statements: Vec<Statement>) -> Result<(), Stopped> {
        self.request(|reply| Command::Learn { statements, reply }).await
    }

    /// Contacts the agent at `address`, and keeps trying until it responds.
    ///
    /// # Errors
    ///
    /// Fails if the gossip task has stopped.
    pub async fn add_seed(&self, address: SocketAddr) -> Result<(), Stopped> {
        self.call(move |replicator, _| replicator.add_seed(address)).await
    }

    /// Contacts the agent at `address` once. Unlike a seed, the address is not tried again in later
    /// rounds.
    ///
    /// # Errors
    ///
    /// Fails if the gossip task has stopped.
    pub async fn contact(&self, address: SocketAddr) -> Result<(), Stopped> {
        self.call(move |replicator, _| replicator.contact(address)).await
    }

    /// Sets the peers whose data plane answers path probes, each with the address of its agent.
    ///
    /// # Errors
    ///
    /// Fails if the gossip task has stopped.
    pub async fn set_forwarding(&self, peers: BTreeMap<NodeId, SocketAddr>) -> Result<(), Stopped> {
        self.call(|replicator, _| replicator.set_forwarding(peers)).await
    }

    /// Subscribes to the nodes whose agent does not respond, so that the caller can probe their
    /// hosts too. Each node is reported again every gossip interval, until there is a sign of life.
    pub fn probed_hosts(&self) -> broadcast::Receiver<NodeId> {
        self.probed_hosts.subscribe()
    }

    /// Records that the kernel of `node` has answered a probe that the caller sent in response to
    /// [`probed_hosts`](Self::probed_hosts).
    ///
    /// # Errors
    ///
    /// Fails if the gossip task has stopped.
    pub async fn host_answered(&self, node: NodeId) -> Result<(), Stopped> {
        self.call(move |replicator, now| replicator.host_answered(now, node)).await
    }

    pub(crate) async fn block(&self, nodes: BTreeSet<NodeId>) -> Result<(), Stopped> {
        self.call(|replicator, now| replicator.block(now, nodes)).await
    }

    /// Publishes `mark`, an increasing state marker that the caller has persisted. The marker lets
    /// a later start detect a stale state directory.
    ///
    /// # Errors
    ///
    /// Fails if the gossip task has stopped.
    pub async fn set_mark(&self, mark: u64) -> Result<(), Stopped> {
        self.call(move |replicator, now| replicator.set_mark(now, mark)).await
    }

    /// Publishes this node's renewed certificate.
    ///
    /// # Errors
    ///
    /// Fails if the gossip task has stopped.
    pub async fn renew_certificate(&self) -> Result<(), Stopped> {
        self.call(Replicator::renew_certificate).await
    }

    /// Returns the certificate chain that each member has published. Parse the chains with
    /// [`Certificate::from_chain`](crate::identity::Certificate::from_chain).
    ///
    /// # Errors
    ///
    /// Fails if the gossip task has stopped.
    pub async fn certificates(&self) -> Result<BTreeMap<NodeId, Vec<u8>>, Stopped> {
        self.call(|replicator, _| replicator.certificates()).await
    }

    /// Subscribes to the set of signed statements. The caller must persist the set and pass it to
    /// [`GossipConfig`] at the next start.
    pub fn statements(&self) -> watch::Receiver<Arc<Statements>> {
        self.statements.clone()
    }

    /// Subscribes to the cluster view.
    pub fn view(&self) -> watch::Receiver<Arc<ClusterView>> {
        self.view.clone()
    }

    /// Returns a snapshot of the gossip counters and gauges.
    pub fn counters(&self) -> Counters {
        *self.counters.borrow()
    }

    /// Subscribes to the list of members that have exceeded their record quota.
    pub fn over_budget(&self) -> watch::Receiver<Vec<OverBudget>> {
        self.over_budget.clone()
    }

    async fn call<T: Send + 'static>(
        &self,
        call: impl FnOnce(&mut Replicator, std::time::Instant) -> T + Send + 'static,
    ) -> Result<T, Stopped> {
        self.request(|reply| {
            Command::Call(Box::new(|replicator, now| drop(reply.send(call(replicator, now)))))
        })
        .await
    }

    async fn request<T>(
        &self,
        command: impl FnOnce(oneshot::Sender<T>) -> Command,
    ) -> Result<T, Stopped> {
        let (reply, response) = oneshot::channel();
        self.commands.send(command(reply)).await.map_err(|_| Stopped)?;
        response.await.map_err(|_| Stopped)
    }
}

/// The error returned when a request is made after the gossip task has stopped.
#[derive(Debug, thiserror::Error)]
#[error("the gossip task has stopped")]
pub struct Stopped;

/// An error publishing records.
#[derive(Debug, thiserror::Error)]
pub enum PublishError {
    /// The listed records could not be encoded. The rest of the batch was published.
    #[error("{0}")]
    Refused(Refused),
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

/// The encoding errors of the records rejected from a batch.
#[derive(Debug)]
pub struct Refused(pub Vec<EncodeError>);

impl fmt::Display for Refused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, error) in self.0.iter().enumerate() {
            let separator = if index > 0 { "; " } else { "" };
            write!(f, "{separator}{error}")?;
        }
        Ok(())
    }
}

/// An error dropping a member from the view.
#[derive(Debug, thiserror::Error)]
pub enum ForgetError {
    #[error(transparent)]
    Alive(#[from] Alive),
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

/// A closure that the gossip task runs with the replicator and the current time.
type Call = Box<dyn FnOnce(&mut Replicator, std::time::Instant) + Send>;

/// A request from a [`Gossip`] handle to the gossip task.
enum Command {
    /// A call that needs only the replicator and the time.
    Call(Call),
    Publish {
        records: Vec<(Key, Option<Record>)>,
        reply: oneshot::Sender<Vec<EncodeError>>,
    },
    Leave {
        reply: oneshot::Sender<usize>,
    },
    Learn {
        statements: Vec<Statement>,
        reply: oneshot::Sender<()>,
    },
}

/// The gossip task. Feeds messages and timer ticks to the replicator and performs its effects.
struct Task<C> {
    replicator: Replicator,
    carrier: C,
    commands: mpsc::Receiver<Command>,
    /// Callers of [`Gossip::leave`] that are waiting for the members' acks.
    leavers: Vec<oneshot::Sender<usize>>,
    packets: Packets,
    probes: Probes,
    probed_hosts: broadcast::Sender<NodeId>,
    view: watch::Sender<Arc<ClusterView>>,
    counters: watch::Sender<Counters>,
    over_budget: watch::Sender<Vec<OverBudget>>,
    statements: watch::Sender<Arc<Statements>>,
}

/// Per-peer packet counters from the last poll of the transport.
struct Packets {
    counts: BTreeMap<NodeId, u64>,
    read: std::time::Instant,
}

/// In-flight host liveness probes.
#[derive(Default)]
struct Probes {
    pending: BTreeSet<NodeId>,
    results: FuturesUnordered<BoxFuture<'static, (NodeId, bool)>>,
}

impl Probes {
    /// Starts a probe, unless `node` is already being probed or `MAX_PROBES` probes are in flight.
    fn start(&mut self, node: NodeId, address: SocketAddr) {
        if self.pending.len() < MAX_PROBES && self.pending.insert(node) {
            self.results.push(Box::pin(async move { (node, host_probe::is_up(address).await) }));
        }
    }
}

enum Wake {
    Commands,
    Probed(NodeId, bool),
    Received(Received),
    Deadline,
}

impl<C: Carrier> Task<C> {
    async fn run(mut self, cancel: CancellationToken) {
        let mut commands = Vec::new();
        let mut handles_left = true;
        loop {
            self.apply_effects();
            let deadline = Instant::from_std(self.replicator.next_deadline());
            let wake = tokio::select! {
                () = cancel.cancelled() => return,
                count = self.commands.recv_many(&mut commands, COMMANDS), if handles_left => {
                    handles_left = count > 0;
                    Wake::Commands
                }
                Some((node, up)) = self.probes.results.next() => Wake::Probed(node, up),
                received = self.carrier.recv() => Wake::Received(received),
                () = time::sleep_until(deadline) => Wake::Deadline,
            };

            let now = Instant::now().into_std();
            match wake {
                Wake::Commands => self.execute(&mut commands, now),
                Wake::Received(Received { from, address, message }) => {
                    self.replicator.receive(now, from, address, &message);
                }
                Wake::Probed(node, up) => {
                    self.probes.pending.remove(&node);
                    if up {
                        self.replicator.host_answered(now, node);
                    }
                }
                Wake::Deadline => {
                    self.read_packets(now);
                    self.replicator.tick(now);
                }
            }

            // Reply to the callers of `Gossip::leave` once all members have acked the announcement,
            // or it has timed out.
            if !self.leavers.is_empty()
                && let Some(unconfirmed) = self.replicator.left(now)
            {
                // Ignore send errors, because a caller that dropped its receiver needs no reply.
                self.leavers.drain(..).for_each(|reply| {
                    let _ = reply.send(unconfirmed);
                });
            }
        }
    }

    /// Polls the transport's packet counters and reports each increase as a sign of life.
    fn read_packets(&mut self, now: std::time::Instant) {
        if now < self.packets.read + PACKET_POLL_INTERVAL {
            return;
        }
        self.packets.read = now;
        let counts: BTreeMap<_, _> = self.carrier.packets().into_iter().collect_tree();
        for (node, count) in &counts {
            if self.packets.counts.get(node).is_some_and(|before| before < count) {
                self.replicator.heard(now, *node);
            }
        }
        self.packets.counts = counts;
    }

    /// Executes the queued commands, merging all publish requests into one batch.
    fn execute(&mut self, commands: &mut Vec<Command>, now: std::time::Instant) {
        let mut changes = Vec::new();
        let mut publishers = Vec::new();
        for command in commands.drain(..) {
            match command {
                Command::Call(call) => call(&mut self.replicator, now),
                Command::Publish { records, reply } => {
                    let keys: Vec<Key> = records.iter().map(|(key, _)| *key).collect();
                    publishers.push((reply, keys));
                    changes.extend(records);
                }
                Command::Leave { reply } => {
                    self.replicator.leave(now);
                    self.leavers.push(reply);
                }
                Command::Learn { statements, reply } => {
                    self.replicator.learn(now, &statements);
                    self.apply_effects();
                    let _ = reply.send(());
                }
            }
        }

        if publishers.is_empty() {
            return;
        }
        let mut refused = self.replicator.publish(now, changes);
        self.apply_effects();
        for (reply, keys) in publishers {
            // Give each caller only the errors for its own records.
            let errors = refused.extract_if(.., |refusal| keys.contains(&refusal.key())).collect();
            let _ = reply.send(errors);
        }
    }

    /// Performs the replicator's queued effects, then publishes its state to the watch channels.
    fn apply_effects(&mut self) {
        while let Some(effect) = self.replicator.poll() {
            match effect {
                Effect::Send { node: Some(node), address, message } => {
                    self.carrier.send_to(node, address, message);
                }
                Effect::Send { node: None, address, message } => {
                    self.carrier.send(address, message)
                }
                Effect::Introduce { node, address } => self.carrier.introduce(node, address),
                // Skip a peer with this node's own address, because the local kernel would answer.
                Effect::ProbeHost { address, .. } if address == self.carrier.address() => {}
                Effect::ProbeHost { node, address } => {
                    self.probes.start(node, address);
                    // Ignore the error, which only means that there is no subscriber.
                    let _ = self.probed_hosts.send(node);
                }
            }
        }

        publish_if_changed(&self.view, self.replicator.view());
        // Publish statements after queueing the messages, so that a removed node is notified before
        // its connections close.
        publish_if_changed(&self.statements, self.replicator.statements());
        self.counters.send_replace(self.replicator.counters());
        let over = self.replicator.over_budget();
        self.over_budget.send_if_modified(|current| {
            let changed = *current != over;
            if changed {
                *current = over;
            }
            changed
        });
    }
}

fn publish_if_changed<T>(current: &watch::Sender<Arc<T>>, newest: &Arc<T>) {
    current.send_if_modified(|current| {
        let changed = !Arc::ptr_eq(current, newest);
        if changed {
            *current = Arc::clone(newest);
        }
        changed
    });
}

/// Capacity of the command channel. Callers wait when the channel is full.
const COMMANDS: usize = 256;
/// Capacity of the `probed_hosts` channel, enough to probe every node of the largest cluster in one
/// round.
const PROBED_HOSTS: usize = 1024;
const PACKET_POLL_INTERVAL: Duration = Duration::from_millis(500);
const MAX_PROBES: usize = 64;
