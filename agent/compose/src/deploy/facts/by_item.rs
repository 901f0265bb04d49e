//! Stores a map as a list of pairs, because an [`Item`] cannot be the key of a JSON object.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use weft_model::CollectTree as _;

use super::records::Item;

pub(super) fn serialize<T: Serialize, S: Serializer>(
    map: &BTreeMap<Item, T>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(map)
}

pub(super) fn deserialize<'de, T: Deserialize<'de>, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<BTreeMap<Item, T>, D::Error> {
    Ok(Vec::<(Item, T)>::deserialize(deserializer)?.into_iter().collect_tree())
}
