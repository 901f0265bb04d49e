//! Finds the running containers whose labels claim another service's port. Release 0.9.0 starts
//! such a container without the port, whereas this release refuses to start it.

use std::collections::BTreeSet;

use weft_api::types::{EndpointStatus, NetworkStatus, ServiceMode, ServiceStatus};
use weft_control::{projection::clash, services::labels::ServiceLabels};
use weft_host::container::naming;
use weft_model::{Label, PortRange};

/// A container that claims a port of the service `holder`.
#[derive(Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) struct ContestedPort {
    pub(super) network: Label,
    pub(super) container: Label,
    /// The port and its protocol, such as `8080/tcp`.
    pub(super) port: String,
    pub(super) holder: String,
}

pub(super) fn find(
    networks: &[NetworkStatus],
    services: &[ServiceStatus],
) -> BTreeSet<ContestedPort> {
    let mut contested = BTreeSet::new();
    for status in networks {
        for endpoint in &status.endpoints {
            let Ok(Some(labels)) = ServiceLabels::parse(&endpoint.labels) else { continue };
            if is_declared(endpoint, services) {
                continue;
            }

            let allowed = &status.settings.label_ports;
            for port in
                labels.published.iter().filter(|port| PortRange::of(port).is_within(allowed))
            {
                let holder = services.iter().find(|service| {
                    service.published.iter().any(|held| clash(&held.publication, port))
                        && !has_replica(service, endpoint, networks)
                });
                if let Some(holder) = holder {
                    contested.insert(ContestedPort {
                        network: status.network.name.clone(),
                        container: endpoint.name.clone(),
                        port: format!("{}/{}", port.ports(), port.protocol),
                        holder: holder.name.as_service(),
                    });
                }
            }
        }
    }
    contested
}

/// Returns whether `endpoint` is a backend of a declared service, which ignores its labels.
fn is_declared(endpoint: &EndpointStatus, services: &[ServiceStatus]) -> bool {
    services.iter().any(|service| service.mode != ServiceMode::Implied && backs(endpoint, service))
}

/// Returns whether a replica of `endpoint`, on any network, is a backend of `service`.
fn has_replica(
    service: &ServiceStatus,
    endpoint: &EndpointStatus,
    networks: &[NetworkStatus],
) -> bool {
    networks.iter().flat_map(|status| &status.endpoints).any(|other| {
        other.service == endpoint.service
            && other.labels.get(naming::PROJECT) == endpoint.labels.get(naming::PROJECT)
            && backs(other, service)
    })
}

fn backs(endpoint: &EndpointStatus, service: &ServiceStatus) -> bool {
    service.backends.iter().any(|backend| backend.id == endpoint.id)
}
