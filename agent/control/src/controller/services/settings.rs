//! Changes the settings of a network, which are stored in a reserved service record.

use std::sync::Arc;

use weft_model::{DockerMode, Network, NetworkId, NetworkSettings, ServiceState};

use crate::{
    cluster::lookup,
    controller::Controller,
    networks::settings as settings_definition,
    records::merge::{DOCKER, Edit, Field, METRICS},
    refusal::{Refusal, refuse},
    request::{ServiceKey, SettingLists, UpdateNetwork},
};

impl Controller {
    /// Adds the entries of `more` to the current settings.
    pub(in crate::controller) fn extend_network(
        &mut self,
        network: &str,
        more: SettingLists,
    ) -> Result<NetworkId, Refusal> {
        let before = self.settings(lookup::network(&self.cache.cluster, network)?.id);

        let mut update = UpdateNetwork { label_ports: None, docker_api: None };
        if !more.label_ports.is_empty() {
            update.label_ports = Some([before.label_ports, more.label_ports].concat());
        }
        if let Some(added) = more.docker_api {
            let combined = &added | &before.docker_api.unwrap_or_default();
            update.docker_api = Some(Some(combined));
        }
        self.update_network(network, update)
    }

    /// Replaces the settings that `update` names, and keeps the others.
    pub(in crate::controller) fn update_network(
        &mut self,
        network: &str,
        update: UpdateNetwork,
    ) -> Result<NetworkId, Refusal> {
        let network = Arc::clone(lookup::network(&self.cache.cluster, network)?);
        let mut confirmed = Vec::new();
        if update.label_ports.is_some() {
            confirmed.push(Field::LabelPorts);
        }
        if update.docker_api.is_some() {
            confirmed.push(Field::DockerApi);
        }

        let mut settings = self.settings(network.id);
        let lists = settings_definition::updated(&SettingLists::from(&settings), update)?;
        settings.label_ports = lists.label_ports;
        settings.docker_api = lists.docker_api;
        // Keep the overridden ports for as long as labels may publish any port.
        if settings.label_ports.is_empty() {
            settings.overridden_ports.clear();
        }
        self.write_settings(&network, &settings, confirmed)
    }

    /// Adds an existing network to Docker, or with `None` returns to the mode of its definition.
    pub(in crate::controller) fn set_docker_mode(
        &mut self,
        network: &str,
        mode: Option<DockerMode>,
    ) -> Result<NetworkId, Refusal> {
        let network = Arc::clone(lookup::network(&self.cache.cluster, network)?);
        self.check_docker_mode(&network, mode)?;

        let docker = mode.map(|mode| mode.min(DockerMode::full(network.internal)));
        // A mode in the network's labels makes the setting redundant, so do not store the setting
        // then. The exception is the gateway mode: as a setting, it also applies to the Docker
        // networks that users have created themselves, which the label does not.
        let adds_to_labels = |mode: &DockerMode| {
            *mode == DockerMode::Gateway || DockerMode::of(&network.labels).is_none()
        };

        let mut settings = self.settings(network.id);
        settings.docker = docker.filter(adds_to_labels);
        settings.unknown.remove(DOCKER);
        self.write_settings(&network, &settings, vec![Field::named(DOCKER)])
    }

    /// Refuses to add a host-local or Swarm network to Docker, and to undo a mode that is part of the
    /// network's definition.
    fn check_docker_mode(
        &self,
        network: &Network,
        mode: Option<DockerMode>,
    ) -> Result<(), Refusal> {
        let Network { name, driver, .. } = network;
        if mode.is_some() && driver.is_local() {
            return refuse(
                "driver",
                format!(
                    "cannot add network {name} to Docker: a {driver} network is local to one host; \
                     run `docker network create -d {driver}` instead"
                ),
            );
        }

        let cluster = &self.cache.cluster;
        if mode.is_some()
            && cluster.has_swarm_tasks(network.id)
            && !cluster.is_synced_to_docker(network)
        {
            return Err(Refusal::conflict(
                "network",
                format!(
                    "cannot add network {name} to Docker: Swarm manages it; to make weft its \
                     gateway, {}",
                    cluster.gateway_switch(network)
                ),
            ));
        }

        if mode.is_none() && DockerMode::is_full(network) {
            return Err(Refusal::conflict(
                "network",
                format!(
                    "cannot undo --docker for network {name}: it is part of the network's \
                     definition; create another network without it"
                ),
            ));
        }
        Ok(())
    }

    /// Sets whether the network's containers may read the metrics and the scrape targets.
    pub(in crate::controller) fn set_metrics(
        &mut self,
        network: &str,
        enabled: bool,
    ) -> Result<NetworkId, Refusal> {
        let network = Arc::clone(lookup::network(&self.cache.cluster, network)?);
        if enabled && !network.driver.has_gateway() {
            let Network { name, driver, .. } = &*network;
            let message = format!(
                "cannot serve metrics on network {name}: weft has no address on a {driver} \
                 network; use an overlay or bridge network"
            );
            return refuse("metrics", message);
        }

        let mut settings = self.settings(network.id);
        settings.metrics = enabled;
        settings.unknown.remove(METRICS);
        self.write_settings(&network, &settings, vec![Field::named(METRICS)])
    }

    /// Marks a transient network so that it is not removed automatically when it becomes
    /// unused.
    pub(in crate::controller) fn keep_network(&mut self, network: &Network) -> Result<(), Refusal> {
        let mut settings = self.settings(network.id);
        settings.kept = true;
        self.write_settings(network, &settings, Vec::new()).map(drop)
    }

    fn settings(&self, network: NetworkId) -> NetworkSettings {
        self.current(&key(network)).as_ref().map_or_default(NetworkSettings::from_record)
    }

    /// Stores `settings`. `confirmed` lists the fields that the request sets explicitly. Setting a
    /// field resolves any conflict in it, even if its value stays the same.
    fn write_settings(
        &mut self,
        network: &Network,
        settings: &NetworkSettings,
        confirmed: Vec<Field>,
    ) -> Result<NetworkId, Refusal> {
        let key = key(network.id);
        let before = self.settings(network.id);
        // Skip the write if nothing has changed, unless the request confirms fields of an existing
        // record, which resolves conflicts in them.
        if *settings == before && (confirmed.is_empty() || self.record(&key).is_none()) {
            return Ok(network.id);
        }

        if turns_on_a_setting(&before, settings) && !network.driver.is_local() {
            self.check_no_node_is_outdated(&format!("add a setting to network {}", network.name))?;
        }

        let state = match settings.to_record(network.id) {
            None => ServiceState::Removed,
            Some(record) => {
                let current = self.current(&key);
                self.check_service_fits(network, &record, current.as_ref())?;
                ServiceState::Defined(Box::new(record))
            }
        };

        tracing::info!(network = %network.name, ?settings, "network settings updated");
        self.write_service(&key, Edit { confirmed, ..Edit::new(state) });
        Ok(network.id)
    }
}

/// Returns whether `after` turns on a setting that grants access. The Docker mode does not count,
/// because egress policies apply only with weft's gateway.
fn turns_on_a_setting(before: &NetworkSettings, after: &NetworkSettings) -> bool {
    let are_on = |settings: &NetworkSettings| {
        [!settings.label_ports.is_empty(), settings.docker_api.is_some(), settings.metrics]
    };
    are_on(before).into_iter().zip(are_on(after)).any(|(was_on, is_on)| is_on && !was_on)
}

fn key(network: NetworkId) -> ServiceKey {
    ServiceKey { network, name: NetworkSettings::record_name(network) }
}
