//! Concurrency limits for queries and TCP connections, per client and in total.
//!
//! Work that exceeds a limit is queued. It is rejected only if the client's queue is full.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    sync::{Arc, Mutex, PoisonError},
};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use weft_model::NetworkId;

/// The identity of a client for limits: a network and the first address of a local sandbox in it.
///
/// Source addresses can be spoofed, so all addresses that belong to no local sandbox share the key
/// `None`.
pub(crate) type Port = (NetworkId, Option<IpAddr>);

/// Concurrency limits for queries or TCP connections.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Share {
    /// Maximum number of active queries or connections per client.
    pub per_port: usize,
    /// Maximum number of queued queries or connections per client.
    pub waiting: usize,
    /// Maximum number of active queries or connections across all clients.
    pub total: usize,
}

/// A concurrency limiter with one bounded queue per client. Clones share the same state.
#[derive(Clone, Debug)]
pub(crate) struct Gate {
    share: Share,
    total: Arc<Semaphore>,
    ports: Arc<Mutex<BTreeMap<Port, Queue>>>,
}

#[derive(Debug)]
struct Queue {
    turns: Arc<Semaphore>,
    places: usize,
}

impl Gate {
    pub(crate) fn new(share: Share) -> Self {
        let total = Arc::new(Semaphore::new(share.total));
        Self { share, total, ports: Arc::default() }
    }

    /// Reserves a slot in the client's queue until the slot is dropped. Returns `None` if the queue
    /// is full.
    pub(crate) fn queue(&self, port: Port) -> Option<Place> {
        let mut ports = self.ports.lock().unwrap_or_else(PoisonError::into_inner);
        let new = || Queue { turns: Arc::new(Semaphore::new(self.share.per_port)), places: 0 };
        let queue = ports.entry(port).or_insert_with(new);
        if queue.places >= self.share.per_port + self.share.waiting {
            return None;
        }
        queue.places += 1;
        let turns = Arc::clone(&queue.turns);
        Some(Place { gate: self.clone(), port, turns, held: None })
    }
}

/// A queued or active slot in a [`Gate`].
#[derive(Debug)]
pub(crate) struct Place {
    gate: Gate,
    port: Port,
    turns: Arc<Semaphore>,
    held: Option<[OwnedSemaphorePermit; 2]>,
}

impl Place {
    /// Acquires the per-client and global permits, which are held until drop. Returns whether the
    /// call had to wait. Cancel-safe.
    pub(crate) async fn enter(&mut self) -> bool {
        let (own, waited) = take(&self.turns).await;
        let (total, waited_for_all) = take(&self.gate.total).await;
        self.held = Some([own, total]);
        waited || waited_for_all
    }
}

async fn take(turns: &Arc<Semaphore>) -> (OwnedSemaphorePermit, bool) {
    match Arc::clone(turns).try_acquire_owned() {
        Ok(permit) => (permit, false),
        Err(_) => {
            let permit = Arc::clone(turns).acquire_owned().await;
            (permit.expect("the semaphore is never closed"), true)
        }
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut ports = self.gate.ports.lock().unwrap_or_else(PoisonError::into_inner);
        match ports.get_mut(&self.port) {
            Some(queue) if queue.places > 1 => queue.places -= 1,
            _ => drop(ports.remove(&self.port)),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn excess_work_is_queued_then_rejected() {
        let gate = Gate::new(Share { per_port: 2, waiting: 1, total: 3 });
        let network = NetworkId::from([1; 16]);
        let [a, b] = ["10.0.0.2", "10.0.0.3"].map(|ip| (network, ip.parse().ok()));

        let mut own = [gate.queue(a).unwrap(), gate.queue(a).unwrap(), gate.queue(a).unwrap()];
        assert!(gate.queue(a).is_none(), "the client's queue should be full");
        assert_eq!(own[0].enter().now_or_never(), Some(false));
        assert_eq!(own[1].enter().now_or_never(), Some(false));
        assert_eq!(own[2].enter().now_or_never(), None, "the per-client limit should be reached");
        let (mut first, mut second) = (gate.queue(b).unwrap(), gate.queue(b).unwrap());
        assert_eq!(first.enter().now_or_never(), Some(false));
        assert_eq!(second.enter().now_or_never(), None, "the global limit should be reached");

        let [done, _still, mut waiting] = own;
        drop(done);
        assert_eq!(waiting.enter().now_or_never(), Some(false));
        drop((first, second, _still, waiting));
        assert!(gate.ports.lock().unwrap().is_empty());
    }
}
