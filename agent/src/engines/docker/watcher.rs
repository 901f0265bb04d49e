//! Follows Docker: the names of containers, what it lost in a crash, networks that all hosts shall
//! have. Never inside a call of Docker's, which may itself wait for that call.

use std::{
    collections::BTreeSet,
    path::PathBuf,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use tokio::{sync::Semaphore, time};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use weft_model::{Chain, Endpoint, EndpointId, Labels, NetworkId};
use weft_vxlan::Namespace;

use super::{
    PLUGIN, SWARM_PLUGIN,
    client::{ClientError, Event, Events, NetworkInspect},
    driver::Driver,
    names,
    network_sync::Refused,
    protocol::EngineId,
    registry::{JoinedAs, Known},
};
use crate::{
    api::types::Sandbox,
    engines::naming::use_id,
    health::{EngineContainer, EngineHealth},
    host::{
        bandwidth::{BANDWIDTH_LABEL, Bandwidth},
        clock,
    },
};
use weft_control::{
    refusal::{Refusal, RefusalKind},
    request::Description,
};

/// How often everything is compared with Docker, whatever its events said.
const RESYNC: Duration = Duration::from_secs(30);
/// How long to wait for a daemon that does not answer, the first time and at most.
const RETRY: Duration = Duration::from_secs(2);
const LONGEST_RETRY: Duration = Duration::from_secs(8);
/// What is younger may still be under way in Docker.
const SETTLED: Duration = Duration::from_secs(10);
/// An address without an endpoint is given back, and a network that Docker does not know is
/// forgotten, after this.
const ABANDONED: Duration = Duration::from_secs(60);

/// Follows the daemon until `stop`, also over its restarts.
pub(super) async fn follow(driver: Arc<Driver>, tracker: TaskTracker, stop: CancellationToken) {
    let mut follower = Follower {
        driver,
        tracker,
        stop,
        ours: BTreeSet::new(),
        orphans: BTreeSet::new(),
        failed: Failed::default(),
        questions: Questions::default(),
    };
    let stop = follower.stop.clone();
    let mut changed = follower.driver.changed.subscribe();
    let (mut reachable, mut pause) = (true, RETRY);
    loop {
        let connected = stop.run_until_cancelled(follower.driver.client.events()).await;
        let Some(connected) = connected else { return };
        let ended = match connected {
            Ok(events) => {
                (reachable, pause) = (true, RETRY);
                tracing::info!("follows Docker's events");
                stop.run_until_cancelled(follower.run(events)).await
            }
            Err(error) => Some(error),
        };
        let Some(error) = ended else { return };
        // A host without Docker is no news.
        if std::mem::take(&mut reachable) {
            tracing::debug!(error = %Chain(&error), "Docker cannot be followed; will try again");
        }
        // A daemon that calls the plugin is there, and its network's name is wanted at once.
        let called = time::timeout(pause, changed.changed());
        pause = LONGEST_RETRY.min(pause * 2);
        if stop.run_until_cancelled(called).await.is_none() {
            return;
        }
    }
}

struct Follower {
    driver: Arc<Driver>,
    tracker: TaskTracker,
    stop: CancellationToken,
    /// The containers on weft's networks.
    ours: BTreeSet<String>,
    /// Endpoints in the state that the registry did not know at the last look.
    orphans: BTreeSet<EndpointId>,
    /// What is not tried again before all is compared again.
    failed: Failed,
    questions: Questions,
}

/// How many containers Docker is asked about at a time.
const QUESTIONS: usize = 64;

/// Questions to Docker about containers: of each one at most waits for its turn.
#[derive(Clone)]
struct Questions {
    turns: Arc<Semaphore>,
    waiting: Arc<Mutex<BTreeSet<String>>>,
}

impl Default for Questions {
    fn default() -> Self {
        Self { turns: Arc::new(Semaphore::new(QUESTIONS)), waiting: Arc::default() }
    }
}

#[derive(Default)]
struct Failed {
    /// Docker's networks that cannot be used.
    unusable: BTreeSet<EngineId>,
    refused: Refused,
}

enum Wake {
    Event(Result<Event, ClientError>),
    Changed,
    Resync,
}

impl Follower {
    /// Runs until the daemon goes.
    async fn run(&mut self, mut events: Events) -> ClientError {
        let mut changed = self.driver.changed.subscribe();
        let mut snapshots = self.driver.snapshots();
        let mut resync = clock::every(RESYNC);
        let mut marked = BTreeSet::new();
        loop {
            let wake = tokio::select! {
                event = events.next() => Wake::Event(event),
                Ok(()) = changed.changed() => Wake::Changed,
                Ok(()) = snapshots.changed() => {
                    // Most changes of the cluster are none of Docker's.
                    let now = super::network_sync::marked(&snapshots.borrow_and_update().cluster);
                    if now == marked {
                        continue;
                    }
                    marked = now;
                    Wake::Changed
                }
                _ = resync.tick() => Wake::Resync,
            };
            match wake {
                Wake::Event(Ok(event)) => {
                    if self.note(&event) {
                        self.settle_networks().await;
                    }
                }
                Wake::Event(Err(error)) => return error,
                Wake::Changed => self.settle_networks().await,
                Wake::Resync => {
                    self.failed = Failed::default();
                    self.settle_networks().await;
                    self.compare().await;
                }
            }
        }
    }

    /// Takes note of an event; tells whether it is about networks that there are.
    fn note(&mut self, event: &Event) -> bool {
        let attribute = |key: &str| event.actor.attributes.get(key).cloned();
        let id = &event.actor.id;
        match (event.kind.as_str(), event.action.as_str()) {
            ("network", "create" | "destroy") => {
                let is_plain = attribute("type").is_none_or(|driver| !is_ours(&driver));
                if is_plain {
                    // A name of the cluster's may be taken now, or free.
                    self.failed.refused = Refused::default();
                }
                return is_plain || event.action == "create";
            }
            ("network", "connect") if attribute("type").is_some_and(|driver| is_ours(&driver)) => {
                if let Some(container) = attribute("container") {
                    self.ours.insert(container.clone());
                    self.describe(container);
                }
            }
            ("container", "start" | "rename") if self.ours.contains(id) => {
                self.describe(id.clone())
            }
            ("container", "kill") if self.ours.contains(id) => {
                self.drain(id.clone(), attribute("signal").unwrap_or_default());
            }
            ("container", action)
                if action.starts_with("health_status") && self.ours.contains(id) =>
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

    /// Lets a container that is about to stop have no new connections. In a task of its own: the
    /// core answers when the state is on disk.
    fn drain(&self, container: String, signal: String) {
        let (driver, stop) = (Arc::clone(&self.driver), self.stop.clone());
        self.tracker.spawn(async move {
            let drained = driver.drain_stopping(&container, &signal);
            stop.run_until_cancelled(drained).await;
        });
    }

    /// Asks what a container is called, in a task of its own: the answer waits until the container
    /// has been started.
    fn describe(&self, container: String) {
        let Questions { turns, waiting } = self.questions.clone();
        if !waiting.lock().unwrap_or_else(PoisonError::into_inner).insert(container.clone()) {
            return;
        }
        let (driver, stop) = (Arc::clone(&self.driver), self.stop.clone());
        self.tracker.spawn(async move {
            let described = stop.run_until_cancelled(async {
                let _turn = turns.acquire().await;
                // What happens from here on is asked about again.
                waiting.lock().unwrap_or_else(PoisonError::into_inner).remove(&container);
                driver.describe(&container).await
            });
            if let Some(Err(why)) = described.await {
                tracing::warn!(%container, %why, "the container's aliases are not known");
            }
        });
    }

    /// Finds out which networks of the cluster those are that Docker made without saying so, and
    /// makes those in Docker that all hosts shall have.
    async fn settle_networks(&mut self) {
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
                // Still being created; the next look finds it.
                Err(error) if error.is_missing() => {}
                Err(error) => {
                    tracing::debug!(network = %id, error = %Chain(&error), "cannot ask for a network's name");
                }
                Ok(_) => {
                    if let Err(refusal) = self.driver.bind(&id).await {
                        self.failed.unusable.insert(id.clone());
                        tracing::warn!(network = %id, %refusal, "Docker's network cannot be used");
                    }
                }
            }
        }
        self.driver.fulfil(&mut self.failed.refused).await;
    }

    /// Compares what is known with what Docker has: it says nothing of what it lost in a crash.
    async fn compare(&mut self) {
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
                    if age(since) > ABANDONED && !self.is_in_use(&id).await {
                        tracing::info!(network = %id, "Docker has this network no more");
                        report(self.driver.forget_network(&id).await);
                    }
                }
                Err(error) => {
                    tracing::debug!(network = %id, error = %Chain(&error), "cannot look at a network");
                }
            }
        }
        for (network, ip) in self.driver.old_reservations(ABANDONED) {
            report(self.driver.release_reservation(network, ip).await);
        }
        self.detach_orphans().await;
    }

    /// Whether a sandbox of the network is still there: it may be another daemon's.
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
                    let patience = if endpoint.joined.is_some() { SETTLED } else { ABANDONED };
                    !listing.has(id) && age(endpoint.since) > patience
                });
                gone.map(|(id, _)| id.clone()).collect()
            })
            .await;
        for id in lost {
            tracing::info!(endpoint = %id, "Docker has this endpoint no more");
            report(self.driver.forget_endpoint(&id).await);
        }
    }

    /// Detaches what no endpoint of Docker's stands for, at the second look: a call that ran into
    /// its deadline may have left it.
    async fn detach_orphans(&mut self) {
        let claimed: BTreeSet<EndpointId> = self
            .driver
            .registry
            .read(|known| {
                let joined = known.endpoints.values().filter_map(|e| e.joined.as_ref());
                joined.map(|joined| joined.endpoint).collect()
            })
            .await;
        let snapshot = self.driver.snapshot();
        let engines = snapshot.state.endpoints.by_id.iter().filter(|(id, local)| {
            matches!(local.sandbox, Sandbox::Engine(_)) && !claimed.contains(id)
        });
        let orphans: BTreeSet<EndpointId> = engines.map(|(id, _)| *id).collect();
        for id in orphans.intersection(&self.orphans) {
            report(self.driver.detach(*id).await);
        }
        self.orphans = orphans;
    }
}

