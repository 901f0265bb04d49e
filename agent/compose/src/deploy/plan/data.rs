//! Plans where the services' data goes.
//!
//! An item is a volume or a path with data. The [`classes`] say which paths those are, the
//! [`inventory`] lists the items, the [`survey`] derives their state on each host, and the
//! [`planner`] decides how each reaches its services' hosts.

mod guards;
mod departed;
mod undeclared;
pub(crate) mod choices;
pub(crate) mod survey;
pub(crate) mod inventory;
pub(crate) mod classes;
pub(crate) mod planner;

use std::collections::BTreeSet;

use anyhow::Context as _;
use weft_executor::{
    paths::{Paths, dotted},
    protocol::data::Content,
};
use weft_model::{CollectTree as _, NodeId};

use self::{classes::Classes, inventory::is_storage, planner::Action, survey::Surveyed};
use crate::{
    deploy::facts::{Facts, fleet::Fleet, records::Item, workspace::Workspace},
    place::placement::Placement,
};

pub(crate) struct DataPlan {
    pub(crate) items: Vec<Surveyed>,
    /// The mounted paths that are declared as files.
    pub(crate) declared_files: Paths,
    /// The paths in the project's directory that hold data.
    pub(crate) paths: Paths,
    /// The paths that were data, and are now among the project's files.
    pub(crate) former_items: Vec<Item>,
    /// The services with data.
    pub(crate) stateful: BTreeSet<String>,
}

pub(crate) struct Transfer {
    /// The index in [`DataPlan::items`].
    pub(crate) item: usize,
    pub(crate) from: NodeId,
    pub(crate) to: NodeId,
    /// The path of the data on `from`.
    pub(crate) path: String,
}

impl DataPlan {
    /// Fails if an item has no safe plan.
    pub(crate) fn new(facts: &Facts, placement: &Placement<'_>) -> anyhow::Result<Self> {
        let fleet = &facts.fleet;
        let classes = Classes::new(placement.layout, &fleet.workspace)?;
        undeclared::refuse(facts, placement, &classes)?;

        let mut items = survey::survey(placement, fleet, &facts.data)?;
        for surveyed in &items {
            guards::check_directory(&surveyed.item, &facts.data)?;
            fleet
                .hosts
                .values()
                .try_for_each(|host| guards::check_leaving_mounts(surveyed, host))?;
        }

        choices::plan_all(&mut items, fleet, &facts.data)?;
        for surveyed in &items {
            fleet.hosts.values().try_for_each(|host| guards::check_other_users(surveyed, host))?;
        }

        let former_items = former_data(placement, &classes, &items, fleet);
        departed::refuse(&former_items, fleet)?;

        Ok(Self {
            paths: data_paths(classes.data, &former_items, fleet),
            declared_files: classes.files,
            former_items,
            stateful: stateful_services(placement, &items, &fleet.workspace),
            items,
        })
    }

    pub(crate) fn transfers(&self) -> Vec<Transfer> {
        let mut transfers = Vec::new();
        for (item, surveyed) in self.items.iter().enumerate() {
            for step in &surveyed.plan.steps {
                if let Action::Receive { from, slot } = step.action {
                    let path = surveyed.source_path(from, slot).clone();
                    transfers.push(Transfer { item, from, to: step.host, path });
                }
            }
        }
        transfers
    }

    /// Returns the items whose plans have `action` on `host`.
    pub(crate) fn items_with(
        &self,
        host: NodeId,
        action: Action,
    ) -> impl Iterator<Item = &Surveyed> {
        self.items
            .iter()
            .filter(move |surveyed| surveyed.plan.has(host, |planned| planned == action))
    }

