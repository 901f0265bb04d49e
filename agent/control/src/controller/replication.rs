//! Selects the networks, services, policies and tombstones that this node stores and publishes.
//!
//! A node stores the records that it wrote or uses, and those of the networks for which it is a
//! [keeper](super::keepers). It drops any other copy only after every keeper publishes the record.
//!
//! A tombstone records that an object was removed. It must stay for as long as any member, present
//! or absent, may still have the object's definition, or that member would bring the object back.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    ops::Deref,
    ptr,
};

use weft_model::{
    Label, Member, Network, NetworkId, NetworkRecord, NodeId, Policy, Revised, Service,
    ServiceRecord,
};

use super::{
    Controller,
    absences::{Absences, Object},
    keepers::{Candidates, Keepers},
};
use crate::{
    cluster::Cluster,
    records::merge::{Definition, has_conflict, is_unmerged, merge},
    state::{LocalState, RecordTable},
};

/// The minimum lifetime of a service or policy tombstone in seconds.
const TOMBSTONE_TTL_SECONDS: u64 = 2 * 86_400;
/// The minimum lifetime of a network tombstone in seconds. Gossip converges much sooner.
const NETWORK_TOMBSTONE_TTL_SECONDS: u64 = 60;
/// The maximum number of service or policy tombstones per network that no member needs. The oldest
/// expire first.
const MAX_TOMBSTONES: usize = 1024;
/// The maximum number of tombstones kept for absent members: of services or policies per network,
/// and of networks per node. The oldest are kept, because they are the most likely to be needed.
const MAX_RETAINED_TOMBSTONES: usize = 2048;
/// The maximum number of networks that a keeper starts to store before it checks its quota again.
/// Without this limit, an isolated node, which is the keeper of every network, could exceed its
/// quota.
const MAX_ADOPTIONS: usize = 16;

type ByName<T> = BTreeMap<Label, Revised<T>>;
type ByNetwork<T> = BTreeMap<NetworkId, ByName<T>>;
type Stored<T> = BTreeMap<NetworkId, RecordTable<T>>;
/// The networks whose stored records must be replaced. An empty table removes the network.
type Updates<T> = Vec<(NetworkId, ByName<T>)>;

/// Selects services or policies in code that handles both.
struct Kind<T> {
    published: fn(&Member) -> &ByNetwork<T>,
    object: fn(&Label) -> Object<'_>,
}

const SERVICES: Kind<Box<Service>> =
    Kind { published: |member| &member.services, object: |name| Object::Service(name) };
const POLICIES: Kind<Policy> =
    Kind { published: |member| &member.policies, object: |name| Object::Policy(name) };

/// The inputs that decide which records this node stores.
struct Selection<'a> {
    me: NodeId,
    now: u64,
    state: &'a LocalState,
    cluster: &'a Cluster,
    absences: &'a Absences,
    candidates: Candidates<'a>,
}

impl Controller {
    /// Updates the stored networks, services and policies from the cluster.
    pub(super) fn replicate(&mut self) {
        self.observe_members();
        self.absences.observe_objects(&self.cache.cluster, self.now);

        let selection = self.selection();
        let networks = selection.networks(if self.has_spare_quota() { MAX_ADOPTIONS } else { 0 });
        let services = selection.services(&networks);
        let policies = selection.policies(&networks);
        if self.state().networks.by_id != networks || !services.is_empty() || !policies.is_empty() {
            let state = self.store.state_mut();
            state.networks.by_id = networks;
            update(&mut state.services.records, services);
            update(&mut state.policies, policies);
        }

        // Do not copy network tombstones during the warm-up. A tombstone from the peer cache may
        // have expired in the meantime, and a new network may be using its ID.
        if self.is_warming_up() {
            return;
        }
        for id in self.selection().missing_network_tombstones() {
            let networks = &mut self.store.state_mut().networks;
            networks.removed.insert(id, self.now.unix);
            if self.cache.cluster.is_unused(id) {
                networks.unused.insert(id);
            }
        }
    }

    /// Deletes the network tombstones that this node no longer has to publish.
    pub(super) fn expire_network_tombstones(&mut self) {
        self.observe_members();
        if self.state().networks.removed.is_empty() || self.is_warming_up() {
            return;
        }
        for id in self.selection().expired_network_tombstones() {
            self.store.state_mut().networks.forget_removal(id);
        }
    }

    /// Returns whether a member may still have a removed service or policy of `network`.
    pub(super) fn has_unsettled_removals(&self, network: NetworkId) -> bool {
        let selection = self.selection();
        let cluster = &self.cache.cluster;
        cluster
            .service_records(network)
            .any(|record| selection.is_needed(&SERVICES, network, record))
            || cluster
                .policy_records(network)
                .any(|record| selection.is_needed(&POLICIES, network, record))
    }

