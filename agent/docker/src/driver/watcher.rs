//! Follows Docker's events, and makes the work due that each one calls for.
//!
//! That work runs outside plugin calls, because a Docker API request can block until the current
//! plugin call returns.

use std::{mem, sync::Arc, time::Duration};

use weft_container::labels;
use weft_control::{Snapshot, request::Sandbox, state::EndpointState};
use weft_findings::{FindingId, Found, found};
use weft_model::Chain;

use super::{
    connectivity, containers, inspections, jobs::Context, lost_networks, network_sync, startup,
    stopping,
};
use crate::{
    api::{ClientError, Event},
    effect::Topic,
    identifiers::{is_predefined, is_weft_driver},
};

/// The initial delay before reconnecting to Docker. It doubles after each failure, up to a maximum.
const MIN_RETRY_DELAY: Duration = Duration::from_secs(2);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(8);
/// The time without an event stream that is a finding. A restart of Docker takes a few seconds.
const OUTAGE: Duration = Duration::from_secs(6);
/// The same time for a daemon that accepts connections, as it does while it starts its containers.
const SLOW_START: Duration = Duration::from_secs(30);

/// Keeps the event stream open, and reconnects when the daemon restarts.
pub(super) async fn stay_connected(cx: Context) {
    let (mut since, mut pause) = (cx.now().uptime, MIN_RETRY_DELAY);
    loop {
        let calls = cx.read(|state| state.watch.calls);
        let error = match cx.watch().await {
            Ok(()) => {
                let error = follow(&cx).await;
                (since, pause) = (cx.now().uptime, MIN_RETRY_DELAY);
                error
            }
            Err(error) => error,
        };
        // Log once and at debug level, because many hosts do not run Docker.
        if pause == MIN_RETRY_DELAY {
            tracing::debug!(error = %Chain(&error), "failed to watch Docker events, will retry");
        }
        let is_listening = matches!(error, ClientError::TimedOut { .. });
        if cx.now().uptime - since >= if is_listening { SLOW_START } else { OUTAGE } {
            cx.report(Topic::Unreachable, unreachable_daemon(&cx.snapshot(), &error));
        }
        // An authorisation plugin can refuse the stream, and permit other requests.
        if matches!(error, ClientError::Refused { .. }) {
            startup::finish(&cx);
            connectivity::open_deferred(&cx).await;
        }
        if !is_listening {
            // A plugin call shows that the daemon is back.
            cx.timeout(pause, cx.until(|state| state.watch.calls != calls)).await;
        }
        pause = MAX_RETRY_DELAY.min(pause * 2);
    }
}

/// Waits for the end of a stream that has just opened.
async fn follow(cx: &Context) -> ClientError {
    tracing::info!("watching Docker events");
    cx.report(Topic::Unreachable, None);
    cx.edit(|state| {
        (state.watch.is_open, state.watch.needs_resync, state.watch.error) = (true, true, None)
    });
    startup::finish(cx);
    on_snapshot(cx);
    cx.until(|state| state.watch.error.is_some()).await;
    startup::forget_daemon(cx);
    cx.edit(|state| {
        state.watch.is_open = false;
        state.watch.error.take().unwrap_or(ClientError::Ended)
    })
}

/// Returns a finding if containers are running while Docker cannot be watched.
fn unreachable_daemon(snapshot: &Snapshot, error: &ClientError) -> Option<Found> {
    let mut all = snapshot.state.endpoints.by_id.values();
    all.any(|it| matches!(it.sandbox, Sandbox::Engine(_)) && it.state == EndpointState::Attached)
        .then(|| {
            found(
                FindingId::ContainerEngine,
                "Docker",
                format!(
                    "the aliases, labels and health of Docker containers are not updated: {}",
                    Chain(error)
                ),
                "start Docker, and check that docker_socket in weft.toml is correct",
            )
        })
}

