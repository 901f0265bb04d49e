use std::time::{Duration, Instant};

/// The adaptive scheduling priority of a worker.
///
/// At low packet rates, a raised priority keeps packets from waiting behind busy processes. Under
/// load it costs a third of the throughput or more, because the worker preempts the sender for every
/// packet and can never batch.
///
/// `SCHED_BATCH` would make the batches larger still, but beside a busy process each packet would
/// then wait for milliseconds.
#[derive(Debug)]
pub(super) struct Priority {
    since: Instant,
    packets: usize,
    raised: bool,
}

/// Raises the calling thread's scheduling priority.
pub(super) fn raise() {
    set(RAISED);
}

impl Priority {
    /// Creates the state for a thread that has already called [`raise`].
    pub(super) fn new() -> Self {
        Self { since: Instant::now(), packets: 0, raised: true }
    }

    /// Counts packets processed by the calling thread, and adjusts its priority after each sampling
    /// interval.
    #[inline]
    pub(super) fn carried(&mut self, packets: usize) {
        self.packets += packets;
        let now = Instant::now();
        if now - self.since < SAMPLE_INTERVAL {
            return;
        }
        if let Some(nice) = self.decide(now) {
            set(nice);
        }
    }

    /// Starts a new sampling interval. Returns the new nice value if it must change.
    fn decide(&mut self, now: Instant) -> Option<i32> {
        // An interval lasts longer than `SAMPLE_INTERVAL` if the worker was idle during it.
        let rate = self.packets as f64 / (now - self.since).as_secs_f64();
        let raised = rate < LOAD_THRESHOLD;
        let changed = raised != self.raised;
        *self = Self { since: now, packets: 0, raised };
        changed.then_some(if raised { RAISED } else { NORMAL })
    }
}

/// Sets the calling thread's nice value. Raising the priority has no effect without `CAP_SYS_NICE`.
fn set(nice: i32) {
    // On Linux, `None` selects the calling thread, not the whole process.
    let _ = rustix::process::setpriority_process(None, nice);
}

/// The raised nice value, between normal processes (0) and high-priority kernel workqueues (-20).
const RAISED: i32 = -10;
const NORMAL: i32 = 0;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(10);
/// The number of packets per second that counts as load.
///
/// A raised worker slows a loaded application down so much that its traffic would never reach a
/// threshold that is ten times as high.
const LOAD_THRESHOLD: f64 = 2000.0;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn priority_is_raised_only_at_low_rates() {
        let mut priority = Priority { since: Instant::now(), packets: 0, raised: true };
        let mut after = |packets, milliseconds| {
            priority.packets += packets;
            priority.decide(priority.since + Duration::from_millis(milliseconds))
        };
        assert_eq!(after(19, 10), None);
        assert_eq!(after(21, 10), Some(NORMAL));
        assert_eq!(after(21, 10), None);
        assert_eq!(after(50, 1000), Some(RAISED), "one large response after a pause is no load");
    }
}
