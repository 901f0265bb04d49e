//! The state shared by all Docker plugin handlers, and the binding of Docker networks to weft
//! networks.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::{
    sync::watch,
    time::{self, Instant},
};
use weft_api::types::FindingId;
use weft_control::{
    Snapshot,
    cluster::Cluster,
    refusal::{Refusal, RefusalKind},
};
use weft_model::{
    Chain, CollectTree as _, DockerMode, EndpointId, Label, Network, NetworkId, command,
};
use weft_storage::FileError;
use weft_vxlan::DataPlane;

use super::{
    client::Client,
    desired::DesiredNetwork,
    lookup_order::LookupOrder,
    name_conflicts::DockerNetworks,
    pools,
    protocol::EngineId,
    registry::{DockerNetwork, Registry},
};
use crate::{
    control::{Control, Snapshots},
    engines::inspected::Inventory,
    findings::{Reporter, found},
    health::EngineContainers,
};

/// The state of Docker's network and IPAM drivers, shared by all plugin calls.
pub(super) struct Driver {
    pub(super) registry: Registry,
    pub(super) control: Control,
    pub(super) client: Client,
    pub(super) plane: DataPlane,
    snapshots: Snapshots,
    /// Addresses allocated to Docker that no endpoint uses yet.
    reserved: Mutex<BTreeMap<(NetworkId, IpAddr), Reserved>>,
    /// The weft networks that Docker has removed, with the time of removal. Each is deleted later
    /// unless it is used again.
    released: Mutex<BTreeMap<NetworkId, Instant>>,
    /// Docker networks that cannot be bound to a weft network.
    unusable: Mutex<BTreeMap<EngineId, Reporter>>,
    /// Findings for synced networks that the local Docker daemon failed to create or remove.
    pub(super) unsynced: Reporter,
    /// Docker's networks, cached to detect name conflicts with weft networks.
    pub(super) listed: Mutex<DockerNetworks>,
    pub(super) name_conflicts: Reporter,
    lookup_order: Mutex<LookupOrder>,
    /// Serialises finding or creating a weft network, because Docker's calls run concurrently.
    binding: tokio::sync::Mutex<()>,
    /// Serialises finding or creating `docker_gwbridge`.
    pub(super) bridging: tokio::sync::Mutex<()>,
    /// Whether the registry has the default binding address of the daemon that is running now.
    pub(super) is_default_binding_current: tokio::sync::Mutex<bool>,
    pub(super) unread_binding: Reporter,
    pub(super) unread_config: Reporter,
    /// Signals every addition or removal of a Docker network, endpoint or sandbox.
    pub(super) changed: watch::Sender<()>,
    /// The Docker container and health status of each local endpoint.
    pub(super) containers: watch::Sender<Arc<EngineContainers>>,
    /// The containers that have an endpoint or share another container's network namespace.
    pub(super) inventory: watch::Sender<Arc<Inventory>>,
    /// The containers of the projects that use weft. `None` until Docker has listed them.
    pub(super) projects: watch::Sender<Option<Vec<weft_dns::Container>>>,
    pub(super) projects_changed: tokio::sync::Notify,
    /// The findings about each container's options.
    pub(super) ignored: Mutex<BTreeMap<String, Reporter>>,
    /// Docker's calls that move published ports share this lock. A repair takes it alone.
    pub(super) publishing: tokio::sync::RwLock<()>,
}

struct Reserved {
    id: EndpointId,
    since: Instant,
    guess: Guess,
}

/// The names of the containers that seemed to be starting. It is empty if Docker named the container.
#[derive(Clone, Debug, Default)]
pub(super) struct Guess(pub(super) Vec<String>);

impl Guess {
    pub(super) fn excludes(&self, container: &str) -> bool {
        !self.0.is_empty() && self.0.iter().all(|name| name != container)
    }
}

impl Driver {
    pub(super) fn new(
        registry: Registry,
        control: Control,
        snapshots: Snapshots,
        client: Client,
        plane: DataPlane,
    ) -> Self {
        let findings = control.findings.clone();
        Self {
            registry,
            control,
            client,
            plane,
            snapshots,
            reserved: Mutex::default(),
            released: Mutex::default(),
            unusable: Mutex::default(),
            unsynced: findings.reporter(),
            listed: Mutex::default(),
            name_conflicts: findings.reporter(),
            lookup_order: Mutex::default(),
            binding: tokio::sync::Mutex::default(),
            bridging: tokio::sync::Mutex::default(),
            is_default_binding_current: tokio::sync::Mutex::default(),
            unread_binding: findings.reporter(),
            unread_config: findings.reporter(),
            changed: watch::channel(()).0,
            containers: watch::Sender::default(),
            inventory: watch::Sender::default(),
            projects: watch::Sender::default(),
            projects_changed: tokio::sync::Notify::new(),
            ignored: Mutex::default(),
            publishing: tokio::sync::RwLock::default(),
        }
    }

