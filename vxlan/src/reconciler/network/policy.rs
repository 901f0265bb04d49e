//! Reads the counters of packets that policies denied.

use std::collections::BTreeMap;

use weft_model::Label;

use super::NetworkKernel;
use crate::{
    NetworkPolicy,
    reconciler::supervisor::QueryError,
    rules::{COUNTED, denied_set, key},
    services::element_counter,
    sys::{
        nft::{
            bytes, elements, elements_of, nested,
            uapi::{NFTA_DATA_VALUE, NFTA_SET_ELEM_KEY},
        },
        reconcile::KernelError,
    },
};

impl NetworkKernel {
    /// Returns the number of denied packets per policy since the rules were last loaded.
    pub(crate) fn denied(
        &mut self,
        policy: &NetworkPolicy,
    ) -> Result<BTreeMap<Label, u64>, QueryError> {
        let mut denied = BTreeMap::new();
        if policy.denied.is_empty() {
            return Ok(denied);
        }
        let mut packets: BTreeMap<_, BTreeMap<Vec<u8>, u64>> = BTreeMap::new();
        for (table, name) in COUNTED {
            let gather = |found: &mut BTreeMap<_, _>, body: &[u8]| {
                found.extend(elements(body).filter_map(|element| {
                    let key = nested(element, &[NFTA_SET_ELEM_KEY, NFTA_DATA_VALUE])?.to_vec();
                    Some((key, element_counter(element).packets))
                }));
            };
            let found = self.nft.socket.gather(&elements_of(table, name), gather);
            packets.insert((table, name), found.map_err(KernelError::from)?);
        }
        for (connection, policy) in &policy.denied {
            let counted = packets[&denied_set(connection)].get(&bytes(&key(connection)));
            *denied.entry(policy.clone()).or_default() += counted.copied().unwrap_or_default();
        }
        Ok(denied)
    }
}
