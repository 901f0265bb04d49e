use std::{
    io::{self, Read},
    sync::Arc,
};

use super::{
    encap::{Encap, READ_BUFFER_LEN},
    poller::{MAX_READY, Poller, WAKER},
    priority::Priority,
};
use crate::{shared::Shared, stop::Waker};

/// The worker that reads frames from one queue of each TAP, encrypts them and sends them to peers.
pub(super) struct SealWorker {
    shared: Arc<Shared>,
    queue: usize,
    poller: Poller,
    read: Box<[u8]>,
    encap: Encap,
}

impl SealWorker {
    pub(super) fn new(shared: Arc<Shared>, queue: usize) -> io::Result<Self> {
        let snapshot = shared.networks.snapshot().load_full();
        let poller =
            Poller::new(queue, shared.sockets.len(), snapshot, &shared.stop.sealing[queue])?;
        let encap = Encap::new(Arc::clone(&shared), queue);
        Ok(Self { shared, queue, poller, read: vec![0; READ_BUFFER_LEN].into(), encap })
    }

    pub(super) fn run(mut self) {
        let mut ready = Vec::with_capacity(MAX_READY);
        let mut priority = Priority::new();
        while !self.shared.stop.is_set() {
            if let Err(error) = self.poller.wait(&mut ready) {
                self.shared.worker_failed("seal-out", &format!("epoll: {error}"));
                self.waker().wait(1);
                continue;
            }
            self.refresh(&mut ready);
            self.encap.begin();
            let frames = ready.iter().map(|&token| self.drain(token)).sum();
            self.encap.finish();
            priority.carried(frames);
        }
    }

    fn waker(&self) -> &Waker {
        &self.shared.stop.sealing[self.queue]
    }

    /// Loads the latest network snapshot, and rebuilds the epoll set if the TAPs have changed.
    fn refresh(&mut self, ready: &mut Vec<usize>) {
        if ready.contains(&WAKER) {
            self.waker().clear();
            ready.retain(|token| *token != WAKER);
        }

        let newest = self.shared.networks.snapshot().load();
        if Arc::ptr_eq(&newest, &self.poller.snapshot) {
            return;
        }
        let newest = Arc::clone(&newest);
        if self.poller.has_same_taps(&newest) {
            self.poller.snapshot = newest;
            return;
        }

        // Discard the ready tokens, because they refer to the old epoll set.
        ready.clear();
        match Poller::new(self.queue, self.shared.sockets.len(), newest, self.waker()) {
            Ok(poller) => self.poller = poller,
            Err(error) => self.shared.worker_failed("seal-out", &format!("epoll: {error}")),
        }
    }

    /// Forwards up to [`BUDGET`] frames from one TAP queue, so that other queues are not starved.
    /// Returns the number of frames.
    fn drain(&mut self, token: usize) -> usize {
        let Some(&(network, tap_queue)) = self.poller.tokens.get(token) else { return 0 };
        let network = Arc::clone(&self.poller.snapshot.all[network]);
        let routes = Arc::clone(self.encap.routes());
        let counters = &network.traffic.sealing[self.queue];

        for frames in 0..BUDGET {
            self.encap.syscall();
            match (&network.tap.queues[tap_queue]).read(&mut self.read) {
                Ok(len) => {
                    let read = &mut self.read[..len];
                    if let Err(reason) = self.encap.forward(&network, &routes, read) {
                        counters.dropped(reason, 1);
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return frames,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => {
                    self.poller.deregister(token);
                    self.shared.tap_failed(&network, &error);
                    return frames;
                }
            }
            if self.encap.should_flush() {
                self.encap.send(counters);
            }
        }
        self.encap.send(counters);
        BUDGET
    }
}

/// The maximum number of frames read from one TAP queue per turn.
const BUDGET: usize = 64;
