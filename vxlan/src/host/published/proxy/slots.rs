//! Limits the number of proxied connections, so that one port cannot starve the others.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The number of connections that each listener can always have. Each uses two file descriptors.
const OWN: usize = 1024;
/// The number of further connections, which all listeners share.
const SHARED: usize = 7168;

/// The connection slots of one listener.
#[derive(Clone, Debug)]
pub(super) struct Slots {
    own: Arc<Semaphore>,
    shared: Arc<Semaphore>,
}

impl Slots {
    /// Creates the pool that all listeners share.
    pub(super) fn shared() -> Arc<Semaphore> {
        Arc::new(Semaphore::new(SHARED))
    }

    pub(super) fn new(shared: &Arc<Semaphore>) -> Self {
        Self { own: Arc::new(Semaphore::new(OWN)), shared: Arc::clone(shared) }
    }

    /// Waits for a free slot.
    pub(super) async fn acquire(&self) -> OwnedSemaphorePermit {
        let slot = tokio::select! {
            biased;
            own = Arc::clone(&self.own).acquire_owned() => own,
            shared = Arc::clone(&self.shared).acquire_owned() => shared,
        };
        slot.expect("the semaphores are never closed")
    }
}

#[cfg(test)]
mod tests {
    use std::{
        iter,
        pin::pin,
        task::{Context, Poll, Waker},
    };

    use super::*;

    fn take_all(slots: &Slots) -> Vec<OwnedSemaphorePermit> {
        let next = || match pin!(slots.acquire()).poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(slot) => Some(slot),
            Poll::Pending => None,
        };
        iter::from_fn(next).collect()
    }

    #[test]
    fn full_port_leaves_slots_for_others() {
        let shared = Slots::shared();
        let (busy, other) = (Slots::new(&shared), Slots::new(&shared));
        let held = take_all(&busy);
        assert_eq!((held.len(), take_all(&other).len()), (8192, 1024));
        drop(held);
        assert_eq!(take_all(&other).len(), 8192);
    }
}
