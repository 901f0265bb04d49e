//! Limits the number of proxied connections, so that one port cannot starve the others.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use weft_desired::HostPort;

use crate::status::StatusWriter;

/// The number of connections that each listener can always have. Each uses two file descriptors.
const OWN: usize = 1024;
/// The number of further connections, which all listeners share.
const SHARED: usize = 7168;

/// The connection slots of one listener.
#[derive(Clone, Debug)]
pub(super) struct Slots {
    port: HostPort,
    status: StatusWriter,
    own: Arc<Semaphore>,
    shared: Arc<Semaphore>,
}

impl Slots {
    /// Creates the pool that all listeners share.
    pub(super) fn shared() -> Arc<Semaphore> {
        Arc::new(Semaphore::new(SHARED))
    }

    pub(super) fn new(port: HostPort, shared: &Arc<Semaphore>, status: StatusWriter) -> Self {
        Self { port, status, own: Arc::new(Semaphore::new(OWN)), shared: Arc::clone(shared) }
    }

    /// Waits for a free slot.
    pub(super) async fn acquire(&self) -> OwnedSemaphorePermit {
        let is_full = self.own.available_permits() + self.shared.available_permits() == 0;
        let _waiting = is_full.then(|| Waiting::new(self));
        let slot = tokio::select! {
            biased;
            own = Arc::clone(&self.own).acquire_owned() => own,
            shared = Arc::clone(&self.shared).acquire_owned() => shared,
        };
        slot.expect("the semaphores are never closed")
    }
}

/// A guard that reports the port as being at its connection limit, until the guard is dropped.
struct Waiting<'a>(&'a Slots);

impl<'a> Waiting<'a> {
    fn new(slots: &'a Slots) -> Self {
        slots.status.update(|status| status.full_proxies.extend([slots.port]));
        Self(slots)
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.status.update(|status| status.full_proxies.retain(|port| *port != self.0.port));
    }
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
        let slots = Slots::new(port(443), &Slots::shared(), StatusWriter::default());
        let (mut held, mut next) = (take_all(&slots), pin!(slots.acquire()));
        let mut poll = || next.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_ready();
        assert!(!poll() && slots.status.latest().full_proxies.contains(&port(443)));
        held.clear();
        assert!(poll() && !slots.status.latest().full_proxies.contains(&port(443)));
    }

    #[test]
    fn full_port_leaves_slots_for_others() {
        let shared = Slots::shared();
        let [busy, other] =
            [80, 81].map(|number| Slots::new(port(number), &shared, StatusWriter::default()));
        let held = take_all(&busy);
        assert_eq!((held.len(), take_all(&other).len()), (8192, 1024));
        drop(held);
        assert_eq!(take_all(&other).len(), 8192);
    }
}
