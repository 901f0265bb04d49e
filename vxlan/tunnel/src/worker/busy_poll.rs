use std::{
    thread,
    time::{Duration, Instant},
};

/// Adaptive busy polling before a worker sleeps.
///
/// A round trip between two hosts wakes four workers, and waking an idle core takes longer than
/// processing the packet. A worker therefore polls briefly before it sleeps. If that finds no
/// packet, the worker does not poll again for [`PAUSE_FACTOR`] times as long as it has just polled.
/// It thus wastes at most 6% of a core, and an idle worker wastes nothing.
///
/// On a contended core, a sleeping worker is rescheduled sooner than a yielding worker, so polling
/// then pauses for [`BUSY_PAUSE`].
#[derive(Debug)]
pub(super) struct BusyPoll {
    /// The time at which polling may resume.
    resume: Instant,
    /// Whether the last wait was so long that the next packet is unlikely to arrive during a poll.
    is_sparse: bool,
}

/// Whether a readiness check should block.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Block {
    No,
    Yes,
}

impl BusyPoll {
    pub(super) fn new() -> Self {
        Self { resume: Instant::now(), is_sparse: false }
    }

    /// Polls `ready` without blocking for up to [`MAX_POLL_TIME`]. If it never returns `true`,
    /// calls it once more in blocking mode.
    ///
    /// # Errors
    ///
    /// Returns the first error from `ready`.
    pub(super) fn wait<E>(
        &mut self,
        mut ready: impl FnMut(Block) -> Result<bool, E>,
    ) -> Result<(), E> {
        let start = Instant::now();
        if start >= self.resume && !self.is_sparse {
            loop {
                if ready(Block::No)? {
                    return Ok(());
                }
                thread::yield_now();
                if start.elapsed() >= MAX_POLL_TIME {
                    break;
                }
            }

            // Polling found nothing, so suspend it. If it took far longer than planned, another
            // thread is competing for the core, and the pause is much longer.
            let spent = start.elapsed();
            let pause =
                if spent < CONTENTION_THRESHOLD { spent * PAUSE_FACTOR } else { BUSY_PAUSE };
            self.resume = start + spent + pause;
        }

        ready(Block::Yes)?;
        self.is_sparse = start.elapsed() > SPARSE_GAP;
        Ok(())
    }
}

/// The maximum time that a worker polls before it sleeps.
const MAX_POLL_TIME: Duration = Duration::from_micros(50);

/// The gap between packets above which a worker does not poll.
const SPARSE_GAP: Duration = Duration::from_micros(300);

const PAUSE_FACTOR: u32 = 16;

/// The polling time above which another thread is assumed to have taken the core.
const CONTENTION_THRESHOLD: Duration = Duration::from_micros(200);

const BUSY_PAUSE: Duration = Duration::from_secs(2);

#[cfg(test)]
mod tests {

    use super::*;

    /// Waits for an event that is ready on call number `calls`. Returns the numbers of polls and
    /// sleeps.
    fn wait(poll: &mut BusyPoll, calls: usize) -> (usize, usize) {
        let (mut polled, mut slept) = (0, 0);
        let ready = |block| {
            match block {
                Block::No => polled += 1,
                Block::Yes => slept += 1,
            }
            Ok::<_, !>(polled + slept >= calls)
        };
        let Ok(()) = poll.wait(ready);
        (polled, slept)
    }

    #[test]
    fn ready_event_needs_no_sleep() {
        let mut poll = BusyPoll::new();
        assert_eq!(wait(&mut poll, 1), (1, 0));
        assert_eq!(wait(&mut poll, 1), (1, 0), "a successful poll must not start a pause");
    }

    #[test]
    fn lone_packet_is_not_followed_by_polling() {
        let mut poll = BusyPoll::new();
        let Ok(()) = poll.wait(|block| {
            let start = Instant::now();
            while start.elapsed() <= SPARSE_GAP {}
            Ok::<_, !>(block == Block::Yes)
        });
        poll.resume = Instant::now();
        assert_eq!(wait(&mut poll, 1), (0, 1));
    }

    #[test]
    fn failed_poll_sleeps_then_pauses() {
        let mut poll = BusyPoll::new();
        let start = Instant::now();
        let (polled, slept) = wait(&mut poll, usize::MAX);
        assert!(polled > 0 && slept == 1);
        // On a loaded machine the pause may already be over, so check only that it was scheduled.
        assert!(poll.resume >= start + MAX_POLL_TIME * PAUSE_FACTOR);
        poll.resume = Instant::now() + Duration::from_mins(1);
        assert_eq!(wait(&mut poll, 1), (0, 1), "the worker must not poll during the pause");
    }
}
