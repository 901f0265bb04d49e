//! Plans what each host gets: its files and its images.

use std::collections::{BTreeMap, BTreeSet};

use weft_executor::paths::Paths;
use weft_model::{CollectTree as _, NodeId};

use super::{
    backends::Backends,
    baseline::Baseline,
    data::{DataPlan, inventory::is_storage, planner::Action},
    files::{self, update::Update},
    images::{self, demands::Demands},
    mounts::{
        Replica,
        replicas::{HostMounts, WatchedPaths},
    },
    workload::{Workload, WorkloadInput},
};
use crate::{
    deploy::facts::{Facts, container::Container, host::Host},
    place::{layout::Layout, placement::Placement},
    read::project::Service,
};

pub(crate) struct Release<'a> {
    pub(crate) facts: &'a Facts,
    pub(crate) placement: &'a Placement<'a>,
    /// The placement's layout, with the decision on encryption.
    pub(crate) layout: Layout<'a>,
    pub(crate) data: DataPlan,
    pub(crate) baseline: Baseline,
    pub(crate) workload: Workload,
    /// The changes to the files of each host other than this one.
    pub(crate) updates: BTreeMap<NodeId, Update>,
    pub(crate) images: images::Plan,
    /// The services on each host that the project no longer has.
    pub(crate) orphans: BTreeMap<NodeId, BTreeSet<String>>,
}

impl<'a> Release<'a> {
    /// Fails if data has no safe plan, or if an image has no source.
    pub(crate) fn plan(facts: &'a Facts, placement: &'a Placement<'a>) -> anyhow::Result<Self> {
        let Facts { fleet, recipes, .. } = facts;
        let data = DataPlan::new(facts, placement)?;
        let baseline =
            Baseline::new(fleet, &Backends::new(placement.layout.project, facts.traffic.clone()));
        let input = WorkloadInput { placement, facts, data: &data, running: &baseline.running };
        let workload = input.workload(recipes)?;

        let demands = Demands { placement, facts, workload: &workload, data: &data };
        let images = demands.situation().and_then(|situation| images::Plan::new(&situation));
        let images = images.map_err(|refusal| refusal.explain(facts))?;

        let updates = files::updates(facts, placement, &data)?;
        let orphans = orphans(facts, placement);
        let layout = Layout { encrypts_new: facts.review.encrypts_new, ..placement.layout.clone() };
        let mut release =
            Self { facts, placement, layout, data, baseline, workload, updates, images, orphans };
        for host in fleet.others() {
            let mut others = host.services_where(|_| true);
            others.retain(|service| !release.workload.scope.updates(service));
            release.leave_mounts(host, &others);
        }
        Ok(release)
    }

    /// Drops the changes to the paths that `services` mount on `host`, apart from those that Compose
    /// reads or an updated service mounts.
    pub(crate) fn leave_mounts(&mut self, host: &Host, services: &BTreeSet<String>) {
        let left = self.mounted_paths(host.id, services);
        if left.is_empty() {
            return;
        }

        let mut needed =
            self.mounted_paths(host.id, &(&self.workload.created[&host.id] - services));
        needed.extend(&self.facts.views.of(host.id).inputs);
        if let Some(update) = self.updates.get_mut(&host.id) {
            update.omit(&host.files, &|path| left.covers(path) && !needed.overlaps(path));
        }
    }

    /// Returns the paths in the project that `services` mount on `host`, with the targets of links.
    pub(crate) fn mounted_paths(&self, host: NodeId, services: &BTreeSet<String>) -> Paths {
        let workspace = &self.facts.fleet.workspace;
        let view = self.facts.views.of(host);
        let mounted = services.iter().flat_map(|service| view.mounted_by(service));
        let inside = mounted.filter_map(|path| workspace.inside(&path)).collect();
        self.facts.files.directory.with_targets(inside)
    }

    /// Returns the services that are placed on `host`, and that its own configuration has.
    pub(crate) fn placed_on(&self, host: NodeId) -> BTreeSet<String> {
        let project = &self.facts.views.of(host).project;
        let placed = project.services_where(|name, _| self.placement.record.places(name, host));
        placed.into_iter().map(Into::into).collect_tree()
    }

