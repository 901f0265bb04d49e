//! What all handlers share, and which network of the cluster one of Docker's stands for.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::{
    sync::watch,
    time::{self, Instant},
};
use weft_model::{Chain, EndpointId, Label, Network, NetworkId, NodeId};
use weft_vxlan::DataPlane;

use super::{
    client::Client,
    desired::DesiredNetwork,
    name_conflicts::Listed,
    pools,
    protocol::EngineId,
    registry::{DockerNetwork, Registry, RegistryError},
};
use crate::{
    api::{
        findings::{Found, found},
        types::{Finding, FindingId},
    },
    control::{Control, Snapshots},
    health::EngineContainers,
};
use weft_control::{
    Snapshot,
    cluster::Cluster,
    refusal::{Refusal, RefusalKind},
};

/// The driver behind Docker's two plugins. One for all calls.
pub(super) struct Driver {
    pub(super) registry: Registry,
    pub(super) control: Control,
    pub(super) client: Client,
    pub(super) plane: DataPlane,
    snapshots: Snapshots,
    /// Addresses that Docker has and no endpoint yet.
    reserved: Mutex<BTreeMap<(NetworkId, IpAddr), Reserved>>,
    /// The cluster's networks that Docker has removed, and when: they end if nobody takes them up again.
    released: Mutex<BTreeMap<NetworkId, Instant>>,
    /// Docker's networks that cannot be used, and why.
    unusable: Mutex<BTreeMap<EngineId, String>>,
    /// Networks that all hosts' Docker shall have, or no longer, and this host's will not.
    pub(super) unsynced: Mutex<Vec<Found>>,
    /// Docker's networks of other drivers, for those that have a name of the cluster's.
    pub(super) listed: Mutex<Listed>,
    /// What other hosts say of networks that this host's Docker has.
    pub(super) peer_findings: Mutex<BTreeMap<NodeId, Vec<Finding>>>,
    /// Held while a network is looked for or made: Docker's calls overlap.
    binding: tokio::sync::Mutex<()>,
    /// Held while Docker's gateway bridge is looked for or made.
    pub(super) bridging: tokio::sync::Mutex<()>,
    /// Tells of every network, endpoint or sandbox that came or went.
    pub(super) changed: watch::Sender<()>,
    /// Docker's containers behind endpoints, with what their health checks say.
    pub(super) containers: watch::Sender<Arc<EngineContainers>>,
}

#[derive(Clone, Copy)]
struct Reserved {
    id: EndpointId,
    since: Instant,
}

impl Driver {
    pub(super) fn new(
        registry: Registry,
        control: Control,
        snapshots: Snapshots,
        client: Client,
        plane: DataPlane,
    ) -> Self {
        Self {
            registry,
            control,
            client,
            plane,
            snapshots,
            reserved: Mutex::default(),
            released: Mutex::default(),
            unusable: Mutex::default(),
            unsynced: Mutex::default(),
            listed: Mutex::default(),
            peer_findings: Mutex::default(),
            binding: tokio::sync::Mutex::default(),
            bridging: tokio::sync::Mutex::default(),
            changed: watch::channel(()).0,
            containers: watch::Sender::default(),
        }
    }

    pub(super) fn snapshot(&self) -> Arc<Snapshot> {
        Arc::clone(&self.snapshots.borrow())
    }

    pub(super) fn snapshots(&self) -> Snapshots {
        self.snapshots.clone()
    }

    /// What the core knows once it has done everything that it was asked for before.
    async fn newest(&self) -> Result<Arc<Snapshot>, Refusal> {
        self.control.usage().await?;
        Ok(self.snapshot())
    }

    /// The cluster's network that one of Docker's stands for. It is looked for, and made if need be,
    /// when it is first asked for: only then does Docker tell its name.
    ///
    /// # Errors
    ///
    /// Docker's network is unknown, or the cluster's is another one or was removed.
    pub(super) async fn bind(&self, id: &EngineId) -> Result<Arc<Network>, Refusal> {
        // One that is unknown is no network of ours to speak of.
        self.docker_network(id).await?;
        let bound = self.look_up(id).await;
        match &bound {
            Ok(_) => self.forget_finding(id),
            Err(refusal) => {
                self.unusable_mut().insert(id.clone(), refusal.message.clone());
            }
        }
        bound
    }