    /// Updates which peers are absent, and persists those that have been absent for long.
    fn observe_members(&mut self) {
        let cluster = &self.cache.cluster;
        let stored = &self.store.state().absent;
        let known = cluster.members().map(|member| member.id).chain(stored.iter().copied());
        let peers = known.chain(cluster.listed_nodes()).filter(|id| *id != self.config.host.me);
        self.absences.observe_members(cluster, peers, self.now);

        let lasting = self.absences.lasting(stored, self.now);
        if lasting != *stored && !self.is_warming_up() {
            self.store.state_mut().absent = lasting;
        }
    }

    fn selection(&self) -> Selection<'_> {
        let me = self.config.host.me;
        let cluster = self.cache.cluster.as_ref();
        Selection {
            me,
            now: self.now.unix,
            state: self.state(),
            cluster,
            absences: &self.absences,
            candidates: Candidates::new(cluster, me, self.is_warming_up()),
        }
    }
}

impl<'a> Selection<'a> {
    fn peers(&self) -> impl Iterator<Item = &Member> {
        self.cluster.members().filter(|member| member.id != self.me)
    }

    fn keepers(&self, network: &Network) -> Keepers<'a> {
        self.candidates.keepers(network.id, &network.lenders)
    }

    /// Returns whether this node wrote `record` or leases the service's VIPs.
    fn is_own_service(&self, record: &ServiceRecord) -> bool {
        let lease = record.defined().and_then(|service| service.lease);
        record.writer == self.me || lease.is_some_and(|lease| lease.node == self.me)
    }

    /// Returns the network definitions that this node stores. As a keeper, it starts to store at
    /// most `adoptions` networks that it does not have yet.
    fn networks(&self, mut adoptions: usize) -> BTreeMap<NetworkId, Network> {
        let active = self.state.active_networks();
        let mut selected = BTreeMap::new();
        for network in self.cluster.networks() {
            let id = network.id;
            let is_selected = if active.contains(&id) || self.has_stake_in(network) {
                true
            } else if self.state.networks.by_id.contains_key(&id) {
                self.must_keep_copy(network)
            } else if adoptions > 0 && self.keepers(network).includes_me() {
                adoptions -= 1;
                true
            } else {
                false
            };
            if is_selected {
                selected.insert(id, Network::clone(network));
            }
        }
        selected
    }

    /// Returns whether this node must keep its copy of the definition of a network that it does not
    /// use. It must until all keepers publish the definition. It must also keep a copy with a
    /// choice of encryption or clear text while any peer still publishes one that it overrides.
    fn must_keep_copy(&self, network: &Network) -> bool {
        if !self.keepers(network).have_taken_over(|member| defines(member, network.id)) {
            return true;
        }
        !network.lacks_encryption_choice()
            && self.peers().any(|peer| lacks_choice_of(peer, network))
    }

    /// Returns whether this node created `network`, owns address blocks of it, or wrote one of its
    /// services or policies.
    fn has_stake_in(&self, network: &Network) -> bool {
        let mut services = self.state.services.records.get(&network.id).into_iter().flatten();
        let mut policies = self.state.policies.get(&network.id).into_iter().flatten();
        network.creator == self.me
            || network.lenders.contains(&self.me)
            || services.any(|(_, record)| self.is_own_service(record))
            || policies.any(|(_, record)| record.writer == self.me)
    }

    /// Returns the changes to the stored services, given the `networks` that this node stores.
    fn services(&self, networks: &BTreeMap<NetworkId, Network>) -> Updates<Box<Service>> {
        let active = self.state.endpoints.networks();
        self.select(&SERVICES, &self.state.services.records, networks, |network, keepers| {
            let wants_all = active.contains(&network) || keepers.includes_me();
            let records = self.cluster.service_records(network);
            records.map(|record| (record, wants_all || self.is_own_service(record))).collect()
        })
    }

    fn policies(&self, networks: &BTreeMap<NetworkId, Network>) -> Updates<Policy> {
        self.select(&POLICIES, &self.state.policies, networks, |network, _| {
            let wants_all = networks.contains_key(&network);
            self.cluster.policy_records(network).map(|record| (record, wants_all)).collect()
        })
    }

    /// Merges `stored` with the cluster's latest records, and returns the tables that have changed.
    ///
    /// `received` returns the cluster's records for one network, each with a flag that is `true` if
    /// this node wants to store it.
    fn select<T: Definition + 'a>(
        &self,
        kind: &Kind<T>,
        stored: &Stored<T>,
        networks: &BTreeMap<NetworkId, Network>,
        received: impl Fn(NetworkId, &Keepers<'_>) -> Vec<(&'a Revised<T>, bool)>,
    ) -> Updates<T> {
        let is_relevant = |id: &NetworkId| stored.contains_key(id) || networks.contains_key(id);
        // Empty the tables of networks that no longer exist.
        let gone = stored.keys().filter(|id| self.cluster.network(**id).is_none());
        let mut updates: Updates<T> = gone.map(|id| (*id, ByName::new())).collect();

        for network in self.cluster.networks().filter(|network| is_relevant(&network.id)) {
            let id = network.id;
            let keepers = self.keepers(network);
            let stored = stored.get(&id).map(Deref::deref);
            let records = self.records_to_store(kind, id, &keepers, stored, received(id, &keepers));

            let is_same = match &records {
                // An empty table is never stored, so it is unchanged if there is no stored entry.
                records if records.is_empty() => stored.is_none(),
                // `records_to_store` borrows the stored table only if it changed nothing.
                Cow::Borrowed(_) => true,
                Cow::Owned(records) => stored == Some(records),
            };
            if !is_same {
                updates.push((id, records.into_owned()));
            }
        }
        updates
    }

    /// Merges the `received` records of one network into the `stored` ones. Each received record
    /// comes with whether this node wants to store it. The result omits expired tombstones, and
    /// unwanted records that the keepers have. It borrows `stored` if nothing changes.
    fn records_to_store<'s, T: Definition>(
        &self,
        kind: &Kind<T>,
        network: NetworkId,
        keepers: &Keepers<'_>,
        stored: Option<&'s ByName<T>>,
        received: Vec<(&Revised<T>, bool)>,
    ) -> Cow<'s, ByName<T>> {
        let mut records = stored.map_or_default(Cow::Borrowed);
        let mut unwanted = Vec::new();
        for (record, is_wanted) in received {
            let local = stored.and_then(|stored| stored.get(&record.name));
            let Some(merged) = merge(network, local.into_iter().chain([record])) else { continue };
            // If this agent is too old to merge the two copies, leave the local copy unchanged,
            // because replacing it could lose the writes that it contains.
            if local.is_some_and(|local| is_unmerged(&merged, local)) {
                continue;
            }

            // Drop a record that this node neither wants nor has changed. If the node has a copy
            // already, wait until all keepers publish the record.
            let has_unpublished_write = merged.supersedes(record);
            let is_needed_here = is_wanted || has_unpublished_write;
            if !is_needed_here
                && (local.is_none()
                    || keepers
                        .have_taken_over(|keeper| has_full_copy(kind, keeper, network, record)))
            {
                unwanted.push(&record.name);
            }

            // `merge` returns a reference to the local copy if that copy is already the result.
            let is_stored = local.is_some_and(|local| ptr::eq(local, &*merged));
            if !is_stored {
                records.to_mut().insert(record.name.clone(), merged.into_owned());
            }
        }

        for name in self.expired(kind, network, &records).iter().chain(unwanted) {
            if records.contains_key(name) {
                records.to_mut().remove(name);
            }
        }
        records
    }

    /// Returns the names of the tombstones in `records` that can be dropped. The same rule applies
    /// to received tombstones, so a node does not copy a dropped one back from a peer.
    fn expired<T>(
        &self,
        kind: &Kind<T>,
        network: NetworkId,
        records: &ByName<T>,
    ) -> BTreeSet<Label> {
        let mut tombstones: Vec<_> =
            records.values().filter(|record| record.defined().is_none()).collect();
        tombstones.sort_by_key(|record| (record.revision, &record.name));

        // Exempt the oldest tombstones that an absent member may need.
        let mut exempt_count = 0;
        tombstones.retain(|record| {
            let is_exempt = exempt_count < MAX_RETAINED_TOMBSTONES
                && self.absences.is_retained(network, (kind.object)(&record.name));
            if is_exempt {
                exempt_count += 1;
            }
            !is_exempt
        });

        let mut expired = BTreeSet::new();
        // Of the rest, drop those that are too old or exceed the limit, unless a peer still
        // publishes the definition.
        for (newer_count, record) in tombstones.into_iter().rev().enumerate() {
            // A tombstone that overrode a concurrent change does not expire with age. `weft status`
            // reports that conflict, and must do so until the operator dismisses it.
            let is_old = record.revision.saturating_add(TOMBSTONE_TTL_SECONDS) < self.now
                && !has_conflict(record);
            if (is_old || newer_count >= MAX_TOMBSTONES)
                && !self.is_defined_by_peer(kind, network, record)
            {
                expired.insert(record.name.clone());
            }
        }
        expired
    }

    fn is_defined_by_peer<T>(
        &self,
        kind: &Kind<T>,
        network: NetworkId,
        record: &Revised<T>,
    ) -> bool {
        let mut copies =
            self.peers().filter_map(|peer| published(kind, peer, network, &record.name));
        copies.any(|copy| copy.defined().is_some())
    }

    /// Returns whether a peer still defines the object of `tombstone`, or an absent member may do
    /// so.
    fn is_needed<T>(&self, kind: &Kind<T>, network: NetworkId, tombstone: &Revised<T>) -> bool {
        self.absences.is_retained(network, (kind.object)(&tombstone.name))
            || self.is_defined_by_peer(kind, network, tombstone)
    }

    /// Returns the removed networks whose tombstone this node must start to store as a keeper.
    fn missing_network_tombstones(&self) -> Vec<NetworkId> {
        let stored = &self.state.networks;
        let is_missing = |id: &NetworkId| {
            let is_stored = stored.removed.contains_key(id) || stored.ended.contains(id);
            if is_stored || !self.candidates.keepers(*id, &[]).includes_me() {
                return false;
            }

            // Store the tombstone only if a member has, or may have, the old definition.
            self.absences.is_retained(*id, Object::Network)
                || self.peers().any(|peer| defines(peer, *id))
        };
        let room = MAX_RETAINED_TOMBSTONES.saturating_sub(stored.removed.len());
        self.cluster.removed_networks().filter(is_missing).take(room).collect()
    }

    /// Returns the old network tombstones that the keepers publish, or that no member needs.
    fn expired_network_tombstones(&self) -> Vec<NetworkId> {
        let stored = &self.state.networks;
        let mut tombstones: Vec<_> = stored.removed.iter().map(|(id, at)| (*at, *id)).collect();
        tombstones.sort_unstable();

        let mut expired = Vec::new();
        for (older_count, (removed_at, id)) in tombstones.into_iter().enumerate() {
            if self.now <= removed_at.saturating_add(NETWORK_TOMBSTONE_TTL_SECONDS) {
                continue;
            }

            // Check whether every keeper publishes an equivalent tombstone. A keeper's `Unused`
            // tombstone can be undone, so it suffices only if the local one is `Unused` too.
            let is_handed_over = self.candidates.keepers(id, &[]).have_taken_over(|keeper| {
                match keeper.networks.get(&id) {
                    Some(NetworkRecord::Removed) => true,
                    Some(NetworkRecord::Unused) => stored.unused.contains(&id),
                    Some(NetworkRecord::Defined(_)) | None => false,
                }
            });
            let is_retained = older_count < MAX_RETAINED_TOMBSTONES
                && self.absences.is_retained(id, Object::Network);
            let is_needed = is_retained || self.peers().any(|peer| defines(peer, id));
            if is_handed_over || !is_needed {
                expired.push(id);
            }
        }
        expired
    }
}

