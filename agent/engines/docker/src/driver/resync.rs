//! Compares the registry with Docker's state, because events can be lost, and Docker does not report
//! the resources that it lost in a crash.

use std::{collections::BTreeSet, mem, time::Duration};

use tokio::time::timeout;
use weft_container::engine::ContainerSummary;
use weft_control::{refusal::Refusal, request::Sandbox};
use weft_model::{Chain, CollectTree as _, EndpointId};

use super::{
    binding, connectivity, containers, default_binding, endpoints, inspections,
    jobs::Context,
    network_sync::{self, Refused},
    networks, reservations,
    state::State,
};
use crate::{api::ApiRequest, effect::Topic, protocol::EngineId};

/// The interval between full resyncs with Docker, regardless of events.
const RESYNC: Duration = Duration::from_secs(30);
/// The minimum age at which a joined endpoint that Docker does not list counts as lost. Docker may
/// still be setting up a newer endpoint.
const JOINED_GRACE: Duration = Duration::from_secs(10);
/// The age after which unused address reservations are released, and networks or unjoined endpoints
/// that Docker does not list are removed.
const ABANDONED_AFTER: Duration = Duration::from_mins(1);

/// Failed operations, which are not retried before the next full resync.
#[derive(Default)]
struct Failed {
    /// Docker networks that could not be bound to a weft network.
    unusable: BTreeSet<EngineId>,
    refused: Refused,
}

/// Resyncs with Docker while the event stream is open. Every pass syncs the networks. A full pass,
/// which runs after each reconnection and every `RESYNC`, also checks the ports, containers and
/// endpoints.
pub(super) async fn follow(cx: Context) {
    undo_interrupted_joins(&cx).await;

    let mut failed = Failed::default();
    let mut orphans = BTreeSet::new();
    let mut next_full = Duration::ZERO;
    loop {
        // Wait until a pass is requested or the next full pass is due, and until Docker is
        // connected.
        let _ = timeout(next_full.saturating_sub(cx.now().uptime), cx.until(is_due)).await;
        cx.until(|state| state.watch.is_open).await;

        let needs_resync = cx.edit(|state| mem::take(&mut state.watch.needs_resync));
        let needs_list = cx.edit(|state| mem::take(&mut state.watch.needs_network_list));
        cx.edit(|state| state.watch.needs_network_sync = false);

        let is_full = needs_resync || next_full <= cx.now().uptime;
        if is_full {
            failed = Failed::default();
            next_full = cx.now().uptime + RESYNC;
            cx.edit(|state| state.watch.needs_project_list = true);
        } else if needs_list {
            // A Docker network was created or removed, which may have taken or freed a weft
            // network's name. Reset the state, so that the networks are listed again and refused
            // operations are retried.
            failed.refused = Refused::default();
        }

        bind_unnamed(&cx, &mut failed.unusable).await;
        network_sync::sync_networks(&cx, &mut failed.refused).await;

        if is_full {
            resync_ports(&cx).await;
            resync_containers(&cx).await;
            for id in cx.registry().networks.keys() {
                resync_network(&cx, id).await;
            }
            release_abandoned(&cx).await;
            orphans = detach_orphans(&cx, &orphans).await;
        }
    }
}

fn is_due(State { watch, .. }: &State) -> bool {
    watch.needs_resync || watch.needs_network_sync || watch.needs_network_list
}

/// Binds the Docker networks that were created without `-o weft.network`.
async fn bind_unnamed(cx: &Context, unusable: &mut BTreeSet<EngineId>) {
    for (id, docker) in &cx.registry().networks {
        if docker.network.is_some() || unusable.contains(id) {
            continue;
        }
        match cx.network(id.as_str()).await {
            // Docker is still creating the network. The next pass binds it.
            Err(error) if error.is_missing() => {}
            Err(error) => {
                tracing::debug!(network = %id, error = %Chain(&error), "failed to get Docker network name");
            }
            Ok(_) => {
                if let Err(refusal) = binding::bind(cx, id).await {
                    unusable.insert(id.clone());
                    tracing::warn!(network = %id, %refusal, "failed to bind Docker network");
                }
            }
        }
    }
}

/// Reads the daemon's default host address for published ports ahead of time, so that a starting
/// container need not wait for it. Then publishes the ports that were waiting for that address.
async fn resync_ports(cx: &Context) {
    if cx.registry().networks.values().any(|docker| binding::offers_gateway(cx, docker)) {
        // Ignore the error, because the probe has already reported it as a finding.
        let _ = default_binding::read(cx).await;
    } else {
        cx.report(Topic::DefaultBinding, None);
    }
    connectivity::open_deferred(cx).await;
}

/// Lists Docker's containers, and queues an inspection for each one whose recorded state is
/// outdated.
async fn resync_containers(cx: &Context) {
    let listed: Vec<ContainerSummary> = match cx.get(ApiRequest::Containers).await {
        Ok(listed) => listed,
        Err(error) => {
            return tracing::debug!(error = %Chain(&error), "failed to list Docker containers");
        }
    };

    // Update the members of shared network namespaces first, because an owner's description
    // includes them.
    let mut members: BTreeSet<String> =
        cx.read(|state| state.containers.inventory.member_ids().cloned().collect_tree());
    let sharing = listed.iter().filter(|container| container.host_config.owner().is_some());
    members.extend(sharing.map(|container| container.id.clone()));
    for member in members {
        containers::note_member(cx, &member).await;
    }

    for container in cx.read(|state| outdated_containers(state, &listed)) {
        inspections::enqueue(cx, container);
    }
}

