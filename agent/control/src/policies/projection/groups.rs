//! Assigns ids to groups of sources that the policies treat alike.

use std::{
    collections::BTreeMap,
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher, Hash},
};

use weft_desired::{NetworkPolicy, PortBlock};

/// The groups by id. A `K` holds everything that determines a source's verdicts.
pub(super) struct Groups<K>(BTreeMap<u32, K>);

impl<K: Eq + Hash> Groups<K> {
    /// Creates a table that contains only the group for sources of unknown identity.
    pub(super) fn new(unknown: K) -> Self {
        Self([(NetworkPolicy::UNKNOWN, unknown)].into())
    }

    /// Returns the id of the group for `key`. The id is a hash of the key, so it stays the same when
    /// other groups are added.
    pub(super) fn id(&mut self, key: K) -> u32 {
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(&key) as u32;
        // An id must not use the bits that encode the size of a port block, and must lie above the
        // reserved ids. If another group has the id, try the next one.
        let usable = |id: u32| (id & !PortBlock::TAGS).max(NetworkPolicy::GATEWAY + 1);
        let mut id = usable(hash);
        while self.0.get(&id).is_some_and(|other| *other != key) {
            id = usable(id.wrapping_add(1));
        }
        self.0.entry(id).or_insert(key);
        id
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (u32, &K)> {
        self.0.iter().map(|(id, key)| (*id, key))
    }
}
