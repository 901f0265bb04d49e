//! Merges the policy records of all members into the current policies of each network.

use std::collections::{BTreeMap, btree_map::Entry};

use weft_model::{ClusterView, Label, NetworkId, Policy, PolicyRecord};

use super::Cluster;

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

/// Selects the latest revision of each policy from the records of all members.
pub(super) fn policies(view: &ClusterView, network: NetworkId) -> BTreeMap<Label, PolicyRecord> {
    let mut latest: BTreeMap<Label, PolicyRecord> = BTreeMap::new();
    let published = view.members.values().filter_map(|member| member.policies.get(&network));
    for record in published.flat_map(BTreeMap::values) {
        match latest.entry(record.name.clone()) {
            Entry::Vacant(entry) => drop(entry.insert(record.clone())),
            Entry::Occupied(mut entry) if record.supersedes(entry.get()) => {
                entry.insert(record.clone());
            }
            Entry::Occupied(_) => {}
        }
    }
    latest
}
