//! Decides which exits of local backends are outages. Performs no I/O.
//!
//! A crash is an outage while its service has no working backend. It is over once a backend has
//! worked for a while, so that an old crash does not turn a later stop into an outage.

#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, mem, sync::Arc};

use serde::{Deserialize, Serialize};
use weft_control::{
    Snapshot,
    cluster::{Cluster, Readiness},
    request::Sandbox,
    services::labels::ServiceLabels,
    state::{EndpointState, LocalEndpoint, LocalState},
};
use weft_host::container::labels::engine_of;
use weft_model::{CollectTree as _, Endpoint, EndpointId, Label, NetworkId};

use crate::engines::exit::{Account, Ending, Failure, Phase};

/// A Unix time or a duration, in milliseconds.
pub(super) type Millis = u64;

/// The time that an engine needs to record an exit.
const SETTLE: Millis = 500;
/// The time that an engine gets to restart a container before its crash is an outage.
const GRACE: Millis = 5_000;
/// The minimum time for which a backend must work to end a crash. Docker resets its restart delay
/// after the same time.
const STABLE: Millis = 10_000;
/// The longest run that continues a series of crashes.
const SHORT_RUN: Millis = 60_000;
/// The time for which the failure of a possible job is reported.
const JOB_RETENTION: Millis = 3_600_000;
const MAX_EXITS: usize = 256;

/// The recent exits of this host's backends.
pub(super) struct Ledger {
    /// The last exit of each container in each network, the oldest first.
    exits: Vec<Exit>,
    /// The state in which the endpoints were last seen.
    state: Arc<LocalState>,
    /// The start of each endpoint that was attached during this run of the agent.
    started: BTreeMap<EndpointId, Millis>,
}

/// The loss of an endpoint.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub(super) struct Exit {
    pub(super) endpoint: Endpoint,
    /// The engine that still knows the container.
    pub(super) engine: Option<Engine>,
    pub(super) at: Millis,
    /// `None` until the engine has given a reason.
    pub(super) failure: Option<Failure>,
    /// `None` until the engine has responded.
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
    /// The service's ready backends, with the time since which each has been ready.
    #[serde(skip)]
    ready: BTreeMap<EndpointId, Millis>,
}

#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(in crate::observe) enum Engine {
    Docker,
    Podman,
}

/// The crash that has left a service without a working backend.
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

/// Backends that can replace each other.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(in crate::observe) struct Group {
    pub(in crate::observe) network: NetworkId,
    pub(in crate::observe) service: Label,
    /// `None` for a declared service, whose backends may belong to any project.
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

    /// Returns the exits whose engine can still change the result.
    pub(super) fn open_exits(&self, now: Millis) -> Vec<Exit> {
        let open = self.exits.iter().filter(|it| it.engine.is_some() && it.recovered.is_none());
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
            self.exits.retain_mut(|exit| exit.follow(&snapshot.cluster, &snapshot.state, now));
        }
    }

    fn record_changes(&mut self, before: &LocalState, after: &LocalState, now: Millis) {
        for local in attached(before).filter(|local| !is_attached(after, local.endpoint.id)) {
            let (endpoint, id) = (&local.endpoint, local.endpoint.id);
            let is_stopped =
                [before, after].iter().any(|it| it.endpoints.stopping.contains_key(&id));
            match engine(local) {
                _ if self.exits.iter().any(|exit| exit.endpoint.id == id) => {}
                Some(engine) if !is_stopped => self.add(endpoint, Some(engine), None, now),
                Some(_) | None => self.exits.retain(|exit| !exit.is_of(endpoint)),
            }
            self.started.remove(&id);
        }
        let new = attached(after).map(|it| it.endpoint.id).filter(|id| !is_attached(before, *id));
        self.started.extend(new.map(|id| (id, now)));
    }

    /// Records an exit. It continues the series of an earlier crash of the service, even one of
    /// another container, because orchestrators give each attempt a new name.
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
        let started = self.started.get(&endpoint.id).copied().unwrap_or(0);
        let ran = now.saturating_sub(started);
        let previous = self
            .exits
            .iter()
            .rfind(|exit| ran < SHORT_RUN && exit.at <= started && exit.precedes(endpoint));
        let ongoing = previous.filter(|exit| exit.recovered.is_none());
        let exit = Exit {
            endpoint: endpoint.clone(),
            engine,
            at: now,
            // The finding must not disappear until the engine has responded.
            failure: failure.or_else(|| ongoing.filter(|it| it.is_of(endpoint))?.failure),
            phase: None,
            is_server: false,
            is_declared: false,
            ran,
            crashes: previous.map_or(1, |exit| exit.crashes.saturating_add(1)),
            down_since: ongoing.map_or(now, |exit| exit.down_since),
            recovered: None,
            ready: ongoing.map(|exit| exit.ready.clone()).unwrap_or_default(),
        };
        self.exits.retain(|exit| !exit.is_of(endpoint));
        self.exits.push(exit);
        self.exits.drain(..self.exits.len().saturating_sub(MAX_EXITS));
    }

    /// Applies the engine's account of the container that had `endpoint`. `None` means that the
    /// engine does not have the container.
    pub(super) fn explain(&mut self, endpoint: &Endpoint, account: Option<Account>) {
        let is_back = attached(&self.state).any(|it| is_same_container(&it.endpoint, endpoint));
        self.exits.retain_mut(|exit| match account {
            _ if !exit.is_of(endpoint) => true,
            _ if exit.endpoint.id == endpoint.id => exit.explain(account, is_back),
            // The container has exited again meanwhile.
            Some(Account { ending: Ending::Failed(failure), .. }) => {
                exit.failure.get_or_insert(failure);
                true
            }
            Some(_) | None => true,
        });
    }

    /// Deletes the crashes of the container `name`. Returns whether there were any.
    pub(super) fn dismiss(&mut self, name: &str, network: Option<NetworkId>) -> bool {
        let count = self.exits.len();
        self.exits.retain(|Exit { endpoint, failure, recovered, .. }| {
            let is_named = endpoint.name.as_str().eq_ignore_ascii_case(name)
                && network.is_none_or(|id| id == endpoint.network);
            !(is_named && failure.is_some() && recovered.is_none())
        });
        self.exits.len() < count
    }

    /// Returns the last crash of each group that has no working backend.
    pub(super) fn crashes(&self, cluster: &Cluster, now: Millis) -> Vec<Crash> {
        let all = self.exits.iter().filter_map(|exit| exit.crash(cluster, &self.state, now));
        let last: BTreeMap<_, _> = all.map(|crash| (crash.group.clone(), crash)).collect_tree();
        last.into_values().collect()
    }
}

