//! Refuses a new container whose label claims the port of another service.
//!
//! Such a container would not get the port at once, because the oldest claim wins. But it would take
//! the port, and the other service's visitors, as soon as that service restarts.

use weft_model::{Endpoint, NetworkId, Publication, QualifiedName};

use super::{Cluster, ServiceView, label_ports, labelled_service, may_serve};
use crate::{host_port::clash, refusal::Refusal, services::labels::ServiceLabels};

impl Cluster {
    /// Fails if another service has a port that the labels of `new` claim. `attaching` are the
    /// endpoints that this host has accepted, but not published yet.
    pub(crate) fn check_label_ports(
        &self,
        new: &Endpoint,
        attaching: &[&Endpoint],
    ) -> Result<(), Refusal> {
        for port in self.claimed_ports(new) {
            let holders = self.holders_of(&port);
            if let Some((service, held)) =
                holders.iter().find(|(service, held)| !is_replica_of(new, service, held))
            {
                return Err(self.taken(&port, &holder_name(service, held), service.network));
            }

            // A starting container is no backend yet, but is next in line for a free port.
            if holders.is_empty()
                && let Some(rival) = self.starting_rival(new, &port, attaching)
            {
                return Err(self.taken(&port, &service_name(rival), rival.network));
            }
        }
        Ok(())
    }

    /// Returns the ports that the labels of `endpoint` claim once it is a backend.
    fn claimed_ports(&self, endpoint: &Endpoint) -> Vec<Publication> {
        let Ok(Some(labels)) = ServiceLabels::parse(&endpoint.labels) else { return Vec::new() };
        let Some(network) = self.network(endpoint.network) else { return Vec::new() };
        let service = self.service_for(endpoint, labelled_service(endpoint));
        if endpoint.is_one_off() || service.is_some_and(|service| service.definition().is_some()) {
            return Vec::new();
        }

        let settings = self.settings(network.id);
        let mut ports = labels.published;
        ports.retain(|port| label_ports::refusal(port, network, settings).is_none());
        ports
    }

    /// Returns the open ports that overlap `port`, each with its service.
    fn holders_of(&self, port: &Publication) -> Vec<(ServiceView<'_>, &Publication)> {
        let mut holders = Vec::new();
        for service in self.networks().flat_map(|network| self.services(network.id)) {
            let overlapping = service.published().filter(|held| clash(held, port));
            holders.extend(overlapping.map(|held| (service, held)));
        }
        holders
    }

    /// Returns a container of another service that is not a backend yet, and also claims `port`.
    fn starting_rival<'a>(
        &'a self,
        new: &Endpoint,
        port: &Publication,
        attaching: &[&'a Endpoint],
    ) -> Option<&'a Endpoint> {
        let placed = self.networks().flat_map(|network| self.endpoints(network.id));
        let pending = placed.map(|placed| placed.endpoint).filter(|endpoint| !may_serve(endpoint));
        pending.chain(attaching.iter().copied()).find(|other| {
            !are_replicas(new, other)
                && self.claimed_ports(other).iter().any(|claimed| clash(claimed, port))
        })
    }

    fn taken(&self, port: &Publication, holder: &str, network: NetworkId) -> Refusal {
        let network =
            self.network(network).map_or_else(|| network.short(), |known| known.name.to_string());
        let message = format!(
            "host port {}/{} in the label weft.publish is already published by service {holder} \
             in network {network}; choose another port, or remove it from that service first",
            port.ports(),
            port.protocol
        );
        Refusal::conflict("labels", message)
    }
}

/// Returns whether `new` belongs to the `service` that has the port `held`. The network does not
/// matter, because an application that moves to another network keeps its ports.
fn is_replica_of(new: &Endpoint, service: &ServiceView<'_>, held: &Publication) -> bool {
    if service.definition().is_none() {
        return service.backends_of(held).any(|backend| are_replicas(new, backend.endpoint));
    }

    let name = service.short_name();
    let has_name =
        labelled_service(new) == name || new.service_names().any(|own| own == name.as_str());
    has_name && service.scope().is_none_or(|scope| scope.has_project_of(new))
}

fn are_replicas(one: &Endpoint, other: &Endpoint) -> bool {
    labelled_service(one) == labelled_service(other) && one.project() == other.project()
}

/// Returns the name of the service that has the port `held`. Several projects can share a service
/// from labels, so the name includes the project of the port's containers.
fn holder_name(service: &ServiceView<'_>, held: &Publication) -> String {
    match service.backends_of(held).next() {
        Some(backend) if service.definition().is_none() => service_name(backend.endpoint),
        _ => service.name.as_service(),
    }
}

fn service_name(endpoint: &Endpoint) -> String {
    let name = labelled_service(endpoint);
    QualifiedName::within(name, endpoint).map_or_else(|| name.to_string(), |full| full.to_string())
}
