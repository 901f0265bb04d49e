use std::{io, os::fd::AsFd, sync::Arc};

use nix::{
    errno::Errno,
    sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout},
};

use crate::{networks::Snapshot, stop::Waker};

/// An epoll set of the TAP queues that one sealing worker reads.
pub(super) struct Poller {
    epoll: Epoll,
    pub(super) snapshot: Arc<Snapshot>,
    /// The network index in the snapshot and the TAP queue index for each epoll token.
    pub(super) tokens: Vec<(usize, usize)>,
}

impl Poller {
    /// Creates the set for worker `queue` out of `queues`. TAP queue N belongs to worker N modulo
    /// `queues`.
    pub(super) fn new(
        queue: usize,
        queues: usize,
        snapshot: Arc<Snapshot>,
        waker: &Waker,
    ) -> io::Result<Self> {
        let epoll = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?;
        epoll.add(waker, EpollEvent::new(EpollFlags::EPOLLIN, WAKER as u64))?;
        let mut tokens = Vec::new();
        for (network, carried) in snapshot.all.iter().enumerate() {
            for (tap_queue, file) in carried.tap.queues.iter().enumerate() {
                if tap_queue % queues == queue {
                    let event = EpollEvent::new(EpollFlags::EPOLLIN, tokens.len() as u64);
                    epoll.add(file.as_fd(), event)?;
                    tokens.push((network, tap_queue));
                }
            }
        }
        Ok(Self { epoll, snapshot, tokens })
    }

    /// Waits for readable TAP queues, and fills `ready` with their tokens, plus [`WAKER`] after a
    /// wake-up.
    pub(super) fn wait(&self, ready: &mut Vec<usize>) -> Result<(), Errno> {
        ready.clear();
        let mut events = [EpollEvent::empty(); MAX_READY];
        match self.epoll.wait(&mut events, EpollTimeout::NONE) {
            Ok(count) => ready.extend(events[..count].iter().map(|event| event.data() as usize)),
            Err(Errno::EINTR) => {}
            Err(errno) => return Err(errno),
        }
        Ok(())
    }

    /// Stops polling a queue whose TAP has been deleted.
    pub(super) fn deregister(&self, token: usize) {
        if let Some(&(network, tap_queue)) = self.tokens.get(token) {
            let _ = self.epoll.delete(self.snapshot.all[network].tap.queues[tap_queue].as_fd());
        }
    }

    pub(super) fn has_same_taps(&self, newest: &Snapshot) -> bool {
        let old = &self.snapshot.all;
        let new = &newest.all;
        old.len() == new.len()
            && old.iter().zip(new).all(|(old, new)| Arc::ptr_eq(&old.tap, &new.tap))
    }
}

/// The epoll token of the waker.
pub(super) const WAKER: usize = usize::MAX;

pub(super) const MAX_READY: usize = 32;