/// Handles one Docker event.
pub(super) fn on_event(cx: &Context, event: &Event) {
    let attribute = |key: &str| event.actor.attributes.get(key).cloned();
    let id = &event.actor.id;
    let is_member = cx.read(|state| state.containers.inventory.root(id) != id);
    let is_ours = |id: &str| cx.read(|state| state.containers.ours.contains(id));
    let is_connection = event.action == "connect";
    if is_connection && attribute("type").is_some_and(|driver| is_weft_driver(&driver))
        || matches!(event.action.as_str(), "create" | "destroy")
    {
        cx.edit(|state| state.watch.needs_project_list = true);
    }
    lost_networks::on_event(cx, event);
    match (event.kind.as_str(), event.action.as_str()) {
        ("network", "create" | "destroy") => {
            cx.edit(|state| state.watch.needs_network_list = true);
        }
        ("network", "connect")
            if attribute("type").is_some_and(|driver| is_weft_driver(&driver)) =>
        {
            if let Some(container) = attribute("container") {
                cx.edit(|state| state.containers.ours.insert(container.clone()));
                inspections::enqueue(cx, container);
            }
        }
        // The container's default route may have moved.
        ("network", "disconnect")
            if attribute("type").is_some_and(|driver| is_weft_driver(&driver))
                || attribute("name").is_some_and(|name| is_predefined(&name)) =>
        {
            if let Some(container) = attribute("container").filter(|id| is_ours(id)) {
                inspections::enqueue(cx, container);
            }
        }
        // Names on Docker's own networks can take precedence over names on weft networks.
        ("network", "connect" | "disconnect")
            if attribute("type").is_some_and(|driver| !is_weft_driver(&driver))
                && attribute("name").is_some_and(|name| !is_predefined(&name)) =>
        {
            if let Some(container) = attribute("container") {
                inspections::enqueue(cx, container);
            }
        }
        ("container", "rename") => inspections::enqueue(cx, id.clone()),
        // Any new container may share the network namespace of one that has an endpoint.
        ("container", "create" | "start") if !cx.registry().networks.is_empty() => {
            inspections::enqueue(cx, id.clone());
        }
        ("container", "pause" | "unpause") if is_ours(id) || is_member => {
            inspections::enqueue(cx, id.clone());
        }
        ("container", "die" | "destroy") if is_member => inspections::enqueue(cx, id.clone()),
        ("container", "kill") if is_ours(id) => {
            let (id, signal) = (id.clone(), attribute("signal").unwrap_or_default());
            cx.spawn(async move |cx| stopping::drain_stopping(&cx, &id, &signal).await);
        }
        ("container", action)
            if action.starts_with("health_status") && (is_ours(id) || is_member) =>
        {
            inspections::enqueue(cx, id.clone());
        }
        ("container", "destroy") => {
            containers::forget_container(cx, id);
            // An inspection in progress may record the container again.
            if cx.read(|state| state.containers.inspecting.contains(id)) {
                inspections::enqueue(cx, id.clone());
            }
        }
        _ => {}
    }
}

pub(super) fn on_snapshot(cx: &Context) {
    if !cx.is_watching() {
        return;
    }
    let snapshot = cx.snapshot();
    refit_labels(cx, &snapshot);
    network_sync::note_name_conflicts(cx);
    let synced = network_sync::synced_networks(&snapshot.cluster);
    cx.edit(|state| {
        state.watch.needs_network_sync |= state.networks.synced != synced;
        state.networks.synced = synced;
    });
}

/// Inspects the containers with oversized labels again if policies now select other labels.
fn refit_labels(cx: &Context, snapshot: &Snapshot) {
    let before = cx.edit(|state| mem::take(&mut state.containers.oversized));
    for (id, container) in cx.read(|state| Arc::clone(&state.containers.by_endpoint)).iter() {
        let endpoint = snapshot.state.endpoints.get(*id).map(|local| &local.endpoint);
        let Some(endpoint) = endpoint.filter(|own| labels::is_oversized(own)) else { continue };
        let selected = labels::selected(&snapshot.cluster, endpoint.network);
        if before.get(id) != Some(&selected) {
            inspections::enqueue(cx, container.id.clone());
        }
        cx.edit(|state| state.containers.oversized.insert(*id, selected));
    }
}
