//! Decides which replicas on other hosts are reliable enough to replace a drained host's backends
//! permanently. That permanent replacement is recorded as a withdrawal.
//!
//! A broken replica can look ready for a moment. A replica that appears during the drain must
//! therefore stay ready for a while (its probation), and any interruption starts that time again.
//! The times are kept only in memory, so a restart of the agent can delay a withdrawal, but cannot
//! cause one.
//!
//! The replicas of a host that has just lost power also still look ready. A replica that is ready
//! when the drain begins therefore passes only when its host acknowledges the drain (the drain
//! ack), or when enough time has passed to detect a failed host. The standby of a primary/standby
//! service does not wait for the ack, because clients may already be writing to it.
//!
//! However its probation ends, a replica other than a standby passes only while its host's records
//! are current. A write that has not arrived may be the one that removes the replica.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use weft_model::{CollectTree as _, EndpointId, Label, Member, NetworkId, NodeId, Prefer};

use super::{ack_watch::AckWatch, returning_hosts::ReturningHosts};
use crate::cluster::{Backend, Cluster, Tier};

/// The time for which a replica that appears during the drain must stay ready.
const PROBATION: Duration = Duration::from_secs(30);
/// The time after which a replica passes its probation even though its host has sent no drain ack.
/// If the host had failed, it would be suspect by then.
const ACK_TIMEOUT: Duration = Duration::from_secs(10);
/// The probation of a standby that a container engine runs. The container looks ready as soon as
/// its endpoint is published, and the report that its `HEALTHCHECK` has not passed yet may arrive
/// this much later.
const ENGINE_DELAY: Duration = Duration::from_secs(1);

/// The possible successors of this host's backends.
#[derive(Debug)]
pub(in crate::controller) struct Probation {
    me: NodeId,
    /// The uptime of the last update.
    now: Duration,
    terms: BTreeMap<Candidate, Term>,
    returning_hosts: ReturningHosts,
    /// The candidates' hosts whose records are incomplete, or may predate a restart.
    outdated_hosts: BTreeSet<NodeId>,
}

/// A ready replica that could replace a backend of this host, in a service or in the Docker API.
#[derive(Debug, Eq, Ord, PartialEq, PartialOrd)]
struct Candidate {
    endpoint: EndpointId,
    role: Role,
}

#[derive(Debug, Eq, Ord, PartialEq, PartialOrd)]
enum Role {
    Backend {
        service: Label,
    },
    /// The endpoint's containers in the Docker API. A change in their health changes the listing's
    /// version, and so restarts the probation.
    Listing {
        version: u64,
    },
}

/// The period for which a replica must stay ready before it replaces a drained backend.
#[derive(Debug)]
struct Term {
    node: NodeId,
    network: NetworkId,
    ends: Duration,
    is_standby: bool,
    /// Set while the next drain ack of `node` would end the probation.
    awaited_ack: Option<AckWatch>,
}

impl Term {
    /// Continues the probation `running` from the last update. If it awaits a drain ack and the
    /// host's current `records` contain a new one, the probation ends now.
    fn resume(&mut self, running: &Self, records: &Arc<Member>, now: Duration) {
        self.ends = self.ends.min(running.ends);
        self.awaited_ack.clone_from(&running.awaited_ack);
        if self.awaited_ack.take_if(|watch| watch.follow(records)).is_some() {
            self.ends = self.ends.min(now);
        }
    }
}

impl Probation {
    pub(in crate::controller) fn new(me: NodeId) -> Self {
        Self {
            me,
            now: Duration::ZERO,
            terms: BTreeMap::new(),
            returning_hosts: ReturningHosts::default(),
            outdated_hosts: BTreeSet::new(),
        }
    }

    /// Starts the probation of each replica in `networks` that has become ready, and drops the
    /// replicas that are no longer ready.
    pub(super) fn follow(&mut self, cluster: &Cluster, networks: &[NetworkId], now: Duration) {
        self.now = now;
        self.returning_hosts.follow(cluster, now);

        let mut terms = BTreeMap::new();
        for &network in networks {
            terms.extend(ready_backends(cluster, network, now));
            terms.extend(ready_listings(cluster, network, now));
        }
        terms.retain(|_, term| term.node != self.me);

        self.outdated_hosts.clear();
        for (candidate, term) in &mut terms {
            let records = &cluster.view.members[&term.node];
            if let Some(running) = self.terms.get(candidate) {
                term.resume(running, records, now);
            }
            if !records.has_current_records() {
                self.outdated_hosts.insert(term.node);
            }
        }
        self.terms = terms;
    }

    /// Ends the probation of each current candidate at its host's next drain ack, or after
    /// [`ACK_TIMEOUT`]. Standbys are not affected.
    pub(super) fn await_acks(&mut self, cluster: &Cluster) {
        for term in self.terms.values_mut().filter(|term| !term.is_standby) {
            term.ends = self.now + ACK_TIMEOUT;
            term.awaited_ack = cluster.view.members.get(&term.node).map(AckWatch::new);
        }
    }

