//! Applies the result of a container inspection to the container's endpoints.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    sync::{Arc, MutexGuard, PoisonError},
    time::UNIX_EPOCH,
};

use weft_api::types::FindingId;
use weft_control::{
    cluster::RunState,
    refusal::{Refusal, RefusalKind},
    request::Description,
};
use weft_host::container::{
    bandwidth::{BANDWIDTH_LABEL, Bandwidth},
    labels,
    naming::use_id,
    volumes::{is_local_directory, may_hold_data},
};
use weft_model::{
    Chain, CollectTree as _, Endpoint, EndpointId, Labels, NetworkId,
    reserved::container_state::is_paused_key,
};
use weft_vxlan::Namespace;

use super::{
    client::{ClientError, ContainerInspect, Health, Mount},
    driver::Driver,
    names,
    protocol::EngineId,
    registry::{RegistryState, SandboxAttachment},
    unlisted_ports,
};
use crate::{
    engines::inspected::{Inspected, ignored_labels, shared_identity},
    findings::{Reporter, found},
    health::{EngineContainer, EngineHealth},
};

impl Driver {
    /// Updates the names, labels, bandwidth limit, health and ports of a container's endpoints from
    /// a Docker inspection. For a container that shares a network namespace, it updates the owner.
    pub(super) async fn describe(&self, container: &str) -> Result<(), Refusal> {
        let root = self.inventory.borrow().root(container).to_owned();
        let inspected = self.inspect(container).await?;
        let root = match inspected {
            Some((details, inspected)) if details.owner.is_none() => {
                return self.describe_owner(details, inspected).await;
            }
            Some((details, _)) => {
                self.note_details(container, Some(details));
                self.inventory.borrow().root(container).to_owned()
            }
            None => root,
        };
        // An owner without endpoints is not in the inventory.
        if self.inventory.borrow().get(&root).is_none() {
            return Ok(());
        }
        match self.inspect(&root).await? {
            Some((details, inspected)) => self.describe_owner(details, inspected).await,
            None => Ok(()),
        }
    }

    /// Records a container that shares a network namespace, without updating its owner.
    pub(super) async fn note_member(&self, container: &str) {
        if let Ok(Some((details, _))) = self.inspect(container).await {
            self.note_details(container, Some(details));
        }
    }

    async fn describe_owner(
        &self,
        details: Inspected,
        inspected: ContainerInspect,
    ) -> Result<(), Refusal> {
        // A container that has never started has nothing to apply. This result must not replace
        // that of a later inspection.
        if inspected.state.status == "created" {
            return Ok(());
        }
        let (mut findings, mut unlisted) = (Vec::new(), Vec::new());
        // The container's DNS queries wait for its description, so the order must be known first.
        self.note_lookup_order(&inspected).await;
        let servers = super::resolver::servers_label(&inspected.host_config.dns).await;
        if inspected.host_config.dns.is_empty() {
            self.unread_config.set(servers.as_ref().err().map(|why| {
            found(
                FindingId::ContainerEngine,
                "Docker's configuration",
                format!("weft does not know Docker's DNS servers and address pools: {why}"),
                "correct the file; until then, containers under an egress policy use the host's DNS servers",
            )
        }));
        }
        let servers = servers.unwrap_or_default();
        let volume = own_volume(&inspected).await.map(|path| (labels::VOLUME.to_owned(), path));
        let (mut endpoints, mut limited) = (BTreeSet::new(), Ok(()));
        for settings in inspected.network_settings.networks.values() {
            let Ok(id) = EngineId::try_from(settings.endpoint_id.clone()) else { continue };
            let joined = self
                .registry
                .read(|known| known.endpoints.get(&id).and_then(|e| e.joined.clone()))
                .await;
            let Some(joined) = joined else { continue };
            endpoints.insert(joined.endpoint);
            let bandwidth = self.bandwidth_of(&id).await;
            let defaults = bandwidth.map(|limit| (BANDWIDTH_LABEL.to_owned(), limit.to_string()));
            let snapshot = self.snapshot();
            let Some(local) = snapshot.state.endpoints.by_id.get(&joined.endpoint) else {
                continue;
            };
            let network = local.endpoint.network;
            let selected = labels::selected(&snapshot.cluster, network);
            let (members, mut own) =
                (self.inventory.borrow().members_of(&inspected.id), Labels::from_iter(defaults));
            own.extend(servers.clone());
            own.extend(volume.clone());
            // Unlike `details`, this lacks the labels that the owner only inherits from its image.
            let kept = inspected.config.labels.clone().unwrap_or_default();
            shared_identity(&members, &kept).mark(&selected, &mut own);
            let description = names::description(&inspected, settings, own, &selected);
            let prefixes = snapshot.cluster.settings(network).docker_api.as_ref();
            if let Some(network) = snapshot.cluster.network(network).map(|it| &it.name) {
                let found =
                    unlisted_ports::finding(&inspected, (&description.name, network), prefixes);
                // Any network's Docker API may serve the container to Traefik.
                if found.is_none() || local.gateway_priority.is_some() {
                    unlisted.push(found);
                }
                let owner = (&description.name, &description.labels);
                findings.extend(ignored_labels(&members, owner, network));
                findings.extend(names::ignored_options(
                    &inspected,
                    settings,
                    &description,
                    network,
                ));
            }
            limited = limited.and(self.limit(network, &joined, &description.labels).await);
            self.update_endpoint(joined.endpoint, &local.endpoint, description, &inspected.id)
                .await?;
            let results = snapshot.state.endpoints.verdicts.get(&joined.endpoint);
            if results.is_some_and(|it| it.keys().any(is_paused_key)) != inspected.state.paused {
                self.record_pause(joined.endpoint, &inspected).await?;
            }
        }
        // One network that serves the container's labels is enough for Traefik.
        if unlisted.iter().all(Option::is_some) {
            findings.extend(unlisted.pop().flatten());
        }
        let health = inspected.state.health.as_ref().map(checked_health);
        self.note_details(&inspected.id, (!endpoints.is_empty()).then_some(details));
        self.note_container(&inspected.id, &endpoints, health.unwrap_or_default());
        let reporter = || self.control.findings.reporter();
        self.ignored().entry(inspected.id.clone()).or_insert_with(reporter).set(findings);
        limited.and(self.repair_ports(&inspected).await)
    }

