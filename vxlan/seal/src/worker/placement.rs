use std::sync::Arc;

use nix::{
    errno::Errno,
    sched::{CpuSet, sched_getaffinity, sched_setaffinity},
    unistd::Pid,
};

use super::{
    busy_poll::{Block, BusyPoll},
    follow::Follow,
};
use crate::{
    arrival::{self, Worker},
    shared::Shared,
};

/// The way in which a worker waits for packets: pinned to the core that [`Follow`] chooses, or
/// wherever the scheduler puts it.
///
/// The thread moves but keeps its queue, so pinning cannot reorder packets.
pub(super) struct Placement {
    shared: Arc<Shared>,
    worker: Worker,
    follow: Follow,
    pin: Option<Pin>,
    busy: BusyPoll,
}

impl Placement {
    /// Creates the state for the calling thread.
    pub(super) fn new(shared: Arc<Shared>, worker: Worker) -> Self {
        Self { shared, worker, follow: Follow::new(), pin: None, busy: BusyPoll::new() }
    }

    /// Waits like [`BusyPoll::wait`]. A pinned worker does not poll, because its sender needs the
    /// core.
    ///
    /// # Errors
    ///
    /// Returns the first error from `ready`.
    pub(super) fn wait<E>(
        &mut self,
        mut ready: impl FnMut(Block) -> Result<bool, E>,
    ) -> Result<(), E> {
        self.observe();
        self.apply();
        let result = match self.pin {
            Some(_) => ready(Block::Yes).map(drop),
            None => self.busy.wait(ready),
        };
        // Any move is left to the next call, so that it does not delay this packet.
        self.observe();
        result
    }

    /// Counts processed packets, and unpins the worker as soon as they are too many.
    #[inline]
    pub(super) fn carried(&mut self, packets: usize) {
        self.follow.carried(packets);
        if self.pin.is_some() {
            self.observe();
            self.apply();
        }
    }

    fn observe(&mut self) {
        if let Some(arrivals) = &self.shared.arrivals {
            self.follow.observe(arrival::now(), || arrivals.take(self.worker));
        }
    }

    fn apply(&mut self) {
        let (wanted, lease) = (self.follow.core(), self.shared.lease(self.worker));
        if self.pin.take_if(|pin| Some(pin.core) != wanted).is_some() {
            lease.end();
        }
        let Some(core) = wanted else { return };
        if self.pin.is_some() {
            return lease.renew(self.follow.last_arrival());
        }
        // The move itself can leave the thread waiting, so the watchdog must be running first.
        self.pin = Pin::new(core, || {
            lease.begin(self.follow.last_arrival());
            self.shared.stop.watchdog.wake();
        })
        .ok();
        if self.pin.is_none() {
            lease.end();
            self.follow.stop();
        }
    }
}

impl Drop for Placement {
    fn drop(&mut self) {
        self.pin = None;
        self.shared.lease(self.worker).end();
    }
}

/// A guard that keeps the calling thread on one core.
struct Pin {
    core: usize,
    only: CpuSet,
    before: CpuSet,
}

impl Pin {
    /// Calls `prepare` and moves to `core`.
    ///
    /// # Errors
    ///
    /// Fails if `core` is offline or outside the thread's affinity, which includes its cpuset.
    fn new(core: usize, prepare: impl FnOnce()) -> Result<Self, Errno> {
        let (before, mut only) = (sched_getaffinity(THIS_THREAD)?, CpuSet::new());
        if !before.is_set(core)? {
            return Err(Errno::EINVAL);
        }
        only.set(core)?;
        prepare();
        sched_setaffinity(THIS_THREAD, &only)?;
        Ok(Self { core, only, before })
    }
}

impl Drop for Pin {
    fn drop(&mut self) {
        // Keep an affinity that the operator, the kernel or the watchdog has set in the meantime.
        if sched_getaffinity(THIS_THREAD) != Ok(self.only) {
            return;
        }
        // Linux 6.2 and later remember the requested set. If all cores are equivalent to the former
        // set, request them, so that the thread can use cores that are added later.
        let mut all = CpuSet::new();
        let _ = (0..CpuSet::count()).try_for_each(|core| all.set(core));
        let _ = sched_setaffinity(THIS_THREAD, &all);
        if sched_getaffinity(THIS_THREAD) != Ok(self.before) {
            let _ = sched_setaffinity(THIS_THREAD, &self.before);
        }
    }
}