    /// What an operator should look at.
    pub(super) fn findings(&self) -> Vec<Found> {
        let unusable = self.unusable_mut();
        let unusable = unusable.iter().map(|(id, why)| {
            found(
                FindingId::DockerNetwork,
                format!("Docker's network {id}"),
                format!("Docker's network {id} cannot be used: {why}"),
                "remove it with docker network rm, and create it as the reason says",
            )
        });
        let unsynced = self.unsynced.lock().unwrap_or_else(PoisonError::into_inner).clone();
        unusable.chain(unsynced).chain(self.namesakes()).collect()
    }

    pub(super) fn forget_finding(&self, network: &EngineId) {
        self.unusable_mut().remove(network);
    }

    fn unusable_mut(&self) -> MutexGuard<'_, BTreeMap<EngineId, String>> {
        self.unusable.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn look_up(&self, id: &EngineId) -> Result<Arc<Network>, Refusal> {
        let _one = self.binding.lock().await;
        let docker = self.docker_network(id).await?;
        let snapshot = self.snapshot();
        let bound = docker.network.and_then(|bound| snapshot.cluster.network(bound));
        let Some(network) = bound else {
            // Of one that all hosts shall have somebody has said that it has ended.
            if let Some(bound) = docker.network.filter(|_| docker.wanted.synced) {
                return Err(Refusal::missing(format!(
                    "the cluster's network {} of Docker's network {id} was removed: remove Docker's with docker network rm, and create it again",
                    bound.short()
                )));
            }
            // Not made yet, or it has ended because no host used it.
            let name = match &docker.wanted.name {
                Some(name) => name.clone(),
                None => self.docker_name(id).await?,
            };
            let network = self.find_or_create(&docker.wanted, name).await?;
            if !self.note_binding(id, network.id).await? {
                // Docker has removed it meanwhile, and told us before there was anything to end.
                self.release_network(network.id).await;
            }
            return Ok(network);
        };
        let bound = network.id;
        match snapshot.cluster.conflict(bound) {
            // Two hosts created it in the same moment; the other one has the name.
            Some(other) if other.name == network.name && self.is_unused(bound) => {
                docker.wanted.check_same(other)?;
                self.note_binding(id, other.id).await?;
                self.remove_superseded(bound).await;
                Ok(Arc::clone(other))
            }
            // A request says what the conflict is.
            Some(_) | None => Ok(Arc::clone(network)),
        }
    }

    /// The cluster's network called `name`, made as `wanted` if there is none.
    pub(super) async fn find_or_create(
        &self,
        wanted: &DesiredNetwork,
        name: Label,
    ) -> Result<Arc<Network>, Refusal> {
        for _ in 0..3 {
            let snapshot = self.newest().await?;
            if let Some(network) = pools::by_name(&snapshot.cluster, &name) {
                match wanted.check_same(network) {
                    Ok(()) => return Ok(Arc::clone(network)),
                    // What Docker has just removed need not be waited for.
                    Err(_) if self.released_mut().remove(&network.id).is_some() => {
                        self.control.end_network(network.id).await?;
                        continue;
                    }
                    Err(refusal) => return Err(refusal),
                }
            }
            if snapshot.warming_up {
                // It may be there, and not have been heard of since this agent started.
                let heard = |snapshot: &Arc<Snapshot>| !snapshot.warming_up;
                let _ = self.snapshots().wait_for(heard).await;
                continue;
            }
            let wanted = self.with_free_subnets(wanted, &snapshot.cluster).await?;
            match self.control.create_network(wanted.definition(name.clone())).await {
                Ok(id) => {
                    let snapshot = self.newest().await?;
                    if let Some(network) = snapshot.cluster.network(id) {
                        return Ok(Arc::clone(network));
                    }
                }
                // Somebody else was quicker.
                Err(refusal) if refusal.field == Some("name") => {}
                Err(refusal) => return Err(refusal),
            }
        }
        Err(Refusal::new(
            RefusalKind::Unavailable,
            format!("network {name} comes and goes: see weft network ls, then try again"),
        ))
    }

