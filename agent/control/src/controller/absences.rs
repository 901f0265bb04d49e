//! Decides which tombstones an absent member may still need.
//!
//! A tombstone records that a network, service or policy was removed. A member can return at any
//! time, with the records that it had when its agent stopped. If the other nodes had dropped a
//! tombstone by then, one of two things could go wrong:
//! - The member still has the object's definition, which would bring the object back.
//! - The member still has the tombstone of a network, which would remove a new network with the
//!   same ID. Nodes avoid an ID only for as long as they have its tombstone.
//!
//! A tombstone is therefore *retained* while any member that may have seen the object is absent,
//! whether or not that member has seen the removal. A member cannot have seen an object that was
//! created after it left. The tombstones of such objects are not retained, so they do not pile up
//! during a long absence.
//!
//! Times are seconds of uptime, which a clock change does not affect. After a restart, every
//! tombstone is retained for every absent member.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::Arc,
};

use weft_model::{CollectTree as _, Label, NetworkId, NodeId, Revised};

use super::event::Now;
use crate::cluster::{Cluster, NetworkState};

/// The time in which a record reaches every connected member. Gossip converges much sooner.
const CONVERGENCE_SECONDS: u64 = 60;
/// The time after which a member's absence is written to the state. For a shorter absence, the peer
/// cache is enough to remember the member across a restart.
const PERSIST_AFTER_SECONDS: u64 = 3600;

/// A declaration within a network.
#[derive(Clone, Copy, Debug)]
pub(super) enum Object<'a> {
    Network,
    Service(&'a Label),
    Policy(&'a Label),
}

/// The absences of members and the ages of declarations, as this node has observed them.
#[derive(Debug, Default)]
pub(crate) struct Absences {
    /// The members whose agent has run for long enough to have received every tombstone.
    present: BTreeSet<NodeId>,
    absent: BTreeMap<NodeId, Absence>,
    networks: BTreeMap<NetworkId, Objects>,
}

#[derive(Debug)]
struct Absence {
    /// The start of the absence, or 0 if the member has not been present in this agent's run.
    since: u64,
    last_seen: u64,
    /// The time at which the member's agent was reached again, if it is running.
    back_since: Option<u64>,
}

impl Absence {
    fn observe(&mut self, is_running: bool, now: u64) {
        if is_running || self.back_since.is_some() {
            self.last_seen = now;
        }
        if !is_running {
            self.back_since = None;
        } else if self.back_since.is_none() {
            self.back_since = Some(now);
        }
    }

    /// Returns whether the member has been back for long enough to have received every record.
    fn has_ended(&self, now: u64) -> bool {
        self.back_since.is_some_and(|since| since + CONVERGENCE_SECONDS <= now)
    }
}

#[derive(Debug, Default)]
struct Objects {
    /// The state from which `services` and `policies` were last updated.
    source: Option<Arc<NetworkState>>,
    network: Created,
    services: BTreeMap<Label, Created>,
    policies: BTreeMap<Label, Created>,
}

/// The uptime in seconds at which an object was first defined. It is 0 if this node has not
/// observed the creation, so that every absent member is assumed to know the object.
#[derive(Clone, Copy, Debug, Default)]
struct Created(u64);

impl Created {
    /// Converts `written`, the Unix time at which the object was written, to this agent's uptime.
    fn at(written: u64, now: Now) -> Self {
        let age = now.unix.saturating_sub(written);
        Self(now.uptime.as_secs().saturating_sub(age))
    }
}

impl Absences {
    /// Updates the absences. `known` lists this node's peers, including those without records.
    pub(super) fn observe_members(
        &mut self,
        cluster: &Cluster,
        known: impl Iterator<Item = NodeId>,
        now: Now,
    ) {
        let now = now.uptime.as_secs();
        // A peer that is not tracked yet counts as absent since this agent started.
        for id in known.filter(|id| !self.present.contains(id)) {
            self.absent.entry(id).or_insert(Absence { since: 0, last_seen: now, back_since: None });
        }

        // A member becomes absent as soon as its agent stops.
        self.present.retain(|id| {
            let is_running = cluster.agent(*id).is_running();
            if !is_running {
                self.absent.insert(*id, Absence { since: now, last_seen: now, back_since: None });
            }
            is_running
        });

        // Mark an absent member as present once its agent has run for long enough to receive all
        // records.
        for (id, absence) in &mut self.absent {
            absence.observe(cluster.agent(*id).is_running(), now);
            if absence.has_ended(now) {
                self.present.insert(*id);
            }
        }
        self.absent.retain(|id, absence| !absence.has_ended(now) && !cluster.is_node_removed(*id));
    }

    /// Returns the absent members to persist: those that are `stored` already, and those that have
    /// been away for long or since before this agent started.
    pub(super) fn lasting(&self, stored: &BTreeSet<NodeId>, now: Now) -> BTreeSet<NodeId> {
        let lasts = |absence: &Absence| {
            let is_long = absence.since + PERSIST_AFTER_SECONDS <= now.uptime.as_secs();
            absence.back_since.is_none() && (absence.since == 0 || is_long)
        };
        let absent = self.absent.iter();
        absent
            .filter(|(id, absence)| stored.contains(id) || lasts(absence))
            .map(|(id, _)| *id)
            .collect_tree()
    }

    /// Updates the creation times of all networks, services and policies.
    pub(super) fn observe_objects(&mut self, cluster: &Cluster, now: Now) {
        self.networks.retain(|id, _| cluster.network(*id).is_some() || cluster.is_removed(*id));
        // Of a removed network, keep only its own creation time, and forget its services and
        // policies.
        for id in cluster.removed_networks() {
            let objects = self.networks.entry(id).or_default();
            *objects = Objects { network: objects.network, ..Objects::default() };
        }

        for network in cluster.networks() {
            let objects = self.networks.entry(network.id).or_insert_with(|| Objects {
                network: Created::at(network.created, now),
                ..Objects::default()
            });

            // Read the services and policies again only if the network's derived state has changed.
            let source = cluster.part(network.id);
            if objects.source.as_ref().map(Arc::as_ptr) != source.map(Arc::as_ptr) {
                objects.source = source.cloned();
                observe(&mut objects.services, cluster.service_records(network.id), now);
                observe(&mut objects.policies, cluster.policy_records(network.id), now);
            }
        }
    }

    /// Returns whether an absent member may have a record of a removed object.
    pub(super) fn is_retained(&self, network: NetworkId, object: Object<'_>) -> bool {
        let created = self.networks.get(&network).and_then(|objects| match object {
            Object::Network => Some(&objects.network),
            Object::Service(name) => objects.services.get(name),
            Object::Policy(name) => objects.policies.get(name),
        });
        let Created(created) = created.copied().unwrap_or_default();
        self.absent.values().any(|absence| created <= absence.last_seen + CONVERGENCE_SECONDS)
    }
}

/// Replaces `times` with the creation time of each of `records`. An object that is already in
/// `times` keeps its time.
fn observe<'a, T: 'a>(
    times: &mut BTreeMap<Label, Created>,
    records: impl Iterator<Item = &'a Revised<T>>,
    now: Now,
) {
    let mut before = mem::take(times);
    for record in records {
        let (name, created) = before.remove_entry(&record.name).unwrap_or_else(|| {
            let defined = record.defined().map(|_| Created::at(record.revision, now));
            (record.name.clone(), defined.unwrap_or_default())
        });
        times.insert(name, created);
    }
}
