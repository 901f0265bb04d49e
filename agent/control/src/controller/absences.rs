//! Decides which tombstones an absent member may still need.
//!
//! A member can return after any time with the definitions that it had when it left. A tombstone is
//! therefore *owed* while a member that may have seen the definition has missed the removal. An
//! object that was created after the member left needs no such tombstone, so churn during a long
//! absence accumulates nothing.
//!
//! Times are seconds of uptime, which a clock change does not affect. After a restart, every
//! tombstone is owed to every absent member.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::Arc,
};

use weft_model::{Label, NetworkId, NodeId, Revised};

use crate::{
    cluster::{Cluster, NetworkState},
    event::Now,
};

/// The time in which a record reaches every connected member. Gossip converges much sooner.
const CONVERGENCE_SECONDS: u64 = 60;
/// The length of an absence after which it is persisted. The peer cache covers shorter ones.
const PERSIST_AFTER_SECONDS: u64 = 3600;

/// A declaration within a network.
#[derive(Clone, Copy, Debug)]
pub(super) enum Object<'a> {
    Network,
    Service(&'a Label),
    Policy(&'a Label),
}

/// The absences of members and the lifetimes of declarations, as this node has observed them.
#[derive(Debug, Default)]
pub(crate) struct Absences {
    /// The members that have been alive for long enough to have received every tombstone.
    present: BTreeSet<NodeId>,
    absent: BTreeMap<NodeId, Absence>,
    networks: BTreeMap<NetworkId, Lifetimes>,
}

#[derive(Debug)]
struct Absence {
    since: u64,
    last_seen: u64,
    /// The time at which the member became alive again, if it is alive.
    back_since: Option<u64>,
}

#[derive(Debug, Default)]
struct Lifetimes {
    /// The state from which `services` and `policies` were last updated.
    source: Option<Arc<NetworkState>>,
    network: Lifetime,
    services: BTreeMap<Label, Lifetime>,
    policies: BTreeMap<Label, Lifetime>,
}

/// The default applies to an object whose creation this node has not observed.
#[derive(Clone, Copy, Debug, Default)]
struct Lifetime {
    created: u64,
    removed: Option<u64>,
}

impl Lifetime {
    /// Starts the lifetime of an object that was written at the Unix time `written`.
    fn since(written: u64, now: Now) -> Self {
        let age = now.unix.saturating_sub(written);
        Self { created: now.uptime.as_secs().saturating_sub(age), removed: None }
    }

    fn observe(&mut self, is_removed: bool, now: Now) {
        self.removed = is_removed.then(|| self.removed.unwrap_or(now.uptime.as_secs()));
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
        let absence = |since| Absence { since, last_seen: now, back_since: None };
        for id in known.filter(|id| !self.present.contains(id)) {
            self.absent.entry(id).or_insert_with(|| absence(0));
        }
        self.present.retain(|id| {
            let is_alive = cluster.is_alive(*id);
            if !is_alive {
                self.absent.insert(*id, absence(now));
            }
            is_alive
        });
        self.absent.retain(|id, absence| {
            let is_alive = cluster.is_alive(*id);
            if is_alive || absence.back_since.is_some() {
                absence.last_seen = now;
            }
            absence.back_since = is_alive.then(|| absence.back_since.unwrap_or(now));
            let is_back = absence.back_since.is_some_and(|at| at + CONVERGENCE_SECONDS <= now);
            if is_back {
                self.present.insert(*id);
            }
            !is_back && !cluster.is_node_removed(*id)
        });
    }

    /// Returns the absent members to persist, given those that are `stored` already.
    pub(super) fn lasting(&self, stored: &BTreeSet<NodeId>, now: Now) -> BTreeSet<NodeId> {
        let lasts = |absence: &Absence| {
            let is_long = absence.since + PERSIST_AFTER_SECONDS <= now.uptime.as_secs();
            absence.back_since.is_none() && (absence.since == 0 || is_long)
        };
        let absent = self.absent.iter();
        absent.filter(|(id, one)| stored.contains(id) || lasts(one)).map(|(id, _)| *id).collect()
    }

    /// Updates the lifetimes of all networks, services and policies.
    pub(super) fn observe_objects(&mut self, cluster: &Cluster, now: Now) {
        self.networks.retain(|id, _| cluster.network(*id).is_some() || cluster.is_removed(*id));
        for id in cluster.removed_networks() {
            let lifetimes = self.networks.entry(id).or_default();
            *lifetimes = Lifetimes { network: lifetimes.network, ..Lifetimes::default() };
            lifetimes.network.observe(true, now);
        }
        for network in cluster.networks() {
            let lifetimes = self.networks.entry(network.id).or_insert_with(|| Lifetimes {
                network: Lifetime::since(network.created, now),
                ..Lifetimes::default()
            });
            lifetimes.network.observe(false, now);
            let source = cluster.part(network.id);
            if lifetimes.source.as_ref().map(Arc::as_ptr) != source.map(Arc::as_ptr) {
                lifetimes.source = source.cloned();
                observe(&mut lifetimes.services, cluster.service_records(network.id), now);
                observe(&mut lifetimes.policies, cluster.policy_records(network.id), now);
            }
        }
    }

    /// Returns whether an absent member may have the definition of a removed object.
    pub(super) fn is_owed(&self, network: NetworkId, object: Object<'_>) -> bool {
        let lifetime = self.networks.get(&network).and_then(|lifetimes| match object {
            Object::Network => Some(&lifetimes.network),
            Object::Service(name) => lifetimes.services.get(name),
            Object::Policy(name) => lifetimes.policies.get(name),
        });
        let Lifetime { created, removed } = lifetime.copied().unwrap_or_default();
        self.absent.values().any(|absence| {
            created <= absence.last_seen + CONVERGENCE_SECONDS
                && removed.is_none_or(|removed| absence.since <= removed + CONVERGENCE_SECONDS)
        })
    }
}

fn observe<'a, T: 'a>(
    lifetimes: &mut BTreeMap<Label, Lifetime>,
    records: impl Iterator<Item = &'a Revised<T>>,
    now: Now,
) {
    let mut before = mem::take(lifetimes);
    for record in records {
        let (name, mut lifetime) = before.remove_entry(&record.name).unwrap_or_else(|| {
            let defined = record.defined().map(|_| Lifetime::since(record.revision, now));
            (record.name.clone(), defined.unwrap_or_default())
        });
        lifetime.observe(record.defined().is_none(), now);
        lifetimes.insert(name, lifetime);
    }
}