    /// Lets each current candidate pass its probation now, unless it is waiting for a drain ack.
    pub(super) fn waive(&mut self) {
        for term in self.terms.values_mut().filter(|term| term.awaited_ack.is_none()) {
            term.ends = self.now;
        }
    }

    /// Returns whether a candidate's probation has ended since the last update.
    pub(in crate::controller) fn is_due(&self, now: Duration) -> bool {
        if self.terms.is_empty() {
            return false;
        }
        let has_just_ended = |term: &Term| self.now < term.ends && term.ends <= now;
        self.terms.values().any(has_just_ended) || self.returning_hosts.is_due(now)
    }

    /// Returns whether `endpoint` can be a successor in `service`.
    pub(super) fn has_passed(&self, endpoint: EndpointId, service: &Label) -> bool {
        self.is_proven(&Candidate { endpoint, role: Role::Backend { service: service.clone() } })
    }

    /// Returns the endpoints whose ready containers can be successors in the Docker API.
    pub(in crate::controller) fn proven_listings(&self) -> BTreeSet<EndpointId> {
        self.terms
            .keys()
            .filter(|candidate| {
                matches!(candidate.role, Role::Listing { .. }) && self.is_proven(candidate)
            })
            .map(|candidate| candidate.endpoint)
            .collect_tree()
    }

    /// Returns whether the candidate has passed its probation. The result is `false` while its
    /// record may be outdated, because the container may no longer exist.
    fn is_proven(&self, candidate: &Candidate) -> bool {
        let Some(term) = self.terms.get(candidate) else { return false };
        term.ends <= self.now
            && (term.is_standby || !self.outdated_hosts.contains(&term.node))
            && !self.returning_hosts.may_have_lost(term.node, term.network, candidate.endpoint)
    }
}

/// Returns the ready backends in `network` that could replace this host's, each with a probation
/// that starts `now`.
fn ready_backends(cluster: &Cluster, network: NetworkId, now: Duration) -> Vec<(Candidate, Term)> {
    let mut candidates = Vec::new();
    for service in cluster.services(network) {
        for backend in service.backends().filter(|backend| service.can_take_over(backend)) {
            let is_standby = backend.prefer() == Prefer::Standby;
            if !is_readiness_trusted(cluster, network, backend.node, is_standby) {
                continue;
            }

            let role = Role::Backend { service: service.name.clone() };
            let term = Term {
                node: backend.node,
                network,
                ends: now + term_length(&backend),
                is_standby,
                awaited_ack: None,
            };
            candidates.push((Candidate { endpoint: backend.endpoint.id, role }, term));
        }
    }
    candidates
}

/// Returns whether the readiness that `node` last reported for a replica can be trusted.
///
/// If the node's agent is stopped, failed checks and exits go unreported, so the readiness is
/// normally not trusted. A standby on an unencrypted network is the exception. Clients still reach
/// it without the agent, and once they have used it, they must never return to the former primary.
fn is_readiness_trusted(
    cluster: &Cluster,
    network: NetworkId,
    node: NodeId,
    is_standby: bool,
) -> bool {
    cluster.agent(node).is_running()
        || is_standby && cluster.network(network).is_some_and(|network| !network.encrypted)
}

/// Returns the time for which a new `backend` must stay ready. A standby service cannot wait, because
/// its clients must never return to a former primary.
fn term_length(backend: &Backend<'_>) -> Duration {
    if backend.prefer() != Prefer::Standby {
        PROBATION
    } else if backend.endpoint.labels.contains_key("weft.engine.container") {
        ENGINE_DELAY
    } else {
        Duration::ZERO
    }
}

/// Returns the ready containers in the Docker API of `network` that could replace this host's, each
/// with a probation that starts `now`.
fn ready_listings(cluster: &Cluster, network: NetworkId, now: Duration) -> Vec<(Candidate, Term)> {
    let in_standby_services: BTreeSet<EndpointId> = cluster
        .services(network)
        .flat_map(|service| service.backends())
        .filter(|backend| backend.prefer() == Prefer::Standby)
        .map(|backend| backend.endpoint.id)
        .collect_tree();

    let mut candidates = Vec::new();
    for (placed, standing, parts) in cluster.listed_containers(network) {
        // Skip a container whose listing has not arrived, or that is not in regular service.
        let Some(part) = parts.first() else { continue };
        if !placed.alive || standing.tier != Tier::Regular || !standing.state.is_ready() {
            continue;
        }

        let endpoint = placed.endpoint.id;
        let is_standby = in_standby_services.contains(&endpoint);
        if !is_readiness_trusted(cluster, network, placed.node, is_standby) {
            continue;
        }

        let role = Role::Listing { version: part.version };
        // A standby has no probation, because its clients must never return to a former primary.
        let ends = if is_standby { now } else { now + PROBATION };
        let term = Term { node: placed.node, network, ends, is_standby, awaited_ack: None };
        candidates.push((Candidate { endpoint, role }, term));
    }
    candidates
}
