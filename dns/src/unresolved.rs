//! Remembers the queries for cluster names that had no address. The agent uses these queries to
//! detect that clients are trying to reach a service that has no ready backend.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::time::Instant;

use crate::limiter::ClientKey;

/// The time for which a query is remembered.
const WINDOW: Duration = Duration::from_mins(1);
/// The maximum number of names that are remembered for one client.
const MAX_NAMES: usize = 64;

/// The time of each client's last query for each name.
#[derive(Debug, Default)]
pub(crate) struct Unresolved(Mutex<BTreeMap<ClientKey, BTreeMap<String, Instant>>>);

impl Unresolved {
    /// Remembers a query for `name`. A new name is ignored if the client already has `MAX_NAMES`.
    pub(crate) fn record(&self, client: ClientKey, name: &str, now: Instant) {
        let mut clients = self.clients();
        if !clients.contains_key(&client) {
            clients.retain(|_, names| names.values().any(|at| now - *at < WINDOW));
        }
        let names = clients.entry(client).or_default();
        names.retain(|_, at| now - *at < WINDOW);
        if names.len() < MAX_NAMES || names.contains_key(name) {
            names.insert(name.to_owned(), now);
        }
    }

    pub(crate) fn current(&self, now: Instant) -> Vec<(ClientKey, String)> {
        let mut all = Vec::new();
        for (client, names) in self.clients().iter() {
            let recent = names.iter().filter(|(_, at)| now - **at < WINDOW);
            all.extend(recent.map(|(name, _)| (*client, name.clone())));
        }
        all
    }

    fn clients(&self) -> MutexGuard<'_, BTreeMap<ClientKey, BTreeMap<String, Instant>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
