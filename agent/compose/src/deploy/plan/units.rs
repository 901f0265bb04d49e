//! Gives each service on each host its task. The plan prints these units, and the rollout runs them.
//!
//! A task follows from the dry run of the host's Compose, from the image plan, and from the mounted
//! files, which Compose does not watch.

use std::collections::{BTreeMap, BTreeSet};

use weft_model::NodeId;

use super::{
    dry_run::Prediction,
    followers::{self, Dependents},
    images::Change,
    mounts::Replica,
    release::Release,
    unit::{Reason, Role, Task, Unit},
};
use crate::{
    deploy::facts::{claims::Claims, container::Container, host::Host},
    read::project::Project,
};

/// The effect of the images on the containers that a service already has on a host.
pub(crate) type ImageChanges = BTreeMap<(NodeId, String), Change>;

/// Lists the units of all hosts. With fewer or more certain `images`, no unit gets a further task.
pub(crate) fn all(
    release: &Release<'_>,
    predictions: &BTreeMap<NodeId, Prediction>,
    images: &ImageChanges,
) -> Vec<Unit> {
    let fleet = &release.facts.fleet;
    let hosts: Vec<_> = fleet
        .ids()
        .iter()
        .map(|id| Needs::new(release, &fleet.hosts[id], &predictions[id], images))
        .collect();
    let mut units: Vec<_> = hosts.iter().flat_map(Needs::units).collect();

    let dependents =
        if release.workload.scope.is_whole() { Dependents::Restart } else { Dependents::Keep };
    followers::add(release.placement.layout.project, &mut units, dependents);
    for needs in &hosts {
        needs.add_neighbours(&mut units);
    }
    units
}

/// Returns the dependency for whose new address a running service must restart.
pub(crate) fn moved_dependency(release: &Release<'_>, host: &Host, name: &str) -> Option<String> {
    let placement = release.placement;
    let project = &release.facts.views.of(host.id).project;
    let service = project.services.get(name)?;

    let has_new_address = |needed: &&String| {
        let Some(dependency) = placement.layout.project.services.get(*needed) else { return false };
        // A proxy such as nginx resolves a name only once, and would fail every visitor's request.
        let loses_replica = !placement.lost(needed).is_empty();
        let strands_visitors =
            service.is_public() && loses_replica && !dependency.has_fixed_address();
        strands_visitors || (project.restarts_with(name, needed) && placement.is_moved(needed))
    };
    let due = host.deployment.stale.get(name).filter(|leader| is_required(release, leader));
    service.depends_on.keys().find(has_new_address).or(due).cloned()
}

/// Returns whether the service must work before the command succeeds.
fn is_required(release: &Release<'_>, service: &str) -> bool {
    let placement = release.placement;
    let is_known = placement.record.services.contains_key(service);
    release.workload.scope.updates(service)
        || (is_known && (placement.is_moved(service) || placement.is_named(service)))
}

/// The facts from which one host's tasks follow.
struct Needs<'a> {
    release: &'a Release<'a>,
    host: &'a Host,
    project: &'a Project,
    prediction: &'a Prediction,
    images: &'a ImageChanges,
    replicas: Vec<Replica>,
    /// The services that no longer run when the rollout begins.
    stopped: BTreeSet<String>,
    /// The services whose predecessors have stopped by then, on any host.
    interrupted: BTreeSet<String>,
}

impl<'a> Needs<'a> {
    fn new(
        release: &'a Release<'a>,
        host: &'a Host,
        prediction: &'a Prediction,
        images: &'a ImageChanges,
    ) -> Self {
        Self {
            release,
            host,
            project: &release.facts.views.of(host.id).project,
            prediction,
            images,
            replicas: release.replicas(host),
            stopped: release.stopped_on(host),
            interrupted: release.interrupted_on(host),
        }
    }

    fn units(&self) -> Vec<Unit> {
        let services =
            &self.release.workload.started[&self.host.id] | &self.host.services_where(|_| true);
        services.iter().filter_map(|service| self.unit(service)).collect()
    }

    /// Returns `None` for an orphan that stays.
    fn unit(&self, service: &str) -> Option<Unit> {
        let Release { placement, workload, data, .. } = self.release;
        let id = self.host.id;
        let mut unit = Unit::new(id, service, Role::Unaffected, None);
        unit.status.is_running = self.running(service).next().is_some();

        if !placement.record.places(service, id) {
            let is_known = placement.record.services.contains_key(service);
            let is_removed = is_known || self.release.removes_orphan(id, service);
            return is_removed.then_some(Unit {
                role: Role::Required,
                task: Some(Task::Remove),
                ..unit
            });
        }

        unit.is_replaced =
            self.host.deployment.replaced.contains(service) || self.interrupted.contains(service);
        unit.has_data = data.stateful.contains(service);
        if workload.started[&id].contains(service) {
            unit.role =
                if is_required(self.release, service) { Role::Required } else { Role::Supporting };
            self.add_compose_task(&mut unit);
        }
        if unit.status.is_running {
            self.add_own_tasks(&mut unit);
        }
        Some(unit)
    }

