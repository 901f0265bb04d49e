//! Watches Docker's events to update container names, clean up after daemon crashes and sync
//! networks.
//!
//! This work runs outside plugin calls, because a Docker API request can block until the current
//! plugin call returns.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use tokio::time;
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use weft_api::types::{FindingId, Sandbox};
use weft_control::{Snapshot, refusal::Refusal, state::EndpointState};
use weft_host::container::labels::{self, Selected};
use weft_model::{Chain, CollectTree as _, EndpointId};
use weft_vxlan::Namespace;

use super::{
    client::{ClientError, ContainerSummary, Event, Events, NetworkInspect},
    driver::Driver,
    identifiers::{is_predefined, is_weft_driver},
    inspections::Inspections,
    network_sync::{Refused, synced_networks},
    protocol::EngineId,
};
use crate::{
    engines::inspected::Inspected,
    findings::{Found, found},
    host::clock,
};

/// The interval between full resyncs with Docker, regardless of events.
const RESYNC: Duration = Duration::from_secs(30);
/// The initial delay before reconnecting to Docker. It doubles after each failure, up to a maximum.
const MIN_RETRY_DELAY: Duration = Duration::from_secs(2);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(8);
/// The minimum age at which a joined endpoint that Docker does not list counts as lost. Docker may
/// still be setting up a newer endpoint.
const JOINED_GRACE: Duration = Duration::from_secs(10);
/// The age after which unused address reservations are released, and networks or unjoined endpoints
/// that Docker does not list are removed.
const ABANDONED_AFTER: Duration = Duration::from_secs(60);

