//! Syncs networks to Docker on every host. A label or setting marks a network as synced, and is
//! replicated with the network, so it also reaches hosts that join later.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use serde_json::{Value, json};
use tokio::time::{sleep, timeout};
use weft_container::labels::{BINDING_OPTION, DOCKER_LABEL};
use weft_control::{
    Snapshot, apply,
    cluster::Cluster,
    refusal::{Refusal, RefusalKind, refuse},
    request::{CreateNetwork, Request},
};
use weft_findings::{FindingId, Found, found};
use weft_model::{Chain, CollectTree as _, DockerMode, Family, Label, Network, NetworkId};
use weft_shell::command;

use super::{jobs::Context, name_conflicts::docker_name, networks, pools, store};
use crate::{
    api::{ApiRequest, ClientError, NetworkInspect},
    desired::{address, needs_gateway, switch},
    effect::Topic,
    identifiers::{GATEWAY_OPTION, PLUGIN},
    protocol::EngineId,
    registry::DockerNetwork,
};

/// The maximum time to wait for the local Docker daemon to create a synced network.
const CREATE_TIMEOUT: Duration = Duration::from_secs(10);
const CREATE_POLL: Duration = Duration::from_millis(20);

/// Returns the conflict-free networks that must exist in Docker on every host.
pub(super) fn synced_networks(cluster: &Cluster) -> BTreeSet<NetworkId> {
    cluster
        .networks()
        .filter(|network| cluster.is_synced_to_docker(network))
        .map(|network| network.id)
        .filter(|id| cluster.conflict(*id).is_none())
        .collect_tree()
}

/// Network operations that Docker rejected, which are not retried immediately.
#[derive(Default)]
pub(super) struct Refused {
    creations: BTreeMap<NetworkId, Found>,
    removals: BTreeMap<EngineId, Found>,
    /// Whether the cached list of Docker networks is current.
    is_listed: bool,
}

/// Creates a synced network, or syncs an existing one, and waits until the local Docker daemon
/// has it.
pub(super) async fn create_everywhere(
    cx: &Context,
    mut request: CreateNetwork,
) -> Result<NetworkId, Refusal> {
    let unavailable = |why: String| Refusal::new(RefusalKind::Unavailable, why);
    cx.send(ApiRequest::Ping).await.map_err(|error| unavailable(Chain(&error).to_string()))?;

    request.labels.insert(DOCKER_LABEL.into(), "true".into());
    move_options_to_labels(&mut request)?;
    let id = match unsynced_match(cx, &request) {
        Some(id) => {
            let mode = DockerMode::of(&request.labels);
            cx.control_network(Request::SetDockerMode { network: id.to_string(), mode }).await?
        }
        None => cx.control_network(Request::CreateNetwork(request)).await?,
    };

    if !wait_until_bound(cx, id).await {
        return Err(unavailable(format!(
            "the weft network exists, but the local Docker daemon did not add it within \
             {CREATE_TIMEOUT:?}; run `weft status` for details"
        )));
    }
    Ok(id)
}

/// Turns the options that only Docker uses into labels, which reach every host with the network.
fn move_options_to_labels(request: &mut CreateNetwork) -> Result<(), Refusal> {
    if let Some(value) = request.options.remove(GATEWAY_OPTION)
        && switch(GATEWAY_OPTION, &value)?
    {
        if request.internal {
            return refuse("options", "-o weft.gateway cannot be combined with --internal");
        }
        request.labels.insert(DockerMode::GATEWAY_LABEL.into(), "true".into());
    }

    if let Some(value) = request.options.remove(BINDING_OPTION) {
        if !request.labels.contains_key(DockerMode::GATEWAY_LABEL) {
            return Err(needs_gateway(BINDING_OPTION));
        }
        let binding = address(BINDING_OPTION, &value)?;
        request.labels.insert(DockerMode::BINDING_LABEL.into(), binding.to_string());
    }
    Ok(())
}

