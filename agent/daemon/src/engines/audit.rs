//! Reports local containers whose labels or policies do not work as intended.
//!
//! A container's *identity* is the names and labels by which policies select it. It is unknown
//! while the engine has not reported the labels, or if they do not all fit in the endpoint's
//! record.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use tokio::{
    task::spawn_blocking,
    time::{self, Instant},
};
use tokio_util::sync::CancellationToken;
use weft_api::types::FindingId;
use weft_control::{
    Snapshot,
    cluster::Cluster,
    request::Sandbox,
    state::{EndpointState, LocalEndpoint},
};
use weft_host::{
    container::{labels, naming::subject},
    sandbox::Locate as _,
};
use weft_inspect::netns_state::NetnsState;
use weft_model::{
    Endpoint, EndpointId, Label, Match, Pending, Policy, PolicyAction, SandboxId, Selector,
    SharedIdentity,
};

use super::egress_paths;
use crate::{
    control::Snapshots,
    findings::{Found, Reporter, found},
};

/// The minimum interval between audits.
const INTERVAL: Duration = Duration::from_millis(500);
/// The start-up period of a container. During this period, missing labels are not reported, and the
/// container's interfaces are read more often.
const START_GRACE: Duration = Duration::from_secs(5);
/// The interval at which the interfaces of a running container are read again.
const INTERFACE_REFRESH: Duration = Duration::from_secs(10);
/// The interval at which the interfaces are read again while the container can bypass a policy.
const BYPASS_REFRESH: Duration = Duration::from_secs(2);

/// Returns a finding for each local endpoint that has invalid `weft.*` labels.
pub(crate) fn invalid_labels(snapshot: &Snapshot) -> impl Iterator<Item = Found> {
    containers(snapshot).filter_map(|LocalEndpoint { endpoint, .. }| {
        let network = snapshot.cluster.network(endpoint.network)?;
        let invalid = labels::invalid(&endpoint.labels, network).into_iter();
        let reasons: Vec<_> = invalid.map(|(key, why)| format!("label {key:?}: {why}")).collect();
        (!reasons.is_empty()).then(|| {
            found(
                FindingId::LabelInvalid,
                subject(&endpoint.name, &network.name),
                format!("container {} has an invalid {}", endpoint.name, reasons.join("; ")),
                "correct or remove the label, then create the container again",
            )
        })
    })
}

/// Reports the containers whose identity is unknown to a policy, or that can bypass an egress
/// policy. Runs until `stop` is cancelled.
pub(crate) async fn follow(mut snapshots: Snapshots, findings: Reporter, stop: CancellationToken) {
    let mut audit = Audit::default();
    let work = async {
        loop {
            let snapshot = Arc::clone(&snapshots.borrow_and_update());
            let mut problems = audit.unknown_identities(&snapshot);
            problems.extend(audit.bypasses(&snapshot).await);
            findings.set(problems);
            drop(snapshot);

            time::sleep(INTERVAL).await;
            let next = audit.next.take();
            let pause = next.map_or(Duration::MAX, |next| next.duration_since(Instant::now()));
            if let Ok(Err(_)) = time::timeout(pause, snapshots.changed()).await {
                return;
            }
        }
    };
    stop.run_until_cancelled(work).await;
}

#[derive(Default)]
struct Audit {
    /// The endpoints for which it is unknown whether a policy selects them, and since when.
    undecided: BTreeMap<EndpointId, Instant>,
    /// The sandboxes of the endpoints that egress policies select.
    sandboxes: BTreeMap<EndpointId, Reading>,
    /// The time at which the findings can change without a new snapshot.
    next: Option<Instant>,
}

/// The interfaces of a sandbox, as last read.
struct Reading {
    /// The time at which the sandbox was first read with its current set of endpoints.
    first: Instant,
    expires: Instant,
    /// The sandbox's endpoints when it was read. If they change, its interfaces must be read again.
    siblings: BTreeSet<EndpointId>,
    inside: NetnsState,
}

impl Audit {
    fn wake_at(&mut self, at: Instant) {
        self.next = Some(self.next.map_or(at, |next| next.min(at)));
    }

    /// Returns a finding for each container whose identity has been unknown for `START_GRACE`.
    fn unknown_identities(&mut self, snapshot: &Snapshot) -> Vec<Found> {
        let before = std::mem::take(&mut self.undecided);
        let mut findings = Vec::new();
        for local in containers(snapshot) {
            let id = local.endpoint.id;
            let Some(finding) = unknown_identity(&snapshot.cluster, local) else { continue };
            let since = before.get(&id).copied().unwrap_or_else(Instant::now);
            self.undecided.insert(id, since);

            if since.elapsed() < START_GRACE {
                self.wake_at(since + START_GRACE);
            } else {
                findings.push(finding);
            }
        }
        findings
    }

    /// Returns a finding for each container that can bypass its egress policies. Reads a sandbox's
    /// interfaces only if the cached reading has expired or its endpoints have changed.
    async fn bypasses(&mut self, snapshot: &Snapshot) -> Vec<Found> {
        let mut cached_readings = std::mem::take(&mut self.sandboxes);
        let mut findings = Vec::new();
        let by_sandbox = endpoints_by_sandbox(snapshot);

        for local in containers(snapshot) {
            if !egress_paths::is_restricted(&snapshot.cluster, &local.endpoint) {
                continue;
            }

            let cached = cached_readings.remove(&local.endpoint.id);
            let mut reading = refresh(cached, local, &by_sandbox[&local.endpoint.sandbox]).await;

            if let Some(bypass) = egress_paths::bypass(snapshot, local, &reading.inside) {
                // Read the interfaces again soon. The user may fix the bypass by disconnecting the
                // container from a network that weft does not manage, and that produces no new
                // snapshot.
                reading.expires = reading.expires.min(Instant::now() + BYPASS_REFRESH);
                findings.push(bypass);
            }
            self.wake_at(reading.expires);
            self.sandboxes.insert(local.endpoint.id, reading);
        }
        findings
    }
}

