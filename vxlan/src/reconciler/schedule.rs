//! Decides when a reconciler task runs its next pass, and whether that pass's writes count as
//! *drift*: repairs of kernel state that something else has changed.

use std::{mem, time::Duration};

use tokio::time::Instant;

use crate::reconciler::{
    events::Change,
    status::{PassContext, Wake},
    target::RereadScope,
};

/// The timers and retry state that a task keeps between passes.
#[derive(Debug)]
pub(crate) struct Schedule {
    /// The configured interval between full resyncs, which also limits the backoff.
    interval: Duration,
    /// The deadline for the next full resync.
    resync: Instant,
    pending_events: Option<PendingEvents>,
    /// Whether the last pass left all tables without errors.
    settled: bool,
    /// The time of the last desired state change, until that state has been applied.
    changed: Option<Instant>,
    /// Whether the next pass is expected to change the kernel, so that its writes do not count as
    /// drift.
    expects_changes: bool,
    /// The number of consecutive failed passes.
    failures: u32,
}

/// Kernel events that are waiting for a debounced pass.
#[derive(Clone, Copy, Debug)]
struct PendingEvents {
    scope: RereadScope,
    since: Instant,
    due: Instant,
}

impl Schedule {
    pub(crate) fn new(interval: Duration) -> Self {
        let now = Instant::now();
        Self {
            interval,
            resync: now + interval,
            pending_events: None,
            settled: false,
            changed: Some(now),
            expects_changes: false,
            failures: 0,
        }
    }

    /// Starts again after the task's kernel objects were deleted.
    pub(crate) fn reset(&mut self) {
        *self = Self { changed: self.changed, ..Self::new(self.interval) };
    }

    pub(crate) fn is_settled(&self) -> bool {
        self.settled
    }

    pub(crate) fn record_desired_change(&mut self) {
        self.changed = Some(Instant::now());
        self.expects_changes = true;
    }

    /// Keeps the changes of the current pass from counting as repairs.
    pub(crate) fn expect_changes(&mut self) {
        self.expects_changes = true;
    }

    /// Records a kernel event. Events come in bursts, so they are debounced into one pass.
    pub(crate) fn record_event(&mut self, change: Change) {
        let since = Instant::now();
        let first = PendingEvents { scope: RereadScope::default(), since, due: since + DEBOUNCE };
        let scope = &mut self.pending_events.get_or_insert(first).scope;
        scope.suspects = true;
        scope.links |= change == Change::Links;
        scope.services |= change == Change::Services;
    }

    /// Delays the pass for pending kernel events, until at most `MAX_DEBOUNCE` after the first
    /// event. Passes cause events themselves, so a burst of passes then needs only one follow-up.
    pub(crate) fn postpone(&mut self) {
        if let Some(PendingEvents { since, due, .. }) = &mut self.pending_events {
            *due = (Instant::now() + DEBOUNCE).min(*since + MAX_DEBOUNCE);
        }
    }

    /// Returns the earliest deadline.
    pub(crate) fn next(&self) -> Instant {
        self.pending_events.map_or(self.resync, |events| events.due.min(self.resync))
    }

    /// Returns the work whose deadline has passed. If that is a resync, the next one follows after
    /// `interval`.
    pub(crate) fn take_due(&mut self, interval: Duration) -> (Wake, RereadScope) {
        let now = Instant::now();
        let events = self.pending_events.take_if(|events| events.due <= now);
        let scope = events.map_or_default(|events| events.scope);
        if now < self.resync {
            return (Wake::KernelChanged, scope);
        }
        self.resync = now + interval;
        (Wake::Resync, RereadScope { all: true, ..scope })
    }

    /// Returns the time since the desired state changed, unless that state has been applied.
    pub(crate) fn lag(&self) -> Option<Duration> {
        self.changed.map(|changed| changed.elapsed())
    }

    /// Records the end of a pass, and returns what the status needs to count its drift and lag.
    /// Schedules a retry unless the tables are without errors (`settled`) and the task's other work
    /// has succeeded (`is_complete`).
    pub(crate) fn finish(&mut self, wake: Wake, settled: bool, is_complete: bool) -> PassContext {
        // Attribute expected changes to the desired state, so that they are not counted as drift.
        let is_expected = mem::take(&mut self.expects_changes) && wake.expects_no_changes();
        let context = PassContext {
            wake: if is_expected { Wake::DesiredChanged } else { wake },
            settled: mem::replace(&mut self.settled, settled),
            since: self.lag(),
        };
        if settled && is_complete {
            self.changed = None;
            self.failures = 0;
        } else {
            self.fail();
        }
        context
    }

    /// Schedules a full resync after a failure, with exponential backoff. Returns its deadline.
    /// It never postpones a pending resync, or frequent passes could keep that from running.
    pub(crate) fn fail(&mut self) -> Instant {
        self.failures = self.failures.saturating_add(1);
        let pause = RETRY * 2u32.pow(self.failures.min(8) - 1);
        let now = Instant::now();
        let retry = now + self.interval.min(pause);
        self.resync = if self.resync > now { self.resync.min(retry) } else { retry };
        self.resync
    }

    /// Schedules an early resync for work that waits for another program, unless a backoff is
    /// running.
    pub(crate) fn retry_soon(&mut self) {
        if self.failures == 0 {
            self.resync_by(Instant::now() + RETRY);
        }
    }

    /// Schedules a resync for `deadline` at the latest, even during a backoff.
    pub(crate) fn resync_by(&mut self, deadline: Instant) {
        self.resync = self.resync.min(deadline);
    }
}

const DEBOUNCE: Duration = Duration::from_millis(20);
const MAX_DEBOUNCE: Duration = Duration::from_millis(200);
const RETRY: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn further_failures_do_not_postpone_the_retry() {
        let mut schedule = Schedule::new(Duration::from_hours(2));
        schedule.failures = 7;
        let retry = schedule.fail();
        assert_eq!([schedule.fail(), schedule.next()], [retry; 2]);
    }
}