impl Driver {
    /// Gives a container's endpoints the names that Docker has for it.
    async fn describe(&self, container: &str) -> Result<(), Refusal> {
        let inspected = match self.client.container(container).await {
            Ok(inspected) => inspected,
            // Removed meanwhile.
            Err(error) if error.is_missing() => return Ok(()),
            Err(error) => {
                let why = Chain(&error).to_string();
                return Err(Refusal::new(RefusalKind::Unavailable, why));
            }
        };
        let mut endpoints = BTreeSet::new();
        for settings in inspected.network_settings.networks.values() {
            let Ok(id) = EngineId::try_from(settings.endpoint_id.clone()) else { continue };
            let joined = self
                .registry
                .read(|known| known.endpoints.get(&id).and_then(|e| e.joined.clone()))
                .await;
            let Some(joined) = joined else { continue };
            endpoints.insert(joined.endpoint);
            let mut description = names::description(&inspected, settings);
            if let Some(bandwidth) = self.bandwidth_of(&id).await {
                let label = description.labels.entry(BANDWIDTH_LABEL.to_owned());
                label.or_insert_with(|| bandwidth.to_string());
                description.labels = names::fitting(description.labels);
            }
            let snapshot = self.snapshot();
            let Some(local) = snapshot.state.endpoints.by_id.get(&joined.endpoint) else {
                continue;
            };
            let network = local.endpoint.network;
            self.limit(network, &joined, &description.labels).await;
            self.call(joined.endpoint, &local.endpoint, description, &inspected.id).await?;
        }
        let health = inspected.state.health.as_ref().map(|h| EngineHealth::from_docker(&h.status));
        self.note_container(&inspected.id, &endpoints, health.unwrap_or_default());
        Ok(())
    }