    /// Describes the mounts of the running containers. `host` is either the observed state, or a
    /// later one.
    pub(crate) fn replicas(&self, host: &Host) -> Vec<Replica> {
        let placed = self.placed_on(host.id);
        // The operator chooses the time at which the only replica of a service with data restarts.
        let mut restartable = placed.clone();
        restartable.retain(|service| {
            let has_several_hosts = self.placement.record.services[service].len() > 1;
            self.workload.scope.updates(service)
                && (has_several_hosts || !self.data.stateful.contains(service))
        });

        let mounts = HostMounts {
            before: &self.facts.fleet.hosts[&host.id],
            paths: WatchedPaths::new(host.id, self.facts, &self.data),
            files: &self.facts.files,
            restartable,
            update: self.updates.get(&host.id),
        };
        mounts.replicas(host, &placed)
    }

    pub(crate) fn removes_orphan(&self, host: NodeId, service: &str) -> bool {
        self.facts.options.removes_orphans && self.orphans[&host].contains(service)
    }

    /// Returns whether `container` can write to data that `service` mounts on `host`.
    pub(crate) fn shares_data(&self, host: NodeId, service: &str, container: &Container) -> bool {
        let can_write = container.mounts.iter().any(|mount| mount.is_writable);
        let mut items =
            self.data.items.iter().filter(|surveyed| surveyed.usage.services.contains(service));
        can_write
            && items.any(|surveyed| {
                surveyed.usage.is_essential && surveyed.is_mounted_by(host, container)
            })
    }

    /// Returns the services whose containers on `host` stop before the rollout: for a move, or for a
    /// new network.
    pub(crate) fn stopped_on(&self, host: &Host) -> BTreeSet<String> {
        let placement = self.placement;
        let leaves_bridge =
            placement.layout.is_on_bridge(&host.member) || host.deployment.left_bridge;
        let mut services = host.services_where(|container| {
            let name = container.service();
            let service = placement.layout.project.services.get(name);
            let is_placed = placement.record.places(name, host.id);
            let leaves_first = !is_placed && service.is_some_and(must_leave_first);
            (service.is_some() && leaves_bridge)
                || leaves_first
                || (is_placed && is_cut_off(placement, host, container))
        });

        for surveyed in self.data.items_with(host.id, Action::Stop) {
            services.extend(surveyed.usage.group.iter().cloned());
        }
        services
    }

    /// Returns the services that will run on `host`, and whose predecessors on any host stop before
    /// the rollout.
    pub(crate) fn interrupted_on(&self, host: &Host) -> BTreeSet<String> {
        let placement = self.placement;
        let is_on_bridge = placement.layout.is_on_bridge(&host.member);
        let mut services = host.services_where(|container| {
            container.is_running() && (is_on_bridge || is_cut_off(placement, host, container))
        });

        for (name, service) in placement.layout.project.services() {
            let is_moving = placement.gains(name, &host.member) && !placement.lost(name).is_empty();
            if is_moving && must_leave_first(service) {
                services.insert(name.into());
            }
        }
        for surveyed in self.data.items_with(host.id, Action::Accept) {
            services.extend(surveyed.usage.group.iter().cloned());
        }

        services.retain(|name| placement.record.places(name, host.id));
        &services & &self.baseline.running
    }
}

/// Lists the services that have containers on each host, but are in neither the project nor the
/// host's own version of it.
fn orphans(facts: &Facts, placement: &Placement<'_>) -> BTreeMap<NodeId, BTreeSet<String>> {
    let mut orphans = BTreeMap::new();
    for host in facts.fleet.hosts.values() {
        let projects = [placement.layout.project, &facts.views.of(host.id).project];
        let services = host.services_where(|container| {
            projects.iter().all(|project| !project.services.contains_key(container.service()))
        });
        orphans.insert(host.id, services);
    }
    orphans
}

/// Returns whether a service must stop on its old host before it starts on a new one, because it
/// writes data or has a fixed address.
pub(crate) fn must_leave_first(service: &Service) -> bool {
    service.writable_mounts().any(is_storage) || service.has_fixed_address()
}

/// Returns whether a container must join its new networks before the rollout, together with the
/// others. That holds for a service's only replica if it shares no network with the new containers,
/// because they cannot work without it.
pub(crate) fn is_cut_off(placement: &Placement<'_>, host: &Host, container: &Container) -> bool {
    let service = container.service();
    if !placement.layout.lacks_network(service, &host.member) {
        return false;
    }

    let is_only_replica = placement.hosts_where(|member| member.runs(service)).len() == 1;
    let is_isolated = placement.layout.weft_networks(service).is_disjoint(&container.networks);
    !container.is_running() || (is_only_replica && is_isolated)
}
