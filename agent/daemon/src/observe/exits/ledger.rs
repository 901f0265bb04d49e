//! Decides which exits of local backends are outages or crash loops. Performs no I/O.
//!
//! A crash is an outage while its service has no working backend. It is over once a backend has
//! worked for a while, so that an old crash does not turn a later stop into an outage.

#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::Arc,
};

use serde::{Deserialize, Serialize};
use weft_control::{
    Snapshot,
    cluster::{Backend, Cluster, Readiness},
    request::Sandbox,
    services::labels::ServiceLabels,
    state::{EndpointState, LocalEndpoint, LocalState},
};
use weft_host::container::labels::engine_of;
use weft_model::{CollectTree as _, Endpoint, EndpointId, Label, NetworkId, NodeId};
use weft_shell::{ShellCommand, command};

use crate::engines::{
    exit::{Account, Ending, Failure, Phase},
    podman::unit,
};

/// A Unix time or a duration, in milliseconds.
pub(super) type Millis = u64;

/// The time that an engine needs to record an exit.
const SETTLE: Millis = 500;
/// The time that an engine gets to restart a container before its crash is an outage.
const GRACE: Millis = 5_000;
/// How long a backend must stay ready before its service counts as recovered from a crash. Docker
/// resets its restart delay after the same time.
const STABLE: Millis = 10_000;
/// A crash after a run shorter than this counts as consecutive with the previous crash.
const SHORT_RUN: Millis = 60_000;
/// How long a failure is reported if the container may be a one-time job instead of a server.
const JOB_RETENTION: Millis = 3_600_000;
const MAX_EXITS: usize = 256;

/// The recent exits of this host's backends.
pub(super) struct Ledger {
    /// The last exit of each container in each network, the oldest first.
    exits: Vec<Exit>,
    /// The local state at the last update. Comparing it with the next state shows which endpoints
    /// have left.
    state: Arc<LocalState>,
    /// The start of each endpoint that was attached during this run of the agent.
    started: BTreeMap<EndpointId, Millis>,
}

/// The record of a local endpoint that has disappeared, possibly because its container crashed.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub(super) struct Exit {
    pub(super) endpoint: Endpoint,
    /// The container engine to query about this exit. `None` if no engine knows the container.
    pub(super) engine: Option<Engine>,
    pub(super) at: Millis,
    /// The cause of the exit. `None` until the engine has reported one.
    pub(super) failure: Option<Failure>,
    /// Whether the container is running, restarting or stopped. `None` until the engine has
    /// responded.
    phase: Option<Phase>,
    is_server: bool,
    /// Whether the service has been seen with a definition.
    is_declared: bool,
    /// The length of the run that ended.
    ran: Millis,
    /// The number of consecutive crashes, including this one.
    crashes: u32,
    /// The time of the first crash since the service last worked.
    down_since: Millis,
    /// The time at which the service worked again.
    recovered: Option<Millis>,
    /// The service's ready backends.
    #[serde(skip)]
    ready: BTreeMap<EndpointId, ReadyRun>,
    /// The nodes whose records were current when `ready` was last updated.
    #[serde(skip)]
    watched: BTreeSet<NodeId>,
}

/// The time for which a backend has been ready without interruption.
#[derive(Clone, Copy, Debug, PartialEq)]
struct ReadyRun {
    first_seen: Millis,
    /// Whether the backend became ready after the first crash, while its node was watched.
    /// Otherwise it may have been ready for long before it was first seen.
    is_new: bool,
}

#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(in crate::observe) enum Engine {
    Docker,
    Podman,
}

/// The last crash of a container that is worth a finding.
#[derive(Clone, Debug)]
pub(in crate::observe) struct Crash {
    pub(in crate::observe) group: Group,
    pub(in crate::observe) endpoint: Endpoint,
    pub(in crate::observe) engine: Option<Engine>,
    pub(in crate::observe) failure: Failure,
    pub(in crate::observe) keeps_restarting: bool,
    /// Whether the container has no endpoint, and its engine will not start it again.
    pub(in crate::observe) is_gone: bool,
}