fn update<T>(stored: &mut Stored<T>, updates: Updates<T>) {
    stored.extend(updates.into_iter().map(|(id, records)| (id, RecordTable::from(records))));
    stored.retain(|_, records| !records.is_empty());
}

fn defines(member: &Member, network: NetworkId) -> bool {
    matches!(member.networks.get(&network), Some(NetworkRecord::Defined(_)))
}

/// Returns whether `member` publishes a copy of `network` without its encryption, or without its
/// choice of clear text.
fn lacks_choice_of(member: &Member, network: &Network) -> bool {
    let Some(NetworkRecord::Defined(copy)) = member.networks.get(&network.id) else { return false };
    (network.encrypted && !copy.encrypted) || (network.clear_text && !copy.clear_text)
}

/// Returns whether `member` publishes `record` or a later revision. At the same revision the
/// contents must be equal too, because an agent of the previous release drops from its copy the
/// fields that it does not know.
fn has_full_copy<T: Definition>(
    kind: &Kind<T>,
    member: &Member,
    network: NetworkId,
    record: &Revised<T>,
) -> bool {
    let Some(copy) = published(kind, member, network, &record.name) else { return false };
    if record.supersedes(copy) {
        return false;
    }
    copy.supersedes(record) || copy.state == record.state
}

fn published<'a, T>(
    kind: &Kind<T>,
    member: &'a Member,
    network: NetworkId,
    name: &Label,
) -> Option<&'a Revised<T>> {
    (kind.published)(member).get(&network)?.get(name)
}
