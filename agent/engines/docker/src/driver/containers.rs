//! Applies the result of a container inspection to the container's endpoints.

use std::{
    collections::BTreeSet,
    path::Path,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tokio::time::{sleep, timeout};
use weft_container::{
    bandwidth::{BANDWIDTH_LABEL, Bandwidth},
    engine::{ContainerInspect, EndpointSettings, Mount},
    hook::mark_hook,
    inspected::{Inspected, ignored_labels, shared_identity},
    labels,
    mounts::may_hold_data,
    naming::use_id,
};
use weft_control::{
    cluster::Cluster,
    refusal::{Refusal, RefusalKind},
    request::{Description, Mark, Request},
    state::LocalEndpoint,
};
use weft_findings::{FindingId, Found, found};
use weft_model::{Chain, CollectTree as _, Endpoint, EndpointId, Labels, NetworkId};

use super::{
    connectivity, exits,
    inventory::{details, note_details, note_lookup_order, show_lookup_order},
    jobs::Context,
    names, store, unlisted_ports,
};
use crate::{
    api::{ApiRequest, ClientError, Image},
    effect::{Operation, Output, Topic},
    health::{EngineContainer, EngineHealth, awaits_probe, health_of},
    protocol::EngineId,
    registry::SandboxAttachment,
};

/// The time after which an update counts as stalled. It is also the interval at which the
/// container's state is polled during the stall.
const STALLED_UPDATE: Duration = Duration::from_secs(1);

/// Inspects a container, and updates the names, labels, bandwidth limit, health and ports of its
/// endpoints.
///
/// A container that uses another container's network namespace has no endpoints. In that case this
/// returns the ID of the namespace's owner, which the caller must inspect next.
pub(super) async fn describe(cx: &Context, container: &str) -> Result<Option<String>, Refusal> {
    let root = || cx.read(|state| state.containers.inventory.root(container).to_owned());
    // Look up the owner first, because the inspection forgets a container that has been removed.
    let mut owner = root();
    match inspect(cx, container).await? {
        Some((details, inspected)) if details.owner.is_none() => {
            return describe_owner(cx, details, inspected).await.map(|()| None);
        }
        Some((details, _)) => {
            note_details(cx, container, Some(details));
            owner = root();
        }
        None => {}
    }

    let is_ours = cx.read(|state| state.containers.ours.contains(&owner));
    Ok((owner != container && is_ours).then_some(owner))
}

/// Records a container that shares a network namespace, without updating its owner.
pub(super) async fn note_member(cx: &Context, container: &str) {
    if let Ok(Some((details, _))) = inspect(cx, container).await {
        note_details(cx, container, Some(details));
    }
}

/// Applies the inspection of a container that has its own network namespace. If the update stalls,
/// for example on a slow disk, a second job keeps the container's health current until it
/// completes.
async fn describe_owner(
    cx: &Context,
    details: Inspected,
    inspected: ContainerInspect,
) -> Result<(), Refusal> {
    cx.edit(|state| {
        let is_new = state.containers.connections.note_options(&inspected, &state.store.latest);
        // List the projects again, because the remedy for a name conflict quotes the options.
        state.watch.needs_project_list |= is_new && !state.networks.listed.taken.is_empty();
    });

    // For a container that has never run, only remove the entry that a failed start may have left.
    if inspected.state.status == "created" {
        note_container(cx, &inspected.id, &BTreeSet::new(), EngineHealth::Unchecked);
        return Ok(());
    }

    // Record the lookup order first. Updating the endpoint's description releases the container's
    // waiting DNS queries, which need that order.
    note_lookup_order(cx, &inspected);

    let mut update = pin!(async {
        // Record the health and the pause first, because updating the records blocks on disk
        // writes.
        note_state(cx, details, &inspected).await?;
        update_records(cx, &inspected).await
    });
    if let Ok(outcome) = timeout(STALLED_UPDATE, &mut update).await {
        return outcome;
    }

    let is_stalled = Arc::new(AtomicBool::new(true));
    cx.spawn(|cx| poll_state(cx, inspected.id.clone(), Arc::clone(&is_stalled)));
    let outcome = update.await;
    is_stalled.store(false, Ordering::Relaxed);
    outcome
}

/// Keeps a container's state current while its next inspection is queued behind a stalled update.
async fn poll_state(cx: Context, id: String, is_stalled: Arc<AtomicBool>) {
    while is_stalled.load(Ordering::Relaxed) {
        let may_have_changed = cx.read(|state| {
            state.containers.queued.contains(&id) || state.containers.unprobed.contains(&id)
        });
        if may_have_changed
            && let Ok(inspected) = cx.container(&id).await
            // Check again, or this result could overwrite that of a later inspection.
            && is_stalled.load(Ordering::Relaxed)
        {
            // Leave any failure to the next inspection, which repeats this step.
            let _ = note_state(&cx, details(&inspected), &inspected).await;
        }
        sleep(STALLED_UPDATE).await;
    }
}

/// Records a container's health, its PID and whether it is paused. None of these waits for a disk
/// write.
async fn note_state(
    cx: &Context,
    details: Inspected,
    inspected: &ContainerInspect,
) -> Result<(), Refusal> {
    let networks = inspected.network_settings.networks.values();
    let endpoints: BTreeSet<EndpointId> =
        networks.filter_map(|settings| Some(attachment(cx, settings)?.endpoint)).collect_tree();

    note_details(cx, &inspected.id, (!endpoints.is_empty()).then_some(details));
    note_container(cx, &inspected.id, &endpoints, health_of(inspected));
    exits::note_process(cx, &endpoints, inspected.state.pid).await;

    let is_paused = inspected.state.paused;
    for endpoint in endpoints {
        let snapshot = cx.snapshot();
        let known = &snapshot.state.endpoints;
        if known.by_id.contains_key(&endpoint) && known.is_paused(endpoint) != is_paused {
            cx.control(Request::Mark(endpoint, Mark::Paused(is_paused))).await?;
        }
    }
    Ok(())
}

/// Returns weft's side of a container's connection to a network, if that is a weft network.
fn attachment(cx: &Context, settings: &EndpointSettings) -> Option<SandboxAttachment> {
    let id = EngineId::try_from(settings.endpoint_id.clone()).ok()?;
    cx.registry().endpoints.get(&id)?.joined.clone()
}

/// Updates the names, labels, bandwidth limit and ports of a container's endpoints, and reports the
/// options that have no effect.
async fn update_records(cx: &Context, inspected: &ContainerInspect) -> Result<(), Refusal> {
    let added = added_labels(cx, inspected).await;

    let mut ineffective = IneffectiveSettings::default();
    let mut bandwidth_result = Ok(());
    for settings in inspected.network_settings.networks.values() {
        let Some(joined) = attachment(cx, settings) else { continue };
        let snapshot = cx.snapshot();
        let Some(local) = snapshot.state.endpoints.by_id.get(&joined.endpoint) else { continue };

        let network = local.endpoint.network;
        let members = cx.read(|state| state.containers.inventory.members_of(&inspected.id));
        let description = description(cx, inspected, settings, network, &members, added.clone());

        ineffective.check(&snapshot.cluster, inspected, settings, local, &members, &description);

        // Apply the bandwidth limit and the description. Return a bandwidth error only at the end,
        // so that it does not block the other updates.
        bandwidth_result =
            bandwidth_result.and(limit(cx, network, &joined, &description.labels).await);
        update_endpoint(cx, joined.endpoint, &local.endpoint, description, &inspected.id).await?;
    }

    cx.report(Topic::Options(inspected.id.clone()), ineffective.into_findings());

    let ports_result = connectivity::repair_ports(cx, inspected).await;
    bandwidth_result.and(ports_result)
}

/// Returns the labels that the agent adds to every endpoint of a container.
async fn added_labels(cx: &Context, inspected: &ContainerInspect) -> Labels {
    let mut added = Labels::new();
    added.extend(servers_label(cx, inspected).await);
    added.extend(connectivity::other_route_label(cx, inspected).await);
    if let Some(path) = own_volume(cx, inspected).await {
        added.insert(labels::VOLUME.to_owned(), path);
    }
    added
}

/// Collects the findings about a container's settings that have no effect, across its networks.
#[derive(Default)]
struct IneffectiveSettings {
    findings: Vec<Found>,
    unlisted_port: UnlistedPort,
}

impl IneffectiveSettings {
    /// Checks the container's port, labels and options on the network of its endpoint `local`.
    /// `members` are the other containers that share the container's network namespace.
    fn check(
        &mut self,
        cluster: &Cluster,
        inspected: &ContainerInspect,
        settings: &EndpointSettings,
        local: &LocalEndpoint,
        members: &[Arc<Inspected>],
        description: &Description,
    ) {
        let network_id = local.endpoint.network;
        let Some(network) = cluster.network(network_id) else { return };
        let name = &description.name;

        let prefixes = cluster.settings(network_id).docker_api.as_ref();
        let port_finding = unlisted_ports::finding(inspected, (name, &network.name), prefixes);
        self.unlisted_port.note(port_finding, local);

        self.findings.extend(ignored_labels(members, name, &description.labels, &network.name));
        self.findings.extend(names::ignored_options(
            inspected,
            settings,
            description,
            &network.name,
        ));
    }

    fn into_findings(mut self) -> Vec<Found> {
        self.findings.extend(self.unlisted_port.into_finding());
        self.findings
    }
}

/// Decides, across all of a container's networks, whether to report that Traefik cannot discover
/// the container's port.
#[derive(Default)]
struct UnlistedPort {
    finding: Option<Found>,
    /// Whether Traefik can find the port through some network, or does not need to.
    is_harmless: bool,
}

impl UnlistedPort {
    /// Records the result of the check for the network of the endpoint `local`.
    fn note(&mut self, finding: Option<Found>, local: &LocalEndpoint) {
        match finding {
            None => self.is_harmless = true,
            // The finding applies only to an endpoint that can be the container's gateway.
            Some(finding) if local.gateway_priority.is_some() => self.finding = Some(finding),
            Some(_) => {}
        }
    }

    /// Returns the finding if the port is missing on every network.
    fn into_finding(self) -> Option<Found> {
        if self.is_harmless { None } else { self.finding }
    }
}

/// Describes one endpoint of a container. `added` has the labels that the agent adds.
pub(super) fn description(
    cx: &Context,
    inspected: &ContainerInspect,
    settings: &EndpointSettings,
    network: NetworkId,
    members: &[Arc<Inspected>],
    mut added: Labels,
) -> Description {
    let docker_network = EngineId::try_from(settings.network_id.clone()).ok();
    if let Some(limit) =
        docker_network.and_then(|id| cx.registry().networks.get(&id)?.wanted.bandwidth)
    {
        added.insert(BANDWIDTH_LABEL.to_owned(), limit.to_string());
    }
    if let Some(short_id) = inspected.id.get(..12) {
        added.insert(labels::CONTAINER.to_owned(), short_id.to_owned());
    }

    // Take the owner's labels from `inspected`, and not from the inventory. Only `inspected` is
    // free of the Compose labels that the owner merely inherits from its image.
    let owner_labels = inspected.config.labels.clone().unwrap_or_default();
    let selected = labels::selected(&cx.snapshot().cluster, network);
    shared_identity(members, &owner_labels).mark(&selected, &mut added);

    names::description(inspected, settings, added, &selected)
}

/// Returns the label that lists the DNS servers to which Docker forwards a container's queries.
/// Returns `None` if Docker uses the host's servers. When an egress policy selects the container,
/// the agent queries the listed servers itself.
pub(super) async fn servers_label(
    cx: &Context,
    inspected: &ContainerInspect,
) -> Option<(String, String)> {
    let mut servers = inspected.host_config.dns.clone();
    if servers.is_empty() {
        let configured = cx.read_servers().await;
        let to_finding = |why| {
            found(
                FindingId::ContainerEngine,
                "Docker's configuration",
                format!("weft does not know Docker's DNS servers and address pools: {why}"),
                "correct the file; until then, containers under an egress policy use the host's \
                 DNS servers",
            )
        };
        cx.report(Topic::Configuration, configured.as_ref().err().map(to_finding));
        servers = configured.unwrap_or_default();
    }
    (!servers.is_empty()).then(|| (labels::ENGINE_DNS_LABEL.to_owned(), servers.join(",")))
}

/// Inspects a container. If it has been removed, forgets it and returns `None`.
async fn inspect(cx: &Context, id: &str) -> Result<Option<(Inspected, ContainerInspect)>, Refusal> {
    let outcome = async {
        let mut inspected = cx.container(id).await?;
        mark_hook(&mut inspected);
        if awaits_probe(&inspected) {
            cx.edit(|state| state.containers.unprobed.insert(id.to_owned()));
        }
        Ok::<_, ClientError>((details(&inspected), without_inherited(cx, inspected).await?))
    };

    match outcome.await {
        Ok(inspection) => Ok(Some(inspection)),
        Err(error) if error.is_missing() => {
            forget_container(cx, id);
            Ok(None)
        }
        Err(error) => Err(Refusal::new(RefusalKind::Unavailable, Chain(&error).to_string())),
    }
}

/// Removes the Compose labels that a container inherited from its image.
async fn without_inherited(
    cx: &Context,
    mut inspected: ContainerInspect,
) -> Result<ContainerInspect, ClientError> {
    if names::lacks_service_alias(&inspected)
        && let Some(labels) = &mut inspected.config.labels
    {
        let image_labels = match cx.get::<Image>(ApiRequest::Image(inspected.image.clone())).await {
            Err(error) if error.is_missing() => None,
            response => response?.config.and_then(|config| config.labels),
        };

        let id = &inspected.id;
        let inherits = names::are_inherited(labels, &image_labels.unwrap_or_default());
        if inherits {
            names::remove_compose_labels(labels);
        }

        // Store the result for a later `Join`, which cannot inspect the image while Docker starts.
        if cx.read(|state| state.containers.ours.contains(id))
            && !cx.registry().inherits_labels.contains_key(id)
        {
            store::change_later(cx, |known| known.inherits_labels.insert(id.clone(), inherits));
        }
    }
    Ok(inspected)
}

/// Applies `description` to an endpoint of container `id` if it differs. Falls back to the
/// container ID if another local container has the name.
async fn update_endpoint(
    cx: &Context,
    endpoint: EndpointId,
    current: &Endpoint,
    mut description: Description,
    id: &str,
) -> Result<(), Refusal> {
    if description.is_of(current) {
        return Ok(());
    }

    match cx.control(Request::Describe(endpoint, description.clone())).await {
        Err(Refusal { kind: RefusalKind::Conflict, field: Some("name"), .. }) => {
            use_id(&mut description.name, &mut description.aliases, id);
            if description.is_of(current) {
                Ok(())
            } else {
                cx.control(Request::Describe(endpoint, description)).await
            }
        }
        outcome => outcome,
    }
}

/// Applies the bandwidth limit from a container's labels. This must wait until Docker has moved
/// the interface into the sandbox.
async fn limit(
    cx: &Context,
    network: NetworkId,
    joined: &SandboxAttachment,
    labels: &Labels,
) -> Result<(), Refusal> {
    // Skip an invalid label, because another finding reports it.
    let Ok(Some(bandwidth)) = Bandwidth::of(labels) else { return Ok(()) };
    cx.answer(Operation::Limit(network, joined.clone(), bandwidth)).await.map(drop)
}

/// Records a container's endpoints and health status.
fn note_container(cx: &Context, id: &str, endpoints: &BTreeSet<EndpointId>, health: EngineHealth) {
    let known = cx.read(|state| Arc::clone(&state.containers.by_endpoint));
    let mut updated = known.as_ref().clone();
    updated.retain(|endpoint, container| container.id != id || endpoints.contains(endpoint));
    for endpoint in endpoints {
        updated.insert(*endpoint, EngineContainer { id: id.to_owned(), health });
    }

    if updated != *known {
        let updated = Arc::new(updated);
        cx.edit(|state| state.containers.by_endpoint = Arc::clone(&updated));
        cx.show(Output::Containers(updated));
    }
}

/// Adds an endpoint to a container that is starting.
pub(super) fn note_starting(cx: &Context, container: &ContainerInspect, endpoint: EndpointId) {
    let known = cx.read(|state| Arc::clone(&state.containers.by_endpoint));
    let others = known.iter().filter(|(_, known)| known.id == container.id).map(|(id, _)| *id);
    let health = health_of(container);
    note_container(cx, &container.id, &others.chain([endpoint]).collect_tree(), health);
    cx.edit(|state| state.containers.ours.insert(container.id.clone()));
}

/// Deletes all state and findings for a removed container.
pub(super) fn forget_container(cx: &Context, id: &str) {
    cx.edit(|state| state.containers.ours.remove(id));
    cx.edit(|state| state.containers.unprobed.remove(id));
    cx.edit(|state| state.containers.connections.remove(id));
    if cx.edit(|state| state.containers.lookup_order.remove(id)) {
        show_lookup_order(cx);
    }
    if cx.registry().inherits_labels.contains_key(id) {
        store::change_later(cx, |known| known.inherits_labels.remove(id));
    }

    cx.report(Topic::Options(id.into()), None);
    note_container(cx, id, &BTreeSet::new(), EngineHealth::Unchecked);
    note_details(cx, id, None);
}

/// Returns the mount point of the first writable volume whose data only this host has.
async fn own_volume(cx: &Context, inspected: &ContainerInspect) -> Option<String> {
    let mounts = inspected.mounts.iter().filter(|mount| may_hold_local_data(mount));
    let paths: BTreeSet<_> = mounts.map(|mount| mount.destination.clone()).collect_tree();
    if paths.is_empty() {
        return None;
    }

    let path = cx.find_volume(inspected.state.pid, paths).await?;
    Some(path.chars().take(MAX_PATH_CHARS).collect())
}

fn may_hold_local_data(mount: &Mount) -> bool {
    let is_bind = mount.kind == "bind";
    let is_local_volume = mount.kind == "volume" && mount.driver == "local";
    mount.is_writable
        && (is_bind || is_local_volume)
        && may_hold_data(Path::new(&mount.destination), is_bind)
}

/// The length at which a mount point is cut, to leave room in the record for the container's labels.
const MAX_PATH_CHARS: usize = 100;
