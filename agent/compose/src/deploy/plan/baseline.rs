//! The state of a project before a command changes it.
//!
//! Failed containers are replaced together, and working ones in turn. That choice must not rest on
//! their present state, because all replicas fail their checks while a database restarts.

use std::collections::BTreeSet;

use super::{backends::Backends, health::State};
use crate::deploy::facts::{container::Container, fleet::Fleet};

pub(crate) struct Baseline {
    /// The services that run, or that ran before an unfinished deployment began.
    pub(crate) running: BTreeSet<String>,
    /// Those of them that still run, or whose containers have been replaced. Any other has ended by
    /// itself, as a job does.
    pub(crate) servers: BTreeSet<String>,
    /// The IDs of the containers that have failed.
    failed: BTreeSet<String>,
}

impl Baseline {
    pub(crate) fn new(fleet: &Fleet, backends: &Backends<'_>) -> Self {
        let running = Self::running_services(fleet);
        let mut servers = BTreeSet::new();
        for host in fleet.hosts.values() {
            servers.extend(host.services_where(Container::is_running));
            servers.extend(&host.deployment.replaced & &running);
        }

        let mut failed = BTreeSet::new();
        for host in fleet.hosts.values() {
            for container in host.own_containers() {
                let has_failed = match backends.health(host.id, container, &servers).state {
                    State::Works | State::Young => false,
                    // An earlier command has already waited for this one in vain.
                    State::Starting => host.deployment.replaced.contains(container.service()),
                    State::Failing | State::Stopped => true,
                };
                if has_failed {
                    failed.insert(container.id.clone());
                }
            }
        }
        Self { running, servers, failed }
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