    pub(super) fn snapshot(&self) -> Arc<Snapshot> {
        Arc::clone(&self.snapshots.borrow())
    }

    pub(super) fn snapshots(&self) -> Snapshots {
        self.snapshots.clone()
    }

    pub(super) fn lookup_order(&self) -> MutexGuard<'_, LookupOrder> {
        self.lookup_order.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns a snapshot that reflects every request already sent to the control task.
    async fn latest_snapshot(&self) -> Result<Arc<Snapshot>, Refusal> {
        self.control.usage().await?;
        Ok(self.snapshot())
    }

    /// Returns the weft network bound to a Docker network. The first call finds or creates the weft
    /// network, because Docker does not reveal a network's name during `CreateNetwork`.
    ///
    /// # Errors
    ///
    /// Fails if the Docker network is unknown, or if the weft network has different settings or was
    /// removed.
    pub(super) async fn bind(&self, id: &EngineId) -> Result<Arc<Network>, Refusal> {
        // Return early for an unknown Docker network, so that it produces no finding.
        self.docker_network(id).await?;
        let bound = self.look_up(id).await;
        let bound = bound.and_then(|it| self.registry.current().check_sources(id).map(|()| it));
        match &bound {
            Ok(_) => self.forget_finding(id),
            Err(refusal) => {
                let finding = found(
                    FindingId::DockerNetwork,
                    format!("Docker's network {id}"),
                    format!("Docker network {id} cannot be used: {}", refusal.message),
                    format!(
                        "remove the network with `{}`, then create it again with corrected \
                         options",
                        command!("docker network rm {}", id)
                    ),
                );
                self.unusable_mut().insert(id.clone(), self.control.findings.report(finding));
            }
        }
        bound
    }

    /// Returns the weft networks that are bound to a local Docker network.
    pub(super) async fn bound(&self) -> BTreeSet<NetworkId> {
        self.registry
            .read(|known| known.networks.values().filter_map(|n| n.network).collect_tree())
            .await
    }

    /// Returns whether weft is the gateway of the containers that join `docker` from now on.
    pub(super) fn offers_gateway(&self, docker: &DockerNetwork) -> bool {
        let setting = docker.network.and_then(|id| self.snapshot().cluster.docker_setting(id));
        docker.wanted.gateway || setting == Some(DockerMode::Gateway) && !docker.wanted.internal
    }

    /// Returns whether weft is the gateway of a joined endpoint. Docker asks only at `Join`, so a
    /// running container keeps its gateway when the network's setting changes.
    pub(super) fn is_gateway_of(&self, id: &EngineId) -> bool {
        let known = self.registry.current();
        let Some(endpoint) = known.endpoints.get(id) else { return false };
        let snapshot = self.snapshot();
        let local =
            endpoint.joined.as_ref().and_then(|it| snapshot.state.endpoints.get(it.endpoint));
        local.is_some_and(|local| local.gateway_priority.is_some())
            || known.networks.get(&endpoint.network).is_some_and(|docker| docker.wanted.gateway)
    }

    pub(super) fn forget_finding(&self, network: &EngineId) {
        self.unusable_mut().remove(network);
    }

    fn unusable_mut(&self) -> MutexGuard<'_, BTreeMap<EngineId, Reporter>> {
        self.unusable.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn look_up(&self, id: &EngineId) -> Result<Arc<Network>, Refusal> {
        let _one = self.binding.lock().await;
        let docker = self.docker_network(id).await?;
        let snapshot = self.snapshot();
        let bound = docker.network.and_then(|bound| snapshot.cluster.network(bound));
        let Some(network) = bound else {
            // A synced network disappears only when a user removes it, so do not recreate it.
            if let Some(bound) = docker.network.filter(|_| docker.wanted.synced) {
                return Err(Refusal::missing(format!(
                    "weft network {} behind Docker network {id} was removed; remove the Docker \
                     network with `{}` and create it again",
                    bound.short(),
                    command!("docker network rm {}", id)
                )));
            }
            // The weft network does not exist yet, or was deleted because no host used it.
            let name = match &docker.wanted.name {
                Some(name) => name.clone(),
                None => self.docker_name(id).await?,
            };
            let network = self.find_or_create(&docker.wanted, name).await?;
            if !self.record_binding(id, network.id).await? {
                // Docker removed its network during the lookup, before there was a weft network to
                // release.
                self.release_network(network.id).await;
            }
            return Ok(network);
        };
        let bound = network.id;
        match snapshot.cluster.conflict(bound) {
            // Two hosts created the network concurrently, and the other host's network won the
            // name.
            Some(other) if other.name == network.name && self.is_unused(bound) => {
                docker.wanted.check_same(other)?;
                self.record_binding(id, other.id).await?;
                self.remove_superseded(bound).await;
                Ok(Arc::clone(other))
            }
            // Any remaining conflict is reported by the next request on the network.
            Some(_) | None => Ok(Arc::clone(network)),
        }
    }

