//! Changes the settings of a network, which are stored in a reserved service record.

use std::sync::Arc;

use weft_model::{NetworkId, NetworkSettings, ServiceState};

use crate::{
    capabilities,
    controller::Controller,
    lookup,
    merge::{Edit, Field},
    refusal::Refusal,
    request::{ServiceKey, UpdateNetwork},
    settings_definition,
};

impl Controller {
    /// Adds the entries of `more` to the current settings.
    pub(in crate::controller) fn extend_network(
        &mut self,
        network: &str,
        more: NetworkSettings,
    ) -> Result<NetworkId, Refusal> {
        let id = lookup::network(&self.cache.cluster, network)?.id;
        let current =
            self.current(&ServiceKey { network: id, name: NetworkSettings::record_name(id) });
        let before = current.as_ref().map(NetworkSettings::from_record).unwrap_or_default();
        let label_ports = Some(more.label_ports).filter(|ports| !ports.is_empty());
        let update = UpdateNetwork {
            label_ports: label_ports.map(|ports| [before.label_ports, ports].concat()),
            docker_api: more
                .docker_api
                .map(|it| Some(&it | &before.docker_api.unwrap_or_default())),
        };
        self.update_network(network, update)
    }

    pub(in crate::controller) fn update_network(
        &mut self,
        network: &str,
        update: UpdateNetwork,
    ) -> Result<NetworkId, Refusal> {
        let network = Arc::clone(lookup::network(&self.cache.cluster, network)?);
        let key =
            ServiceKey { network: network.id, name: NetworkSettings::record_name(network.id) };
        let current = self.current(&key);
        let before = current.as_ref().map(NetworkSettings::from_record).unwrap_or_default();
        let label_ports = update.label_ports.is_some().then_some(Field::LabelPorts);
        let docker_api = update.docker_api.is_some().then_some(Field::DockerApi);
        let confirmed: Vec<_> = label_ports.into_iter().chain(docker_api).collect();
        let settings = settings_definition::updated(&before, update)?;
        if settings == before && (confirmed.is_empty() || self.record(&key).is_none()) {
            return Ok(network.id);
        }
        // An older node must not prevent turning a feature off.
        let in_use = capabilities::of_settings(&network, &before);
        let needed = capabilities::of_settings(&network, &settings).into_iter();
        capabilities::require(&self.cache.cluster, needed.filter(|one| !in_use.contains(one)))?;
        let state = if settings == NetworkSettings::NONE {
            ServiceState::Removed
        } else {
            let record = settings.to_record(network.id);
            self.admit_service(&network, &record, current.as_ref())?;
            ServiceState::Defined(Box::new(record))
        };
        tracing::info!(network = %network.name, ?settings, "network settings updated");
        self.write_service(&key, Edit { confirmed, ..Edit::new(state) });
        Ok(network.id)
    }
}
