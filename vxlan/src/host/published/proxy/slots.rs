//! Limits the number of proxied connections, so that one port cannot starve the others.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use weft_desired::HostPort;

/// The number of connections that each listener can always have. Each uses two file descriptors.
const OWN: usize = 1024;
/// The number of further connections, which all listeners share.
const SHARED: usize = 7168;

/// The connection slots of one listener.
#[derive(Clone, Debug)]
pub(super) struct Slots {
    port: HostPort,
    own: Arc<Semaphore>,
    shared: Arc<Semaphore>,
}

impl Slots {
    /// Creates the pool that all listeners share.
    pub(super) fn shared() -> Arc<Semaphore> {
        Arc::new(Semaphore::new(SHARED))
    }

    pub(super) fn new(port: HostPort, shared: &Arc<Semaphore>) -> Self {
        Self { port, own: Arc::new(Semaphore::new(OWN)), shared: Arc::clone(shared) }
    }

    /// Waits for a free slot.
    pub(super) async fn acquire(&self) -> OwnedSemaphorePermit {
        let is_full = self.own.available_permits() + self.shared.available_permits() == 0;
        let _waiting = is_full.then(|| Waiting::new(self.port));
        let slot = tokio::select! {
            biased;
            own = Arc::clone(&self.own).acquire_owned() => own,
            shared = Arc::clone(&self.shared).acquire_owned() => shared,
        };
        slot.expect("the semaphores are never closed")
    }
}

/// Returns the proxied ports of this process that accept no connection, because they have no slot.
#[doc(hidden)]
pub fn full_proxies() -> BTreeSet<HostPort> {
    full().clone()
}

/// Lists a port as full until it is dropped.
struct Waiting(HostPort);

impl Waiting {
    fn new(port: HostPort) -> Self {
        full().insert(port);
        Self(port)
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        full().remove(&self.0);
    }
}

fn full() -> MutexGuard<'static, BTreeSet<HostPort>> {
    static FULL: Mutex<BTreeSet<HostPort>> = Mutex::new(BTreeSet::new());
    FULL.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use std::{
        iter,
        pin::pin,
        task::{Context, Poll, Waker},
    };

    use weft_model::{Family, Protocol};

    use super::*;

    fn take_all(slots: &Slots) -> Vec<OwnedSemaphorePermit> {
        let next = || match pin!(slots.acquire()).poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(slot) => Some(slot),
            Poll::Pending => None,
        };
        iter::from_fn(next).collect()
    }

    fn port(port: u16) -> HostPort {
        HostPort { family: Family::V4, ip: None, protocol: Protocol::Tcp, port }
    }

    #[test]
    fn port_is_listed_while_it_waits_for_a_slot() {
        let slots = Slots::new(port(443), &Slots::shared());
        let (mut held, mut next) = (take_all(&slots), pin!(slots.acquire()));
        let mut poll = || next.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_ready();
        assert!(!poll() && full_proxies().contains(&port(443)));
        held.clear();
        assert!(poll() && !full_proxies().contains(&port(443)));
    }

    #[test]
    fn full_port_leaves_slots_for_others() {
        let shared = Slots::shared();
        let (busy, other) = (Slots::new(port(80), &shared), Slots::new(port(81), &shared));
        let held = take_all(&busy);
        assert_eq!((held.len(), take_all(&other).len()), (8192, 1024));
        drop(held);
        assert_eq!(take_all(&other).len(), 8192);
    }
}
