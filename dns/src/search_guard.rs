//! Stops search-domain expansion from redirecting a cluster name that currently has no address.
//!
//! After a negative answer, libc retries with its search domains: `db` becomes `db.corp.example`.
//! If that domain has a wildcard record, traffic for a container on an unreachable host would go to
//! an unrelated server. This module remembers such names briefly, so that the expanded queries get
//! NXDOMAIN.

use std::{
    collections::BTreeSet,
    mem,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use tokio::time::Instant;

use crate::limiter::ClientKey;

/// Cluster names that recently had no address, per client. Entries expire after one to two times
/// [`MIN_LIFETIME`].
#[derive(Debug)]
pub(crate) struct SearchGuard(Mutex<Names>);

#[derive(Debug)]
struct Names {
    since: Instant,
    recent: BTreeSet<(ClientKey, String)>,
    older: BTreeSet<(ClientKey, String)>,
}

impl SearchGuard {
    pub(crate) fn new(now: Instant) -> Self {
        let (recent, older) = Default::default();
        Self(Mutex::new(Names { since: now, recent, older }))
    }

    /// Records that a client received a negative answer for `name`.
    pub(crate) fn record(&self, client: ClientKey, name: &str, now: Instant) {
        self.with_names(now, |names| names.recent.insert((client, name.to_owned())));
    }

    /// Returns whether `name` is a name recorded for this client followed by a search domain.
    pub(crate) fn blocks(&self, client: ClientKey, name: &str, now: Instant) -> bool {
        self.with_names(now, |names| {
            name.match_indices('.').any(|(end, _)| {
                let key = (client, name[..end].to_owned());
                names.recent.contains(&key) || names.older.contains(&key)
            })
        })
    }

    /// Expires old names, then calls `act`. Every `MIN_LIFETIME`, `recent` replaces `older`, so
    /// that names need no timestamps of their own.
    fn with_names<T>(&self, now: Instant, act: impl FnOnce(&mut Names) -> T) -> T {
        let mut names = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let age = now.saturating_duration_since(names.since);
        if age >= MIN_LIFETIME {
            let recent = mem::take(&mut names.recent);
            names.older = if age < 2 * MIN_LIFETIME { recent } else { BTreeSet::new() };
            names.since = now;
        }
        act(&mut names)
    }
}

/// Minimum lifetime of an entry, longer than libc takes to try all its search domains.
const MIN_LIFETIME: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use weft_model::NetworkId;

    use super::*;

    #[test]
    fn search_expansions_are_blocked_until_expiry() {
        let start = Instant::now();
        let client = |n| (NetworkId::from([n; 16]), None);
        let guard = SearchGuard::new(start);
        guard.record(client(1), "db", start);
        guard.record(client(1), "web.app", start);
        let has = |n, name, after| guard.blocks(client(n), name, start + after);
        for (n, name, expected) in [
            (1, "db.corp.example", true),
            (1, "web.app.corp.example", true),
            (1, "web.corp.example", false),
            (1, "db", false),
            (1, "mydb.corp.example", false),
            (2, "db.corp.example", false),
        ] {
            assert_eq!(has(n, name, Duration::ZERO), expected, "{n} {name}");
        }
        assert!(has(1, "db.corp.example", MIN_LIFETIME));
        assert!(!has(1, "db.corp.example", 2 * MIN_LIFETIME));
    }
}