/// Returns the containers that have changed their networks, were removed, or have lost an endpoint.
fn outdated_containers(state: &State, listed: &[ContainerSummary]) -> BTreeSet<String> {
    let mut outdated = state.containers.lookup_order.outdated(listed);

    let listed: BTreeSet<_> = listed.iter().map(|container| &container.id).collect_tree();
    let known = state.containers.ours.iter().chain(state.store.latest.inherits_labels.keys());
    outdated.extend(known.filter(|id| !listed.contains(id)).cloned());

    for (endpoint, container) in state.containers.by_endpoint.iter() {
        if state.snapshot.state.endpoints.get(*endpoint).is_none() {
            outdated.insert(container.id.clone());
        }
    }
    outdated
}

/// Compares one network with Docker. Removes the endpoints that Docker no longer lists, or the
/// whole network if it is gone, and queues an inspection of each of its containers.
async fn resync_network(cx: &Context, id: &EngineId) {
    // Read the registry before the request. An endpoint that is created later may be missing from
    // the response without being lost.
    let known = cx.registry();
    let now = cx.now().unix;
    let age = |since: u64| Duration::from_secs(now.saturating_sub(since));

    match cx.network(id.as_str()).await {
        Ok(listed) => {
            for (endpoint_id, endpoint) in known.endpoints_of(id) {
                let grace = if endpoint.joined.is_some() { JOINED_GRACE } else { ABANDONED_AFTER };
                if !listed.has(endpoint_id) && age(endpoint.since) > grace {
                    tracing::info!(endpoint = %endpoint_id, "removing endpoint that Docker no longer lists");
                    report(endpoints::forget_endpoint(cx, endpoint_id).await);
                }
            }

            // Inspect each container. Skip the keys that start with `ep-`, which are endpoints
            // without a container.
            for container in listed.containers.into_keys().filter(|key| !key.starts_with("ep-")) {
                cx.edit(|state| state.containers.ours.insert(container.clone()));
                inspections::enqueue(cx, container);
            }
        }
        Err(error) if error.is_missing() => {
            let is_old =
                known.networks.get(id).is_some_and(|network| age(network.since) > ABANDONED_AFTER);

            // Keep the network while one of its sandboxes exists, because it may belong to another
            // Docker daemon.
            let joined =
                known.endpoints_of(id).filter_map(|(_, endpoint)| endpoint.joined.as_ref());
            let sandboxes = joined.map(|joined| joined.sandbox.clone()).collect();
            if is_old && !cx.find_sandbox(sandboxes).await {
                tracing::info!(network = %id, "removing network that Docker no longer lists");
                report(networks::forget_network(cx, id).await);
            }
        }
        Err(error) => {
            tracing::debug!(network = %id, error = %Chain(&error), "failed to inspect Docker network");
        }
    }
}

async fn release_abandoned(cx: &Context) {
    let now = cx.now().uptime;
    let old: Vec<_> = cx.read(|state| {
        state
            .reserved
            .values()
            .filter(|reserved| reserved.since + ABANDONED_AFTER < now)
            .map(|reserved| reserved.id)
            .collect()
    });
    report(reservations::release(cx, &old).await);
}

/// Detaches the weft endpoints that are orphans now and were also orphans in the `previous` pass.
/// Returns the current orphans, for the next pass.
async fn detach_orphans(cx: &Context, previous: &BTreeSet<EndpointId>) -> BTreeSet<EndpointId> {
    let orphans = orphans(cx);
    for id in orphans.intersection(previous) {
        report(endpoints::detach(cx, *id).await);
    }
    orphans
}

/// Detaches the endpoints whose `Join` the previous agent did not finish. They would hold their
/// containers' names and addresses.
async fn undo_interrupted_joins(cx: &Context) {
    let known = cx.registry();
    let snapshot = cx.snapshot();
    let is_unjoined = |ip| {
        let mut endpoints = known.endpoints.values();
        endpoints.any(|endpoint| endpoint.joined.is_none() && endpoint.addresses.contains(&ip))
    };

    for id in orphans(cx) {
        let Some(local) = snapshot.state.endpoints.get(id) else { continue };
        if local.endpoint.ips().any(is_unjoined) {
            report(endpoints::detach(cx, id).await);
        }
    }
}

/// Returns the weft endpoints in Docker sandboxes that no Docker endpoint refers to. An interrupted
/// plugin call can leave one behind.
fn orphans(cx: &Context) -> BTreeSet<EndpointId> {
    let known = cx.registry();
    let attachments = known.endpoints.values().filter_map(|endpoint| endpoint.joined.as_ref());
    let claimed: BTreeSet<_> = attachments.map(|joined| joined.endpoint).collect_tree();

    let snapshot = cx.snapshot();
    let locals = snapshot.state.endpoints.by_id.iter();
    locals
        .filter(|(id, local)| matches!(local.sandbox, Sandbox::Engine(_)) && !claimed.contains(id))
        .map(|(id, _)| *id)
        .collect_tree()
}

fn report(outcome: Result<(), Refusal>) {
    if let Err(refusal) = outcome {
        tracing::warn!(%refusal, "failed to clean up stale Docker resource");
    }
}
