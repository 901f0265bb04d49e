//! The record of a pinned worker, which lets the watchdog release it.

use std::{
    sync::atomic::{AtomicI32, AtomicU64, Ordering},
    time::Duration,
};

use nix::unistd::{Pid, gettid};

/// A worker's claim on one core. Only that worker writes it.
///
/// There is no lock, because a worker that cannot run could hold it.
#[derive(Debug, Default)]
pub(crate) struct Lease {
    thread: AtomicI32,
    /// The time of the last renewal in nanoseconds, or 0 if the worker is not pinned.
    renewed: AtomicU64,
}

impl Lease {
    /// The time without a packet after which a worker gives up its core.
    pub(crate) const TERM: Duration = Duration::from_millis(50);

    /// Starts a lease for the calling thread.
    pub(crate) fn begin(&self, now: Duration) {
        self.thread.store(gettid().as_raw(), Ordering::Relaxed);
        self.renew(now);
    }

    pub(crate) fn renew(&self, now: Duration) {
        self.renewed.store(now.as_nanos() as u64, Ordering::Release);
    }

    pub(crate) fn end(&self) {
        self.renewed.store(0, Ordering::Release);
    }

    /// Returns the pinned thread and the time of its last renewal.
    pub(crate) fn holder(&self) -> Option<(Pid, Duration)> {
        let renewed = self.renewed.load(Ordering::Acquire);
        let thread = Pid::from_raw(self.thread.load(Ordering::Relaxed));
        (renewed != 0).then(|| (thread, Duration::from_nanos(renewed)))
    }
}
