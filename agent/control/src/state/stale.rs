//! Names the parts of an output that a projection must derive again.

use std::collections::BTreeSet;

/// The keys whose derived values are out of date.
#[derive(Debug, Eq, PartialEq)]
pub(crate) enum Stale<K> {
    All,
    Only(BTreeSet<K>),
}

impl<K: Ord> Stale<K> {
    pub(crate) fn insert(&mut self, key: K) {
        if let Self::Only(keys) = self {
            keys.insert(key);
        }
    }

    pub(crate) fn contains(&self, key: &K) -> bool {
        match self {
            Self::All => true,
            Self::Only(keys) => keys.contains(key),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        matches!(self, Self::Only(keys) if keys.is_empty())
    }
}

impl<K> Default for Stale<K> {
    fn default() -> Self {
        Self::Only(BTreeSet::new())
    }
}