const THIS_THREAD: Pid = Pid::from_raw(0);

#[cfg(test)]
mod tests {
    use std::{
        convert::Infallible,
        net::UdpSocket,
        os::fd::AsFd as _,
        thread,
        time::{Duration, Instant},
    };

    use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

    use super::*;
    use crate::{TunnelConfig, worker::watchdog};

    const WORKER: Worker = Worker::Opening(0);
    const TIMEOUT: Duration = Duration::from_secs(60);

    #[test]
    fn worker_is_pinned_to_its_sender_until_traffic_is_bulk() {
        let (shared, _ends) = Shared::open(TunnelConfig::on_loopback(16_821)).unwrap();
        let before = affinity();
        for &core in before.iter().take(4) {
            let mut placement = pinned(&shared, core);
            assert_eq!(affinity(), [core]);

            placement.carried(1000);
            assert_eq!(affinity(), before);
            assert_eq!(shared.lease(WORKER).holder(), None);
        }
    }

    #[test]
    fn watchdog_wakes_an_idle_worker_and_releases_a_stuck_one() {
        let (shared, _ends) = Shared::open(TunnelConfig::on_loopback(16_823)).unwrap();
        let before = affinity();
        let own = Arc::clone(&shared);
        let watchdog = thread::spawn(move || watchdog::run(&own));
        let mut placement = pinned(&shared, before[0]);

        let waker = &shared.stop.opening[0];
        let mut fds = [PollFd::new(waker.as_fd(), PollFlags::POLLIN)];
        assert_eq!(poll(&mut fds, PollTimeout::try_from(TIMEOUT).unwrap()), Ok(1));
        let deadline = Instant::now() + TIMEOUT;
        while affinity() != before {
            assert!(Instant::now() < deadline, "the thread is still pinned");
            thread::park_timeout(Duration::from_millis(5));
        }
        placement.carried(0);
        assert_eq!(shared.lease(WORKER).holder(), None);
        shared.stop.set();
        watchdog.join().unwrap();
    }

    #[test]
    fn restricted_affinity_is_respected() {
        let cores = affinity();
        let (first, last) = (cores[0], cores[cores.len() - 1]);
        let pin = |core| Pin::new(core, || ());
        assert!(pin(last + 1).is_err() && pin(usize::MAX).is_err());

        let pinned = pin(first).unwrap();
        restrict(last);
        drop(pinned);
        assert_eq!(affinity(), [last], "a change while pinned must be kept");

        assert_eq!(pin(first).is_ok(), first == last);
        drop(pin(last).unwrap());
        assert_eq!(affinity(), [last]);
    }

    /// Sends packets from `core` until the calling thread is pinned.
    fn pinned(shared: &Arc<Shared>, core: usize) -> Placement {
        assert!(shared.arrivals.is_some(), "loading eBPF programs requires root");
        let mut placement = Placement::new(Arc::clone(shared), WORKER);
        let (sender, deadline) =
            (UdpSocket::bind("127.0.0.1:0").unwrap(), Instant::now() + TIMEOUT);
        let before = sched_getaffinity(THIS_THREAD).unwrap();
        // This thread is also the sender, so that a loaded machine still has steady traffic.
        while placement.pin.is_none() {
            assert!(Instant::now() < deadline, "{:?}", placement.follow);
            restrict(core);
            sender.send_to(&[0], shared.sockets[0].local()).unwrap();
            sched_setaffinity(THIS_THREAD, &before).unwrap();
            let Ok(()) = placement.wait(|_| Ok::<_, Infallible>(true));
            placement.apply();
        }
        placement
    }

    fn affinity() -> Vec<usize> {
        let set = sched_getaffinity(THIS_THREAD).unwrap();
        (0..CpuSet::count()).filter(|core| set.is_set(*core).unwrap()).collect()
    }

    fn restrict(core: usize) {
        let mut only = CpuSet::new();
        only.set(core).unwrap();
        sched_setaffinity(THIS_THREAD, &only).unwrap();
    }
}
