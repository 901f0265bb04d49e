//! The state of a project before a command changes it.
//!
//! Failed containers are replaced together, and working ones in turn. That choice must not rest on
//! their present state, because all replicas fail their checks while a database restarts.

use std::collections::BTreeSet;

use weft_model::NodeId;

use super::{
    backends::Backends,
    health::{Past, State, keeps_restarting},
};
use crate::deploy::facts::{container::Container, fleet::Fleet, host::Host};

#[derive(Default)]
pub(crate) struct Baseline {
    /// The services that run, or that ran before an unfinished deployment began.
    pub(crate) running: BTreeSet<String>,
    /// Those of them that still run, or whose containers have been replaced. Any other has ended by
    /// itself, as a job does, or may be a job that Docker retries.
    servers: BTreeSet<String>,
    /// The services whose containers on a host had all exited with 0, without being replacements.
    ended: BTreeSet<(NodeId, String)>,
    /// The IDs of the running containers.
    running_containers: BTreeSet<String>,
    /// The IDs of the containers that have failed.
    failed: BTreeSet<String>,
}

impl Baseline {
    pub(crate) fn new(fleet: &Fleet, backends: &Backends<'_>) -> Self {
        let mut baseline = Self { running: Self::running_services(fleet), ..Self::default() };
        for host in fleet.hosts.values() {
            baseline.servers.extend(&host.deployment.replaced & &baseline.running);
            let unfinished = host.services_where(|container| {
                container.is_running() || container.state.exit_code != 0
            });
            for service in &host.services_where(Container::has_run) - &unfinished {
                if !host.deployment.replaced.contains(&service) {
                    baseline.ended.insert((host.id, service));
                }
            }

            for container in host.own_containers().filter(|container| container.is_running()) {
                baseline.running_containers.insert(container.id.clone());
                if !keeps_restarting(container) {
                    baseline.servers.insert(container.service().into());
                }
            }
        }

        for host in fleet.hosts.values() {
            for container in host.own_containers() {
                let health = backends.health(host.id, container, baseline.past(host, container));
                let has_failed = match health.state {
                    State::Works | State::Young => false,
                    // An earlier command has already waited for this one in vain.
                    State::Starting => host.deployment.replaced.contains(container.service()),
                    State::Failing | State::Stopped => true,
                };
                if has_failed {
                    baseline.failed.insert(container.id.clone());
                }
            }
        }
        baseline
    }

    /// `host` has its present record.
    pub(crate) fn past(&self, host: &Host, container: &Container) -> Past {
        let service = container.service();
        let is_replaced = host.deployment.replaced.contains(service);
        let had_ended = self.ended.contains(&(host.id, service.into()));
        if !self.servers.contains(service) {
            Past::NoneRan
        } else if had_ended || (self.running_containers.contains(&container.id) && !is_replaced) {
            Past::Untouched
        } else {
            Past::Successor
        }
    }

    /// Returns the services that run, or that ran before an unfinished deployment began.
    pub(crate) fn running_services(fleet: &Fleet) -> BTreeSet<String> {
        let mut running = fleet.local().deployment.pending.clone().unwrap_or_default().running;
        running.extend(
            fleet.hosts.values().flat_map(|host| host.services_where(Container::is_running)),
        );
        running
    }

    pub(crate) fn had_failed(&self, container: &Container) -> bool {
        self.failed.contains(&container.id)
    }
}