impl Crash {
    /// Returns the command that prints the container's logs, if an engine has them.
    pub(in crate::observe) fn logs_command(&self) -> Option<ShellCommand> {
        let name = &self.endpoint.name;
        Some(match (self.engine?, unit::of(&self.endpoint.labels)) {
            (Engine::Docker, _) => command!("docker logs {}", name),
            (Engine::Podman, None) => command!("podman logs {}", name),
            (Engine::Podman, Some(unit)) => command!("journalctl -u {}", unit),
        })
    }
}

/// Backends that can replace each other.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(in crate::observe) struct Group {
    pub(in crate::observe) network: NetworkId,
    pub(in crate::observe) service: Label,
    /// The project to which the backends belong. `None` for a declared service, whose backends may
    /// belong to any project.
    pub(in crate::observe) project: Option<String>,
}

impl Ledger {
    pub(super) fn new(exits: Vec<Exit>, state: Arc<LocalState>) -> Self {
        Self { exits, state, started: BTreeMap::new() }
    }

    pub(super) fn exits(&self) -> &[Exit] {
        &self.exits
    }

    /// Returns the exits that are known to be failures.
    pub(super) fn failed_exits(&self) -> Vec<Exit> {
        self.exits.iter().filter(|exit| exit.failure.is_some()).cloned().collect()
    }

    /// Returns the exits to query the engines about: those that have not recovered, and are old
    /// enough for the engine to have recorded them.
    pub(super) fn open_exits(&self, now: Millis) -> Vec<Exit> {
        let open =
            self.exits.iter().filter(|exit| exit.engine.is_some() && exit.recovered.is_none());
        open.filter(|exit| now.abs_diff(exit.at) >= SETTLE).cloned().collect()
    }

    /// Records that a reboot has destroyed the endpoints that were not being stopped.
    pub(super) fn lose_all(&mut self, now: Millis) {
        let state = Arc::clone(&self.state);
        for local in attached(&state) {
            if !state.endpoints.stopping.contains_key(&local.endpoint.id) {
                self.add(&local.endpoint, engine(local), Some(Failure::HostRestarted), now);
            }
        }
    }

    /// Records the endpoints that have left, and compares the exits with the cluster.
    pub(super) fn follow(&mut self, snapshot: &Snapshot, now: Millis) {
        let before = mem::replace(&mut self.state, Arc::clone(&snapshot.state));
        if !Arc::ptr_eq(&before, &snapshot.state) {
            self.record_changes(&before, &snapshot.state, now);
        }
        if !snapshot.warming_up {
            self.exits.retain_mut(|exit| {
                let is_restarting = exit.is_restarting(&snapshot.state, &self.started, now);
                exit.follow(&snapshot.cluster, &snapshot.state, is_restarting, now)
            });
        }
    }

    fn record_changes(&mut self, before: &LocalState, after: &LocalState, now: Millis) {
        for local in attached(before).filter(|local| !is_attached(after, local.endpoint.id)) {
            self.record_departure(local, before, after, now);
            self.started.remove(&local.endpoint.id);
        }

        let new =
            attached(after).map(|local| local.endpoint.id).filter(|id| !is_attached(before, *id));
        self.started.extend(new.map(|id| (id, now)));
    }

    /// Records the exit of a removed endpoint, so that its engine is asked for the cause. If the
    /// container was stopped on purpose or has no engine, deletes its earlier exit instead.
    fn record_departure(
        &mut self,
        local: &LocalEndpoint,
        before: &LocalState,
        after: &LocalState,
        now: Millis,
    ) {
        let endpoint = &local.endpoint;
        if self.exits.iter().any(|exit| exit.endpoint.id == endpoint.id) {
            return;
        }

        let is_stopped =
            [before, after].iter().any(|state| state.endpoints.stopping.contains_key(&endpoint.id));
        match engine(local) {
            Some(engine) if !is_stopped => self.add(endpoint, Some(engine), None, now),
            Some(_) | None => self.exits.retain(|exit| !exit.is_of(endpoint)),
        }
    }

