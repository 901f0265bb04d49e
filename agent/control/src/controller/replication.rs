//! Selects the service and policy records that this node replicates, and expires their tombstones.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use weft_model::{Label, NetworkId, NodeId, PolicyRecord, Revised, ServiceRecord};

use crate::{cluster::Cluster, state::LocalState};

/// The lifetime of a tombstone in seconds. Within this time each peer has either received the
/// tombstone or, after a day without contact, been dropped from gossip.
const TOMBSTONE_TTL_SECONDS: u64 = 2 * 86_400;
/// The maximum number of service or policy tombstones per network. The oldest expire first.
const MAX_TOMBSTONES: usize = 1024;

/// Returns the revision that follows `before`: the current Unix time in seconds, or `before + 1` if
/// that is greater.
///
/// Using the time gives each tombstone an age, and lets a recreated object supersede stale records
/// from a host that was offline for a long time.
pub(super) fn next_revision(before: Option<u64>, now: u64) -> u64 {
    before.map_or(now, |before| now.max(before + 1))
}

/// Returns the latest revision of each service that this node replicates: services that it wrote,
/// whose VIPs it holds, or in whose network it has endpoints.
///
/// A tombstone is dropped when it expires or exceeds the per-network limit, unless a member still
/// publishes the removed service. All nodes apply the same rule, so none copies a dropped tombstone
/// back from a peer.
pub(super) fn replicated(
    state: &LocalState,
    cluster: &Cluster,
    me: NodeId,
    now: u64,
) -> BTreeMap<NetworkId, BTreeMap<Label, ServiceRecord>> {
    let active = state.endpoints.networks();
    let is_mine = |network: NetworkId, record: &ServiceRecord| {
        let lease = record.defined().and_then(|service| service.lease);
        active.contains(&network)
            || record.writer == me
            || lease.is_some_and(|lease| lease.node == me)
    };
    let mut services = BTreeMap::new();
    for network in cluster.networks().map(|network| network.id) {
        let written = state.services.records.get(&network).cloned().unwrap_or_default();
        let mut known = latest(written, cluster.service_records(network));
        let others = cluster.members().filter(|member| member.id != me);
        let peer_records: Vec<_> =
            others.filter_map(|member| member.services.get(&network)).collect();
        let expired = expired(&known, &peer_records, now);
        known.retain(|name, record| is_mine(network, record) && !expired.contains(name));
        if !known.is_empty() {
            services.insert(network, known);
        }
    }
    services
}

/// Returns the policies that this node replicates: those it wrote and those of networks whose
/// definition it stores. A policy therefore lives as long as its network, even if its writer
/// leaves.
pub(super) fn replicated_policies(
    state: &LocalState,
    cluster: &Cluster,
    me: NodeId,
    now: u64,
) -> BTreeMap<NetworkId, BTreeMap<Label, PolicyRecord>> {
    let mut policies = BTreeMap::new();
    for network in cluster.networks().map(|network| network.id) {
        let written = state.policies.get(&network).cloned().unwrap_or_default();
        let mut known = latest(written, cluster.policy_records(network));
        let others = cluster.members().filter(|member| member.id != me);
        let peer_records: Vec<_> =
            others.filter_map(|member| member.policies.get(&network)).collect();
        let expired = expired(&known, &peer_records, now);
        let is_carried = state.networks.by_id.contains_key(&network);
        known.retain(|name, record| (is_carried || record.writer == me) && !expired.contains(name));
        if !known.is_empty() {
            policies.insert(network, known);
        }
    }
    policies
}

/// Merges records received from the cluster into the locally stored records, keeping the latest
/// revision of each name.
fn latest<'a, T: Clone + 'a>(
    mut written: BTreeMap<Label, Revised<T>>,
    received: impl Iterator<Item = &'a Revised<T>>,
) -> BTreeMap<Label, Revised<T>> {
    for received in received {
        match written.get(&received.name) {
            Some(written) if !received.supersedes(written) => {}
            _ => drop(written.insert(received.name.clone(), received.clone())),
        }
    }
    written
}