    /// Records whether a container is paused. Inspections overlap and can finish in any order, so
    /// this repeats until Docker confirms the recorded state.
    async fn record_pause(
        &self,
        endpoint: EndpointId,
        inspected: &ContainerInspect,
    ) -> Result<(), Refusal> {
        let mut is_paused = inspected.state.paused;
        loop {
            self.control.set_paused(endpoint, is_paused).await?;
            match self.client.container(&inspected.id).await {
                Ok(now) if now.state.paused != is_paused => is_paused = now.state.paused,
                Ok(_) | Err(_) => return Ok(()),
            }
        }
    }

    /// Inspects a container. If it has been removed, forgets it and returns `None`.
    async fn inspect(&self, id: &str) -> Result<Option<(Inspected, ContainerInspect)>, Refusal> {
        let outcome = async {
            let inspected = self.client.container(id).await?;
            Ok::<_, ClientError>((details(&inspected), self.without_inherited(inspected).await?))
        };
        match outcome.await {
            Ok(found) => Ok(Some(found)),
            Err(error) if error.is_missing() => {
                self.forget_container(id);
                Ok(None)
            }
            Err(error) => Err(Refusal::new(RefusalKind::Unavailable, Chain(&error).to_string())),
        }
    }

    /// Removes the Compose labels that a container inherited from its image.
    async fn without_inherited(
        &self,
        mut inspected: ContainerInspect,
    ) -> Result<ContainerInspect, ClientError> {
        if names::lacks_service_alias(&inspected)
            && let Some(labels) = &mut inspected.config.labels
        {
            match self.client.image_labels(&inspected.image).await {
                Ok(image) => names::remove_inherited(labels, &image),
                Err(error) if error.is_missing() => {}
                Err(error) => return Err(error),
            }
        }
        Ok(inspected)
    }

    async fn note_lookup_order(&self, inspected: &ContainerInspect) {
        let snapshot = self.snapshot();
        let weft_networks = |known: &RegistryState| -> BTreeMap<_, _> {
            let endpoints = inspected.network_settings.networks.values();
            endpoints
                .filter_map(|settings| {
                    let id = EngineId::try_from(settings.endpoint_id.clone()).ok()?;
                    let network = known.network_of(known.endpoints.get(&id)?)?;
                    Some((settings.endpoint_id.as_str(), &**snapshot.cluster.network(network)?))
                })
                .collect_tree()
        };
        let networks = self.registry.read(weft_networks).await;
        self.lookup_order().update(inspected, &networks);
    }