    /// Records an exit. After a short run, it counts as consecutive with the service's previous
    /// crash. That crash may be another container's, because orchestrators give each attempt a new
    /// name.
    pub(super) fn add(
        &mut self,
        endpoint: &Endpoint,
        engine: Option<Engine>,
        failure: Option<Failure>,
        now: Millis,
    ) {
        if endpoint.is_one_off() {
            return;
        }

        // An unknown start counts as a long run.
        let started = self.started.get(&endpoint.id).copied().unwrap_or(0);
        let mut exit = Exit {
            endpoint: endpoint.clone(),
            engine,
            at: now,
            failure,
            phase: None,
            is_server: false,
            is_declared: false,
            ran: now.saturating_sub(started),
            crashes: 1,
            down_since: now,
            recovered: None,
            ready: BTreeMap::new(),
            watched: BTreeSet::new(),
        };
        if exit.ran < SHORT_RUN
            && let Some(previous) = self.last_crash_before(endpoint, started)
        {
            exit.continue_series(previous);
        }

        // Replace the container's earlier exit, and keep only the newest `MAX_EXITS` exits.
        self.exits.retain(|exit| !exit.is_of(endpoint));
        self.exits.push(exit);
        self.exits.drain(..self.exits.len().saturating_sub(MAX_EXITS));
    }

    /// Returns the latest crash after which `endpoint`, attached at `started`, was another attempt
    /// to run the same service.
    fn last_crash_before(&self, endpoint: &Endpoint, started: Millis) -> Option<&Exit> {
        self.exits.iter().rfind(|exit| exit.at <= started && exit.precedes(endpoint))
    }

    /// Updates the exit of `endpoint` with the engine's report on its container. `account` is
    /// `None` if the engine no longer has the container.
    pub(super) fn explain(&mut self, endpoint: &Endpoint, account: Option<Account>) {
        let is_back =
            attached(&self.state).any(|local| is_same_container(&local.endpoint, endpoint));
        self.exits.retain_mut(|exit| {
            if !exit.is_of(endpoint) {
                return true;
            }
            if exit.endpoint.id == endpoint.id {
                return exit.explain(account, is_back);
            }
            // The container has exited again in the meantime. Keep the newer exit, about which the
            // engine is asked separately.
            if let Some(Account { ending: Ending::Failed(failure), .. }) = account {
                exit.failure.get_or_insert(failure);
            }
            true
        });
    }

    /// Deletes the crashes of the container `name`. Returns whether there were any.
    pub(super) fn dismiss(&mut self, name: &str, network: Option<NetworkId>) -> bool {
        let count = self.exits.len();
        self.exits.retain(|Exit { endpoint, failure, recovered, .. }| {
            let is_named = endpoint.name.as_str().eq_ignore_ascii_case(name)
                && network.is_none_or(|id| id == endpoint.network);
            let is_open_crash = failure.is_some() && recovered.is_none();
            !(is_named && is_open_crash)
        });
        self.exits.len() < count
    }

    /// Returns the last crash of each group that has no working backend.
    pub(super) fn crashes(&self, cluster: &Cluster, now: Millis) -> Vec<Crash> {
        let crashes = self.exits.iter().filter_map(|exit| exit.crash(cluster, &self.state, now));
        let last: BTreeMap<_, _> = crashes.map(|crash| (crash.group.clone(), crash)).collect_tree();
        last.into_values().collect()
    }

    /// Returns the last crash of each container that keeps crashing beside a working replica.
    pub(super) fn crash_loops(&self, cluster: &Cluster, now: Millis) -> Vec<Crash> {
        let mut loops = Vec::new();
        for (position, exit) in self.exits.iter().enumerate().filter(|(_, exit)| exit.is_loop()) {
            // An orchestrator does not restart the container, but starts one with a new name. Its
            // loop counts until a run has been long, and only under the latest name.
            let mut later = self.exits[position + 1..].iter();
            let is_last_attempt = exit.successor(&self.state).is_none()
                && now.saturating_sub(exit.at) < SHORT_RUN
                && !later.any(|next| next.failure.is_some() && exit.precedes(&next.endpoint));

            if is_last_attempt || exit.is_restarting(&self.state, &self.started, now) {
                loops.extend(exit.crash_beside_replica(cluster, &self.state, now));
            }
        }
        loops
    }
}

impl Exit {
    fn is_of(&self, endpoint: &Endpoint) -> bool {
        is_same_container(&self.endpoint, endpoint)
    }