impl Exit {
    fn is_of(&self, endpoint: &Endpoint) -> bool {
        is_same_container(&self.endpoint, endpoint)
    }

    /// Returns the endpoint of the container, if it is running again.
    fn successor(&self, state: &LocalState) -> Option<EndpointId> {
        attached(state).map(|local| &local.endpoint).find(|it| self.is_of(it)).map(|it| it.id)
    }

    /// Returns whether `next` is another attempt to run the service after this crash.
    fn precedes(&self, next: &Endpoint) -> bool {
        let own = &self.endpoint;
        let is_sibling = own.service.is_some()
            && (own.network, &own.service) == (next.network, &next.service)
            && own.project() == next.project();
        match self.failure {
            Some(Failure::HostRestarted) => false,
            Some(_) => self.is_of(next) || is_sibling,
            None => self.is_of(next),
        }
    }

    /// Returns whether the exit is still relevant.
    fn explain(&mut self, account: Option<Account>, is_back: bool) -> bool {
        let is_lost = self.failure == Some(Failure::HostRestarted);
        // A container that has outlasted its exit was removed on request.
        let account = account.filter(|it| !it.is_removed || self.phase.is_none());
        let Some(Account { phase, ending, is_server, is_removed }) = account else {
            // If the engine never had the container, the reboot removed it, not the operator.
            self.engine = None;
            return is_lost && self.phase.is_none();
        };
        (self.phase, self.is_server) = (Some(phase), is_server);
        self.engine.take_if(|_| is_removed);
        match ending {
            // The container was disconnected from the network.
            _ if phase == Phase::Running && !is_back => false,
            _ if is_lost => true,
            Ending::Clean => false,
            Ending::Unknown => self.failure.is_some(),
            Ending::Failed(failure) => {
                self.failure = Some(failure);
                true
            }
        }
    }

    /// Tracks the service's ready backends. Returns whether the exit is still relevant.
    fn follow(&mut self, cluster: &Cluster, state: &LocalState, now: Millis) -> bool {
        if let Some(recovered) = self.recovered {
            return now.abs_diff(recovered) < SHORT_RUN;
        }
        let Some(group) = Group::of(cluster, &self.endpoint) else { return false };
        let is_declared = is_declared(cluster, group.network, &group.service);
        if mem::replace(&mut self.is_declared, is_declared) && !is_declared {
            return false;
        }
        let own = self.successor(state);
        let ready = group.backends(cluster, own).filter(|(_, it)| *it == Readiness::Ready);
        let since = |id| self.ready.get(&id).copied().unwrap_or(now);
        self.ready = ready.map(|(id, _)| (id, since(id))).collect_tree();
        // A container that the engine restarts matters again if its replicas are stopped.
        let is_stable = |since: &Millis| now.saturating_sub(*since) >= self.stable_after();
        if self.phase != Some(Phase::Restarting) && self.ready.values().any(is_stable) {
            self.recovered = Some(now);
        }
        !(self.may_be_job() && now.saturating_sub(self.at) >= JOB_RETENTION)
    }

