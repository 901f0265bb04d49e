//! The thread that releases pinned workers, which cannot do so while they sleep or wait for their
//! core.

use nix::{
    sched::{sched_getaffinity, sched_setaffinity},
    unistd::Pid,
};

use crate::{
    arrival::{self, Worker},
    lease::Lease,
    shared::Shared,
};

/// Checks the leases until the tunnel stops. Sleeps while no worker is pinned.
pub(super) fn run(shared: &Shared) {
    while !shared.stop.is_set() {
        let mut timeout_ms = u16::MAX;
        for queue in 0..shared.sockets.len() {
            for (worker, waker) in [
                (Worker::Sealing(queue), &shared.stop.sealing[queue]),
                (Worker::Opening(queue), &shared.stop.opening[queue]),
            ] {
                let Some((thread, renewed)) = shared.lease(worker).holder() else { continue };
                timeout_ms = Lease::TERM.as_millis() as u16;
                let age = arrival::now().saturating_sub(renewed);
                // An idle worker unpins itself. One that still has not done so is starved.
                if age > Lease::TERM {
                    waker.wake();
                }
                if age > 3 * Lease::TERM
                    && let Ok(cores) = sched_getaffinity(Pid::this())
                {
                    let _ = sched_setaffinity(thread, &cores);
                }
            }
        }
        shared.stop.watchdog.wait(timeout_ms);
    }
}
