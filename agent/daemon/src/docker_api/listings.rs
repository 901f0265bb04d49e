//! Publishes a listing for each local container in a network that has the API enabled. A listing is
//! the record with the labels and ports from which other hosts describe the container.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use tokio::{
    sync::watch,
    task::JoinSet,
    time::{self, Instant},
};
use weft_api::types::FindingId;
use weft_container::{
    engine::Needs,
    inspected::{Inspected, Inventory},
    naming::is_one_off,
};
use weft_control::{
    Snapshot,
    cluster::{Listing, RunState},
    request::{Request, Sandbox},
    state::{EndpointState, LocalEndpoint},
};
use weft_host::container::labels::{self, engine_of};
use weft_model::{CollectTree as _, EndpointId, Label, Labels, Pending, Protocol, parse};
use weft_shell::command;

use super::RETRY_DELAY;
use crate::{
    control::{Control, Snapshots},
    engines::{
        docker,
        podman::{self, members::Members},
    },
    findings::{Found, Subject, found},
    health::EngineContainers,
};

/// The maximum number of containers that are inspected concurrently.
const MAX_UPDATES: usize = 16;
/// The maximum number of exposed ports that a listing has per protocol. A limit is needed because
/// an image can expose a whole range.
const MAX_PORTS: usize = 1024;

/// Everything that can change a container's listing.
#[derive(Clone)]
struct Inputs {
    local: LocalEndpoint,
    prefixes: BTreeSet<String>,
    occupants: Occupants,
}

/// The containers in an endpoint's network namespace.
#[derive(Clone, PartialEq)]
struct Occupants {
    /// The Docker container behind the endpoint.
    container: Option<Arc<Inspected>>,
    /// The other containers that share the network namespace of the endpoint's container.
    members: Vec<Arc<Inspected>>,
}

/// The latest update of a container's listing.
struct Update {
    inputs: Inputs,
    is_running: bool,
    /// Whether the last finished update stored a listing, or the time and reason of its failure.
    outcome: Result<bool, (Instant, String)>,
}

impl Inputs {
    fn matches(
        &self,
        local: &LocalEndpoint,
        prefixes: &BTreeSet<String>,
        occupants: &Occupants,
    ) -> bool {
        self.local == *local && self.prefixes == *prefixes && self.occupants == *occupants
    }
}

impl Update {
    /// Returns whether this update has finished and a new one should start, given the current
    /// inputs.
    fn is_outdated(
        &self,
        snapshot: &Snapshot,
        local: &LocalEndpoint,
        prefixes: &BTreeSet<String>,
        occupants: &Occupants,
    ) -> bool {
        !self.is_running
            && (self.needs_repeat(snapshot) || !self.inputs.matches(local, prefixes, occupants))
    }

    /// Returns whether the update must be repeated even with the same inputs: the state disagrees
    /// on whether a listing is stored, or a failed update is due for a retry.
    fn needs_repeat(&self, snapshot: &Snapshot) -> bool {
        match &self.outcome {
            Ok(is_stored) => {
                *is_stored != snapshot.state.listings.contains_key(&self.inputs.local.endpoint.id)
            }
            Err((failed_at, _)) => failed_at.elapsed() >= RETRY_DELAY,
        }
    }
}

/// The containers that the engines have reported so far.
struct Reported {
    by_endpoint: Arc<EngineContainers>,
    docker: Arc<Inventory>,
    podman: Option<Arc<Inventory>>,
}

impl Reported {
    /// Finds the containers in the network namespace of `local`. Returns `None` if its engine has
    /// not reported them yet, so that the caller keeps the stored listing after a restart.
    fn occupants(&self, snapshot: &Snapshot, local: &LocalEndpoint) -> Option<Occupants> {
        let id = local.endpoint.id;
        if let Some(container) =
            self.by_endpoint.get(&id).and_then(|container| self.docker.get(&container.id))
        {
            let members = self.docker.members_of(&container.id);
            return Some(Occupants { container: Some(Arc::clone(container)), members });
        }
        if matches!(local.sandbox, Sandbox::Engine(_)) {
            return None;
        }

        let members = match (engine_of(&local.endpoint.labels), &self.podman) {
            (Some((_, owner)), Some(podman)) => podman.members_of(owner),
            (Some(_), None) if is_stored_with_members(snapshot, id) => return None,
            _ => Vec::new(),
        };
        Some(Occupants { container: None, members })
    }
}

/// Runs the updates of the listings, at most one at a time for each endpoint.
struct Updater {
    control: Control,
    /// The latest update of each endpoint, whether it is running or has finished.
    latest: BTreeMap<EndpointId, Update>,
    /// The `publish` tasks of the running updates.
    running: JoinSet<(EndpointId, Result<bool, String>)>,
}

