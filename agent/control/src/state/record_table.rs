//! The stored services or policies of one network.
//!
//! They are most of a large state, and change rarely. Every attach copies, compares and serialises
//! the state several times, so the copies of a table share its records and its JSON text until one
//! of them is modified.

use std::{
    collections::{BTreeMap, btree_map},
    fmt,
    ops::{Deref, DerefMut},
    sync::{Arc, OnceLock},
};

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::value::{RawValue, to_raw_value};
use weft_model::{CollectTree as _, Label, Revised};

/// A copy-on-write map of records by name. It can be serialised only as JSON.
#[derive(Clone)]
pub struct RecordTable<T> {
    by_name: Arc<BTreeMap<Label, Revised<T>>>,
    /// The JSON text of `by_name`, once it has been serialised.
    json: Arc<OnceLock<Box<RawValue>>>,
}

impl<T> Deref for RecordTable<T> {
    type Target = BTreeMap<Label, Revised<T>>;

    fn deref(&self) -> &Self::Target {
        &self.by_name
    }
}

impl<T: Clone> DerefMut for RecordTable<T> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        self.json = Arc::default();
        Arc::make_mut(&mut self.by_name)
    }
}

impl<T: PartialEq> PartialEq for RecordTable<T> {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.by_name, &other.by_name) || self.by_name == other.by_name
    }
}

impl<T: Serialize> Serialize for RecordTable<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let encode = || to_raw_value(&self.by_name).expect("records have only string map keys");
        self.json.get_or_init(encode).serialize(serializer)
    }
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for RecordTable<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        BTreeMap::<Label, Revised<T>>::deserialize(deserializer).map(Self::from)
    }
}

impl<T> From<BTreeMap<Label, Revised<T>>> for RecordTable<T> {
    fn from(by_name: BTreeMap<Label, Revised<T>>) -> Self {
        Self { by_name: Arc::new(by_name), json: Arc::default() }
    }
}

impl<T> Default for RecordTable<T> {
    fn default() -> Self {
        Self { by_name: Arc::default(), json: Arc::default() }
    }
}

impl<T> FromIterator<(Label, Revised<T>)> for RecordTable<T> {
    fn from_iter<I: IntoIterator<Item = (Label, Revised<T>)>>(records: I) -> Self {
        Self::from(records.into_iter().collect_tree::<BTreeMap<_, _>>())
    }
}

impl<'a, T> IntoIterator for &'a RecordTable<T> {
    type Item = (&'a Label, &'a Revised<T>);
    type IntoIter = btree_map::Iter<'a, Label, Revised<T>>;

    fn into_iter(self) -> Self::IntoIter {
        self.by_name.iter()
    }
}

impl<T: fmt::Debug> fmt::Debug for RecordTable<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.by_name, f)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_str, to_string};
    use weft_model::Revision;

    use super::*;
    use crate::fixture::node_id;

    #[test]
    fn changed_copy_has_its_own_records_and_json() {
        let original: RecordTable<u8> = [record("a")].into_iter().collect();
        let original_json = to_string(&original).unwrap();

        let mut copy = original.clone();
        copy.extend([record("b")]);

        assert_ne!(copy, original);
        assert_eq!(to_string(&original).unwrap(), original_json);
        for table in [original, copy] {
            let json = to_string(&table).unwrap();
            assert_eq!(json, to_string(&*table).unwrap());
            assert_eq!(from_str::<RecordTable<u8>>(&json).unwrap(), table);
        }
    }

    fn record(name: &str) -> (Label, Revised<u8>) {
        let name: Label = name.parse().unwrap();
        let record = Revised {
            name: name.clone(),
            revision: 1,
            writer: node_id(1),
            state: Revision::Defined(7),
            history: None,
        };
        (name, record)
    }
}