    /// Returns the paths in the project's directory on `host` that have a placeholder, or may get one.
    pub(crate) fn placeholders(&self, host: NodeId) -> Paths {
        let mut paths = Paths::default();
        for Surveyed { item, usage, situation, plan, .. } in &self.items {
            let Item::ProjectPath(path) = item else { continue };
            let observation = &situation.hosts[&host];
            let is_blocked = observation.content == Content::Placeholder
                || plan.has(host, |action| matches!(action, Action::Block | Action::Retire));
            if is_blocked && observation.can_block && !usage.after.contains(&host) {
                paths.insert(dotted(path));
            }
        }
        paths
    }

    /// Returns the data inside directories of files that is empty on `from`, and that starts on `to`.
    /// No move brings it, and Docker creates only the paths that are mounted themselves.
    pub(crate) fn empty_inner_data(&self, from: NodeId, to: NodeId) -> Paths {
        let mut paths = Paths::default();
        for Surveyed { item, usage, situation, .. } in self.items_with(to, Action::Open) {
            let Item::ProjectPath(path) = item else { continue };
            let is_empty = situation.hosts[&from].content == Content::Empty;
            if usage.is_inner && is_empty && situation.hosts[&to].content == Content::Missing {
                paths.insert(dotted(path));
            }
        }
        paths
    }

    /// Returns whether any service must stop for its data.
    pub(crate) fn needs_fence(&self) -> bool {
        self.items.iter().any(|surveyed| surveyed.plan.needs_fence())
    }
}

impl Transfer {
    pub(crate) fn bytes(&self, fleet: &Fleet) -> anyhow::Result<u64> {
        let bytes = fleet.hosts[&self.from].readings.sizes.get(&self.path);
        bytes.copied().with_context(|| format!("{} has not been measured", self.path))
    }
}

/// Returns the paths that a host has recorded as data, and that a service now mounts as one of the
/// project's files, or that a directory of declared files now includes.
fn former_data(
    placement: &Placement<'_>,
    classes: &Classes,
    items: &[Surveyed],
    fleet: &Fleet,
) -> Vec<Item> {
    let active =
        placement.layout.project.services().filter(|(name, _)| !placement.is_dormant(name));
    let mounts = active.flat_map(|(_, service)| &service.volumes);
    let mounted: Paths = mounts
        .filter_map(|mount| {
            fleet.workspace.inside(mount.source.as_ref()).filter(|_| mount.is_bind())
        })
        .collect();

    let recorded: BTreeSet<&Item> =
        fleet.hosts.values().flat_map(|host| host.copies.keys()).collect_tree();
    let is_former = |item: &&Item| {
        let Item::ProjectPath(path) = item else { return false };
        let path = dotted(path);
        let is_declared = classes.files.covers(&path) && !classes.data.overlaps(&path);
        (mounted.contains(&path) || is_declared)
            && !items.iter().any(|surveyed| surveyed.item.contains(item))
    };
    recorded.into_iter().filter(is_former).cloned().collect()
}

/// Adds the recorded data to `paths`, because a path remains data after its service is removed.
fn data_paths(mut paths: Paths, former_data: &[Item], fleet: &Fleet) -> Paths {
    for item in fleet.hosts.values().flat_map(|host| host.copies.keys()) {
        if let Item::ProjectPath(path) = item
            && !former_data.contains(item)
        {
            paths.insert(dotted(path));
        }
    }
    paths
}

/// Returns the services that write to a volume, to a path with data, or to the whole directory.
fn stateful_services(
    placement: &Placement<'_>,
    items: &[Surveyed],
    workspace: &Workspace,
) -> BTreeSet<String> {
    let project = placement.layout.project;
    let mut stateful = BTreeSet::new();
    for (name, service) in project.services() {
        let has_volume = service.writable_mounts().any(|mount| mount.is_volume());
        let uses_item = items.iter().any(|surveyed| {
            let can_write = matches!(surveyed.item, Item::Anonymous { .. })
                || service.writable_mounts().any(is_storage);
            can_write && surveyed.usage.is_essential && surveyed.usage.services.contains(name)
        });
        if has_volume || uses_item || inventory::writes_directory(project, service, workspace) {
            stateful.insert(name.into());
        }
    }
    stateful
}
