//! Applies the result of a container inspection to the container's endpoints.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use weft_model::{Chain, Endpoint, EndpointId, Labels, NetworkId};
use weft_vxlan::Namespace;

use super::{
    client::{ClientError, ContainerInspect},
    driver::Driver,
    names,
    protocol::EngineId,
    registry::{RegistryState, SandboxAttachment},
};
use crate::{
    engines::naming::use_id,
    health::{EngineContainer, EngineHealth},
    host::bandwidth::{BANDWIDTH_LABEL, Bandwidth},
    labels,
};
use weft_control::{
    refusal::{Refusal, RefusalKind},
    request::Description,
};

impl Driver {
    /// Updates the names, labels, bandwidth limit and health of a container's endpoints from a
    /// Docker inspection.
    pub(super) async fn describe(&self, container: &str) -> Result<(), Refusal> {
        let inspected = match self.inspect(container).await {
            Ok(inspected) => inspected,
            // The container has been removed.
            Err(error) if error.is_missing() => {
                self.forget_container(container);
                return Ok(());
            }
            Err(error) => {
                let why = Chain(&error).to_string();
                return Err(Refusal::new(RefusalKind::Unavailable, why));
            }
        };
        // The container's DNS queries wait for its description, so the order must be known first.
        self.note_lookup_order(&inspected).await;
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
            let description =
                names::description(&inspected, settings, Labels::from_iter(defaults), &selected);
            limited = limited.and(self.limit(network, &joined, &description.labels).await);
            self.update_endpoint(joined.endpoint, &local.endpoint, description, &inspected.id)
                .await?;
        }
        let health = inspected.state.health.as_ref().map(|h| EngineHealth::from_docker(&h.status));
        self.note_container(&inspected.id, &endpoints, health.unwrap_or_default());
        limited
    }

    /// Inspects a container, omitting Compose labels that it inherited from its image.
    async fn inspect(&self, container: &str) -> Result<ContainerInspect, ClientError> {
        let mut inspected = self.client.container(container).await?;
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
                .collect()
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
        self.note_container(id, &BTreeSet::new(), EngineHealth::Unchecked);
    }
}
