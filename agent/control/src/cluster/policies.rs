//! Merges the policy records of all members into the current policies of each network.

use std::collections::BTreeMap;

use weft_model::{ClusterView, CollectTree as _, Label, NetworkId, Policy, PolicyRecord};

use super::Cluster;
use crate::merge::merge;

impl Cluster {
    /// Returns the latest revision of each policy in `network`, including tombstones.
    pub fn policy_records(&self, network: NetworkId) -> impl Iterator<Item = &PolicyRecord> {
        self.parts.get(&network).into_iter().flat_map(|part| part.policies.values())
    }

    /// Returns the policies of `network`, sorted by name.
    pub fn policies(&self, network: NetworkId) -> impl Iterator<Item = (&Label, &Policy)> {
        let records = self.policy_records(network);
        records.filter_map(|record| Some((&record.name, record.defined()?)))
    }
}

/// Merges the members' copies of each policy.
pub(super) fn policies(view: &ClusterView, network: NetworkId) -> BTreeMap<Label, PolicyRecord> {
    let mut copies: BTreeMap<&Label, Vec<&PolicyRecord>> = BTreeMap::new();
    let published = view.members.values().filter_map(|member| member.policies.get(&network));
    for record in published.flat_map(BTreeMap::values) {
        copies.entry(&record.name).or_default().push(record);
    }
    let merged = copies.into_values().filter_map(|all| merge(network, all.iter().copied()));
    merged.map(|record| (record.name.clone(), record.into_owned())).collect_tree()
}