    fn crash(&self, cluster: &Cluster, state: &LocalState, now: Millis) -> Option<Crash> {
        let failure = self.failure.filter(|_| self.recovered.is_none())?;
        let group = Group::of(cluster, &self.endpoint)?;
        let has_lasted = |since: &Millis| {
            *since <= self.down_since || now.saturating_sub(*since) >= self.stable_after()
        };
        let own = self.successor(state);
        let is_served = group.backends(cluster, own).any(|(id, readiness)| match readiness {
            _ if self.is_loop() => {
                readiness == Readiness::Ready && self.ready.get(&id).is_some_and(has_lasted)
            }
            Readiness::Ready | Readiness::CheckPending | Readiness::EnginePending => true,
            _ => false,
        });
        (!is_served && now.abs_diff(self.down_since) >= GRACE).then(|| Crash {
            group,
            endpoint: self.endpoint.clone(),
            engine: self.engine,
            failure,
            keeps_restarting: self.is_loop() && self.phase != Some(Phase::Stopped),
            is_gone: own.is_none() && matches!(self.phase, Some(Phase::Stopped) | None),
        })
    }

    /// Returns whether a backend that has just started is likely to crash again.
    fn is_loop(&self) -> bool {
        self.crashes > 2 || self.crashes == 2 && self.ran < STABLE
    }

    fn stable_after(&self) -> Millis {
        if self.is_loop() { STABLE.max(self.ran.saturating_mul(3) / 2) } else { STABLE }
    }

    /// Returns whether the container exited by itself or was lost in a reboot, and nothing shows
    /// that it serves clients.
    fn may_be_job(&self) -> bool {
        // Only an engine's account shows whether a lost container was a server.
        let is_lost = self.failure == Some(Failure::HostRestarted) && self.phase.is_some();
        (is_lost || matches!(self.failure, Some(Failure::Status(..128))))
            && !(self.is_server || self.is_declared || has_service_labels(&self.endpoint))
    }
}

impl Group {
    /// Returns `None` if `endpoint` backs no service.
    fn of(cluster: &Cluster, endpoint: &Endpoint) -> Option<Self> {
        let network = cluster.network(endpoint.network)?.id;
        let mut names = endpoint.service_names().filter_map(|name| name.parse().ok());
        let has_definition = |name: &Label| {
            cluster.service_for(endpoint, name).is_some_and(|it| it.definition().is_some())
        };
        let declared = names.find(has_definition);
        let is_labelled =
            || !cluster.settings(network).label_ports.is_empty() && has_service_labels(endpoint);
        let service = endpoint.service.clone().or(declared);
        let service = service.or_else(|| is_labelled().then(|| endpoint.name.clone()))?;
        let service = cluster.service_for(endpoint, &service).map_or(service, |it| it.name.clone());
        let project = endpoint.project().filter(|_| !is_declared(cluster, network, &service));
        Some(Self { network, service, project })
    }

    /// Lists the backends. The container that has `returned` from its crash counts as ready if it is
    /// drained or unhealthy, because the crash no longer explains that.
    fn backends<'a>(
        &'a self,
        cluster: &'a Cluster,
        returned: Option<EndpointId>,
    ) -> impl Iterator<Item = (EndpointId, Readiness<'a>)> {
        cluster.service(self.network, &self.service).into_iter().flat_map(move |service| {
            let own = service.backends().filter(move |backend| {
                service.definition().is_some() || backend.endpoint.project() == self.project
            });
            own.map(move |backend| match (backend.endpoint.id, service.readiness(&backend)) {
                (id, pending @ (Readiness::CheckPending | Readiness::EnginePending)) => {
                    (id, pending)
                }
                (id, _) if Some(id) == returned => (id, Readiness::Ready),
                other => other,
            })
        })
    }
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

/// Returns the engine that may know the container. Podman also uses the CNI plugin.
fn engine(local: &LocalEndpoint) -> Option<Engine> {
    match local.sandbox {
        Sandbox::Engine(_) => Some(Engine::Docker),
        _ => engine_of(&local.endpoint.labels).map(|_| Engine::Podman),
    }
}