fn endpoints_by_sandbox(snapshot: &Snapshot) -> BTreeMap<&SandboxId, BTreeSet<EndpointId>> {
    let mut by_sandbox: BTreeMap<&SandboxId, BTreeSet<EndpointId>> = BTreeMap::new();
    for LocalEndpoint { endpoint, .. } in snapshot.state.endpoints.by_id.values() {
        by_sandbox.entry(&endpoint.sandbox).or_default().insert(endpoint.id);
    }
    by_sandbox
}

/// Returns the `cached` reading if it is still valid, and otherwise reads the sandbox again.
/// `siblings` are the sandbox's current endpoints.
async fn refresh(
    cached: Option<Reading>,
    local: &LocalEndpoint,
    siblings: &BTreeSet<EndpointId>,
) -> Reading {
    let (first, last_known) = match cached.filter(|reading| reading.siblings == *siblings) {
        Some(reading) if Instant::now() < reading.expires => return reading,
        Some(expired) => (expired.first, expired.inside),
        // The sandbox is new or its endpoints have changed, so its start-up period begins now.
        None => (Instant::now(), NetnsState::default()),
    };

    let path = local.sandbox.path();
    let inside = match spawn_blocking(move || NetnsState::read(&path)).await {
        Ok(Ok(inside)) => inside,
        // Keep the last reading, or a failure would clear the finding of a bypass that still exists.
        Ok(Err(_)) | Err(_) => last_known,
    };

    let valid_for = if first.elapsed() < START_GRACE { INTERVAL } else { INTERFACE_REFRESH };
    Reading { first, expires: Instant::now() + valid_for, siblings: siblings.clone(), inside }
}

fn containers(snapshot: &Snapshot) -> impl Iterator<Item = &LocalEndpoint> {
    let endpoints = snapshot.state.endpoints.by_id.values();
    endpoints
        .filter(|local| local.state == EndpointState::Attached && local.sandbox != Sandbox::Host)
}

/// Returns a finding if the container's labels are incomplete and a policy depends on them.
fn unknown_identity(cluster: &Cluster, local: &LocalEndpoint) -> Option<Found> {
    let endpoint = &local.endpoint;
    let (cause, remedy) = match (Pending::of(&endpoint.labels), &local.sandbox) {
        (Some(_), Sandbox::Engine(_)) => (
            "Docker has not reported its labels and aliases",
            "check that `docker inspect` responds and that docker_socket in weft.toml is correct",
        ),
        (Some(_), _) => (
            "Podman has not reported its labels",
            "check that `podman inspect` finds the container as root without further options, or \
             restart the container",
        ),
        (None, _) if SharedIdentity::is_marked(&endpoint.labels) => {
            return unapplied_allow(cluster, endpoint);
        }
        (None, _) if labels::is_oversized(endpoint) => (
            "it has too many labels to publish",
            "check that the container engine responds, or remove labels from the container",
        ),
        (None, _) => return None,
    };

    let policy = undecided_policy(cluster, endpoint, |_| true)?;
    let name = &endpoint.name;
    let network = &cluster.network(endpoint.network)?.name;
    let problem = format!(
        "cannot determine whether policy {policy} selects container {name}, because {cause}; deny \
         policies that might select it apply, and allow policies do not"
    );
    Some(found(FindingId::IdentityUnknown, subject(name, network), problem, remedy))
}

/// Reports an allow policy that has no effect, because it selects a container that shares the
/// endpoint's network namespace but not the endpoint's owner. A deny policy does apply in that
/// case, so it needs no finding.
fn unapplied_allow(cluster: &Cluster, endpoint: &Endpoint) -> Option<Found> {
    let policy = undecided_policy(cluster, endpoint, |rule| rule.action == PolicyAction::Allow)?;
    let name = &endpoint.name;
    let network = &cluster.network(endpoint.network)?.name;
    Some(found(
        FindingId::IdentityUnknown,
        subject(name, network),
        format!(
            "allow policy {policy} does not apply to a container that it selects, because that \
             container shares the network namespace of {name}"
        ),
        format!(
            "select {name} in the policy, or give {name} the selected labels; the policy then \
             applies to every container in that namespace"
        ),
    ))
}

/// Returns the first policy for which it is unknown whether it selects `endpoint`. Considers only
/// the policies that `is_counted` accepts.
fn undecided_policy<'a>(
    cluster: &'a Cluster,
    endpoint: &Endpoint,
    is_counted: fn(&Policy) -> bool,
) -> Option<&'a Label> {
    let identity = cluster.identity(endpoint);
    let is_unknown = |selector: &Selector| selector.matches(identity) == Match::Unknown;
    let mut rules = cluster.policies(endpoint.network).filter(|(_, rule)| is_counted(rule));
    rules.find(|(_, rule)| rule.selectors().any(is_unknown)).map(|(name, _)| name)
}