    /// Applies `description` to an endpoint of container `id` if it differs. Falls back to the
    /// container ID if another local container has the name.
    async fn update_endpoint(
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
                if description.is_of(now) {
                    Ok(())
                } else {
                    self.control.describe(endpoint, description).await
                }
            }
            outcome => outcome,
        }
    }

    /// Returns the per-container bandwidth limit of the endpoint's Docker network.
    async fn bandwidth_of(&self, endpoint: &EngineId) -> Option<Bandwidth> {
        let bandwidth = |known: &RegistryState| {
            let endpoint = known.endpoints.get(endpoint)?;
            known.networks.get(&endpoint.network)?.wanted.bandwidth
        };
        self.registry.read(bandwidth).await
    }

    /// Applies the bandwidth limit from a container's labels. This must wait until Docker has moved
    /// the interface into the sandbox.
    async fn limit(
        &self,
        network: NetworkId,
        joined: &SandboxAttachment,
        labels: &Labels,
    ) -> Result<(), Refusal> {
        // An invalid label has its own finding.
        let Ok(Some(bandwidth)) = Bandwidth::of(labels) else { return Ok(()) };
        let sandbox = Namespace::open(&joined.sandbox)
            .map_err(|error| Refusal::field("sandbox", Chain(&error).to_string()))?;
        bandwidth.apply(&self.plane, network, joined.endpoint, sandbox).await
    }

    /// Records a container's endpoints and health status.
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

    pub(super) fn forget_container(&self, id: &str) {
        self.lookup_order().remove(id);
        self.ignored().remove(id);
        self.note_container(id, &BTreeSet::new(), EngineHealth::Unchecked);
        self.note_details(id, None);
    }

    fn note_details(&self, id: &str, details: Option<Inspected>) {
        self.inventory.send_if_modified(|known| {
            let is_changed = known.get(id).map(Arc::as_ref) != details.as_ref();
            match details {
                _ if !is_changed => {}
                Some(details) => Arc::make_mut(known).insert(details),
                None => Arc::make_mut(known).remove(id),
            }
            is_changed
        });
    }

    fn ignored(&self) -> MutexGuard<'_, BTreeMap<String, Reporter>> {
        self.ignored.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the health that Docker's checks have found. Docker also calls a container unhealthy from
/// the start of a pause until the first check after it, although none has failed.
fn checked_health(health: &Health) -> EngineHealth {
    match (EngineHealth::from_docker(&health.status), health.log.iter().flatten().last()) {
        (EngineHealth::Unhealthy, last) if health.failing_streak == Some(0) => match last {
            Some(check) if check.exit_code == 0 => EngineHealth::Healthy,
            Some(_) | None => EngineHealth::Starting,
        },
        (reported, _) => reported,
    }
}

/// Returns the mount point of the first writable volume whose data only this host has.
async fn own_volume(inspected: &ContainerInspect) -> Option<String> {
    let is_candidate = |Mount { kind, driver, destination, writable }: &&Mount| {
        let is_on_host = kind == "bind" || kind == "volume" && driver == "local";
        *writable && is_on_host && may_hold_data(Path::new(destination), kind == "bind")
    };
    let mounts = inspected.mounts.iter().filter(is_candidate);
    let paths: BTreeSet<_> = mounts.map(|mount| mount.destination.clone()).collect_tree();
    if paths.is_empty() {
        return None;
    }
    let process = format!("/proc/{}", inspected.state.pid);
    let is_local = move |path: &String| is_local_directory(Path::new(&process), Path::new(path));
    let found = tokio::task::spawn_blocking(move || paths.into_iter().find(is_local)).await;
    Some(found.ok()??.chars().take(MAX_PATH_CHARS).collect())
}

/// Leaves room in an endpoint's record for the container's labels.
const MAX_PATH_CHARS: usize = 100;

fn details(inspected: &ContainerInspect) -> Inspected {
    let ContainerInspect { config, state, .. } = inspected;
    let owner = Inspected::owner_in(&inspected.host_config.network_mode);
    // Docker reports no ports for a container without its own network namespace.
    let exposed = config.exposed_ports.iter().filter(|_| owner.is_none());
    let created = humantime::parse_rfc3339(&inspected.created).ok();
    let health = state.health.as_ref().map(|health| EngineHealth::from_docker(&health.status));
    Inspected {
        id: inspected.id.clone(),
        name: inspected.name.clone(),
        labels: config.labels.clone().unwrap_or_default(),
        ports: exposed.flat_map(BTreeMap::keys).cloned().collect(),
        created: created.and_then(|at| Some(at.duration_since(UNIX_EPOCH).ok()?.as_secs())),
        state: match health.unwrap_or_default() {
            _ if state.paused || !state.running => RunState::Stopped,
            EngineHealth::Unchecked => RunState::Running,
            EngineHealth::Healthy => RunState::Healthy,
            EngineHealth::Starting => RunState::Starting,
            EngineHealth::Unhealthy => RunState::Unhealthy,
        },
        owner,
    }
}