/// Returns the existing network that `request` describes, if it can be synced and is not yet.
fn unsynced_match(cx: &Context, request: &CreateNetwork) -> Option<NetworkId> {
    let snapshot = cx.snapshot();
    let network = pools::by_name(&snapshot.cluster, &request.name)?;
    let can_be_synced =
        !network.options.transient && !snapshot.cluster.is_synced_to_docker(network);
    (can_be_synced && apply::describes(request, network)).then_some(network.id)
}

/// Waits until Docker has added `network`, or every synced network if that is `None`. Returns the
/// networks that are still missing at the timeout. The result is empty if no daemon is running.
pub(super) async fn wait_until_added(cx: &Context, network: Option<NetworkId>) -> Vec<NetworkId> {
    let mut added = BTreeSet::new();
    let wanted = || match network {
        Some(id) => BTreeSet::from([id]),
        None => synced_networks(&cx.snapshot().cluster),
    };

    let wait = async {
        match cx.send(ApiRequest::Ping).await {
            Ok(_) | Err(ClientError::TimedOut { .. }) => {}
            // No daemon is running, so there is nothing to wait for.
            Err(_) => {
                added.extend(wanted());
                return;
            }
        }

        // Check every missing network in each round. Waiting for one at a time would report all
        // later networks as missing if Docker refuses to create an earlier one.
        while !wanted().is_subset(&added) {
            for id in &wanted() - &added {
                if is_in_docker(cx, id).await {
                    added.insert(id);
                }
            }
            sleep(CREATE_POLL).await;
        }
    };
    let _ = timeout(CREATE_TIMEOUT, wait).await;

    wanted().difference(&added).copied().collect()
}

/// Waits until the local Docker daemon has the weft network `id` under its own name. Returns
/// `false` on a timeout.
async fn wait_until_bound(cx: &Context, id: NetworkId) -> bool {
    // Only poll for the Docker network, because the resync job creates it on every host, including
    // this one.
    let created = async {
        while !is_in_docker(cx, id).await {
            sleep(CREATE_POLL).await;
        }
    };
    timeout(CREATE_TIMEOUT, created).await.is_ok()
}

/// Returns whether Docker has the weft network `id` under its own name. This asks the API, because
/// a network becomes usable only some time after the last plugin call.
async fn is_in_docker(cx: &Context, id: NetworkId) -> bool {
    for (docker, known) in &cx.registry().networks {
        if known.network == Some(id)
            && cx.network(docker.as_str()).await.is_ok_and(|network| has_weft_name(&network))
        {
            return true;
        }
    }
    false
}

/// Handles `DeleteNetwork`, which a driver cannot refuse.
///
/// A synced network must exist on every host, so the resync job creates it again. Docker has
/// already freed the name when it makes this call, so the call can wait for the replacement. A
/// command that follows `docker system prune` then finds the network.
pub(super) async fn delete_network(cx: &Context, id: &EngineId) -> Result<(), Refusal> {
    let bound = cx.registry().bound_to(id);
    let is_synced = |network: NetworkId| synced_networks(&cx.snapshot().cluster).contains(&network);
    let network = match bound {
        Some(network) if is_synced(network) && cx.is_watching() => network,
        _ => return networks::forget_network(cx, id).await,
    };

    // Refresh the cached list of Docker's networks first. If Docker also has this weft network
    // under another name, the network stays bound, and only that list tells the resync job to
    // recreate it.
    list_networks(cx).await;
    networks::forget_network(cx, id).await?;
    wait_until_bound(cx, network).await;
    Ok(())
}

/// Creates missing synced networks in the local Docker daemon, and removes those whose weft
/// network was deleted. Skips the operations in `refused` and adds new failures to it.
pub(super) async fn sync_networks(cx: &Context, refused: &mut Refused) {
    let snapshot = cx.snapshot();
    let cluster = &snapshot.cluster;
    if !refused.is_listed {
        refused.is_listed = list_networks(cx).await;
    }
    adopt_switched(cx, cluster).await;

    // Remove first, because that may free the name of a new network.
    remove_ended(cx, &snapshot, refused).await;
    let bound = cx.registry().bound();
    create_missing(cx, cluster, &bound, refused).await;

    cx.edit(|state| state.networks.listed.bound = bound);
    note_name_conflicts(cx);
    report_refused(cx, cluster, refused);
}

