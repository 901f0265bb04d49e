//! The bounded set of names that removed containers had. Lookups consult it before forwarding a
//! query.

use std::{collections::BTreeMap, sync::Arc};

use weft_model::NetworkId;

/// Former names by network, each with the expiry of its reservation as a Unix time in seconds.
pub type Ended = BTreeMap<NetworkId, Arc<BTreeMap<String, u64>>>;

/// The names that containers in each network had within the last day.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct FormerNames(Ended);

impl FormerNames {
    pub(crate) fn new(names: Ended) -> Self {
        Self(names)
    }

    /// Returns whether `key` is a former name in `network`.
    pub(crate) fn has(&self, network: NetworkId, key: &str) -> bool {
        self.0.get(&network).is_some_and(|names| names.contains_key(key))
    }

    pub fn into_inner(self) -> Ended {
        self.0
    }

    /// Reserves `keys`, except for short ids, until the Unix time `until`. Evicts the oldest names
    /// if the network has too many.
    pub(crate) fn add<'a>(
        &mut self,
        network: NetworkId,
        keys: impl Iterator<Item = &'a str>,
        until: u64,
    ) {
        let keys: Vec<&str> = keys.filter(|key| !is_short_id(key)).collect();
        if keys.is_empty() {
            return;
        }

        let names = Arc::make_mut(self.0.entry(network).or_default());
        names.extend(keys.into_iter().map(|key| (key.to_owned(), until)));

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

    pub(crate) fn expire(&mut self, now: u64) {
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

/// Maximum number of former names per network. The oldest are evicted first.
const MAX_FORMER_NAMES: usize = 10_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_former_names_are_evicted() {
        let network = NetworkId::from([1; 16]);
        let mut former = FormerNames::default();
        for until in 0..12 {
            let names: Vec<String> = (0..1000).map(|n| format!("n{until}-{n}")).collect();
            former.add(network, names.iter().map(String::as_str), until);
        }
        assert!((MAX_FORMER_NAMES / 2..=MAX_FORMER_NAMES).contains(&former.0[&network].len()));
        assert!(former.has(network, "n11-0") && !former.has(network, "n0-0"));
    }
}
