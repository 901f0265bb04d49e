//! The connections that were open when the drain of an endpoint began.
//!
//! A draining endpoint may keep getting new connections, for example as the last backend of a
//! service. Its drain would never end if it waited for all of them, so it waits only for the
//! initial connections. They are not persisted: after a restart, the agent uses the connections
//! that are open at that time.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::time::Instant;
use weft_model::EndpointId;

/// The client's address and the local address of each connection.
pub(crate) type Connections = BTreeSet<(SocketAddr, SocketAddr)>;

#[derive(Clone, Debug, Default)]
pub(crate) struct InitialConnections(Arc<Mutex<BTreeMap<EndpointId, (Instant, Connections)>>>);

impl InitialConnections {
    /// Removes from `open` the connections that began after the drain did. The first call for
    /// `endpoint` marks the drain's start, and connections seen within `grace` of it are kept too.
    pub(crate) fn narrow(&self, endpoint: EndpointId, open: &mut Connections, grace: Duration) {
        let mut by_endpoint = self.lock();
        let (start, initial) =
            by_endpoint.entry(endpoint).or_insert_with(|| (Instant::now(), open.clone()));
        if start.elapsed() >= grace {
            open.retain(|connection| initial.contains(connection));
        }
        initial.clone_from(open);
    }

    /// Forgets the recorded connections of the affected endpoints. Called when a drain ends or
    /// restarts.
    pub(crate) fn reset(&self, is_affected: impl Fn(&EndpointId) -> bool) {
        self.lock().retain(|id, _| !is_affected(id));
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<EndpointId, (Instant, Connections)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