impl Updater {
    /// Starts an update for each endpoint whose listing is out of date, up to `MAX_UPDATES` at
    /// once. Also deletes the finished updates of endpoints that no longer need a listing.
    fn start_due(&mut self, snapshot: &Snapshot, reported: &Reported) {
        let wanted = wanted(snapshot);
        self.latest.retain(|id, update| update.is_running || wanted.contains_key(id));

        for (id, (local, prefixes)) in wanted {
            let Some(occupants) = reported.occupants(snapshot, local) else { continue };
            let is_due = match self.latest.get(&id) {
                Some(update) => update.is_outdated(snapshot, local, prefixes, &occupants),
                None => true,
            };
            if is_due && self.running.len() < MAX_UPDATES {
                let inputs = Inputs { local: local.clone(), prefixes: prefixes.clone(), occupants };
                self.start(id, inputs);
            }
        }
    }

    fn start(&mut self, id: EndpointId, inputs: Inputs) {
        self.running.spawn(publish(self.control.clone(), inputs.clone()));

        // Keep the previous outcome until this update ends, so that the finding about an earlier
        // failure stays reported during the retry.
        let outcome = self.latest.get(&id).map_or(Ok(false), |update| update.outcome.clone());
        self.latest.insert(id, Update { inputs, is_running: true, outcome });
    }

    /// Records the result of the `publish` task for endpoint `id`.
    fn finish(&mut self, id: EndpointId, outcome: Result<bool, String>) {
        if let Some(update) = self.latest.get_mut(&id) {
            update.is_running = false;
            update.outcome = outcome.map_err(|why| (Instant::now(), why));
        }
    }

    fn has_failures(&self) -> bool {
        self.latest.values().any(|update| update.outcome.is_err())
    }
}

/// Keeps the listings up to date, and reports the containers that cannot be listed.
pub(super) async fn follow(
    control: Control,
    mut snapshots: Snapshots,
    docker: Option<docker::Handle>,
    mut pods: Members,
) {
    let findings = control.findings.reporter();
    // Without Docker, use channels that stay empty.
    let (mut containers, mut inventory) = match &docker {
        Some(docker) => (docker.containers(), docker.inventory()),
        None => (watch::Sender::default().subscribe(), watch::Sender::default().subscribe()),
    };
    let mut updater = Updater { control, latest: BTreeMap::new(), running: JoinSet::new() };

    loop {
        let snapshot = Arc::clone(&snapshots.borrow_and_update());
        let reported = Reported {
            by_endpoint: Arc::clone(&containers.borrow_and_update()),
            docker: Arc::clone(&inventory.borrow_and_update()),
            podman: pods.borrow_and_update().clone(),
        };

        updater.start_due(&snapshot, &reported);
        findings.set(updater.latest.values().filter_map(|update| failure(&snapshot, update)));

        // Wait until an input changes, an update finishes, or a failed update is due for a retry.
        let has_failures = updater.has_failures();
        tokio::select! {
            changed = snapshots.changed() => if changed.is_err() { return },
            Ok(()) = containers.changed() => {}
            Ok(()) = inventory.changed() => {}
            Ok(()) = pods.changed() => {}
            Some(Ok((id, outcome))) = updater.running.join_next() => updater.finish(id, outcome),
            () = time::sleep(RETRY_DELAY), if has_failures => {}
        }
    }
}

/// Returns the local containers that should have a listing, each with its network's label prefixes.
fn wanted(snapshot: &Snapshot) -> BTreeMap<EndpointId, (&LocalEndpoint, &BTreeSet<String>)> {
    let containers = snapshot.state.endpoints.by_id.iter().filter_map(|(id, local)| {
        let prefixes = snapshot.cluster.settings(local.endpoint.network).docker_api.as_ref()?;
        let is_container = local.state == EndpointState::Attached
            && local.sandbox != Sandbox::Host
            && Pending::of(&local.endpoint.labels).is_none()
            && !local.endpoint.is_one_off();
        is_container.then_some((*id, (local, prefixes)))
    });
    containers.collect_tree()
}

fn is_stored_with_members(snapshot: &Snapshot, id: EndpointId) -> bool {
    let stored = snapshot.state.listings.get(&id).and_then(|parts| Listing::join(parts));
    stored.is_some_and(|listing| !listing.members.is_empty())
}

fn failure(snapshot: &Snapshot, update: &Update) -> Option<Found> {
    let (_, why) = update.outcome.as_ref().err()?;
    let endpoint = &update.inputs.local.endpoint;
    let name = &endpoint.name;
    let network = &snapshot.cluster.network(endpoint.network)?.name;
    Some(found(
        FindingId::DockerApi,
        Subject::in_network(format!("container {name}"), network),
        format!("cannot update container {name} in the Docker API of network {network}: {why}"),
        format!(
            "check that the container engine responds, and for Podman the system bus; if the \
             labels are too large, remove some or select fewer with `{}`",
            command!("weft network update {} --docker-api PREFIX", network)
        ),
    ))
}