/// Creates the synced networks that Docker lacks, or has only under other names.
async fn create_missing(
    cx: &Context,
    cluster: &Cluster,
    bound: &BTreeSet<NetworkId>,
    refused: &mut Refused,
) {
    let is_renamed = |id| {
        let Some(network) = cluster.network(id) else { return false };
        cx.read(|state| state.networks.listed.renamed.contains(&network.name))
    };
    let mut due = synced_networks(cluster);
    due.retain(|id| !bound.contains(id) || is_renamed(*id));
    refused.creations.retain(|id, _| due.contains(id));

    for network in due.iter().filter_map(|id| cluster.network(*id)) {
        if refused.creations.contains_key(&network.id) {
            continue;
        }
        match cx.send(ApiRequest::CreateNetwork(creation(network))).await {
            Ok(_) => {
                cx.edit(|state| state.networks.listed.renamed.remove(&network.name));
                tracing::info!(network = %network.name, "created Docker network");
            }
            Err(error) => {
                refused.creations.insert(network.id, creation_finding(network, &error));
                tracing::warn!(network = %network.name, error = %Chain(&error), "failed to create Docker network");
            }
        }
    }
}

/// Reports the refused operations, except those due to a name conflict, which has its own finding.
fn report_refused(cx: &Context, cluster: &Cluster, refused: &Refused) {
    let taken = cx.read(|state| state.networks.listed.taken.clone());
    let is_taken =
        |id| cluster.network(id).is_some_and(|network| taken.contains(docker_name(network)));

    let creations =
        refused.creations.iter().filter(|(id, _)| !is_taken(**id)).map(|(_, finding)| finding);
    cx.report(Topic::Unsynced, creations.chain(refused.removals.values()).cloned());
}

/// Removes the synced Docker networks whose weft network was removed.
async fn remove_ended(cx: &Context, snapshot: &Snapshot, refused: &mut Refused) {
    let Snapshot { cluster, warming_up, .. } = snapshot;
    // Treat an unknown network as removed too, because its tombstone may have expired while Docker
    // or the agent was stopped.
    let has_ended = |id| cluster.is_removed(id) || (!warming_up && cluster.is_undefined(id));

    let known = cx.registry();
    let synced = known.networks.iter().filter(|(_, docker)| docker.wanted.synced);
    let ended = synced.filter(|(_, docker)| docker.network.is_some_and(has_ended));
    let ended: Vec<EngineId> = ended.map(|(id, _)| id.clone()).collect();
    refused.removals.retain(|id, _| ended.contains(id));

    for id in ended {
        if refused.removals.contains_key(&id) {
            continue;
        }
        match cx.send(ApiRequest::RemoveNetwork(id.as_str().into())).await {
            Ok(_) => tracing::info!(network = %id, "removed Docker network"),
            Err(error) => {
                tracing::warn!(network = %id, error = %Chain(&error), "failed to remove Docker network");
                refused.removals.insert(id.clone(), removal_finding(&id, &error));
            }
        }
    }
}

/// Marks a user-created Docker network as synced once its weft network has been added to Docker on
/// all hosts. Otherwise the Docker network would survive the removal of the weft network, and would
/// recreate it without its policies.
async fn adopt_switched(cx: &Context, cluster: &Cluster) {
    let needs_mark = |docker: &DockerNetwork| {
        let Some(network) = docker.network.and_then(|id| cluster.network(id)) else {
            return false;
        };
        let is_added_everywhere = cluster.docker_setting(network.id).is_some();
        is_added_everywhere && !network.options.transient && !docker.wanted.synced
    };
    if !cx.registry().networks.values().any(needs_mark) {
        return;
    }

    let marked = store::change(cx, |known| {
        for docker in known.networks.values_mut() {
            if needs_mark(docker) {
                docker.wanted.synced = true;
            }
        }
    });
    if let Err(error) = marked.await {
        tracing::warn!(%error, "failed to mark a Docker network as synced");
    }
}

