//! The bounded set of names that removed containers had. Lookups consult it before forwarding a
//! query.

use std::{collections::BTreeMap, sync::Arc};

use weft_model::NetworkId;

/// Former names by network, each with the expiry of its reservation as a Unix time in seconds.
pub type Ended = BTreeMap<NetworkId, Arc<BTreeMap<String, u64>>>;

/// The names that containers in each network have recently had.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct FormerNames {
    /// The names that belong to the cluster alone.
    private: Reservations,
    /// The [public aliases](crate::public_alias).
    public: Reservations,
}

impl FormerNames {
    /// Reverses [`into_stored`](Self::into_stored).
    pub(crate) fn from_stored(stored: Ended) -> Self {
        let mut former = Self::default();
        for (network, names) in stored {
            for (key, until) in Arc::unwrap_or_clone(names) {
                match key.strip_suffix(PUBLIC_MARK) {
                    Some(key) => former.public.of_mut(network).insert(key.to_owned(), until),
                    None => former.private.of_mut(network).insert(key, until),
                };
            }
        }
        former
    }

    /// Returns all reservations in one table, in which public aliases end in [`PUBLIC_MARK`].
    pub(crate) fn into_stored(mut self) -> Ended {
        for (network, names) in self.public.0 {
            let marked = names.iter().map(|(key, until)| (format!("{key}{PUBLIC_MARK}"), *until));
            self.private.of_mut(network).extend(marked);
        }
        self.private.0
    }

    /// Returns whether `key` is a former name in `network`, other than a public alias.
    pub(crate) fn has(&self, network: NetworkId, key: &str) -> bool {
        self.private.until(network, key).is_some()
    }

    /// Returns the Unix time until which `key` is reserved as a former public alias in `network`.
    pub(crate) fn public_alias_until(&self, network: NetworkId, key: &str) -> Option<u64> {
        self.public.until(network, key)
    }

    /// Reserves `key` until the Unix time `until`, unless it is a short id.
    pub(crate) fn add(&mut self, network: NetworkId, key: &str, until: u64) {
        if !is_short_id(key) {
            self.private.add(network, key, until);
        }
    }

    /// Reserves the public alias `key` until the Unix time `until`. This replaces any longer
    /// reservation from a time when the name was not known to be a public alias.
    pub(crate) fn add_public_alias(&mut self, network: NetworkId, key: &str, until: u64) {
        if self.has(network, key) {
            self.private.of_mut(network).remove(key);
        }
        self.public.add(network, key, until);
    }

    /// Ends the reservations of public aliases at the Unix time `latest`, if not before.
    pub(crate) fn shorten_public_aliases(&mut self, latest: u64) {
        for names in self.public.0.values_mut() {
            for until in Arc::make_mut(names).values_mut() {
                *until = latest.min(*until);
            }
        }
    }

    pub(crate) fn expire(&mut self, now: u64) {
        self.private.expire(now);
        self.public.expire(now);
    }

    /// Returns the Unix time at which the next reservation ends.
    pub(crate) fn next_expiry(&self) -> Option<u64> {
        let networks = self.private.0.values().chain(self.public.0.values());
        networks.flat_map(|names| names.values().copied()).min()
    }
}

/// The reserved names of one kind.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
struct Reservations(Ended);

impl Reservations {
    fn until(&self, network: NetworkId, key: &str) -> Option<u64> {
        self.0.get(&network)?.get(key).copied()
    }

    fn of_mut(&mut self, network: NetworkId) -> &mut BTreeMap<String, u64> {
        Arc::make_mut(self.0.entry(network).or_default())
    }

    /// Reserves `key`, and evicts the oldest names if the network has too many.
    fn add(&mut self, network: NetworkId, key: &str, until: u64) {
        let names = self.of_mut(network);
        names.insert(key.to_owned(), until);

        if names.len() > MAX_FORMER_NAMES {
            // Evict down to 90% of the limit, so that the sort runs rarely.
            let excess = names.len() - MAX_FORMER_NAMES * 9 / 10;
            let mut by_expiry: Vec<_> =
                names.iter().map(|(key, end)| (*end, key.clone())).collect();
            by_expiry.sort_unstable();
            for (_, key) in by_expiry.drain(..excess) {
                names.remove(&key);
            }
        }
    }

    fn expire(&mut self, now: u64) {
        for names in self.0.values_mut() {
            if names.values().any(|end| *end <= now) {
                Arc::make_mut(names).retain(|_, end| *end > now);
            }
        }
        self.0.retain(|_, names| !names.is_empty());
    }
}

/// Returns whether `key` looks like the 12-digit short id of a container or an endpoint. Short ids
/// are numerous and never reused, so they are not reserved.
pub(crate) fn is_short_id(key: &str) -> bool {
    key.len() == 12 && key.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Maximum number of former names of each kind per network. The oldest are evicted first.
const MAX_FORMER_NAMES: usize = 10_000;
/// The suffix of a public alias's stored key. No query's key has it.
const PUBLIC_MARK: char = '.';

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_former_names_are_evicted() {
        let network = NetworkId::from([1; 16]);
        let mut former = FormerNames::default();
        for until in 0..12 {
            for n in 0..1000 {
                former.add(network, &format!("n{until}-{n}"), until);
            }
        }
        let count = former.private.0[&network].len();
        assert!((MAX_FORMER_NAMES / 2..=MAX_FORMER_NAMES).contains(&count));
        assert!(former.has(network, "n11-0") && !former.has(network, "n0-0"));
    }
}
