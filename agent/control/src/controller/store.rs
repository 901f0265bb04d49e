//! Tracks which changes to the node's state are on disk.
//!
//! The controller modifies a working copy and asks the agent to persist it. Outputs are derived
//! only from the [`Durable`] copy, so a crash cannot lose a change that peers or the kernel have
//! seen.
//!
//! [Observations](Store::observe), such as check results, take effect without waiting for the disk,
//! because clients must leave a failed backend even if its host's disk is full or hangs. Losing one
//! in a crash is harmless, because the restarted agent observes it again.

mod changes;

use std::{ops::Deref, sync::Arc, time::Duration};

use weft_model::EndpointId;

pub(crate) use self::changes::Changes;
use crate::state::{LocalEndpoint, LocalState};

/// The delay before retrying a failed write, unless a request is waiting for it.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// If a write takes this long, the exits of containers are published without waiting for it.
const SLOW_WRITE: Duration = Duration::from_millis(500);
/// If a write takes this long, it is reported as a fault.
const STALLED_WRITE: Duration = Duration::from_secs(30);

/// A node state that a crash cannot undo.
///
/// The state is either on disk or is what recovery would reach from the disk and the containers.
/// Gossip records and the desired kernel state are derived only from this type.
#[derive(Clone, Debug)]
pub struct Durable(Arc<LocalState>);

impl Durable {
    pub(crate) fn share(&self) -> Arc<LocalState> {
        Arc::clone(&self.0)
    }
}

impl Deref for Durable {
    type Target = LocalState;

    fn deref(&self) -> &LocalState {
        &self.0
    }
}

/// The sequence number of the disk write that includes a change.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct Epoch(u64);

/// The working copy and the durable copy of the node's state.
///
/// One write is in flight at a time, and changes made meanwhile are batched into the next write. A
/// failed write rolls back all changes since the last successful write.
#[derive(Debug)]
pub(crate) struct Store {
    working: Arc<LocalState>,
    durable: Durable,
    writing: Option<Arc<LocalState>>,
    /// The uptime at which the latest write began.
    write_began: Duration,
    /// Increases whenever the working copy may have changed.
    revision: u64,
    /// The epoch assigned to new changes.
    epoch: u64,
    /// The latest epoch whose changes are all on disk.
    done: u64,
    /// Whether the durable state has changes that no write includes yet, which forces a write.
    is_ahead_of_disk: bool,
    failure: Option<Failure>,
    /// The outputs that changes to the durable state have made stale.
    pub(crate) changes: Changes,
}

/// The action needed to persist the current changes.
#[derive(Debug, PartialEq)]
pub(crate) enum Write {
    /// All changes are already on disk.
    Done,
    Begin(Arc<LocalState>),
    /// The changes must wait for the write in flight, or for the retry delay after a failure.
    Later,
}

#[derive(Debug)]
struct Failure {
    reason: String,
    at: Duration,
}

impl Store {
    /// Creates a store from the state loaded from disk.
    pub(crate) fn new(durable: Arc<LocalState>) -> Self {
        Self {
            working: Arc::clone(&durable),
            durable: Durable(durable),
            writing: None,
            write_began: Duration::ZERO,
            revision: 0,
            epoch: 1,
            done: 0,
            is_ahead_of_disk: false,
            failure: None,
            changes: Changes::all(),
        }
    }

    pub(crate) fn state(&self) -> &LocalState {
        &self.working
    }

    pub(crate) fn state_mut(&mut self) -> &mut LocalState {
        self.revision += 1;
        Arc::make_mut(&mut self.working)
    }

    /// Returns a number that changes whenever the working copy does.
    pub(crate) fn revision(&self) -> u64 {
        self.revision
    }

    pub(crate) fn durable(&self) -> &Durable {
        &self.durable
    }

    pub(crate) fn failure(&self) -> Option<&str> {
        self.failure.as_ref().map(|failure| failure.reason.as_str())
    }

    /// Returns whether the last write has failed, or the one in flight is slow.
    pub(crate) fn is_lagging(&self, now: Duration) -> bool {
        self.failure.is_some() || self.write_has_lasted(SLOW_WRITE, now)
    }

    /// Returns the reason why changes do not reach the disk, if a write has failed or stalled.
    pub(crate) fn fault(&self, now: Duration) -> Option<String> {
        if self.write_has_lasted(STALLED_WRITE, now) {
            return Some(format!("a write has not finished after {} s", STALLED_WRITE.as_secs()));
        }
        self.failure().map(str::to_owned)
    }

    fn write_has_lasted(&self, span: Duration, now: Duration) -> bool {
        self.is_writing() && self.write_began + span <= now
    }

    /// Records an observation of a container, such as a check result, in every copy of the state.
    ///
    /// It takes effect at once, survives a failed write, and is stored with the next write.
    pub(crate) fn observe(&mut self, record: impl Fn(&mut LocalState)) {
        let before = self.durable.share();
        // If the working copy has no unwritten changes, it shares its allocation with the durable
        // copy. Keep it that way.
        let is_written = Arc::ptr_eq(&self.working, &before);

        record(self.state_mut());
        if is_written {
            self.durable.0 = Arc::clone(&self.working);
        } else {
            record(Arc::make_mut(&mut self.durable.0));
        }
        if let Some(writing) = &mut self.writing {
            record(Arc::make_mut(writing));
        }

        self.changes.add(&before, &self.durable);
        self.is_ahead_of_disk = true;
    }

    /// Returns the epoch assigned to new changes.
    pub(crate) fn epoch(&self) -> Epoch {
        Epoch(self.epoch)
    }

    /// Returns the latest epoch whose changes are on disk.
    pub(crate) fn last_written(&self) -> Epoch {
        Epoch(self.done)
    }

