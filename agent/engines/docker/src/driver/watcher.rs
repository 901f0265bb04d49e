//! Watches Docker's events, and schedules the inspections and resyncs that each one requires.
//!
//! That work runs outside plugin calls, because a Docker API request can block until the current
//! plugin call returns.

use std::{mem, sync::Arc, time::Duration};

use futures::StreamExt as _;
use tokio::{sync::watch, time::timeout};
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
    effect::{Events, Topic},
    identifiers::{is_predefined, is_weft_driver},
};

/// The initial delay before reconnecting to Docker. It doubles after each failure, up to a maximum.
const MIN_RETRY_DELAY: Duration = Duration::from_secs(2);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(8);
/// The time for which the event stream may stay closed before a finding is reported. A restart of
/// Docker takes a few seconds.
const OUTAGE: Duration = Duration::from_secs(6);
/// The longer limit for a daemon that accepts connections but does not respond, as it does while it
/// starts its containers.
const SLOW_START: Duration = Duration::from_secs(30);

/// Keeps the event stream open, and reconnects when the daemon restarts.
pub(super) async fn stay_connected(cx: Context) {
    let mut closed_since = cx.now().uptime;
    let mut pause = MIN_RETRY_DELAY;

    loop {
        let calls_before = cx.read(|state| state.watch.calls);
        let error = match cx.watch().await {
            Ok(events) => {
                let error = follow(&cx, events).await;
                closed_since = cx.now().uptime;
                pause = MIN_RETRY_DELAY;
                error
            }
            Err(error) => error,
        };

        // Log once and at debug level, because many hosts do not run Docker.
        let is_first_failure = pause == MIN_RETRY_DELAY;
        if is_first_failure {
            tracing::debug!(error = %Chain(&error), "failed to watch Docker events, will retry");
        }

        // A timeout means that the socket is open, so the daemon may still be starting. Give it
        // longer before reporting an outage.
        let is_listening = matches!(error, ClientError::TimedOut { .. });
        let tolerated_outage = if is_listening { SLOW_START } else { OUTAGE };
        if cx.now().uptime - closed_since >= tolerated_outage {
            cx.report(Topic::Unreachable, unreachable_daemon(&cx.snapshot(), &error));
        }

        // A refusal shows that the daemon has started. An authorisation plugin may forbid only the
        // event stream, so resume the work that was waiting for the API.
        if matches!(error, ClientError::Refused { .. }) {
            startup::finish(&cx);
            connectivity::open_deferred(&cx).await;
        }

        // Pause before reconnecting, unless the attempt has already spent its time on a timeout. A
        // plugin call ends the pause early, because it shows that the daemon is back.
        if !is_listening {
            let _ = timeout(pause, cx.until(|state| state.watch.calls != calls_before)).await;
        }
        pause = MAX_RETRY_DELAY.min(pause * 2);
    }
}

/// Schedules a resync for a newly opened stream, then handles its events. Returns the error that
/// ends the stream.
async fn follow(cx: &Context, mut events: Events) -> ClientError {
    tracing::info!("watching Docker events");
    cx.report(Topic::Unreachable, None);
    cx.edit(|state| {
        state.watch.is_open = true;
        state.watch.needs_resync = true;
    });
    startup::finish(cx);
    on_snapshot(cx);

    let error = loop {
        match events.next().await.unwrap_or(Err(ClientError::Ended)) {
            Ok(event) => {
                cx.update_snapshot();
                on_event(cx, &event);
            }
            Err(error) => break error,
        }
    };

    startup::forget_daemon(cx);
    cx.edit(|state| state.watch.is_open = false);
    error
}

/// Returns a finding if containers are running while Docker cannot be watched.
fn unreachable_daemon(snapshot: &Snapshot, error: &ClientError) -> Option<Found> {
    let has_containers = snapshot.state.endpoints.by_id.values().any(|local| {
        matches!(local.sandbox, Sandbox::Engine(_)) && local.state == EndpointState::Attached
    });
    if !has_containers {
        return None;
    }

    Some(found(
        FindingId::ContainerEngine,
        "Docker",
        format!(
            "the aliases, labels and health of Docker containers are not updated: {}",
            Chain(error)
        ),
        "start Docker, and check that docker_socket in weft.toml is correct",
    ))
}