    /// Adds the task that a plain `up` would have for the unit.
    fn add_compose_task(&self, unit: &mut Unit) {
        let service = unit.service.clone();
        let wanted_count = self.project.services[&service].replicas();
        let has_containers = self.host.containers_of(&service).next().is_some();
        if self.running(&service).count() < wanted_count {
            unit.task = Some(Task::Start);
        }
        if !self.release.workload.scope.updates(&service) || !has_containers {
            return;
        }

        match self.reason_to_update(&service, wanted_count) {
            Some(reason) if !self.stopped.contains(&service) => unit.require(Task::Update, reason),
            _ if !unit.status.is_running => unit.task = Some(Task::Rerun),
            _ => {}
        }
    }

    fn reason_to_update(&self, service: &str, wanted_count: usize) -> Option<Reason> {
        let image = self.images.get(&(self.host.id, service.into()));
        // Compose removes the replicas with the highest numbers.
        let mut containers: Vec<_> = self.host.containers_of(service).collect();
        containers.sort_by_key(|container| container.replica());
        let is_outdated = containers
            .iter()
            .take(wanted_count)
            .any(|container| self.prediction.is_outdated(container));

        if image == Some(&Change::Certain) {
            Some(Reason::Image)
        } else if is_outdated && self.prediction.replaces_network {
            Some(Reason::NetworkSettings)
        } else if is_outdated {
            Some(Reason::Settings)
        } else if image.is_some() {
            Some(Reason::PossibleImage)
        } else if self.prediction.unknown.contains(service) {
            Some(Reason::Unknown)
        } else {
            (containers.len() > wanted_count).then_some(Reason::FewerReplicas)
        }
    }

    /// Adds the tasks for the changes that Compose does not notice in a running container.
    fn add_own_tasks(&self, unit: &mut Unit) {
        let service = unit.service.clone();
        let is_updated = self.release.workload.scope.updates(&service);
        let record = &self.host.mounts;
        for replica in self.replicas.iter().filter(|replica| replica.service == service) {
            let directories = replica.directories(record);
            if replica.must_reload(record) {
                unit.require(Task::Recreate, Reason::Files(replica.outdated(record).describe()));
            } else if !directories.is_empty() && (is_updated || self.gets_shared_directory(replica))
            {
                unit.require(Task::Refresh, Reason::Directories(directories.describe()));
            } else {
                continue;
            }
            unit.is_exposed = self.host.id == self.release.facts.fleet.here;
        }

        let networks = self.release.placement.layout.weft_networks(&service);
        if self.running(&service).any(|container| !networks.is_subset(&container.networks)) {
            unit.require(Task::Recreate, Reason::NewNetwork);
        }
        if let Some(dependency) = moved_dependency(self.release, self.host, &service) {
            unit.require(Task::Restart, Reason::Dependency(dependency));
        }
    }

    /// Returns whether this deployment copies files into one of the replica's directories. For a service
    /// outside the scope, that happens only if an updated one shares the directory.
    fn gets_shared_directory(&self, replica: &Replica) -> bool {
        self.host.id != self.release.facts.fleet.here && !replica.changed_directories.is_empty()
    }

    /// Returns whether the files of `unit` change a directory that the containers of `other` mount.
    fn shares_directory(&self, unit: &Unit, other: &Unit) -> bool {
        if !unit.is_pending() || unit.is_leaving() || !other.status.is_running {
            return false;
        }

        let paths = self.release.mounted_paths(self.host.id, &[unit.service.clone()].into());
        let mut replicas = self.replicas.iter().filter(|replica| replica.service == other.service);
        replicas.any(|replica| {
            self.gets_shared_directory(replica)
                && replica.changed_directories.iter().any(|directory| paths.overlaps(directory))
        })
    }

    fn add_neighbours(&self, units: &mut [Unit]) {
        let own: Vec<_> =
            (0..units.len()).filter(|index| units[*index].host == self.host.id).collect();
        for &index in &own {
            let others = own.iter().copied().filter(|other| *other != index);
            units[index].obstacles = others
                .clone()
                .filter(|other| self.obstructs(&units[*other], &units[index]))
                .collect();
            units[index].sharers = others
                .filter(|other| self.shares_directory(&units[index], &units[*other]))
                .collect();
        }
    }

    /// Returns whether the old containers of `holder` must stop before `unit` can start.
    fn obstructs(&self, holder: &Unit, unit: &Unit) -> bool {
        let is_replaced = |unit: &Unit| unit.task >= Some(Task::Update);
        let Some(service) = self.project.services.get(&unit.service) else { return false };
        let starts_containers =
            unit.task.is_some_and(|task| task != Task::Refresh && task != Task::Remove);
        if !is_replaced(holder) || !starts_containers {
            return false;
        }
        if self.prediction.replaces_network && is_replaced(unit) {
            return true;
        }

        let claims = Claims::of(service);
        self.running(&holder.service).any(|container| {
            if holder.is_leaving() {
                claims.may_conflict(&container.claims)
                    || self.release.shares_data(self.host.id, &unit.service, container)
            } else {
                claims.conflict(&container.claims).is_some()
            }
        })
    }

    /// Returns the service's containers that still run when the rollout begins.
    fn running<'s>(&'s self, service: &'s str) -> impl Iterator<Item = &'s Container> {
        let keeps_running = !self.stopped.contains(service);
        self.host
            .containers_of(service)
            .filter(move |container| keeps_running && container.is_running())
    }
}
