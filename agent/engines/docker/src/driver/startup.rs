//! Supports plugin calls from a Docker daemon that is still starting. Docker restarts its
//! containers before it serves its API, so a call that waited for the API would only delay the
//! start.
//!
//! The first call triggers an *examination*, which finds out whether the API blocks. If so, the
//! driver reads the containers from the daemon's files instead.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use tokio::time::timeout;
use weft_container::{
    engine::{ContainerInspect, EndpointSettings},
    labels::Selected,
};
use weft_model::Labels;

use super::{
    inventory,
    jobs::Context,
    names,
    operations::API_TIMEOUT,
    state::{Daemon, Examination, Progress},
};
use crate::{
    api::ApiRequest,
    effect::{ExpectedNames, Output},
    protocol::EngineId,
    stored::{DaemonProcess, Selection, StoredContainer},
};

/// The timeout of a request to a daemon that may be starting.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(1);
/// The time after which lookups stop waiting for containers, even if the API never responds.
const MAX_STARTUP: Duration = Duration::from_mins(2);
/// The placeholder for an endpoint ID or a gateway until the container is inspected.
const UNKNOWN: &str = "unknown";

/// Records the PID behind a plugin call. A different PID means that the daemon has restarted, so
/// everything known about the previous one is dropped.
pub(super) fn note_caller(cx: &Context, caller: Option<u32>) {
    let known = cx.read(|state| state.daemon.pid);
    // If the event stream is already open at the first call, the caller is the daemon being
    // watched.
    let is_watched_daemon = known.is_none() && cx.is_watching();
    if caller.is_some() && caller != known && !is_watched_daemon {
        forget_daemon(cx);
    }

    cx.edit(|state| {
        state.daemon.pid = caller.or(state.daemon.pid);
        state.watch.calls += 1;
        // If an earlier examination found that the API does not block, examine the daemon again. It
        // may have been down and refusing connections then, and be starting now.
        if matches!(&state.daemon.examination, Progress::Done(result) if !result.is_blocked) {
            state.daemon.examination = Progress::NotStarted;
        }
    });
}

/// Forgets the daemon, because it may restart with other options and containers.
pub(super) fn forget_daemon(cx: &Context) {
    stop_expecting(cx);
    cx.edit(|state| {
        let Daemon { run, pid, .. } = state.daemon;
        state.daemon = Daemon { run: run + 1, pid, ..Daemon::default() };
    });
}

/// Ends the handling of the daemon's start once its API has responded, and releases the waiting DNS
/// lookups.
pub(super) fn finish(cx: &Context) {
    stop_expecting(cx);
    cx.edit(|state| state.daemon.examination = Progress::NotStarted);
}

/// Returns whether a request to the API would block. The result is cached, so only a daemon's first
/// plugin calls wait for the check.
pub(super) async fn is_api_blocked(cx: &Context) -> bool {
    examination(cx).await.is_blocked
}

/// Returns the details of the daemon's process, or `None` if its PID is unknown or it cannot be
/// read.
pub(super) async fn process(cx: &Context) -> Option<DaemonProcess> {
    match &examination(cx).await.process {
        Some(process) => Some(process.clone()),
        None => cx.read_daemon(cx.read(|state| state.daemon.pid)?).await,
    }
}

/// Returns the container that has `name` now, according to the daemon's files.
pub(super) async fn stored_named(cx: &Context, name: &str) -> Option<StoredContainer> {
    let examination = examination(cx).await;
    let mut named = examination.stored.iter().filter(|container| container.name() == name);
    let only = named.next()?;
    if named.next().is_some() {
        return None;
    }

    // Read its files again, because it may have been renamed or removed since the examination.
    let root = &examination.process.as_ref()?.root;
    let current = cx.read_stored(root, Selection::Id(only.inspect.id.clone())).await.pop()?;
    (current.name() == name).then_some(current)
}

/// Returns whether the daemon's files prove that `container` no longer exists.
pub(super) async fn is_removed(cx: &Context, container: &str) -> bool {
    let examination = examination(cx).await;
    let Some(process) = &examination.process else { return false };

    // Require a non-empty container list, because an empty one may only mean that the files are
    // unreadable.
    !examination.stored.is_empty()
        && examination.stored.iter().all(|stored| stored.inspect.id != container)
        && cx.read_stored(&process.root, Selection::Id(container.into())).await.is_empty()
}

/// Returns the result of examining the daemon, and starts the examination if necessary. While the
/// event stream is open, the API is known to work, so the result is the empty default.
pub(super) async fn examination(cx: &Context) -> Arc<Examination> {
    while !cx.is_watching() {
        match cx.read(|state| state.daemon.examination.clone()) {
            Progress::Done(examination) => return examination,
            Progress::Running => cx.until(|state| !state.daemon.examination.is_running()).await,
            Progress::NotStarted => {
                cx.edit(|state| state.daemon.examination = Progress::Running);
                cx.spawn(examine);
            }
        }
    }
    Arc::default()
}

