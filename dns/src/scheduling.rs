//! The scheduling of the UDP thread.
//!
//! The thread runs at a raised priority, so that a query does not wait behind busy processes. At a
//! high query rate, however, the thread would preempt a client on the same core for every query,
//! and would never receive queries in batches. It then switches to `SCHED_BATCH`, under which it
//! keeps its share of the core but does not preempt other threads.

#![expect(unsafe_code, reason = "no dependency wraps the system calls for scheduling policies")]

use std::time::{Duration, Instant};

/// Nice value of the UDP thread.
///
/// At a load average of 7, this value cuts p99 latency by 10 to 30% at the same throughput. The
/// thread's time slice is left at its default, because a shorter slice costs 20% of the throughput.
const PRIORITY: i32 = -10;
const INTERVAL: Duration = Duration::from_millis(10);
/// The mean time between queries (20,000 per second) at which the UDP thread stops preempting other
/// processes, so that queries can form batches.
const BUSY_GAP: Duration = Duration::from_micros(50);

/// The calling thread's recent rate of queries.
#[derive(Debug)]
pub(crate) struct Scheduling {
    since: Instant,
    queries: usize,
    policy: libc::c_int,
}

impl Scheduling {
    /// Raises the calling thread's priority.
    pub(crate) fn start() -> Self {
        // On Linux, `None` selects the calling thread, not the whole process (`setpriority(2)`, NOTES).
        if let Err(error) = rustix::process::setpriority_process(None, PRIORITY) {
            tracing::debug!(%error, "failed to raise the priority of the DNS UDP thread");
        }
        Self { since: Instant::now(), queries: 0, policy: libc::SCHED_OTHER }
    }

    /// Counts queries, and after each interval chooses the thread's scheduling policy from their
    /// rate.
    pub(crate) fn count(&mut self, queries: usize, now: Instant) {
        self.queries += queries;
        let elapsed = now - self.since;
        if elapsed < INTERVAL {
            return;
        }

        let is_busy = elapsed.as_micros() <= self.queries as u128 * BUSY_GAP.as_micros();
        let wanted = if is_busy { libc::SCHED_BATCH } else { libc::SCHED_OTHER };
        self.since = now;
        self.queries = 0;

        // Do nothing if the wanted policy is already set. Also do nothing if the thread's policy
        // differs from the last one set here, because an operator has then changed it.
        if wanted == self.policy || policy() != self.policy {
            return;
        }
        if set_policy(wanted) {
            self.policy = wanted;
        }
    }
}

fn policy() -> libc::c_int {
    // SAFETY: the call takes no pointer.
    unsafe { libc::sched_getscheduler(0) }
}

fn set_policy(policy: libc::c_int) -> bool {
    // SAFETY: `sched_param` is valid when zeroed, and outlives the call.
    unsafe { libc::sched_setscheduler(0, policy, &std::mem::zeroed()) == 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BUSY_QUERIES: usize = 200;

    #[test]
    fn thread_batches_only_while_busy_and_under_the_default_policy() {
        assert!(set_policy(libc::SCHED_OTHER));
        let mut scheduling = Scheduling::start();
        let mut after = |queries, intervals| {
            scheduling.count(queries, scheduling.since + INTERVAL * intervals);
            policy()
        };
        assert_eq!(after(BUSY_QUERIES - 1, 1), libc::SCHED_OTHER);
        assert_eq!(after(BUSY_QUERIES, 1), libc::SCHED_BATCH);
        assert_eq!(after(3 * BUSY_QUERIES, 3), libc::SCHED_BATCH);
        assert_eq!(after(BUSY_QUERIES, 100), libc::SCHED_OTHER);
        assert!(set_policy(libc::SCHED_BATCH));
        assert_eq!([after(BUSY_QUERIES, 1), after(1, 1)], [libc::SCHED_BATCH; 2]);
    }
}