/// Returns the names of the tombstones in `known` that can be dropped, given the records that peers
/// publish.
fn expired<T>(
    known: &BTreeMap<Label, Revised<T>>,
    peer_records: &[&BTreeMap<Label, Revised<T>>],
    now: u64,
) -> BTreeSet<Label> {
    let mut removals: Vec<_> = known.values().filter(|record| record.defined().is_none()).collect();
    removals.sort_by_key(|record| Reverse((record.revision, &record.name)));
    let is_expired = |(place, record): &(usize, &Revised<T>)| {
        let is_old = record.revision.saturating_add(TOMBSTONE_TTL_SECONDS) < now;
        let defines = |peer_records: &&BTreeMap<Label, Revised<T>>| {
            peer_records.get(&record.name).is_some_and(|record| record.defined().is_some())
        };
        (is_old || *place >= MAX_TOMBSTONES) && !peer_records.iter().any(defines)
    };
    let expired = removals.into_iter().enumerate().filter(is_expired);
    expired.map(|(_, record)| record.name.clone()).collect()
}

#[cfg(test)]
mod tests {
    use weft_model::{Service, ServiceState};

    use super::*;
    use crate::fixture::{Builder, network, node_id, state_with};

    const NOW: u64 = 1_800_000_000;

    fn label(name: &str) -> Label {
        name.parse().unwrap()
    }

    fn nodes() -> Builder {
        Builder::default().node(1).node(2).network(1, &network(1, "app"))
    }

    /// Returns the service names that node 1 replicates after node 2 has published the tombstones
    /// in `removed`.
    fn replicated_names(builder: Builder, removed: &[(&str, u64)]) -> Vec<String> {
        let app = network(1, "app");
        let remove = |builder: Builder, (name, at): &(&str, u64)| {
            builder.service_record(2, app.id, &label(name), *at, ServiceState::Removed)
        };
        let cluster = removed.iter().fold(builder, remove).build();
        let state = state_with(&app, "box", "10.1.0.8");
        let replicated_names = replicated(&state, &cluster, node_id(1), NOW);
        replicated_names
            .into_values()
            .flat_map(BTreeMap::into_keys)
            .map(|name| name.to_string())
            .collect()
    }

    #[test]
    fn tombstone_expires_unless_peer_has_definition() {
        let young = NOW - TOMBSTONE_TTL_SECONDS;
        let removed = [("young", young), ("old", young - 1), ("missed", young - 1)];
        assert_eq!(replicated_names(nodes(), &removed), ["young"]);
        let missed = Service::bare(label("missed"), network(1, "app").id);
        let missed = nodes().node(3).service(3, young - 9, &missed);
        assert_eq!(replicated_names(missed, &removed), ["missed", "young"]);
    }

    #[test]
    fn tombstone_limit_keeps_newest() {
        let names: Vec<String> = (0..MAX_TOMBSTONES + 50).map(|n| format!("s{n:05}")).collect();
        let removed: Vec<(&str, u64)> =
            names.iter().zip(NOW - 5000..).map(|(name, at)| (name.as_str(), at)).collect();
        let replicated_names = replicated_names(nodes(), &removed);
        assert_eq!(replicated_names.len(), MAX_TOMBSTONES);
        assert_eq!(replicated_names[0], names[50]);
    }

    #[test]
    fn next_revision_supersedes_earlier_ones() {
        assert_eq!(next_revision(None, NOW), NOW);
        assert_eq!(next_revision(Some(NOW - 7), NOW), NOW);
        // Covers two writes in one second, and a previous writer whose clock is ahead.
        assert_eq!(next_revision(Some(NOW), NOW), NOW + 1);
        assert_eq!(next_revision(Some(NOW + 3600), NOW), NOW + 3601);
    }
}