/// Checks whether the daemon's API blocks, and if so reads its containers from its files. If the
/// daemon is starting, DNS lookups for the containers that it will start are held until they join,
/// for at most `MAX_STARTUP`.
async fn examine(cx: Context) {
    let run = cx.read(|state| state.daemon.run);
    // The result is obsolete once the daemon has restarted or its event stream has opened.
    let is_current = || cx.read(|state| state.daemon.run == run && !state.watch.is_open);

    let process = match cx.read(|state| state.daemon.pid) {
        Some(pid) => cx.read_daemon(pid).await,
        None => None,
    };
    let is_starting = process.as_ref().is_some_and(|process| process.is_starting);
    let is_blocked = is_starting || does_ping_time_out(&cx, process.as_ref()).await;

    let stored = match &process {
        Some(process) if is_blocked => cx.read_stored(&process.root, Selection::All).await,
        _ => Vec::new(),
    };
    if !is_current() {
        return;
    }

    for container in &stored {
        note_stored(&cx, container);
    }
    if is_starting {
        for container in stored.iter().filter(|container| container.will_start) {
            expect(&cx, container);
        }
        show_expected(&cx);
    }
    let examination = Arc::new(Examination { process, is_blocked, stored });
    cx.edit(|state| state.daemon.examination = Progress::Done(examination));

    // Stop holding DNS lookups if some expected containers never join.
    let arrived = timeout(MAX_STARTUP, cx.until(|state| state.daemon.expected.is_empty())).await;
    if arrived.is_err() && is_current() {
        stop_expecting(&cx);
    }
}

/// Returns whether a ping of the API gets no response in time. If the daemon's `process` is
/// readable, it has already shown that the daemon is not starting. The timeout is longer in that
/// case, because a slow response only means that the daemon is busy.
async fn does_ping_time_out(cx: &Context, process: Option<&DaemonProcess>) -> bool {
    let limit = if process.is_some() { API_TIMEOUT } else { STARTUP_TIMEOUT };
    timeout(limit, cx.send(ApiRequest::Ping)).await.is_err()
}

/// Records a container from Docker's files in the inventory or the lookup order, because other
/// containers' labels and DNS answers depend on it. A later inspection replaces the entry.
fn note_stored(cx: &Context, stored: &StoredContainer) {
    let inspect = &stored.inspect;
    if inspect.host_config.owner().is_some() {
        inventory::note_details(cx, &inspect.id, Some(inventory::details(inspect)));
    } else if stored.is_running && !cx.read(|state| state.containers.lookup_order.has(inspect)) {
        // Record placeholders for the endpoint IDs, so that the first resync inspects the container.
        let mut container = inspect.clone();
        for settings in other_endpoints(cx, &mut container) {
            settings.endpoint_id = UNKNOWN.into();
        }
        inventory::note_lookup_order(cx, &container);
    } else if stored.will_start {
        // Record only the other drivers' networks. Each `Join` adds a weft network.
        let known = cx.registry();
        let mut container = inspect.clone();
        assume_other_endpoints(cx, &mut container);

        let networks = &mut container.network_settings.networks;
        networks.retain(|_, settings| !known.has_network(&settings.network_id));
        if !networks.is_empty() {
            inventory::note_lookup_order(cx, &container);
        }
    }
}

/// Fills in placeholder IDs and gateways for a stored container's endpoints on other drivers'
/// networks, which Docker has not recorded yet. That suffices for the lookup order, which only
/// checks whether these fields are set.
pub(super) fn assume_other_endpoints(cx: &Context, container: &mut ContainerInspect) {
    for settings in other_endpoints(cx, container) {
        settings.endpoint_id = UNKNOWN.into();
        settings.gateway = UNKNOWN.into();
    }
}

fn other_endpoints<'a>(
    cx: &Context,
    container: &'a mut ContainerInspect,
) -> impl Iterator<Item = &'a mut EndpointSettings> {
    let known = cx.registry();
    let endpoints = container.network_settings.networks.values_mut();
    endpoints.filter(move |settings| !known.has_network(&settings.network_id))
}

/// Records the names that a container will have on each weft network, so that DNS lookups of those
/// names wait until it joins.
fn expect(cx: &Context, StoredContainer { inspect, .. }: &StoredContainer) {
    let known = cx.registry();
    for settings in inspect.network_settings.networks.values() {
        let Ok(network) = EngineId::try_from(settings.network_id.clone()) else { continue };
        if !known.networks.contains_key(&network) {
            continue;
        }

        let description = names::description(inspect, settings, Labels::new(), &Selected::new());
        let mut names = BTreeSet::from([description.name.to_string()]);
        names.extend(description.service.iter().map(ToString::to_string));
        names.extend(description.aliases.iter().map(ToString::to_string));
        cx.edit(|state| state.daemon.expected.insert((inspect.id.clone(), network), names));
    }
}

/// Releases the DNS lookups that were waiting for `container` to join `network`.
pub(super) fn note_joined(cx: &Context, container: &str, network: &EngineId) {
    let key = (container.to_owned(), network.clone());
    if cx.edit(|state| state.daemon.expected.remove(&key)).is_some() {
        show_expected(cx);
    }
}

fn stop_expecting(cx: &Context) {
    if !cx.edit(|state| std::mem::take(&mut state.daemon.expected)).is_empty() {
        show_expected(cx);
    }
}

fn show_expected(cx: &Context) {
    let known = cx.registry();
    let mut by_network = ExpectedNames::new();
    cx.read(|state| {
        for ((_, docker), names) in &state.daemon.expected {
            if let Some(network) = known.bound_to(docker) {
                by_network.entry(network).or_default().extend(names.iter().cloned());
            }
        }
    });
    cx.show(Output::Expected(by_network));
}
