//! A simulated state directory, with write latency, write errors and crashes during a write.

use std::{sync::Arc, time::Duration};

use rand::RngExt;
use weft_control::{records::peer_cache::PeerCache, state::LocalState};
use weft_model::{ClusterView, NodeId};

use crate::identity::Identity;

/// A host's simulated state directory. Completed writes survive any crash, and a write in progress
/// may or may not survive.
#[derive(Clone, Debug)]
pub(crate) struct Disk {
    pub(crate) condition: Condition,
    pub(crate) identity: Identity,
    /// The contents of the state file. On start they pass through the real JSON codec.
    state: Arc<LocalState>,
    writing: Option<Arc<LocalState>>,
    /// The generation of the agent's last start.
    pub(crate) generation: Option<u32>,
    /// The mark published to peers, which lets them detect a restored old copy of the disk.
    mark: u64,
    peers: PeerCache,
    /// The latest view to be merged into the peer cache, with its Unix time in seconds.
    latest_view: Option<(Arc<ClusterView>, u64)>,
}

/// The health of a simulated disk.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Condition {
    Fine,
    Slow,
    /// A write does not finish until the condition changes.
    Hanging,
    Full,
    ReadOnly,
    /// Writes reach the disk, but the final sync reports an error.
    FailsLate,
}

impl Disk {
    pub(crate) fn new(identity: Identity) -> Self {
        Self {
            condition: Condition::Fine,
            identity,
            state: Arc::default(),
            writing: None,
            generation: None,
            mark: 0,
            peers: PeerCache::default(),
            latest_view: None,
        }
    }

    pub(crate) fn is_writable(&self) -> bool {
        matches!(self.condition, Condition::Fine | Condition::Slow)
    }

    /// Returns the contents of the state file.
    pub(crate) fn state(&self) -> &LocalState {
        &self.state
    }

    /// Starts replacing the state file and returns the duration of the write.
    pub(crate) fn begin(&mut self, state: Arc<LocalState>, random: &mut impl RngExt) -> Duration {
        self.writing = Some(state);
        Duration::from_micros(match self.condition {
            Condition::Slow => random.random_range(200_000..2_000_000),
            Condition::Fine | Condition::FailsLate => random.random_range(500..8_000),
            Condition::Full | Condition::ReadOnly | Condition::Hanging => 200,
        })
    }

    /// Completes the write in progress.
    pub(crate) fn finish(&mut self) -> Result<(), String> {
        let state = self.writing.take();
        let refusal = match self.condition {
            Condition::Fine | Condition::Slow => None,
            Condition::Hanging => unreachable!("the host postpones the end of a hanging write"),
            Condition::FailsLate => Some("input/output error"),
            Condition::Full => return Err("no space left on device".into()),
            Condition::ReadOnly => return Err("read-only file system".into()),
        };
        if let Some(state) = state {
            self.state = state;
        }
        refusal.map_or(Ok(()), |refusal| Err(refusal.into()))
    }

    /// Simulates a crash, which either completes or discards the write in progress.
    pub(crate) fn crash(&mut self, random: &mut impl RngExt) {
        let refuses = matches!(self.condition, Condition::Full | Condition::ReadOnly);
        if let Some(state) = self.writing.take().filter(|_| !refuses && random.random_bool(0.5)) {
            self.state = state;
        }
    }

    pub(crate) fn keep_peers(&mut self, view: &Arc<ClusterView>, unix: u64) {
        if self.is_writable() {
            self.latest_view = Some((Arc::clone(view), unix));
        }
    }

    /// Merges the latest view into the peer cache.
    pub(crate) fn flush_peers(&mut self, me: NodeId) {
        if let Some((view, unix)) = self.latest_view.take() {
            self.peers.learn(&view, me, unix);
        }
    }

    /// Writes and returns a new mark that earlier copies of the disk do not have.
    pub(crate) fn set_mark(&mut self) -> u64 {
        self.mark += 1;
        self.mark
    }

    /// Loads the state for an agent that starts at `unix`. Returns `None` if the disk cannot record
    /// the new generation. A full disk can, because the agent overwrites the file in place.
    pub(crate) fn start(&mut self, me: NodeId, unix: u64) -> Option<Found> {
        let can_overwrite = self.condition == Condition::Full && self.generation.is_some();
        if !self.is_writable() && !can_overwrite {
            return None;
        }
        // Compute the generation in the same way as the real node identity.
        let previous = self.generation;
        let clock = u32::try_from(unix).expect("the clock is before the year 2106");
        let generation = previous.map_or(clock, |last| clock.max(last + 1));
        self.generation = Some(generation);
        self.flush_peers(me);
        let (state, peers) = (self.state.as_ref(), &self.peers);
        let state = serde_json::to_vec(state).expect("the state serialises to JSON");
        let peers = serde_json::to_vec(peers).expect("the peer cache serialises to JSON");
        Some(Found {
            state: serde_json::from_slice(&state).expect("the saved state deserialises"),
            peers: serde_json::from_slice(&peers).expect("the saved peer cache deserialises"),
            generation,
            previous,
            mark: self.mark,
        })
    }
}

/// The contents of the state directory at agent startup.
pub(crate) struct Found {
    pub(crate) state: LocalState,
    pub(crate) peers: PeerCache,
    pub(crate) generation: u32,
    /// The generation of the previous start.
    pub(crate) previous: Option<u32>,
    pub(crate) mark: u64,
}