    /// Returns the weft network `name`, creating it from `wanted` if it does not exist.
    pub(super) async fn find_or_create(
        &self,
        wanted: &DesiredNetwork,
        name: Label,
    ) -> Result<Arc<Network>, Refusal> {
        for _ in 0..3 {
            let snapshot = self.latest_snapshot().await?;
            if let Some(network) = pools::by_name(&snapshot.cluster, &name) {
                match wanted.check_same(network) {
                    Ok(()) => return Ok(Arc::clone(network)),
                    // Docker has just removed the mismatched network, so delete it now instead of
                    // after the grace period.
                    Err(_) if self.released_mut().remove(&network.id).is_some() => {
                        self.control.end_network(network.id).await?;
                        continue;
                    }
                    Err(refusal) => return Err(refusal),
                }
            }
            if snapshot.warming_up {
                // The network may exist on peers that this agent has not synced with since it
                // started.
                let warmed_up = |snapshot: &Arc<Snapshot>| !snapshot.warming_up;
                let _ = self.snapshots().wait_for(warmed_up).await;
                continue;
            }
            let wanted = self.with_free_subnets(wanted, &snapshot.cluster).await?;
            match self.control.create_network(wanted.definition(name.clone())).await {
                Ok(id) => {
                    let snapshot = self.latest_snapshot().await?;
                    if let Some(network) = snapshot.cluster.network(id) {
                        return Ok(Arc::clone(network));
                    }
                }
                // A concurrent request created the network first.
                Err(refusal) if refusal.field == Some("name") => {}
                Err(refusal) => return Err(refusal),
            }
        }
        Err(Refusal::new(
            RefusalKind::Unavailable,
            format!(
                "network {name} is being created and removed concurrently; check `weft network \
             ls` and try again"
            ),
        ))
    }

    /// Replaces each automatically chosen subnet that overlaps an existing weft network.
    async fn with_free_subnets(
        &self,
        wanted: &DesiredNetwork,
        cluster: &Cluster,
    ) -> Result<DesiredNetwork, Refusal> {
        let mut wanted = wanted.clone();
        for range in wanted.ranges.iter_mut().filter(|range| range.picked) {
            let mut others = cluster.networks().flat_map(|network| &network.pools);
            if others.any(|pool| pool.subnet.overlaps(range.subnet.net())) {
                let kind = (range.subnet.family(), range.sized.then(|| range.subnet.prefix_len()));
                let random = rand::random();
                range.subnet =
                    self.registry.read(|known| pools::fresh(known, cluster, kind, random)).await?;
                range.gateway = None;
            }
        }
        Ok(wanted)
    }

    async fn docker_name(&self, id: &EngineId) -> Result<Label, Refusal> {
        let response = time::timeout(API_TIMEOUT, self.client.network(id)).await;
        let unknown = |why: String| {
            Refusal::new(
                RefusalKind::Unavailable,
                format!(
                    "cannot get the name of network {id} from Docker ({why}); create it with \
                     -o weft.network=NAME"
                ),
            )
        };
        match response {
            Ok(Ok(network)) => Ok(Label::standing_for(&network.name)),
            Ok(Err(error)) => Err(unknown(Chain(&error).to_string())),
            Err(_) => Err(unknown("request timed out".into())),
        }
    }

    /// Records the binding of a Docker network to a weft network. Returns `false` if Docker has
    /// removed its network.
    async fn record_binding(&self, id: &EngineId, network: NetworkId) -> Result<bool, Refusal> {
        self.change(|known| match known.networks.get_mut(id) {
            Some(docker) => {
                docker.network = Some(network);
                true
            }
            None => false,
        })
        .await
    }

    fn is_unused(&self, network: NetworkId) -> bool {
        self.snapshot().state.endpoints.of(network).next().is_none()
    }