    /// Removes a detached endpoint from both the working and the durable state, without waiting for
    /// a write.
    ///
    /// This is safe because the endpoint is stored as `Detaching`, so crash recovery would detach
    /// it again.
    pub(crate) fn end(&mut self, id: EndpointId) -> Option<LocalEndpoint> {
        self.is_ahead_of_disk = true;
        if let Some(local) = self.durable.endpoints.get(id) {
            self.changes.add_endpoint(local);
        }

        let is_written = Arc::ptr_eq(&self.working, &self.durable.0);
        let ended = self.state_mut().endpoints.by_id.remove(&id);
        if is_written {
            self.durable.0 = Arc::clone(&self.working);
        }

        // Also remove the endpoint from the copies that still have it, so that the write in flight
        // does not bring it back when it completes.
        let states = [&mut self.durable.0].into_iter().chain(&mut self.writing);
        for state in states.filter(|state| state.endpoints.by_id.contains_key(&id)) {
            Arc::make_mut(state).endpoints.by_id.remove(&id);
        }
        ended
    }

    /// Returns whether the changes of `epoch` are on disk.
    pub(crate) fn has(&self, epoch: Epoch) -> bool {
        epoch.0 <= self.done
    }

    pub(crate) fn is_writing(&self) -> bool {
        self.writing.is_some()
    }

    /// Starts a write if there are changes and no write is in flight. After a failure, waits for
    /// the retry delay unless `urgent` indicates that a request is waiting.
    ///
    /// Changes are grouped into numbered epochs, so that a response can wait until the epoch of its
    /// change is on disk. Starting a write closes the current epoch. If there is nothing to write,
    /// the epoch is done at once.
    pub(crate) fn write(&mut self, now: Duration, urgent: bool) -> Write {
        if self.writing.is_some() {
            return Write::Later;
        }

        let is_same = Arc::ptr_eq(&self.working, &self.durable.0) || self.working == self.durable.0;
        // A failed write may still have reached the disk, so write again after a failure even if
        // nothing changed.
        if is_same && self.failure.is_none() && !self.is_ahead_of_disk {
            // Share the allocation, so that the next comparison needs only the pointers.
            self.working = Arc::clone(&self.durable.0);
            self.done = self.epoch;
            self.epoch += 1;
            return Write::Done;
        }

        let is_backing_off =
            self.failure.as_ref().is_some_and(|failure| now < failure.at + RETRY_DELAY);
        if is_backing_off && !urgent {
            return Write::Later;
        }

        self.writing = Some(Arc::clone(&self.working));
        self.write_began = now;
        self.is_ahead_of_disk = false;
        self.epoch += 1;
        Write::Begin(Arc::clone(&self.working))
    }

    /// Records that the write in flight succeeded.
    pub(crate) fn written(&mut self) {
        if let Some(state) = self.writing.take() {
            self.changes.add(&self.durable, &state);
            self.durable = Durable(state);
            self.done = self.epoch - 1;
            self.failure = None;
        }
    }

    /// Records that the write in flight failed, and rolls back to the durable state.
    pub(crate) fn refused(&mut self, now: Duration, reason: String) {
        self.writing = None;
        self.revision += 1;
        self.working = Arc::clone(&self.durable.0);
        self.failure = Some(Failure { reason, at: now });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::network_id;

    const NOW: Duration = Duration::from_secs(5);

    fn change(store: &mut Store, n: u8) -> Epoch {
        store.state_mut().networks.removed.insert(network_id(n), 0);
        store.epoch()
    }

    /// Returns the number of test changes in the write that began, or `None` if no write began.
    fn begun(write: Write) -> Option<usize> {
        match write {
            Write::Begin(state) => Some(state.networks.removed.len()),
            Write::Done | Write::Later => None,
        }
    }

    #[test]
    fn changes_during_write_go_into_next_write() {
        let mut store = Store::new(Arc::default());
        let first = change(&mut store, 1);
        assert_eq!(begun(store.write(NOW, false)), Some(1));
        let second = change(&mut store, 2);
        assert_eq!(store.write(NOW, true), Write::Later);
        assert!(!store.has(first) && store.durable().networks.removed.is_empty());
        store.written();
        assert!(store.has(first) && !store.has(second));
        assert_eq!(store.durable().networks.removed.len(), 1);
        assert_eq!(begun(store.write(NOW, false)), Some(2));
        store.written();
        assert!(store.has(second));
    }

    #[test]
    fn reverted_change_needs_no_write() {
        let mut store = Store::new(Arc::default());
        let epoch = change(&mut store, 1);
        store.state_mut().networks.removed.clear();
        assert_eq!(store.write(NOW, false), Write::Done);
        assert!(store.has(epoch));
    }

    #[test]
    fn failed_write_rolls_back_and_retries() {
        let mut store = Store::new(Arc::default());
        change(&mut store, 1);
        assert_eq!(begun(store.write(NOW, false)), Some(1));
        change(&mut store, 2);
        store.refused(NOW, "no space left on device".into());
        assert!(store.state().networks.removed.is_empty() && store.failure().is_some());
        assert_eq!(begun(store.write(NOW + RETRY_DELAY, false)), Some(0));
        store.refused(NOW, "no space left on device".into());
        let epoch = change(&mut store, 1);
        assert_eq!(store.write(NOW, false), Write::Later);
        assert_eq!(begun(store.write(NOW + RETRY_DELAY, false)), Some(1));
        store.refused(NOW + RETRY_DELAY, "no space left on device".into());
        change(&mut store, 1);
        assert_eq!(begun(store.write(NOW + RETRY_DELAY, true)), Some(1));
        assert!(!store.has(epoch));
        store.written();
        assert!(store.failure().is_none());
    }
}