    /// Gives an endpoint of container `id` other names, unless it has them. Another one of this host may
    /// have its name.
    async fn call(
        &self,
        endpoint: EndpointId,
        now: &Endpoint,
        mut description: Description,
        id: &str,
    ) -> Result<(), Refusal> {
        if description.is_of(now) {
            return Ok(());
        }
        match self.control.describe(endpoint, description.clone()).await {
            Err(Refusal { kind: RefusalKind::Conflict, field: Some("name"), .. }) => {
                use_id(&mut description.name, &mut description.aliases, id);
                match description.is_of(now) {
                    true => Ok(()),
                    false => self.control.describe(endpoint, description).await,
                }
            }
            outcome => outcome,
        }
    }

    /// The limit that Docker's network has for each of its containers.
    async fn bandwidth_of(&self, endpoint: &EngineId) -> Option<Bandwidth> {
        let bandwidth = |known: &Known| {
            let endpoint = known.endpoints.get(endpoint)?;
            known.networks.get(&endpoint.network)?.wanted.bandwidth
        };
        self.registry.read(bandwidth).await
    }

    /// Holds a container to the bandwidth that its labels name. Only now are its interfaces where Docker
    /// wants them.
    async fn limit(&self, network: NetworkId, joined: &JoinedAs, labels: &Labels) {
        let limited = async {
            let Some(bandwidth) = Bandwidth::of(labels)? else { return Ok(()) };
            let sandbox = Namespace::open(&joined.sandbox)
                .map_err(|error| Refusal::field("sandbox", Chain(&error).to_string()))?;
            bandwidth.apply(&self.plane, network, joined.endpoint, sandbox).await
        };
        if let Err(refusal) = limited.await {
            tracing::warn!(sandbox = %joined.sandbox.display(), %refusal, "the container's bandwidth is not limited");
        }
    }