    /// Counts this exit as the next consecutive crash after `previous`. Unless the service has
    /// recovered in between, this exit also continues the outage that `previous` belongs to.
    fn continue_series(&mut self, previous: &Self) {
        self.crashes = previous.crashes.saturating_add(1);
        if previous.recovered.is_some() {
            return;
        }

        self.down_since = previous.down_since;
        self.ready.clone_from(&previous.ready);
        self.watched.clone_from(&previous.watched);
        // If the same container has crashed again, assume the same cause. The finding then stays in
        // place until the engine has reported the cause of this exit.
        if previous.is_of(&self.endpoint) {
            self.failure = self.failure.or(previous.failure);
        }
    }

    /// Returns the endpoint of the container, if it is running again.
    fn successor(&self, state: &LocalState) -> Option<EndpointId> {
        attached(state)
            .map(|local| &local.endpoint)
            .find(|endpoint| self.is_of(endpoint))
            .map(|endpoint| endpoint.id)
    }

    /// Returns whether `next` is another attempt to run the service after this crash.
    fn precedes(&self, next: &Endpoint) -> bool {
        let crashed = &self.endpoint;
        let is_sibling = crashed.service.is_some()
            && (crashed.network, &crashed.service) == (next.network, &next.service)
            && crashed.project() == next.project();
        match self.failure {
            Some(Failure::HostRestarted) => false,
            Some(_) => self.is_of(next) || is_sibling,
            None => self.is_of(next),
        }
    }

    /// Updates this exit with the engine's report on the container. `is_back` is whether the
    /// container has an endpoint again. Returns `false` if the exit should be deleted.
    ///
    /// Clears `engine` once the container is removed, which ends the queries about it.
    fn explain(&mut self, account: Option<Account>, is_back: bool) -> bool {
        let was_lost_in_reboot = self.failure == Some(Failure::HostRestarted);
        let is_first_response = self.phase.is_none();

        // If the container still existed at an earlier query, the operator has since removed it.
        // Treat it as unknown to the engine.
        let account = account.filter(|account| is_first_response || !account.is_removed);
        let Some(Account { phase, ending, is_server, is_removed }) = account else {
            // Keep the exit only if it was the reboot that removed the container, not the operator.
            self.engine = None;
            return was_lost_in_reboot && is_first_response;
        };

        self.phase = Some(phase);
        self.is_server = is_server;
        if is_removed {
            self.engine = None;
        }

        let was_only_disconnected = phase == Phase::Running && !is_back;
        if was_only_disconnected {
            return false;
        }
        if was_lost_in_reboot {
            return true;
        }

        match ending {
            Ending::Clean => false,
            Ending::Unknown => self.failure.is_some(),
            Ending::Failed(failure) => {
                self.failure = Some(failure);
                true
            }
        }
    }

    /// Returns whether the container waits for its engine to restart it, or is in a crash loop and
    /// has not yet outlasted its last run. `started` has the start of each local endpoint.
    fn is_restarting(
        &self,
        state: &LocalState,
        started: &BTreeMap<EndpointId, Millis>,
        now: Millis,
    ) -> bool {
        if self.recovered.is_some() {
            return false;
        }

        // Prefer the endpoint to the phase, which is only as recent as the last query.
        if let Some(successor) = self.successor(state) {
            let is_young = started.get(&successor).is_some_and(|at| now < at + self.stable_after());
            return self.is_loop() && is_young;
        }
        match self.phase {
            Some(phase) => phase == Phase::Restarting,
            None => self.is_loop() && self.engine.is_some(),
        }
    }

    /// Tracks the service's ready backends. Returns whether the exit is still relevant.
    fn follow(
        &mut self,
        cluster: &Cluster,
        state: &LocalState,
        is_restarting: bool,
        now: Millis,
    ) -> bool {
        if let Some(recovered) = self.recovered {
            return now.abs_diff(recovered) < SHORT_RUN;
        }

        let Some(group) = Group::of(cluster, &self.endpoint) else { return false };
        let is_declared = is_declared(cluster, group.network, &group.service);
        let was_declared = mem::replace(&mut self.is_declared, is_declared);
        if was_declared && !is_declared {
            // Drop the exit, because the operator has removed the service.
            return false;
        }

        self.update_ready(cluster, &group, self.successor(state), now);

        // The service has recovered once a backend has been ready for long enough. Do not record
        // that while the engine is still restarting this container, because its crash would become
        // an outage if the other replicas were stopped.
        if !is_restarting && self.ready.values().any(|run| self.is_stable(run, now)) {
            self.recovered = Some(now);
        }

        let is_old_job = self.may_be_job() && now.saturating_sub(self.at) >= JOB_RETENTION;
        !is_old_job
    }