    /// Removes a network unless it has services or policies, whose deletion Docker cannot confirm
    /// with the user.
    pub(super) async fn remove_undeclared(&self, network: NetworkId) -> Result<(), Refusal> {
        if self.snapshot().cluster.declarations(network).next().is_some() {
            tracing::warn!(%network, "keeping a network that has services or policies");
            return Ok(());
        }
        self.control.remove_network(network.to_string(), false).await
    }

    async fn remove_superseded(&self, network: NetworkId) {
        if let Err(refusal) = self.remove_undeclared(network).await {
            tracing::warn!(%network, %refusal, "failed to remove superseded network");
        }
    }

    /// Updates the registry and notifies subscribers.
    pub(super) async fn change<T>(
        &self,
        change: impl FnOnce(&mut super::registry::RegistryState) -> T,
    ) -> Result<T, Refusal> {
        let changed = self.registry.change(change).await.map_err(|error| unwritable(&error))?;
        self.plane.set_egress_sources(self.registry.current().egress_sources());
        self.changed.send_replace(());
        Ok(changed)
    }

    /// Returns a Docker network from the registry, or an error if it is unknown.
    pub(super) async fn docker_network(&self, id: &EngineId) -> Result<DockerNetwork, Refusal> {
        let known = self.registry.read(|known| known.networks.get(id).cloned()).await;
        known.ok_or_else(|| {
            Refusal::missing(format!(
                "Docker network {id} is unknown to weft; remove it with `{}` and create it again",
                command!("docker network rm {}", id)
            ))
        })
    }

    /// Marks a weft network as released by Docker, unless another local Docker network is still
    /// bound to it.
    pub(super) async fn release_network(&self, network: NetworkId) {
        if !self.bound().await.contains(&network) {
            self.released_mut().insert(network, Instant::now());
        }
    }

    /// Removes and returns the networks that Docker released at least `age` ago.
    pub(super) fn take_released(&self, age: Duration) -> Vec<NetworkId> {
        let mut released = self.released_mut();
        let old = released.iter().filter(|(_, since)| since.elapsed() >= age);
        let old: Vec<NetworkId> = old.map(|(network, _)| *network).collect();
        released.retain(|network, _| !old.contains(network));
        old
    }

    fn released_mut(&self) -> MutexGuard<'_, BTreeMap<NetworkId, Instant>> {
        self.released.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records an address reservation that has no endpoint yet.
    pub(super) fn keep_reservation(
        &self,
        network: NetworkId,
        ip: IpAddr,
        id: EndpointId,
        guess: Guess,
    ) {
        self.reserved_mut().insert((network, ip), Reserved { id, since: Instant::now(), guess });
    }

    /// Returns the containers for which `ip` was reserved, if Docker did not name one.
    pub(super) fn guess(&self, network: NetworkId, ip: IpAddr) -> Guess {
        self.reserved_mut().get(&(network, ip)).map(|it| it.guess.clone()).unwrap_or_default()
    }

    pub(super) fn take_reservation(&self, network: NetworkId, ip: IpAddr) -> Option<EndpointId> {
        self.reserved_mut().remove(&(network, ip)).map(|reserved| reserved.id)
    }

    /// Releases the reservation of `ip`, if there is one.
    pub(super) async fn release_reservation(
        &self,
        network: NetworkId,
        ip: IpAddr,
    ) -> Result<(), Refusal> {
        match self.take_reservation(network, ip) {
            Some(reservation) => self.control.release(reservation).await,
            None => Ok(()),
        }
    }

    pub(super) fn reservation(&self, network: NetworkId, ip: IpAddr) -> Option<EndpointId> {
        self.reserved_mut().get(&(network, ip)).map(|reserved| reserved.id)
    }

    /// Returns the address reservations older than `age`.
    pub(super) fn old_reservations(&self, age: Duration) -> Vec<(NetworkId, IpAddr)> {
        let reserved = self.reserved_mut();
        let old = reserved.iter().filter(|(_, reserved)| reserved.since.elapsed() > age);
        old.map(|(key, _)| *key).collect()
    }

    fn reserved_mut(&self) -> MutexGuard<'_, BTreeMap<(NetworkId, IpAddr), Reserved>> {
        self.reserved.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn unwritable(error: &FileError) -> Refusal {
    let message = format!("{}; check free disk space and directory permissions", Chain(error));
    Refusal::new(RefusalKind::Failed, message)
}

/// The timeout for Docker API requests that do not wait on a container, with headroom for a busy
/// host.
pub(super) const API_TIMEOUT: Duration = Duration::from_secs(5);
