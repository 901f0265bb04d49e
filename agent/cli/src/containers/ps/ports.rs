//! The column PORTS of `weft ps`.

use std::collections::BTreeMap;

use weft_api::types::{EndpointStatus, PublishedPort, ServiceStatus};
use weft_model::{EndpointId, Publication};
use weft_terminal::output;

use crate::{
    Client,
    client::ClientError,
    containers::host_ports::{HostPorts, ranges},
};

pub(super) struct Ports {
    of_containers: HostPorts,
    /// The ports of the services that each endpoint backs.
    of_services: BTreeMap<EndpointId, Vec<PublishedPort>>,
}

impl Ports {
    pub(super) async fn read(
        agent: &Client,
        of_containers: HostPorts,
    ) -> Result<Self, ClientError> {
        let mut ports = Self { of_containers, of_services: BTreeMap::new() };
        for service in agent.services(None).await? {
            ports.add_service(&service);
        }
        Ok(ports)
    }

    /// Adds the published ports of `service` to each of its backends.
    fn add_service(&mut self, service: &ServiceStatus) {
        let mut published = Vec::new();
        for port in &service.published {
            let Publication { host_ip, protocol, .. } = port.publication;
            for (host_port, container_port) in port.publication.pairs() {
                published.push(PublishedPort { host_ip, host_port, container_port, protocol });
            }
        }

        for backend in &service.backends {
            self.of_services.entry(backend.id).or_default().extend(&published);
        }
    }

    /// Returns the table cell for `endpoint`, which ends with `?` if its host has not responded.
    pub(super) fn of(&self, endpoint: &EndpointStatus) -> String {
        let mut entries = self.entries(endpoint);
        if self.of_container(endpoint).is_none() {
            entries.push("?".to_owned());
        }
        output::list(entries)
    }

    /// Returns the ports that the container publishes itself, or `None` if its host has not responded.
    pub(super) fn of_container(&self, endpoint: &EndpointStatus) -> Option<&[PublishedPort]> {
        self.of_containers.of(endpoint)
    }

    /// Returns the known ports of the container and of its services.
    pub(super) fn entries(&self, endpoint: &EndpointStatus) -> Vec<String> {
        let mut ports = self.of_services.get(&endpoint.id).cloned().unwrap_or_default();
        ports.extend(self.of_container(endpoint).unwrap_or_default());
        ranges(ports)
    }
}
