//! DNS over UDP. One dedicated thread serves all sockets with epoll.
//!
//! The thread bypasses the async runtime, whose overhead would be half of the time spent on a
//! single query. Queries that cannot be answered immediately are handed to the runtime.

use std::{
    collections::BTreeMap,
    io,
    net::{SocketAddr, UdpSocket},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    thread,
    time::{Duration, Instant},
};

use nix::{
    errno::Errno,
    sys::{
        epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout},
        eventfd::{EfdFlags, EventFd},
    },
};
use tokio::runtime::Handle;
use weft_zone::Transport;

use crate::{
    batch::Batch,
    responder::{Pending, Responder, Step},
    scheduling::Scheduling,
};

/// A handle to the UDP thread, which exits when the handle is dropped.
#[derive(Debug)]
pub(crate) struct UdpThread(Arc<Sockets>);

/// The sockets that the UDP thread polls.
#[derive(Debug)]
pub(crate) struct Sockets {
    epoll: Epoll,
    served: Mutex<BTreeMap<u64, Arc<Served>>>,
    next: AtomicU64,
    end: EventFd,
}

#[derive(Debug)]
struct Served {
    socket: UdpSocket,
    responder: Responder,
    /// The runtime that completes pending queries.
    runtime: Handle,
}

impl UdpThread {
    /// Spawns the UDP thread.
    ///
    /// # Errors
    ///
    /// Fails if the thread or its file descriptors cannot be created.
    pub(crate) fn start() -> io::Result<Self> {
        let epoll = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?;
        let end = EventFd::from_flags(EfdFlags::EFD_CLOEXEC)?;
        epoll.add(&end, EpollEvent::new(EpollFlags::EPOLLIN, SHUTDOWN_TOKEN))?;

        let served = Mutex::default();
        let next = AtomicU64::new(SHUTDOWN_TOKEN + 1);
        let sockets = Arc::new(Sockets { epoll, served, next, end });
        let for_thread = Arc::clone(&sockets);
        thread::Builder::new().name("dns".to_owned()).spawn(move || for_thread.answer_all())?;
        Ok(Self(sockets))
    }

    /// Sends an empty datagram to `to` from each socket in a container engine's sandbox.
    pub(crate) fn send_heartbeats(&self, to: SocketAddr) {
        let is_engine = |served: &&Arc<Served>| served.responder.engine.is_some();
        let listeners: Vec<_> = self.0.served().values().filter(is_engine).cloned().collect();
        for served in listeners {
            // Ignore the error. The sandbox has a firewall rule that records each heartbeat and
            // then drops it, which makes the send fail.
            let _ = served.socket.send_to(&[], to);
        }
    }

    pub(crate) fn sockets(&self) -> Arc<Sockets> {
        Arc::clone(&self.0)
    }
}

impl Drop for UdpThread {
    fn drop(&mut self) {
        if let Err(error) = self.0.end.write(1) {
            tracing::warn!(%error, "failed to stop the DNS UDP thread");
        }
    }
}

/// Registers the non-blocking `socket` with the UDP thread until the listener is cancelled.
pub(crate) async fn serve(socket: UdpSocket, responder: Responder, sockets: Arc<Sockets>) {
    let stop = responder.cancel.clone();
    let served = Arc::new(Served { socket, responder, runtime: Handle::current() });
    let id = sockets.next.fetch_add(1, Relaxed);
    sockets.served().insert(id, Arc::clone(&served));
    let event = EpollEvent::new(EpollFlags::EPOLLIN, id);
    match sockets.epoll.add(&served.socket, event) {
        Ok(()) => stop.cancelled().await,
        Err(error) => tracing::warn!(%error, "failed to register a DNS socket with epoll"),
    }
    let _ = sockets.epoll.delete(&served.socket);
    sockets.served().remove(&id);
}

impl Sockets {
    /// Runs the UDP thread: answers the queries on every readable socket until the shutdown event.
    fn answer_all(&self) {
        let mut scheduling = Scheduling::start();
        let mut batch = Batch::new();
        let mut events = [EpollEvent::empty(); 64];

        loop {
            let ready = match self.epoll.wait(&mut events, EpollTimeout::NONE) {
                Ok(ready) => &events[..ready],
                Err(Errno::EINTR) => continue,
                Err(error) => {
                    tracing::error!(%error, "failed to poll the DNS sockets");
                    thread::park_timeout(PAUSE_AFTER_ERROR);
                    continue;
                }
            };

            for event in ready {
                if event.data() == SHUTDOWN_TOKEN {
                    return;
                }
                // Hold the lock while answering, so that this thread never uses a socket after its
                // removal.
                let answered =
                    self.served().get(&event.data()).map(|served| answer(served, &mut batch));
                // A socket that was removed after the event counts as having no queries.
                match answered.unwrap_or(Ok(0)) {
                    Ok(queries) => scheduling.count(queries, Instant::now()),
                    Err(error) => {
                        tracing::warn!(%error, "failed to receive DNS queries");
                        thread::park_timeout(PAUSE_AFTER_ERROR);
                    }
                }
            }
        }
    }

    fn served(&self) -> MutexGuard<'_, BTreeMap<u64, Arc<Served>>> {
        self.served.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Answers at most one batch of queries from a socket, so that other sockets are not starved. Returns
/// the number of queries.
fn answer(served: &Arc<Served>, batch: &mut Batch) -> io::Result<usize> {
    let Served { socket, responder, .. } = &**served;
    let received = match batch.receive(socket) {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(0),
        received => received?,
    };

    for slot in 0..received {
        let Some((query, from)) = batch.query(slot) else { continue };
        match responder.respond(query, from.ip(), Transport::Udp) {
            Step::Send(message) => batch.answer(slot, message),
            Step::Nothing => {}
            Step::Wait(pending) => answer_later(served, pending, from),
        }
    }

    let lost = batch.send(socket);
    if lost > 0 {
        tracing::trace!(lost, "failed to send DNS answers");
        responder.counters().dropped.add(lost as u64);
    }
    Ok(received)
}

/// Completes a pending query on the async runtime, and sends the answer from there.
fn answer_later(served: &Arc<Served>, pending: Pending, to: SocketAddr) {
    let tasks = served.responder.tasks.clone();
    let runtime = served.runtime.clone();
    let served = Arc::clone(served);
    let finish = async move {
        let Served { socket, responder, .. } = &*served;
        let finished = responder.finish(pending);
        let Some(reply) = responder.cancel.run_until_cancelled(finished).await else { return };
        if let Err(error) = socket.send_to(&reply, to) {
            tracing::trace!(%to, %error, "failed to send a DNS answer");
            responder.counters().dropped.increment();
        }
    };
    tasks.spawn_on(finish, &runtime);
}

/// The epoll token of the shutdown event.
const SHUTDOWN_TOKEN: u64 = 0;
const PAUSE_AFTER_ERROR: Duration = Duration::from_millis(100);