    /// Records since when each backend of `group` has been ready.
    fn update_ready(
        &mut self,
        cluster: &Cluster,
        group: &Group,
        successor: Option<EndpointId>,
        now: Millis,
    ) {
        let before = mem::take(&mut self.ready);
        for (backend, readiness) in group.backends(cluster, successor) {
            if readiness == Readiness::Ready {
                let id = backend.endpoint.id;
                let is_new = Some(id) == successor || self.watched.contains(&backend.node);
                let run = before.get(&id).copied().unwrap_or(ReadyRun { first_seen: now, is_new });
                self.ready.insert(id, run);
            }
        }
        self.watched = cluster.running().map(|member| member.id).collect_tree();
    }

    fn is_stable(&self, run: &ReadyRun, now: Millis) -> bool {
        now.saturating_sub(run.first_seen) >= self.stable_after()
    }

    /// Returns this exit as a crash if the container failed, and its group has had no working
    /// backend for at least `GRACE`.
    fn crash(&self, cluster: &Cluster, state: &LocalState, now: Millis) -> Option<Crash> {
        if self.recovered.is_some() {
            return None;
        }
        let failure = self.failure?;
        let group = Group::of(cluster, &self.endpoint)?;
        let successor = self.successor(state);
        let is_served = group
            .backends(cluster, successor)
            .any(|(backend, readiness)| self.is_replaced_by(backend.endpoint.id, readiness, now));
        if is_served || now.abs_diff(self.down_since) < GRACE {
            return None;
        }

        Some(self.to_crash(group, failure, successor))
    }

    /// Returns this exit as a crash if the container failed, and another backend of its group works.
    fn crash_beside_replica(
        &self,
        cluster: &Cluster,
        state: &LocalState,
        now: Millis,
    ) -> Option<Crash> {
        let failure = self.failure?;
        let group = Group::of(cluster, &self.endpoint)?;
        let successor = self.successor(state);
        let has_replica = group.backends(cluster, successor).any(|(backend, readiness)| {
            Some(backend.endpoint.id) != successor && readiness == Readiness::Ready
        });
        let is_outage = self.crash(cluster, state, now).is_some();
        (has_replica && !is_outage).then(|| self.to_crash(group, failure, successor))
    }

    fn to_crash(&self, group: Group, failure: Failure, successor: Option<EndpointId>) -> Crash {
        Crash {
            group,
            endpoint: self.endpoint.clone(),
            engine: self.engine,
            failure,
            keeps_restarting: self.is_loop() && self.phase != Some(Phase::Stopped),
            is_gone: successor.is_none() && matches!(self.phase, Some(Phase::Stopped) | None),
        }
    }

    /// Returns whether `backend` keeps the service available despite this exit. Normally a ready or
    /// starting backend suffices. In a crash loop, a backend that has become ready since the first
    /// crash may be about to crash too, so it counts only once it is stable.
    fn is_replaced_by(&self, backend: EndpointId, readiness: Readiness<'_>, now: Millis) -> bool {
        if !self.is_loop() {
            return matches!(
                readiness,
                Readiness::Ready | Readiness::CheckPending | Readiness::EnginePending
            );
        }
        let has_lasted = |run: &ReadyRun| !run.is_new || self.is_stable(run, now);
        readiness == Readiness::Ready && self.ready.get(&backend).is_some_and(has_lasted)
    }

    /// Returns whether the service is in a crash loop: three consecutive crashes, or two with only
    /// a brief run between them.
    fn is_loop(&self) -> bool {
        self.crashes > 2 || (self.crashes == 2 && self.ran < STABLE)
    }

    /// Returns how long a backend must be ready to end this outage. In a crash loop, it must
    /// clearly outlast the last run.
    fn stable_after(&self) -> Millis {
        if self.is_loop() { STABLE.max(self.ran.saturating_mul(3) / 2) } else { STABLE }
    }

