//! Publishes a listing for each local container in a network that has the API enabled.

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
use weft_container::{engine::Needs, inspected::Inspected, naming::is_one_off};
use weft_control::{
    Snapshot,
    cluster::{ContainerListing, Listing, RunState},
    request::Sandbox,
    state::{EndpointState, LocalEndpoint},
};
use weft_host::container::labels::{self, engine_of};
use weft_model::{CollectTree as _, EndpointId, Label, Labels, Pending, Protocol, command, parse};

use super::RETRY_DELAY;
use crate::{
    control::{Control, Snapshots},
    engines::{
        docker,
        podman::{self, members::Members},
    },
    findings::{Found, found},
};

/// The maximum number of containers that are inspected concurrently.
const MAX_UPDATES: usize = 16;
/// The maximum number of exposed ports per protocol. An image can expose a whole range.
const MAX_PORTS: usize = 1024;

/// Everything that can change a container's listing.
#[derive(Clone)]
struct Inputs {
    local: LocalEndpoint,
    prefixes: BTreeSet<String>,
    /// The Docker container behind the endpoint.
    container: Option<Arc<Inspected>>,
    /// The containers that share its network namespace.
    members: Vec<Arc<Inspected>>,
}

/// The latest update of a container's listing.
struct Update {
    inputs: Inputs,
    is_running: bool,
    /// Whether the last finished update stored a listing, or the time and reason of its failure.
    outcome: Result<bool, (Instant, String)>,
}

/// Keeps the listings up to date, and reports the containers that cannot be listed.
pub(super) async fn follow(
    control: Control,
    mut snapshots: Snapshots,
    docker: Option<docker::Handle>,
    mut pods: Members,
) {
    let findings = control.findings.reporter();
    let (mut containers, mut inventory) = match &docker {
        Some(docker) => (docker.containers(), docker.inventory()),
        None => (watch::channel(Arc::default()).1, watch::channel(Arc::default()).1),
    };
    let mut updates: BTreeMap<EndpointId, Update> = BTreeMap::new();
    let mut running = JoinSet::new();
    loop {
        let snapshot = Arc::clone(&snapshots.borrow_and_update());
        let known = Arc::clone(&containers.borrow_and_update());
        let of_docker = Arc::clone(&inventory.borrow_and_update());
        let of_podman = pods.borrow_and_update().clone();
        let wanted = wanted(&snapshot);
        updates.retain(|id, update| update.is_running || wanted.contains_key(id));
        for (id, (local, prefixes)) in wanted {
            let container = known.get(&id).and_then(|container| of_docker.get(&container.id));
            // After a restart, the stored listing stays until the engine has reported its containers.
            let members = match (container, engine_of(&local.endpoint.labels), &of_podman) {
                (Some(container), ..) => of_docker.members_of(&container.id),
                (None, ..) if matches!(local.sandbox, Sandbox::Engine(_)) => continue,
                (None, Some((_, owner)), Some(inventory)) => inventory.members_of(owner),
                (None, Some(_), None) if is_stored_with_members(&snapshot, id) => continue,
                (None, ..) => Vec::new(),
            };
            let before = updates.get(&id);
            let is_current = before.is_some_and(|Update { inputs, is_running, outcome }| {
                let is_valid = match outcome {
                    Ok(is_stored) => *is_stored == snapshot.state.listings.contains_key(&id),
                    Err((at, _)) => at.elapsed() < RETRY_DELAY,
                };
                let given = (&inputs.local, &inputs.prefixes, inputs.container.as_ref());
                *is_running
                    || is_valid
                        && given == (local, prefixes, container)
                        && inputs.members == members
            });
            if is_current || running.len() >= MAX_UPDATES {
                continue;
            }
            let (local, prefixes, container) =
                (local.clone(), prefixes.clone(), container.cloned());
            let inputs = Inputs { local, prefixes, container, members };
            running.spawn(publish(control.clone(), inputs.clone()));
            let outcome = before.map_or(Ok(false), |before| before.outcome.clone());
            updates.insert(id, Update { inputs, is_running: true, outcome });
        }
        findings.set(updates.values().filter_map(|one| failure(&snapshot, one)));
        tokio::select! {
            changed = snapshots.changed() => if changed.is_err() { return },
            Ok(()) = containers.changed() => {}
            Ok(()) = inventory.changed() => {}
            Ok(()) = pods.changed() => {}
            Some(Ok((id, outcome))) = running.join_next() => {
                if let Some(update) = updates.get_mut(&id) {
                    update.is_running = false;
                    update.outcome = outcome.map_err(|why| (Instant::now(), why));
                }
            }
            () = time::sleep(RETRY_DELAY), if updates.values().any(|one| one.outcome.is_err()) => {}
        }
    }
}

/// Returns the local containers that should have a listing, each with its network's label prefixes.
fn wanted(snapshot: &Snapshot) -> BTreeMap<EndpointId, (&LocalEndpoint, &BTreeSet<String>)> {
    let all = snapshot.state.endpoints.by_id.iter().filter_map(|(id, local)| {
        let prefixes = snapshot.cluster.settings(local.endpoint.network).docker_api.as_ref()?;
        let is_container = local.state == EndpointState::Attached
            && local.sandbox != Sandbox::Host
            && Pending::of(&local.endpoint.labels).is_none()
            && !local.endpoint.is_one_off();
        is_container.then_some((*id, (local, prefixes)))
    });
    all.collect_tree()
}

