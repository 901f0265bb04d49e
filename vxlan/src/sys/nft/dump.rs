//! Reads the elements of sets and maps.

use std::{collections::BTreeMap, time::Duration};

use weft_desired::Traffic;

use super::{
    Contents, NetfilterError, Nft, Table, Value, attribute, elements, elements_of, long, nested,
    text, uapi::*,
};

/// A set element as dumped by the kernel.
#[derive(Clone, Copy)]
pub(crate) struct Dumped<'a> {
    pub(crate) key: &'a [u8],
    attributes: &'a [u8],
}

impl Nft {
    /// Passes each element of a set to `collect`, which must tolerate duplicates: a dump can repeat
    /// elements while the set is changing.
    pub(crate) fn gather<T: Default>(
        &mut self,
        (table, set): (Table, &str),
        collect: impl Fn(&mut T, Dumped<'_>),
    ) -> Result<T, NetfilterError> {
        self.socket.gather(&elements_of(table, set), |found, body| {
            for attributes in elements(body) {
                if let Some(key) = nested(attributes, &[NFTA_SET_ELEM_KEY, NFTA_DATA_VALUE]) {
                    collect(found, Dumped { key, attributes });
                }
            }
        })
    }

    /// Reads one property of each element of a set, by key.
    pub(crate) fn by_key<T>(
        &mut self,
        set: (Table, &str),
        property: impl Fn(Dumped<'_>) -> T,
    ) -> Result<BTreeMap<Vec<u8>, T>, NetfilterError> {
        self.gather(set, |found: &mut BTreeMap<_, _>, element| {
            found.insert(element.key.to_vec(), property(element));
        })
    }

    /// Reads the keys and values of a map.
    pub(crate) fn contents(&mut self, set: (Table, &str)) -> Result<Contents, NetfilterError> {
        self.by_key(set, |element| element.value())
    }

    /// Reads the keys of a dynamic set.
    pub(crate) fn keys(&mut self, set: (Table, &str)) -> Result<Vec<Vec<u8>>, NetfilterError> {
        Ok(self.by_key(set, |_| ())?.into_keys().collect())
    }
}

impl Dumped<'_> {
    pub(crate) fn value(self) -> Value {
        let data = attribute(self.attributes, NFTA_SET_ELEM_DATA).unwrap_or_default();
        match nested(data, &[NFTA_DATA_VERDICT, NFTA_VERDICT_CHAIN]) {
            Some(chain) => Value::Chain(text(chain)),
            None => Value::of(attribute(data, NFTA_DATA_VALUE).unwrap_or_default().to_vec()),
        }
    }

    /// Returns the element's packet and byte counter.
    pub(crate) fn counter(self) -> Traffic {
        // Older kernels send a single expression, newer kernels a list.
        let list = [NFTA_SET_ELEM_EXPRESSIONS, NFTA_LIST_ELEM, NFTA_EXPR_DATA];
        let single = nested(self.attributes, &[NFTA_SET_ELEM_EXPR, NFTA_EXPR_DATA]);
        let counter = single.or_else(|| nested(self.attributes, &list)).unwrap_or_default();
        let count = |kind| attribute(counter, kind).and_then(long).unwrap_or_default();
        Traffic { packets: count(NFTA_COUNTER_PACKETS), bytes: count(NFTA_COUNTER_BYTES) }
    }

    pub(crate) fn expires_in(self) -> Option<Duration> {
        attribute(self.attributes, NFTA_SET_ELEM_EXPIRATION)
            .and_then(long)
            .map(Duration::from_millis)
    }
}