    /// Returns whether the container may be a one-time job instead of a server: it exited by itself
    /// or was lost in a reboot, and nothing shows that it serves clients.
    fn may_be_job(&self) -> bool {
        // For a container lost in a reboot, wait for the engine's report, because only that shows
        // whether it was a server.
        let is_lost = self.failure == Some(Failure::HostRestarted) && self.phase.is_some();
        // A status of 128 or more means that a signal killed the process.
        let has_exited_by_itself = matches!(self.failure, Some(Failure::Status(..128)));
        let serves_clients =
            || self.is_server || self.is_declared || has_service_labels(&self.endpoint);
        (is_lost || has_exited_by_itself) && !serves_clients()
    }
}

impl Group {
    /// Returns the group to which `endpoint` belongs, or `None` if it backs no service.
    fn of(cluster: &Cluster, endpoint: &Endpoint) -> Option<Self> {
        let network = cluster.network(endpoint.network)?.id;
        let name = service_name(cluster, endpoint)?;
        let service =
            cluster.service_for(endpoint, &name).map_or(name, |service| service.name.clone());
        let project =
            if is_declared(cluster, network, &service) { None } else { endpoint.project() };
        Some(Self { network, service, project })
    }

    /// Lists the group's backends with their readiness.
    ///
    /// `returned` is the new endpoint of the crashed container, if it runs again. That backend
    /// counts as ready even if it is drained or unhealthy, because those states are not caused by
    /// the crash.
    fn backends<'a>(
        &'a self,
        cluster: &'a Cluster,
        returned: Option<EndpointId>,
    ) -> impl Iterator<Item = (Backend<'a>, Readiness<'a>)> {
        cluster.service(self.network, &self.service).into_iter().flat_map(move |service| {
            let members = service.backends().filter(move |backend| {
                service.definition().is_some() || backend.endpoint.project() == self.project
            });
            members.map(move |backend| {
                let id = backend.endpoint.id;
                let readiness = service.readiness(&backend);
                let is_pending =
                    matches!(readiness, Readiness::CheckPending | Readiness::EnginePending);
                if Some(id) == returned && !is_pending {
                    (backend, Readiness::Ready)
                } else {
                    (backend, readiness)
                }
            })
        })
    }
}

/// Returns the service that `endpoint` backs: the one that it names, a declared service with one of
/// its names, or the one that its service labels imply.
fn service_name(cluster: &Cluster, endpoint: &Endpoint) -> Option<Label> {
    if let Some(service) = &endpoint.service {
        return Some(service.clone());
    }

    for name in endpoint.service_names().filter_map(|name| name.parse::<Label>().ok()) {
        if cluster
            .service_for(endpoint, &name)
            .is_some_and(|service| service.definition().is_some())
        {
            return Some(name);
        }
    }

    has_service_labels(endpoint).then(|| endpoint.name.clone())
}

fn is_declared(cluster: &Cluster, network: NetworkId, name: &Label) -> bool {
    cluster.service(network, name).is_some_and(|service| service.definition().is_some())
}

fn has_service_labels(endpoint: &Endpoint) -> bool {
    matches!(ServiceLabels::parse(&endpoint.labels), Ok(Some(_)))
}

fn is_same_container(a: &Endpoint, b: &Endpoint) -> bool {
    (a.network, &a.name) == (b.network, &b.name)
}

fn attached(state: &LocalState) -> impl Iterator<Item = &LocalEndpoint> {
    state.endpoints.by_id.values().filter(|local| local.state == EndpointState::Attached)
}

fn is_attached(state: &LocalState, id: EndpointId) -> bool {
    state.endpoints.get(id).is_some_and(|local| local.state == EndpointState::Attached)
}

/// Returns the engine to ask about the container. A CNI endpoint is assumed to be Podman's, because
/// Podman can use that plugin too.
fn engine(local: &LocalEndpoint) -> Option<Engine> {
    match local.sandbox {
        Sandbox::Engine(_) => Some(Engine::Docker),
        _ => engine_of(&local.endpoint.labels).map(|_| Engine::Podman),
    }
}