    /// A subnet that was picked for another network than this one turned out to be is replaced.
    async fn with_free_subnets(
        &self,
        wanted: &DesiredNetwork,
        cluster: &Cluster,
    ) -> Result<DesiredNetwork, Refusal> {
        let mut wanted = wanted.clone();
        for range in wanted.ranges.iter_mut().filter(|range| range.picked) {
            let mut others = cluster.networks().flat_map(|network| &network.pools);
            if others.any(|pool| pool.subnet.overlaps(range.subnet.net())) {
                let family = range.subnet.family();
                let random = rand::random();
                range.subnet = self
                    .registry
                    .read(|known| pools::fresh(known, cluster, family, random))
                    .await?;
                range.gateway = None;
            }
        }
        Ok(wanted)
    }

    async fn docker_name(&self, id: &EngineId) -> Result<Label, Refusal> {
        let asked = time::timeout(QUICK, self.client.network(id)).await;
        let unknown = |why: String| {
            Refusal::new(
                RefusalKind::Unavailable,
                format!(
                    "Docker does not say what its network {id} is called ({why}): create it with -o weft.network=NAME"
                ),
            )
        };
        match asked {
            Ok(Ok(network)) => Ok(Label::standing_for(&network.name)),
            Ok(Err(error)) => Err(unknown(Chain(&error).to_string())),
            Err(_) => Err(unknown("no answer in time".into())),
        }
    }

    /// Notes which network of the cluster one of Docker's stands for; returns whether Docker still has
    /// it.
    async fn note_binding(&self, id: &EngineId, network: NetworkId) -> Result<bool, Refusal> {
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

    async fn remove_superseded(&self, network: NetworkId) {
        if let Err(refusal) = self.control.remove_network(network.to_string(), false).await {
            tracing::warn!(%network, %refusal, "a superseded network stays");
        }
    }

    /// Changes the registry and tells of it.
    pub(super) async fn change<T>(
        &self,
        change: impl FnOnce(&mut super::registry::Known) -> T,
    ) -> Result<T, Refusal> {
        let changed = self.registry.change(change).await.map_err(|error| unwritable(&error))?;
        self.changed.send_replace(());
        Ok(changed)
    }

    /// Docker's network, which must be known.
    pub(super) async fn docker_network(&self, id: &EngineId) -> Result<DockerNetwork, Refusal> {
        let known = self.registry.read(|known| known.networks.get(id).cloned()).await;
        known.ok_or_else(|| {
            Refusal::missing(format!(
                "weft does not know Docker's network {id}: remove it with docker network rm, and create it again"
            ))
        })
    }

    /// Takes note that Docker has removed a network of the cluster. It may have it under another name
    /// too.
    pub(super) async fn release_network(&self, network: NetworkId) {
        if !self.bound().await.contains(&network) {
            self.released_mut().insert(network, Instant::now());
        }
    }

    /// The networks that Docker removed `age` ago or earlier; each is told once.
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

    /// Takes note of an address that waits for its endpoint.
    pub(super) fn keep_reservation(&self, network: NetworkId, ip: IpAddr, id: EndpointId) {
        self.reserved_mut().insert((network, ip), Reserved { id, since: Instant::now() });
    }

    pub(super) fn take_reservation(&self, network: NetworkId, ip: IpAddr) -> Option<EndpointId> {
        self.reserved_mut().remove(&(network, ip)).map(|reserved| reserved.id)
    }

    pub(super) fn reservation(&self, network: NetworkId, ip: IpAddr) -> Option<EndpointId> {
        self.reserved_mut().get(&(network, ip)).map(|reserved| reserved.id)
    }

    /// The addresses that have waited for longer than `age`.
    pub(super) fn old_reservations(&self, age: Duration) -> Vec<(NetworkId, IpAddr)> {
        let reserved = self.reserved_mut();
        let old = reserved.iter().filter(|(_, reserved)| reserved.since.elapsed() > age);
        old.map(|(key, _)| *key).collect()
    }

    fn reserved_mut(&self) -> MutexGuard<'_, BTreeMap<(NetworkId, IpAddr), Reserved>> {
        self.reserved.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn unwritable(error: &RegistryError) -> Refusal {
    Refusal::new(RefusalKind::Failed, Chain(error).to_string())
}

/// How long Docker may take for what it knows without waiting for anything, on a busy host too.
pub(super) const QUICK: Duration = Duration::from_secs(5);