/// Watches the Docker daemon until `stop`, reconnecting when it restarts.
pub(super) async fn follow(driver: Arc<Driver>, tracker: TaskTracker, stop: CancellationToken) {
    let mut watcher = Watcher {
        driver,
        tracker,
        stop,
        ours: BTreeSet::new(),
        orphans: BTreeSet::new(),
        oversized: BTreeMap::new(),
        failed: Failed::default(),
        inspections: Inspections::default(),
    };
    let stop = watcher.stop.clone();
    let mut changed = watcher.driver.changed.subscribe();
    let (mut reachable, mut pause) = (true, MIN_RETRY_DELAY);
    let findings = watcher.driver.control.findings.reporter();
    loop {
        let connected = stop.run_until_cancelled(watcher.driver.client.events()).await;
        let Some(connected) = connected else { return };
        let ended = match connected {
            Ok(events) => {
                (reachable, pause) = (true, MIN_RETRY_DELAY);
                findings.set(None);
                tracing::info!("watching Docker events");
                stop.run_until_cancelled(watcher.run(events)).await
            }
            Err(error) => Some(error),
        };
        let Some(error) = ended else { return };
        watcher.driver.expire_default_binding().await;
        // Log once and at debug level, because many hosts do not run Docker.
        if std::mem::take(&mut reachable) {
            tracing::debug!(error = %Chain(&error), "failed to watch Docker events, will retry");
        }
        // A restart of Docker takes a few seconds.
        if pause == MAX_RETRY_DELAY {
            findings.set(unreachable_daemon(&watcher.driver.snapshot(), &error));
        }
        // Reconnect early after a plugin call: the daemon is up, and its new network's name is
        // needed promptly.
        let called = time::timeout(pause, changed.changed());
        pause = MAX_RETRY_DELAY.min(pause * 2);
        if stop.run_until_cancelled(called).await.is_none() {
            return;
        }
    }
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

struct Watcher {
    driver: Arc<Driver>,
    tracker: TaskTracker,
    stop: CancellationToken,
    /// The IDs of containers on weft networks.
    ours: BTreeSet<String>,
    /// The weft endpoints that were missing from the Docker registry at the last resync.
    orphans: BTreeSet<EndpointId>,
    /// The selectors for which the labels of each oversized endpoint were last fitted.
    oversized: BTreeMap<EndpointId, Selected>,
    /// Failed operations, which are not retried before the next resync.
    failed: Failed,
    inspections: Inspections,
}

#[derive(Default)]
struct Failed {
    /// Docker networks that could not be bound to a weft network.
    unusable: BTreeSet<EngineId>,
    refused: Refused,
}

enum Wake {
    Event(Result<Event, ClientError>),
    Changed,
    Resync,
}

impl Watcher {
    /// Handles events until the connection to Docker is lost.
    async fn run(&mut self, mut events: Events) -> ClientError {
        let mut changed = self.driver.changed.subscribe();
        let mut snapshots = self.driver.snapshots();
        let mut resync = clock::every(RESYNC);
        let mut synced = BTreeSet::new();
        loop {
            let wake = tokio::select! {
                event = events.next() => Wake::Event(event),
                Ok(()) = changed.changed() => Wake::Changed,
                Ok(()) = snapshots.changed() => {
                    let snapshot = Arc::clone(&snapshots.borrow_and_update());
                    self.refit_labels(&snapshot);
                    self.driver.report_name_conflicts();
                    // Ignore cluster changes that do not affect the set of synced networks.
                    let now = synced_networks(&snapshot.cluster);
                    if now == synced {
                        continue;
                    }
                    synced = now;
                    Wake::Changed
                }
                _ = resync.tick() => Wake::Resync,
            };
            match wake {
                Wake::Event(Ok(event)) => {
                    if self.on_event(&event) {
                        self.reconcile_networks().await;
                    }
                }
                Wake::Event(Err(error)) => return error,
                Wake::Changed => self.reconcile_networks().await,
                Wake::Resync => {
                    self.failed = Failed::default();
                    self.driver.projects_changed.notify_one();
                    self.reconcile_networks().await;
                    self.read_default_binding().await;
                    self.full_resync().await;
                }
            }
        }
    }

    /// Handles one Docker event. Returns whether the networks need to be reconciled.
    fn on_event(&mut self, event: &Event) -> bool {
        let attribute = |key: &str| event.actor.attributes.get(key).cloned();
        let id = &event.actor.id;
        let is_member = self.driver.inventory.borrow().root(id) != id;
        let is_connection = event.action == "connect";
        if is_connection && attribute("type").is_some_and(|driver| is_weft_driver(&driver))
            || matches!(event.action.as_str(), "create" | "destroy")
        {
            self.driver.projects_changed.notify_one();
        }
        match (event.kind.as_str(), event.action.as_str()) {
            ("network", "create" | "destroy") => {
                // The change may have taken or freed the name of a weft network, so retry rejected
                // operations.
                self.failed.refused = Refused::default();
                return true;
            }
            ("network", "connect")
                if attribute("type").is_some_and(|driver| is_weft_driver(&driver)) =>
            {
                if let Some(container) = attribute("container") {
                    self.ours.insert(container.clone());
                    self.describe(container);
                }
            }
            // The container's default route may have moved.
            ("network", "disconnect")
                if attribute("type").is_some_and(|driver| is_weft_driver(&driver))
                    || attribute("name").is_some_and(|name| is_predefined(&name)) =>
            {
                if let Some(container) = attribute("container").filter(|id| self.ours.contains(id))
                {
                    self.describe(container);
                }
            }
            // Names on Docker's own networks can take precedence over names on weft networks.
            ("network", "connect" | "disconnect")
                if attribute("type").is_some_and(|driver| !is_weft_driver(&driver))
                    && attribute("name").is_some_and(|name| !is_predefined(&name)) =>
            {
                if let Some(container) = attribute("container") {
                    self.describe(container);
                }
            }
            ("container", "rename") => self.describe(id.clone()),
            // Any new container may share the network namespace of one that has an endpoint.
            ("container", "create" | "start")
                if !self.driver.registry.current().networks.is_empty() =>
            {
                self.describe(id.clone());
            }
            ("container", "pause" | "unpause") if self.ours.contains(id) || is_member => {
                self.describe(id.clone());
            }
            ("container", "die" | "destroy") if is_member => self.describe(id.clone()),
            ("container", "kill") if self.ours.contains(id) => {
                self.drain(id.clone(), attribute("signal").unwrap_or_default());
            }
            ("container", action)
                if action.starts_with("health_status") && (self.ours.contains(id) || is_member) =>
            {
                self.describe(id.clone());
            }
            ("container", "destroy") => {
                self.ours.remove(id);
                self.driver.forget_container(id);
            }
            _ => {}
        }
        false
    }

    /// Inspects the containers with oversized labels again if policies now select other labels.
    fn refit_labels(&mut self, snapshot: &Snapshot) {
        let before = std::mem::take(&mut self.oversized);
        let containers = Arc::clone(&self.driver.containers.borrow());
        for (id, container) in containers.iter() {
            let endpoint = snapshot.state.endpoints.get(*id).map(|local| &local.endpoint);
            let Some(endpoint) = endpoint.filter(|own| labels::is_oversized(own)) else { continue };
            let selected = labels::selected(&snapshot.cluster, endpoint.network);
            if before.get(id) != Some(&selected) {
                self.describe(container.id.clone());
            }
            self.oversized.insert(*id, selected);
        }
    }

    /// Drains a container that is about to stop. Runs in a separate task, because the control task
    /// responds only after persisting its state.
    fn drain(&self, container: String, signal: String) {
        let (driver, stop) = (Arc::clone(&self.driver), self.stop.clone());
        self.tracker.spawn(async move {
            let drained = driver.drain_stopping(&container, &signal);
            stop.run_until_cancelled(drained).await;
        });
    }

    /// Inspects a container and updates its endpoints. Runs in a separate task, because Docker
    /// responds only once the container has started.
    fn describe(&self, container: String) {
        if !self.inspections.enqueue(&container) {
            return;
        }
        let (inspections, driver) = (self.inspections.clone(), Arc::clone(&self.driver));
        let run = async move { inspections.run(&driver, &container).await };
        self.tracker.spawn(self.stop.clone().run_until_cancelled_owned(run));
    }

    /// Binds Docker networks that were created without `-o weft.network`, and creates or removes
    /// synced networks in Docker.
    async fn reconcile_networks(&mut self) {
        let unbound: Vec<EngineId> = self
            .driver
            .registry
            .read(|known| {
                let unbound = known.networks.iter().filter(|(_, docker)| docker.network.is_none());
                unbound.map(|(id, _)| id.clone()).collect()
            })
            .await;
        for id in unbound {
            if self.failed.unusable.contains(&id) {
                continue;
            }
            match self.driver.client.network(&id).await {
                // Docker is still creating the network. The next pass binds it.
                Err(error) if error.is_missing() => {}
                Err(error) => {
                    tracing::debug!(network = %id, error = %Chain(&error), "failed to get Docker network name");
                }
                Ok(_) => {
                    if let Err(refusal) = self.driver.bind(&id).await {
                        self.failed.unusable.insert(id.clone());
                        tracing::warn!(network = %id, %refusal, "failed to bind Docker network");
                    }
                }
            }
        }
        self.driver.sync_networks(&mut self.failed.refused).await;
    }

    /// Stores the daemon's default binding address for containers that start at boot, before
    /// Docker's API responds.
    async fn read_default_binding(&self) {
        let known = self.driver.registry.current();
        if known.networks.values().any(|docker| self.driver.offers_gateway(docker)) {
            self.driver.default_binding().await;
        } else {
            self.driver.unread_binding.set(None);
        }
    }

    /// Reconciles the registry with Docker's state, because Docker does not report resources that
    /// it lost in a crash.
    async fn full_resync(&mut self) {
        // An owner's description includes its members, so they come first.
        match self.driver.client.containers().await {
            Ok(all) => {
                self.resync_members(&all).await;
                let outdated = self.driver.lookup_order().outdated(&all);
                outdated.into_iter().for_each(|container| self.describe(container));
            }
            Err(error) => {
                tracing::debug!(error = %Chain(&error), "failed to list Docker containers");
            }
        }
        let networks: Vec<(EngineId, u64)> = self
            .driver
            .registry
            .read(|known| known.networks.iter().map(|(id, n)| (id.clone(), n.since)).collect())
            .await;
        for (id, since) in networks {
            match self.driver.client.network(&id).await {
                Ok(listing) => {
                    self.forget_lost(&id, &listing).await;
                    let containers =
                        listing.containers.keys().filter(|key| !key.starts_with("ep-"));
                    for container in containers {
                        self.ours.insert(container.clone());
                        self.describe(container.clone());
                    }
                }
                Err(error) if error.is_missing() => {
                    if age(since) > ABANDONED_AFTER && !self.is_in_use(&id).await {
                        tracing::info!(network = %id, "removing network that Docker no longer lists");
                        report(self.driver.forget_network(&id).await);
                    }
                }
                Err(error) => {
                    tracing::debug!(network = %id, error = %Chain(&error), "failed to inspect Docker network");
                }
            }
        }
        for (network, ip) in self.driver.old_reservations(ABANDONED_AFTER) {
            report(self.driver.release_reservation(network, ip).await);
        }
        self.detach_orphans().await;
    }

    /// Inspects the containers that share a network namespace, or did so before.
    async fn resync_members(&self, all: &[ContainerSummary]) {
        let is_member =
            |it: &&ContainerSummary| Inspected::owner_in(&it.host_config.network_mode).is_some();
        let mut members: BTreeSet<String> =
            self.driver.inventory.borrow().member_ids().cloned().collect_tree();
        members.extend(all.iter().filter(is_member).map(|container| container.id.clone()));
        for member in members {
            self.driver.note_member(&member).await;
        }
    }

    /// Returns whether any sandbox on the network still exists. Such a sandbox may belong to
    /// another Docker daemon.
    async fn is_in_use(&self, network: &EngineId) -> bool {
        let sandboxes: Vec<PathBuf> = self
            .driver
            .registry
            .read(|known| {
                let joined = known.endpoints_of(network).filter_map(|(_, e)| e.joined.as_ref());
                joined.map(|joined| joined.sandbox.clone()).collect()
            })
            .await;
        sandboxes.into_iter().any(|path| Namespace::open(path).is_ok())
    }

    async fn forget_lost(&self, network: &EngineId, listing: &NetworkInspect) {
        let lost: Vec<EngineId> = self
            .driver
            .registry
            .read(|known| {
                let gone = known.endpoints_of(network).filter(|(id, endpoint)| {
                    let grace =
                        if endpoint.joined.is_some() { JOINED_GRACE } else { ABANDONED_AFTER };
                    !listing.has(id) && age(endpoint.since) > grace
                });
                gone.map(|(id, _)| id.clone()).collect()
            })
            .await;
        for id in lost {
            tracing::info!(endpoint = %id, "removing endpoint that Docker no longer lists");
            report(self.driver.forget_endpoint(&id).await);
        }
    }

    /// Detaches weft endpoints that had no Docker endpoint in two consecutive resyncs. A plugin
    /// call that timed out can leave such an orphan.
    async fn detach_orphans(&mut self) {
        let claimed: BTreeSet<EndpointId> = self
            .driver
            .registry
            .read(|known| {
                let joined = known.endpoints.values().filter_map(|e| e.joined.as_ref());
                joined.map(|joined| joined.endpoint).collect_tree()
            })
            .await;
        let snapshot = self.driver.snapshot();
        let engines = snapshot.state.endpoints.by_id.iter().filter(|(id, local)| {
            matches!(local.sandbox, Sandbox::Engine(_)) && !claimed.contains(id)
        });
        let orphans: BTreeSet<EndpointId> = engines.map(|(id, _)| *id).collect_tree();
        for id in orphans.intersection(&self.orphans) {
            report(self.driver.detach(*id).await);
        }
        self.orphans = orphans;
    }
}

fn age(since: u64) -> Duration {
    Duration::from_secs(clock::unix_seconds().saturating_sub(since))
}

fn report(outcome: Result<(), Refusal>) {
    if let Err(refusal) = outcome {
        tracing::warn!(%refusal, "failed to clean up stale Docker resource");
    }
}