    /// Takes note of the endpoints of a container, and of what its health check says.
    fn note_container(&self, id: &str, endpoints: &BTreeSet<EndpointId>, health: EngineHealth) {
        self.containers.send_if_modified(|known| {
            let mut now = known.as_ref().clone();
            now.retain(|endpoint, container| container.id != id || endpoints.contains(endpoint));
            for endpoint in endpoints {
                now.insert(*endpoint, EngineContainer { id: id.to_owned(), health });
            }
            let changed = **known != now;
            if changed {
                *known = Arc::new(now);
            }
            changed
        });
    }

    fn forget_container(&self, id: &str) {
        self.note_container(id, &BTreeSet::new(), EngineHealth::Unchecked);
    }

    /// The networks of the cluster that Docker's networks on this host stand for.
    pub(super) async fn bound(&self) -> BTreeSet<NetworkId> {
        self.registry
            .read(|known| known.networks.values().filter_map(|n| n.network).collect())
            .await
    }
}

/// A plugin that Docker itself runs may have a registry before its name, and has a tag behind it.
pub(super) fn is_ours(driver: &str) -> bool {
    let image = driver.rsplit('/').next().unwrap_or(driver);
    let name = image.split(':').next().unwrap_or(image);
    [PLUGIN, SWARM_PLUGIN].contains(&name)
}

fn age(since: u64) -> Duration {
    Duration::from_secs(clock::unix_seconds().saturating_sub(since))
}

fn report(outcome: Result<(), Refusal>) {
    if let Err(refusal) = outcome {
        tracing::warn!(%refusal, "cannot clear away what Docker lost");
    }
}
