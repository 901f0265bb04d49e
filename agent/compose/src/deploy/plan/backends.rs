//! The agents' view of a project's containers: their checks, and the replicas that share their
//! traffic.

use std::{collections::BTreeSet, time::Duration};

use weft_api::types::{BackendStatus, EndpointStatus, ServiceStatus};
use weft_control::services::labels::ServiceLabels;
use weft_model::{CollectTree as _, EndpointId, NodeId, Publication};

use super::health::{Health, Lifetime, Past, State};
use crate::{
    deploy::facts::{Traffic, container::Container},
    read::{hosts::service_of, project::Project},
};

pub(crate) struct Backends<'a> {
    project: &'a Project,
    /// The endpoints of all projects.
    endpoints: Vec<EndpointStatus>,
    services: Vec<ServiceStatus>,
}

impl<'a> Backends<'a> {
    pub(crate) fn new(project: &'a Project, traffic: Traffic) -> Self {
        Self { project, endpoints: traffic.endpoints, services: traffic.services }
    }

    /// Returns the time within which weft's check of the service on `host` reports a new failure.
    pub(crate) fn detection_time(&self, host: NodeId, service: &str) -> Duration {
        let mut checks = Vec::new();
        for endpoint in self.endpoints_of(host, service) {
            checks.extend(
                ServiceLabels::parse(&endpoint.labels)
                    .ok()
                    .flatten()
                    .and_then(|labels| labels.check),
            );
            checks.extend(self.services_of(endpoint).filter_map(|service| service.check.clone()));
        }

        let milliseconds = checks
            .iter()
            .map(|check| u64::from(check.interval + check.timeout) * u64::from(check.fall));
        Duration::from_millis(milliseconds.max().unwrap_or(0))
    }

    /// Combines Docker's state of a container with weft's check.
    pub(crate) fn health(&self, host: NodeId, container: &Container, past: Past) -> Health {
        let lifetime = Lifetime::of(self.project, container, past);
        Health::of(container, lifetime, self.failed_check(host, container))
    }

    pub(crate) fn is_standby(&self, host: NodeId, service: &str) -> bool {
        let mut backends = self.endpoints_of(host, service).flat_map(|end| self.backends_of(end));
        backends.any(|backend| backend.state == "standby")
    }

    /// Returns the service's endpoints on `host` whose traffic another replica would take. With a
    /// `container`, returns only its own.
    pub(crate) fn drainable(
        &self,
        host: NodeId,
        service: &str,
        container: Option<&str>,
    ) -> BTreeSet<EndpointId> {
        let mut endpoints: Vec<_> = self.endpoints_of(host, service).collect();
        endpoints.retain(|endpoint| container.is_none_or(|name| has_name(endpoint, name)));
        let own: BTreeSet<EndpointId> = endpoints.iter().map(|endpoint| endpoint.id).collect_tree();

        let mut drainable = BTreeSet::new();
        for endpoint in endpoints {
            let is_drained = self.backends_of(endpoint).any(|backend| backend.state == "draining");
            let services: Vec<_> = self.services_of(endpoint).collect();
            let have_replicas = services.iter().all(|service| {
                let mut others = service.backends.iter().filter(|other| !own.contains(&other.id));
                others.any(|other| self.takes_over(other, endpoint))
            });
            if !services.is_empty() && have_replicas && !is_drained {
                drainable.insert(endpoint.id);
            }
        }
        drainable
    }

    /// Returns the worst result of a container's checks, unless they pass. The state of a drained
    /// or unreachable backend hides its result, so that does not count.
    fn failed_check(&self, host: NodeId, container: &Container) -> Option<Health> {
        let mut endpoints: Vec<_> = self.endpoints_of(host, container.service()).collect();
        let is_own = |endpoint: &&EndpointStatus| has_name(endpoint, container.name());
        // A sidecar's endpoints are named after its owner.
        if endpoints.iter().any(is_own) {
            endpoints.retain(is_own);
        }

        let backends = endpoints.into_iter().flat_map(|endpoint| self.backends_of(endpoint));
        let results = backends.filter_map(|backend| {
            let state = match backend.state.as_str() {
                "starting" => State::Starting,
                "unhealthy" => State::Failing,
                _ => return None,
            };
            // An agent of 0.9.0 sends only the longer `reason`.
            let reason = backend.cause.as_ref().or(backend.reason.as_ref())?;
            Some(Health::new(state, format!("is not ready ({reason})")))
        });
        results.max()
    }

    /// Returns whether `other` would get the traffic of `endpoint`. A port whose label differs
    /// between the two moves only once the older container has gone, so a drain would close it.
    fn takes_over(&self, other: &BackendStatus, endpoint: &EndpointStatus) -> bool {
        let other_endpoint = self.endpoints.iter().find(|candidate| candidate.id == other.id);
        let their_ports = other_endpoint.map_or_default(published);
        let has_changed_port = published(endpoint).iter().any(|port| {
            let is_same_number =
                |theirs: &Publication| theirs.port == port.port && theirs.protocol == port.protocol;
            their_ports.iter().any(is_same_number) && !their_ports.contains(port)
        });
        matches!(other.state.as_str(), "ready" | "standby") && !has_changed_port
    }

    /// Returns the endpoints through which a service's containers on `host` get their traffic. For
    /// a sidecar, those are its owner's.
    fn endpoints_of(&self, host: NodeId, service: &str) -> impl Iterator<Item = &EndpointStatus> {
        let owner = self.project.network_owner(service).to_owned();
        self.endpoints.iter().filter(move |endpoint| {
            endpoint.node_id == host && service_of(endpoint, &self.project.name) == Some(&owner)
        })
    }

    fn services_of(&self, endpoint: &EndpointStatus) -> impl Iterator<Item = &ServiceStatus> {
        let services = self.services.iter();
        services.filter(|service| service.backends.iter().any(|backend| backend.id == endpoint.id))
    }

    fn backends_of(&self, endpoint: &EndpointStatus) -> impl Iterator<Item = &BackendStatus> {
        let backends = self.services.iter().flat_map(|service| &service.backends);
        backends.filter(|backend| backend.id == endpoint.id)
    }
}

/// A container's name is an alias of its endpoint if it is no valid DNS label.
fn has_name(endpoint: &EndpointStatus, container: &str) -> bool {
    let aliases = endpoint.aliases.iter().map(|alias| alias.as_str());
    aliases.chain([endpoint.name.as_str()]).any(|name| name.eq_ignore_ascii_case(container))
}

fn published(endpoint: &EndpointStatus) -> Vec<Publication> {
    ServiceLabels::parse(&endpoint.labels).ok().flatten().unwrap_or_default().published
}