/// Handles one Docker event.
fn on_event(cx: &Context, event: &Event) {
    let changes_projects = match event.action.as_str() {
        "connect" => attribute(event, "type").is_some_and(is_weft_driver),
        "create" | "destroy" => true,
        _ => false,
    };
    if changes_projects {
        cx.edit(|state| state.watch.needs_project_list = true);
    }

    lost_networks::on_event(cx, event);
    match event.kind.as_str() {
        "network" => on_network_event(cx, event),
        "container" => on_container_event(cx, event),
        _ => {}
    }
}

/// Schedules a network listing if a network was created or removed, or an inspection if a
/// container's connections have changed in a way that affects weft.
fn on_network_event(cx: &Context, event: &Event) {
    if matches!(event.action.as_str(), "create" | "destroy") {
        cx.edit(|state| state.watch.needs_network_list = true);
        return;
    }

    let Some(container) = attribute(event, "container") else { return };
    let driver = attribute(event, "type");
    let name = attribute(event, "name");
    let is_weft = driver.is_some_and(is_weft_driver);

    let needs_inspection = match event.action.as_str() {
        "connect" if is_weft => {
            cx.edit(|state| state.containers.ours.insert(container.to_owned()));
            true
        }
        // Inspect a container that is on a weft network, because its default route may have moved.
        "connect" | "disconnect" if is_weft || name.is_some_and(is_predefined) => {
            is_ours(cx, container)
        }
        // Inspect containers on user-defined networks of any driver, because their names can take
        // precedence over names on weft networks.
        "connect" | "disconnect" => {
            driver.is_some() && name.is_some_and(|name| !is_predefined(name))
        }
        _ => false,
    };
    if needs_inspection {
        inspections::enqueue(cx, container.to_owned());
    }
}

/// Drains a container that is being stopped, and queues an inspection if the event may change its
/// names or state.
fn on_container_event(cx: &Context, event: &Event) {
    let id = &event.actor.id;
    let is_ours = is_ours(cx, id);
    let shares_namespace = cx.read(|state| state.containers.inventory.root(id) != id);

    if event.action == "kill" && is_ours {
        let id = id.clone();
        let signal = attribute(event, "signal").unwrap_or_default().to_owned();
        cx.spawn(async move |cx| stopping::drain_stopping(&cx, &id, &signal).await);
    }

    let needs_inspection = match event.action.as_str() {
        "rename" => true,
        // Inspect every new container if Docker has a weft network, because it may share the
        // network namespace of a container with a weft endpoint.
        "create" | "start" => !cx.registry().networks.is_empty(),
        "pause" | "unpause" => is_ours || shares_namespace,
        action if action.starts_with("health_status") => is_ours || shares_namespace,
        "die" | "destroy" if shares_namespace => true,
        "destroy" => {
            containers::forget_container(cx, id);
            // An inspection in progress may record the container again, so follow it with another.
            cx.read(|state| state.containers.inspecting.contains(id))
        }
        _ => false,
    };
    if needs_inspection {
        inspections::enqueue(cx, id.clone());
    }
}

fn attribute<'a>(event: &'a Event, key: &str) -> Option<&'a str> {
    event.actor.attributes.get(key).map(String::as_str)
}

/// Returns whether `container` is on a weft network.
fn is_ours(cx: &Context, container: &str) -> bool {
    cx.read(|state| state.containers.ours.contains(container))
}

/// Handles each snapshot that the controller publishes.
pub(super) async fn follow_snapshots(cx: Context, mut snapshots: watch::Receiver<Arc<Snapshot>>) {
    while snapshots.changed().await.is_ok() {
        cx.update_snapshot();
        on_snapshot(&cx);
    }
}

/// Schedules the work that a change in the cluster requires. Does nothing while the event stream is
/// closed.
fn on_snapshot(cx: &Context) {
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

/// Rebuilds the record of each container whose labels do not all fit into it, if the policies now
/// select different labels. The selected labels get priority in the record, so the container must
/// be inspected again.
fn refit_labels(cx: &Context, snapshot: &Snapshot) {
    let before = cx.edit(|state| mem::take(&mut state.containers.oversized));
    for (id, container) in cx.read(|state| Arc::clone(&state.containers.by_endpoint)).iter() {
        let Some(local) = snapshot.state.endpoints.get(*id) else { continue };
        let endpoint = &local.endpoint;
        if !labels::is_oversized(endpoint) {
            continue;
        }

        let selected = labels::selected(&snapshot.cluster, endpoint.network);
        if before.get(id) != Some(&selected) {
            inspections::enqueue(cx, container.id.clone());
        }
        cx.edit(|state| state.containers.oversized.insert(*id, selected));
    }
}