fn is_stored_with_members(snapshot: &Snapshot, id: EndpointId) -> bool {
    let stored = snapshot.state.listings.get(&id).and_then(|parts| ContainerListing::join(parts));
    stored.is_some_and(|listing| !listing.members.is_empty())
}

fn failure(snapshot: &Snapshot, update: &Update) -> Option<Found> {
    let ((_, why), endpoint) = (update.outcome.as_ref().err()?, &update.inputs.local.endpoint);
    let (name, network) = (&endpoint.name, &snapshot.cluster.network(endpoint.network)?.name);
    Some(found(
        FindingId::DockerApi,
        format!("container {name} in network {network}"),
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
        let (listing, omission) = read(&inputs).await?;
        if let Err(refusal) = control.list_container(id, listing).await {
            // The previous listing lacks labels, which could include a proxy's access rules.
            let _ = control.set_listing(id, None).await;
            return Err(refusal.message);
        }
        omission.map_or(Ok(true), Err)
    };
    (id, outcome.await)
}

/// Reads a container's listing. Also returns the error if the listing lacks the exposed ports.
async fn read(inputs: &Inputs) -> Result<(ContainerListing, Option<String>), String> {
    let Inputs { local, prefixes, container, members } = inputs;
    let (mut own, omission) = match container {
        Some(container) => (Inspected::clone(container), None),
        None => {
            let (labels, ports) = (other_labels(local).await?, podman_ports(local).await);
            let why =
                ports.as_ref().err().map(|why| format!("cannot read its exposed ports: {why}"));
            let id = engine_of(&local.endpoint.labels).map(|(_, id)| id.to_owned());
            let (id, ports) = (id.unwrap_or_default(), ports.unwrap_or_default());
            // An endpoint that is named by an ID has the container's name as its first alias.
            let is_by_id = id.get(..12) == Some(local.endpoint.name.as_str());
            let name = local.endpoint.aliases.first().filter(|_| is_by_id);
            let name = name.map(|alias| alias.as_str().to_owned()).unwrap_or_default();
            (Inspected { id, name, labels, ports, ..Inspected::default() }, why)
        }
    };
    own.ports.extend(local.ports.iter().map(|it| format!("{}/{}", it.container_port, it.protocol)));
    let is_running = |it: &Inspected| it.before_pause.unwrap_or(it.state) != RunState::Stopped;
    let members = members.iter().filter(|it| is_running(it) && !is_one_off(&it.labels));
    let members = members.map(|it| {
        let name = it.label();
        ContainerListing { name: Some(name.clone()), ..listing(it, &name, prefixes) }
    });
    let own = listing(&own, &local.endpoint.name, prefixes);
    Ok((ContainerListing { members: members.collect(), ..own }, omission))
}

fn listing(container: &Inspected, name: &Label, prefixes: &BTreeSet<String>) -> ContainerListing {
    let Inspected { id, labels, ports, created, state, .. } = container;
    let of = |protocol| {
        let all = ports.iter().chain(labels.get("weft.port")).filter_map(|text| port(text));
        let all: BTreeSet<u16> = all.filter(|it| it.1 == protocol).map(|it| it.0).collect_tree();
        all.into_iter().take(MAX_PORTS).collect_tree()
    };
    let (tcp, udp) = (of(Protocol::Tcp), of(Protocol::Udp));
    let mut listing = Listing { labels: labels.clone(), tcp, udp };
    listing.retain_labels(prefixes);
    let id = Some(id.clone()).filter(|id| !id.is_empty());
    let engine_name = Some(container.name.trim_start_matches('/'));
    let engine_name = engine_name.filter(|it| !["", name.as_str()].contains(it)).map(str::to_owned);
    ContainerListing {
        listing,
        id,
        engine_name,
        created: *created,
        state: *state,
        before_pause: container.before_pause,
        ..Default::default()
    }
}

/// Returns the labels of a container that Docker does not manage.
async fn other_labels(local: &LocalEndpoint) -> Result<Labels, String> {
    let mut all = local.endpoint.labels.clone();
    if let Some((_, container)) = engine_of(&local.endpoint.labels)
        && labels::is_oversized(&local.endpoint)
    {
        all.extend(podman::labels::inspect(container).await?);
    }
    Ok(all)
}

/// Returns the ports that a container exposes, if Podman manages it.
async fn podman_ports(local: &LocalEndpoint) -> Result<Vec<String>, String> {
    let labels = &local.endpoint.labels;
    let Some((_, container)) = engine_of(labels) else { return Ok(Vec::new()) };

    let needs = Needs::valid(&["NetworkSettings.Ports"]);
    match podman::labels::inspect_container(container, needs).await {
        Ok(inspected) => Ok(inspected.network_settings.ports.into_keys().collect()),
        // A CNI endpoint does not name its runtime, which may not be Podman.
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
