//! Settings and initial state that the caller passes to a new replicator.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use weft_model::{ClusterId, NodeId};

use crate::{Key, Record, Signer, Statement, Unsigned};

/// Replication settings and initial state of the local node.
#[derive(Clone, Debug)]
pub struct Config {
    pub node: NodeId,
    pub cluster: ClusterId,
    /// Number that increases with every agent start. The caller must persist and fsync the new
    /// value before starting, because peers ignore records written under a reused generation.
    pub generation: u32,
    /// Generation of the previous run, as read from disk. If a peer holds this node's records from
    /// a later generation, the state directory is a stale copy. See
    /// [`Counters::forgotten_lives`](crate::Counters).
    pub previous_generation: Option<u32>,
    /// The last state marker that the caller has persisted. The marker is a counter that the node
    /// publishes, so that peers can reveal a state directory restored from an old backup. See
    /// [`Replicator::set_mark`](crate::Replicator::set_mark).
    pub mark: u64,
    /// Last known addresses of other agents.
    pub seeds: Vec<SocketAddr>,
    /// Complete set of this node's records at startup. Peers delete any record from a previous run
    /// that is not in this list.
    pub records: Vec<(Key, Record)>,
    /// Signed statements persisted by the previous run.
    pub statements: Vec<Statement>,
    pub timing: Timing,
    /// Batch size for eager push, in members. Members that share a network with the change come
    /// first, and batches are 10 ms apart.
    ///
    /// In a cluster up to this size, every node pushes all its records to a new or returning
    /// member. In a larger cluster, only nodes that share a network with that member do. Zero
    /// disables eager push, which leaves replication to anti-entropy.
    pub push_slice: usize,
    /// Signs local records and verifies remote records. An agent must override the default,
    /// [`Unsigned`].
    pub signer: Arc<dyn Signer>,
}

impl Config {
    /// Returns defaults for clusters of up to a few hundred nodes, with no seeds or records.
    pub fn new(node: NodeId, cluster: ClusterId, generation: u32) -> Self {
        Self {
            node,
            cluster,
            generation,
            previous_generation: None,
            mark: 0,
            seeds: Vec::new(),
            records: Vec::new(),
            statements: Vec::new(),
            timing: Timing::default(),
            push_slice: 64,
            signer: Arc::new(Unsigned),
        }
    }
}

/// Replication intervals and timeouts.
#[derive(Clone, Copy, Debug)]
pub struct Timing {
    /// Interval between anti-entropy rounds.
    pub gossip_interval: Duration,
    /// Time without a sign of life after which a member becomes suspect.
    ///
    /// Pings start after three gossip intervals and ramp up to 20 per second. At 30% packet loss,
    /// the chance that 15 pings in a row go unanswered is 1 in 25,000.
    pub suspect_after: Duration,
    /// Tombstone retention time. A peer that misses a tombstone for longer refetches all records of
    /// the writing node.
    pub grace: Duration,
    /// Time for which the records of a dead member stay in the view, unless
    /// [`Replicator::forget`](crate::Replicator::forget) drops them earlier.
    pub forget_after: Duration,
    /// Maximum time that a leaving node waits for acks from the other members.
    pub leave_timeout: Duration,
}

impl Timing {
    /// Returns the time without a sign of life after which a member is pinged.
    pub(crate) fn ping_after(&self) -> Duration {
        3 * self.gossip_interval
    }
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            gossip_interval: Duration::from_millis(500),
            suspect_after: Duration::from_millis(2500),
            grace: Duration::from_mins(15),
            forget_after: Duration::from_hours(24),
            leave_timeout: Duration::from_secs(1),
        }
    }
}
