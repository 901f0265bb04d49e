//! Remembers the queries for short names, such as `db`, that several Compose projects use, so that
//! `weft status` can report them.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::time::Instant;
use weft_model::Label;
use weft_zone::Collision;

use crate::limiter::ClientKey;

/// The maximum number of names that are remembered for one client.
const MAX_NAMES: usize = 64;

/// The times of one client's first and last query, for each kind of collision and colliding name.
type Queries = BTreeMap<(Collision, Label), (Instant, Instant)>;

#[derive(Debug, Default)]
pub(crate) struct Collisions(Mutex<BTreeMap<ClientKey, Queries>>);

impl Collisions {
    /// Records a query by `client` for a colliding name. A new name is ignored if `MAX_NAMES` names
    /// are already stored for the client.
    pub(crate) fn record(&self, client: ClientKey, collision: (Collision, Label), now: Instant) {
        let mut clients = self.clients();
        if !clients.contains_key(&client) {
            clients.retain(|_, queries| expire(queries, now));
        }
        let queries = clients.entry(client).or_default();
        expire(queries, now);
        if queries.len() < MAX_NAMES || queries.contains_key(&collision) {
            let (_, last) = queries.entry(collision).or_insert((now, now));
            *last = now;
        }
    }

    /// Returns the names that clients keep querying and that collide with another project's. Omits
    /// collisions that began too recently to be reported.
    pub(crate) fn current(&self, now: Instant) -> Vec<(ClientKey, Collision, Label)> {
        let mut clients = self.clients();
        clients.retain(|_, queries| expire(queries, now));

        let mut lasting = Vec::new();
        for (client, queries) in clients.iter() {
            for ((collision, name), (first, last)) in queries {
                if *last - *first >= delay(*collision) {
                    lasting.push((*client, *collision, name.clone()));
                }
            }
        }
        lasting
    }

    fn clients(&self) -> MutexGuard<'_, BTreeMap<ClientKey, Queries>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Deletes the colliding names that the client has stopped querying. Returns whether any names
/// remain.
fn expire(queries: &mut Queries, now: Instant) -> bool {
    queries.retain(|(collision, _), (_, last)| {
        let window = match collision {
            // Remember an ambiguous name for a day, because a client with a connection pool rarely
            // resolves it again.
            Collision::Ambiguous => Duration::from_hours(24),
            // Forget a withheld name soon, because a client that still needs an address keeps
            // retrying.
            Collision::Withheld => Duration::from_secs(20),
        };
        now.saturating_duration_since(*last) < window
    });
    !queries.is_empty()
}

/// Returns how long a client must keep querying a colliding name before that is reported. The delay
/// avoids reports for names that are withheld briefly during a normal deployment.
fn delay(collision: Collision) -> Duration {
    match collision {
        Collision::Ambiguous => Duration::ZERO,
        Collision::Withheld => Duration::from_secs(30),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn withheld_name_is_reported_only_while_it_lasts() {
        let (collisions, start) = (Collisions::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        for (seconds, expected) in [(0, 0), (15, 0), (30, 1), (60, 0)] {
            let collision = (Collision::Withheld, "db".parse().unwrap());
            collisions.record(([1; 16].into(), None), collision, at(seconds));
            assert_eq!(collisions.current(at(seconds)).len(), expected, "after {seconds} s");
        }
    }
}