/// Updates one listing. Returns whether the container now has one.
async fn publish(control: Control, inputs: Inputs) -> (EndpointId, Result<bool, String>) {
    let id = inputs.local.endpoint.id;
    let outcome = async {
        let (listing, ports_error) = read(&inputs).await?;
        if let Err(refusal) = control.send(Request::SetListing(id, Some(listing.into()))).await {
            // Remove the outdated listing, because it might lack new labels that restrict access.
            let _ = control.send(Request::SetListing(id, None)).await;
            return Err(refusal.message);
        }
        ports_error.map_or(Ok(true), Err)
    };
    (id, outcome.await)
}

/// Reads a container's listing. Also returns the error if the listing lacks the exposed ports.
async fn read(inputs: &Inputs) -> Result<(Listing, Option<String>), String> {
    let Inputs { local, prefixes, occupants } = inputs;
    let (mut owner, ports_error) = match &occupants.container {
        Some(container) => (Inspected::clone(container), None),
        None => inspect_other(local).await?,
    };
    owner.ports.extend(
        local.ports.iter().map(|port| format!("{}/{}", port.container_port, port.protocol)),
    );

    let mut whole = listing(&owner, &local.endpoint.name, prefixes);
    for member in &occupants.members {
        let is_running = member.before_pause.unwrap_or(member.state) != RunState::Stopped;
        if is_running && !is_one_off(&member.labels) {
            let name = member.label();
            whole
                .members
                .push(Listing { name: Some(name.clone()), ..listing(member, &name, prefixes) });
        }
    }
    Ok((whole, ports_error))
}

/// Describes a container that Docker does not manage. Also returns the error if its ports are unknown.
async fn inspect_other(local: &LocalEndpoint) -> Result<(Inspected, Option<String>), String> {
    let endpoint = &local.endpoint;
    let mut container = Inspected { labels: other_labels(local).await?, ..Inspected::default() };
    if let Some((_, id)) = engine_of(&endpoint.labels) {
        container.id = id.to_owned();
    }

    // If the endpoint is named after the container's short ID, take the real name from its first
    // alias.
    if container.id.get(..12) == Some(endpoint.name.as_str())
        && let Some(alias) = endpoint.aliases.first()
    {
        container.name = alias.as_str().to_owned();
    }

    Ok(match podman_ports(local).await {
        Ok(ports) => (Inspected { ports, ..container }, None),
        Err(why) => (container, Some(format!("cannot read its exposed ports: {why}"))),
    })
}

fn listing(container: &Inspected, name: &Label, prefixes: &BTreeSet<String>) -> Listing {
    let engine_name = container.name.trim_start_matches('/');
    let has_other_name = !engine_name.is_empty() && engine_name != name.as_str();
    let mut listing = Listing {
        labels: container.labels.clone(),
        tcp: exposed_ports(container, Protocol::Tcp),
        udp: exposed_ports(container, Protocol::Udp),
        id: Some(container.id.clone()).filter(|id| !id.is_empty()),
        engine_name: has_other_name.then(|| engine_name.to_owned()),
        created: container.created,
        state: container.state,
        before_pause: container.before_pause,
        ..Default::default()
    };
    listing.retain_labels(prefixes);
    listing
}

/// Returns the ports that a container exposes or names in `weft.port`, limited to the lowest
/// `MAX_PORTS`.
fn exposed_ports(container: &Inspected, wanted: Protocol) -> BTreeSet<u16> {
    let mut numbers = BTreeSet::new();
    for text in container.ports.iter().chain(container.labels.get("weft.port")) {
        if let Some((number, protocol)) = port(text)
            && protocol == wanted
        {
            numbers.insert(number);
        }
    }
    numbers.into_iter().take(MAX_PORTS).collect_tree()
}

/// Returns the labels of a container that Docker does not manage.
async fn other_labels(local: &LocalEndpoint) -> Result<Labels, String> {
    let mut complete = local.endpoint.labels.clone();
    if let Some((_, container)) = engine_of(&local.endpoint.labels)
        && labels::is_oversized(&local.endpoint)
    {
        complete.extend(podman::labels::inspect(container).await?);
    }
    Ok(complete)
}

/// Returns the ports that a container exposes, if Podman manages it.
async fn podman_ports(local: &LocalEndpoint) -> Result<Vec<String>, String> {
    let labels = &local.endpoint.labels;
    let Some((_, container)) = engine_of(labels) else { return Ok(Vec::new()) };

    let needs = Needs::valid(&["NetworkSettings.Ports"]);
    match podman::labels::inspect_container(container, needs).await {
        Ok(inspected) => Ok(inspected.network_settings.ports.into_keys().collect()),
        // Report no ports if Podman does not know the container, because another CNI runtime may
        // own it.
        Err(why) if labels::is_chained(labels) && podman::labels::is_foreign(&why) => {
            Ok(Vec::new())
        }
        Err(why) => Err(why),
    }
}

/// Parses a port such as `80` or `53/udp`.
fn port(text: &str) -> Option<(u16, Protocol)> {
    let (number, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    Some((parse::port(number).ok()?.get(), parse::protocol(protocol).ok()?))
}
