//! The tunnel's packet-processing threads.
//!
//! Each queue has a sealing worker, which encrypts frames from the TAPs, and an opening worker,
//! which decrypts packets from the queue's socket. Both read snapshots of networks, routes and
//! sessions, and report events to the control thread.
//!
//! The workers are not pinned. Pinning them to the core on which packets arrive saves no CPU time,
//! and lets a real-time process on that core stall the tunnel. Nor do they poll before they
//! sleep, which makes no request measurably faster.

mod open_worker;
mod remotes;
mod seal_worker;
mod encap;
mod backlog;
mod outbox;
mod poller;
mod priority;
mod sealers;
mod writer;

use std::{io, sync::Arc, thread, time::Duration};

use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::{StartError, inbox::SteeredPackets, shared::Shared};

pub(crate) use open_worker::reason;

/// Starts the two workers of one queue.
///
/// # Errors
///
/// Fails if a thread cannot be spawned.
pub(crate) fn spawn(
    shared: &Arc<Shared>,
    queue: usize,
    steered: SteeredPackets,
    token: impl Fn() -> TaskTrackerToken,
) -> Result<(), StartError> {
    let own = Arc::clone(shared);
    start(shared, format!("seal-out-{queue}"), token(), move || {
        seal_worker::SealWorker::new(Arc::clone(&own), queue)?.run();
        Ok(())
    })?;
    let own = Arc::clone(shared);
    let steered = Arc::new(steered);
    start(shared, format!("seal-in-{queue}"), token(), move || {
        open_worker::OpenWorker::new(Arc::clone(&own), queue, Arc::clone(&steered)).run();
        Ok(())
    })
}

/// Starts a thread that runs `work` until the tunnel stops. Restarts `work` after a panic or an
/// error, so that one unexpected frame cannot take down the host's networks.
pub(crate) fn start(
    shared: &Arc<Shared>,
    name: String,
    token: TaskTrackerToken,
    work: impl FnMut() -> io::Result<()> + Send + 'static,
) -> Result<(), StartError> {
    let shared = Arc::clone(shared);
    let thread = thread::Builder::new().name(name.clone());
    let body = {
        let name = name.clone();
        move || {
            // Shutdown waits until `token` is dropped, and the sockets must be closed by then.
            // Locals are dropped in reverse order, so move the captured values into locals, with
            // the token first.
            let _token = token;
            let shared = shared;
            let mut work = work;
            while !shared.stop.is_set() {
                priority::raise();
                let why = match weft_model::recover(&mut work) {
                    Ok(Ok(())) => continue,
                    Ok(Err(error)) => error.to_string(),
                    Err(panic) => format!("panic: {panic}"),
                };
                shared.worker_failed(&name, &why);
                // Pause to avoid a busy loop if the failure repeats.
                thread::park_timeout(RESTART_PAUSE);
            }
        }
    };
    thread.spawn(body).map(drop).map_err(|source| StartError::Thread { name, source })
}

const RESTART_PAUSE: Duration = Duration::from_millis(100);

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use tokio_util::task::TaskTracker;

    use super::*;
    use crate::TunnelConfig;

    #[test]
    fn failed_thread_restarts_with_warning() {
        let config = TunnelConfig::on_loopback(16_799);
        let (shared, _ends) = Shared::open(config).unwrap();
        let tracker = TaskTracker::new();
        let (sender, receiver) = mpsc::channel();
        let (own, mut runs) = (Arc::clone(&shared), 0);
        start(&shared, "seal-test".into(), tracker.token(), move || {
            runs += 1;
            sender.send(runs).unwrap();
            match runs {
                1 => panic!("an unforeseen frame"),
                2 => Err(io::Error::other("an unforeseen error")),
                _ => {
                    own.stop.set();
                    Ok(())
                }
            }
        })
        .unwrap();

        for run in 1..=3 {
            assert_eq!(receiver.recv_timeout(Duration::from_secs(10)), Ok(run));
        }
        assert!(
            receiver.recv_timeout(Duration::from_secs(10)).is_err(),
            "the thread must exit after the stop signal"
        );
        let warnings = shared.warnings().join("; ");
        assert!(warnings.contains("panic: an unforeseen frame"), "{warnings}");
        assert!(warnings.contains("an unforeseen error"), "{warnings}");
    }
}
