//! Compares the registry with Docker's state, because events can be lost, and Docker does not report
//! the resources that it lost in a crash.

use std::{collections::BTreeSet, mem, time::Duration};

use weft_control::{refusal::Refusal, request::Sandbox};
use weft_model::{Chain, CollectTree as _, EndpointId};

use super::{
    binding, connectivity, containers, default_binding, endpoints, inspections,
    jobs::Context,
    network_sync::{self, Refused},
    networks, reservations,
    state::{State, Watch},
};
use crate::{
    api::{ApiRequest, ContainerSummary},
    effect::Topic,
    protocol::EngineId,
};

/// The interval between full resyncs with Docker, regardless of events.
const RESYNC: Duration = Duration::from_secs(30);
/// The minimum age at which a joined endpoint that Docker does not list counts as lost. Docker may
/// still be setting up a newer endpoint.
const JOINED_GRACE: Duration = Duration::from_secs(10);
/// The age after which unused address reservations are released, and networks or unjoined endpoints
/// that Docker does not list are removed.
const ABANDONED_AFTER: Duration = Duration::from_secs(60);

/// Failed operations, which are not retried before the next full resync.
#[derive(Default)]
struct Failed {
    /// Docker networks that could not be bound to a weft network.
    unusable: BTreeSet<EngineId>,
    refused: Refused,
}

/// Runs each resync that becomes due while the event stream is open.
pub(super) async fn follow(cx: Context) {
    undo_interrupted_joins(&cx).await;
    let (mut failed, mut orphans, mut next) = (Failed::default(), BTreeSet::new(), Duration::ZERO);
    loop {
        let is_due = |State { watch, .. }: &State| {
            watch.needs_resync || watch.needs_network_sync || watch.needs_network_list
        };
        cx.timeout(next.saturating_sub(cx.now().uptime), cx.until(is_due)).await;
        cx.until(|state| state.watch.is_open).await;
        let [needs_resync, needs_list, _] = cx.edit(|state| {
            let Watch { needs_resync, needs_network_list, needs_network_sync, .. } =
                &mut state.watch;
            [needs_resync, needs_network_list, needs_network_sync].map(mem::take)
        });
        let is_full = needs_resync || next <= cx.now().uptime;
        if is_full {
            (failed, next) = (Failed::default(), cx.now().uptime + RESYNC);
            cx.edit(|state| state.watch.needs_project_list = true);
        } else if needs_list {
            // The change may have taken or freed the name of a weft network.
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

/// Reads the daemon's default address before a container needs it.
async fn resync_ports(cx: &Context) {
    if cx.registry().networks.values().any(|docker| binding::offers_gateway(cx, docker)) {
        // A failure is a finding.
        let _ = default_binding::read(cx).await;
    } else {
        cx.report(Topic::DefaultBinding, None);
    }
    connectivity::open_deferred(cx).await;
}

async fn resync_containers(cx: &Context) {
    let all: Vec<ContainerSummary> = match cx.get(ApiRequest::Containers).await {
        Ok(all) => all,
        Err(error) => {
            return tracing::debug!(error = %Chain(&error), "failed to list Docker containers");
        }
    };
    // An owner's description includes its members, so they come first.
    let mut members: BTreeSet<String> =
        cx.read(|state| state.containers.inventory.member_ids().cloned().collect_tree());
    members
        .extend(all.iter().filter(|it| it.host_config.owner().is_some()).map(|it| it.id.clone()));
    for member in members {
        containers::note_member(cx, &member).await;
    }
    let listed: BTreeSet<_> = all.iter().map(|container| &container.id).collect_tree();
    let outdated = cx.read(|state| {
        let known = state.containers.ours.iter().chain(state.store.latest.inherits_labels.keys());
        let mut outdated = state.containers.lookup_order.outdated(&all);
        outdated.extend(known.filter(|id| !listed.contains(id)).cloned());
        let detached = state
            .containers
            .by_endpoint
            .iter()
            .filter(|(id, _)| state.snapshot.state.endpoints.get(**id).is_none());
        outdated.extend(detached.map(|(_, container)| container.id.clone()));
        outdated
    });
    outdated.into_iter().for_each(|container| inspections::enqueue(cx, container));
}

async fn resync_network(cx: &Context, id: &EngineId) {
    // The response proves nothing about the endpoints that are newer than the request.
    let (known, now) = (cx.registry(), cx.now().unix);
    let age = |since: u64| Duration::from_secs(now.saturating_sub(since));
    match cx.network(id.as_str()).await {
        Ok(listed) => {
            for (id, endpoint) in known.endpoints_of(id) {
                let grace = if endpoint.joined.is_some() { JOINED_GRACE } else { ABANDONED_AFTER };
                if !listed.has(id) && age(endpoint.since) > grace {
                    tracing::info!(endpoint = %id, "removing endpoint that Docker no longer lists");
                    report(endpoints::forget_endpoint(cx, id).await);
                }
            }
            for container in listed.containers.into_keys().filter(|key| !key.starts_with("ep-")) {
                cx.edit(|state| state.containers.ours.insert(container.clone()));
                inspections::enqueue(cx, container);
            }
        }
        Err(error) if error.is_missing() => {
            let is_old = known.networks.get(id).is_some_and(|it| age(it.since) > ABANDONED_AFTER);
            // A sandbox that still exists may belong to another Docker daemon.
            let joined = known.endpoints_of(id).filter_map(|(_, it)| it.joined.as_ref());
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
            .filter(|it| it.since + ABANDONED_AFTER < now)
            .map(|it| it.id)
            .collect()
    });
    report(reservations::release(cx, &old).await);
}

/// Returns the weft endpoints that have no Docker endpoint, and detaches those that had none `before`
/// either. An interrupted plugin call can leave such an orphan.
async fn detach_orphans(cx: &Context, before: &BTreeSet<EndpointId>) -> BTreeSet<EndpointId> {
    let orphans = orphans(cx);
    for id in orphans.intersection(before) {
        report(endpoints::detach(cx, *id).await);
    }
    orphans
}

/// Detaches the endpoints whose `Join` the previous agent did not finish. They would hold their
/// containers' names and addresses.
async fn undo_interrupted_joins(cx: &Context) {
    let (known, snapshot) = (cx.registry(), cx.snapshot());
    let is_unjoined =
        |ip| known.endpoints.values().any(|it| it.joined.is_none() && it.addresses.contains(&ip));
    for id in orphans(cx) {
        if snapshot.state.endpoints.get(id).is_some_and(|it| it.endpoint.ips().any(is_unjoined)) {
            report(endpoints::detach(cx, id).await);
        }
    }
}

fn orphans(cx: &Context) -> BTreeSet<EndpointId> {
    let (known, snapshot) = (cx.registry(), cx.snapshot());
    let claimed: BTreeSet<_> =
        known.endpoints.values().filter_map(|it| Some(it.joined.as_ref()?.endpoint)).collect_tree();
    let engines =
        snapshot.state.endpoints.by_id.iter().filter(|(id, local)| {
            matches!(local.sandbox, Sandbox::Engine(_)) && !claimed.contains(id)
        });
    engines.map(|(id, _)| *id).collect_tree()
}

fn report(outcome: Result<(), Refusal>) {
    if let Err(refusal) = outcome {
        tracing::warn!(%refusal, "failed to clean up stale Docker resource");
    }
}