/// Recomputes the name conflicts. If they have changed, schedules a listing to update their
/// findings.
pub(super) fn note_name_conflicts(cx: &Context) {
    cx.edit(|state| {
        let taken = state.networks.listed.conflicts(&state.snapshot.cluster);
        state.watch.needs_project_list |= taken != state.networks.listed.taken;
        state.networks.listed.taken = taken;
    });
}

/// Refreshes the list of Docker networks. Returns whether Docker responded.
async fn list_networks(cx: &Context) -> bool {
    match cx.get(ApiRequest::Networks).await {
        Ok(networks) => {
            cx.edit(|state| state.networks.listed.update(networks));
            true
        }
        Err(error) => {
            tracing::debug!(error = %Chain(&error), "failed to list Docker networks");
            false
        }
    }
}

/// Returns whether a Docker network has the same name as its weft network. `-o weft.network` can
/// make them differ.
fn has_weft_name(docker: &NetworkInspect) -> bool {
    let joined = docker.options.get("weft.network");
    joined.is_none_or(|name| Label::standing_for(name) == Label::standing_for(&docker.name))
}

/// Builds the finding for a synced network that Docker refused to create.
fn creation_finding(network: &Network, error: &ClientError) -> Found {
    let name = docker_name(network);
    let needs_28 = match network.pool(Family::V4) {
        Some(_) => "",
        None => "upgrade Docker to version 28 or later, which an IPv6-only network needs; ",
    };
    found(
        FindingId::DockerNetwork,
        format!("network {name}"),
        format!(
            "cannot create weft network {name} in Docker, so containers started on this host \
             with --network {name} are not on it: {}",
            Chain(error)
        ),
        format!(
            "{needs_28}if another Docker network has this name, run `{}`; the weft network is \
             then added within 30 s",
            command!("docker network rm {}", name)
        ),
    )
    .about_network(&network.name)
}

/// Builds the finding for a deleted network that Docker refused to remove.
fn removal_finding(id: &EngineId, error: &ClientError) -> Found {
    found(
        FindingId::DockerNetwork,
        format!("Docker's network {id}"),
        format!(
            "network {id} was removed from the cluster but still exists in Docker on this host: {}",
            Chain(error)
        ),
        format!(
            "remove the network's containers, then run `{}`",
            command!("docker network rm {}", id)
        ),
    )
}

/// Returns the `POST /networks/create` body for a synced network.
fn creation(network: &Network) -> Value {
    let ranges: Vec<Value> = network
        .pools
        .iter()
        .map(|pool| {
            let mut range = BTreeMap::from([
                ("Subnet", json!(pool.subnet)),
                ("Gateway", json!(pool.gateway)),
                ("AuxiliaryAddresses", json!(pool.aux)),
            ]);
            if let Some(part) = pool.range {
                range.insert("IPRange", json!(part));
            }
            json!(range)
        })
        .collect();

    let mut options = json!({"weft.network": network.name, "weft.synced": "true"});
    if network.labels.contains_key(DockerMode::GATEWAY_LABEL) {
        options[GATEWAY_OPTION] = json!("true");
    }
    if let Some(binding) = network.labels.get(DockerMode::BINDING_LABEL) {
        options[BINDING_OPTION] = json!(binding);
    }

    json!({
        "Name": docker_name(network),
        "CheckDuplicate": true,
        "Driver": PLUGIN,
        "Internal": network.internal,
        "EnableIPv4": network.pool(Family::V4).is_some(),
        "EnableIPv6": network.pool(Family::V6).is_some(),
        "IPAM": {"Driver": PLUGIN, "Config": ranges},
        "Options": options,
    })
}
