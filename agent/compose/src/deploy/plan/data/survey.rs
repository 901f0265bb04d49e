//! Derives the state of each item on each host, as the planner's input.
//!
//! An item is a volume or a path with data, and its place is the path at which containers mount it.
//! A parked copy is current data that waits outside the place. When services leave a host, weft
//! retires their data by moving it aside. It then blocks the place with a placeholder that Docker
//! cannot mount.

use std::{collections::BTreeMap, path::Path};

use weft_executor::protocol::{
    data::{Content, Probe},
    docker::Volume,
};
use weft_host::container::{engine::Mount, naming::PROJECT};
use weft_model::NodeId;

use super::{
    inventory::{self, Use},
    planner::{Observation, Plan, Situation, Usage},
};
use crate::{
    deploy::facts::{
        container::Container,
        data::{DataFacts, DataPath},
        fleet::Fleet,
        host::Host,
        records::{Item, Slot},
        views::mounted_path,
    },
    place::{placement::Placement, volumes},
    read::{project::Project, record::Nodes},
};

/// An item with everything that is known about it.
pub(crate) struct Surveyed {
    pub(crate) item: Item,
    pub(crate) usage: Use,
    pub(crate) places: BTreeMap<NodeId, Place>,
    pub(crate) situation: Situation,
    /// Empty until the planner has run.
    pub(crate) plan: Plan,
}

/// The path at which one host's containers find an item.
#[derive(Default)]
pub(crate) struct Place {
    pub(crate) path: String,
    /// The name of the volume, if it exists.
    pub(crate) volume: Option<String>,
    pub(crate) probe: Probe,
    /// The containers outside the item's group of services that mount the path or a parent of it.
    pub(crate) other_users: Vec<String>,
}

impl Place {
    /// Returns what the place holds. A volume's placeholder is recognised by the volume's options,
    /// and everything else by the probe of the path.
    fn content(&self, host: &Host) -> Content {
        let volume = self.volume.as_ref().and_then(|name| host.volumes.get(name));
        if volume.is_some_and(Volume::is_placeholder) {
            Content::Placeholder
        } else {
            self.probe.content
        }
    }
}

/// Lists the items of data with their state on every connected host.
pub(crate) fn survey(
    placement: &Placement<'_>,
    fleet: &Fleet,
    facts: &DataFacts,
) -> anyhow::Result<Vec<Surveyed>> {
    let mut items = Vec::new();
    for (item, usage) in inventory::list(placement, fleet)? {
        let situation = planned_situation(placement, &item, &usage, fleet);
        let mut surveyed =
            Surveyed { item, usage, situation, places: BTreeMap::new(), plan: Plan::default() };
        for host in fleet.hosts.values() {
            surveyed.add_host(host)?;
        }
        if let Some(path) = facts.paths.get(&surveyed.item) {
            surveyed.add_path_facts(path);
        }
        surveyed.guard_directory(placement, fleet);
        items.push(surveyed);
    }
    Ok(items)
}

/// Returns the hosts to search for the items that no record or container has located: hosts with
/// data in a matching volume of the project, and hosts of earlier placements.
pub(crate) fn possible_holders(placement: &Placement<'_>, items: &[Surveyed]) -> Nodes {
    let mut nodes = Nodes::new();
    for Surveyed { usage, .. } in items.iter().filter(|surveyed| !surveyed.situation.is_located()) {
        for host in &placement.hosts {
            let has_own_volume =
                usage.is_own && usage.aliases.iter().any(|name| volumes::has_content(host, name));
            if has_own_volume || placement.earlier.has_host(host.id) {
                nodes.insert(host.id);
            }
        }
    }
    nodes
}

/// Returns the facts that follow from the placement, without any host's observation.
fn planned_situation(
    placement: &Placement<'_>,
    item: &Item,
    usage: &Use,
    fleet: &Fleet,
) -> Situation {
    let earlier = placement.earlier.record.as_ref();
    let was_placed =
        earlier.is_some_and(|record| record.services.contains_key(usage.first_service()));
    // Services that only read a volume may run on different hosts. Each of those hosts then needs
    // a copy of the content, rather than an empty volume.
    let has_separate_readers =
        usage.services.iter().any(|service| placement.record.services[service] != usage.after);

    Situation {
        before: usage.before.clone(),
        after: usage.after.clone(),
        unreachable: fleet.unreachable.clone(),
        is_named: usage.services.iter().any(|service| placement.is_named(service)),
        is_lost: was_placed && usage.before.is_empty(),
        seeds_replicas: matches!(item, Item::ProjectPath(_))
            || has_separate_readers
            || is_only_read(placement.layout.project, item),
        is_dispensable: !usage.is_essential,
        ..Situation::default()
    }
}

/// Returns the paths at which the host may have a copy of the item.
pub(crate) fn paths_of(host: &Host, item: &Item) -> Vec<String> {
    let mut paths = vec![locate(host, item).path];
    if let Some(copies) = host.copies.get(item) {
        paths.extend(copies.paths().cloned());
        paths.extend(copies.volume.iter().map(|name| host.volume_path(name)));
    }
    paths
}

/// Corrects the host's record of an item by the probes of its [paths](paths_of).
pub(crate) fn reconcile(host: &mut Host, item: &Item) -> anyhow::Result<()> {
    let place = locate(host, item);
    let probe = host.probe(&place.path)?.clone();
    let mut existing = paths_of(host, item);
    existing
        .retain(|path| host.readings.probes.get(path).is_some_and(|probe| probe.content.exists()));
    let exists = |path: &str| existing.iter().any(|other| other == path);

    // Forget the recorded copies that no longer exist. Do so before `park_if_detached`, which does
    // nothing while a parked copy is recorded. Repeat it afterwards, because the volume that it parks
    // may itself have been deleted.
    host.copies_mut(item).retain(exists);
    park_if_detached(host, item);
    host.copies_mut(item).retain(exists);

    // Remember whether the item is a single file, for the time when the place is missing.
    if probe.content.exists() {
        host.copies_mut(item).file = probe.is_file;
    }
    Ok(())
}

/// Returns an item's place on the host, which has not been probed yet.
pub(crate) fn locate(host: &Host, item: &Item) -> Place {
    let volume = match item {
        Item::ProjectPath(path) => return Place { path: host.path(path), ..Place::default() },
        Item::OutsidePath(path) => return Place { path: path.clone(), ..Place::default() },
        Item::Volume(name) => name.clone(),
        Item::Anonymous { .. } => anonymous_volume_name(host, item),
    };
    Place {
        path: host.volume_path(&volume),
        volume: host.volumes.contains_key(&volume).then_some(volume),
        ..Place::default()
    }
}

/// Returns the name of the Docker volume for an anonymous item: the volume that its container
/// mounts, or else the recorded volume whose data is marked as old.
fn anonymous_volume_name(host: &Host, item: &Item) -> String {
    if let Some((_, name)) = anonymous_volume(host, item) {
        return name.to_owned();
    }
    if let Some(copies) = host.copies.get(item)
        && copies.outdated.is_some()
        && let Some(name) = &copies.volume
    {
        return name.clone();
    }

    // There is no volume, so use a name that none can have. Probing its path still finds the file
    // system on which Docker stores volumes.
    ".none".into()
}

/// Returns the container of an anonymous item, and the name of its volume.
pub(crate) fn anonymous_volume<'a>(
    host: &'a Host,
    item: &Item,
) -> Option<(&'a Container, &'a str)> {
    let Item::Anonymous { service, replica, target } = item else { return None };
    let container = host
        .own_containers()
        .find(|container| container.service() == service && container.replica() == *replica)?;
    let mount = container
        .mounts
        .iter()
        .find(|mount| mount.is_anonymous() && mount.destination == *target)?;
    Some((container, &mount.name))
}

/// Marks a current anonymous volume as waiting to be attached again (`parked`) if its container was
/// removed, and no replacement container has run since.
pub(crate) fn park_if_detached(host: &mut Host, item: &Item) {
    let Some(copies) = host.copies.get(item) else { return };
    let Some(recorded) = &copies.volume else { return };
    if !copies.current || copies.parked.is_some() {
        return;
    }

    let is_detached = match anonymous_volume(host, item) {
        None => true,
        Some((container, mounted)) => mounted != recorded && !container.has_run(),
    };
    if is_detached {
        let path = host.volume_path(recorded);
        host.copies_mut(item).parked = Some(path);
    }
}

impl Surveyed {
    /// Returns whether a container mounts the item's place on `host`, or a part of it.
    pub(crate) fn is_mounted_by(&self, host: NodeId, container: &Container) -> bool {
        let is_user = self.usage.services.contains(container.service());
        container.mounts.iter().any(|mount| {
            let source = Path::new(&mount.source);
            source.starts_with(&self.places[&host].path)
                || (is_user && self.is_reached_through(host, source))
                || self.usage.aliases.contains(&mount.name)
        })
    }

    /// Returns whether the item is data inside the mounted `directory` of files.
    pub(crate) fn is_reached_through(&self, host: NodeId, directory: &Path) -> bool {
        self.usage.is_inner
            && directory.is_absolute()
            && Path::new(&self.places[&host].path).starts_with(directory)
    }

    /// Returns the modes for new directories above the item's place. Where the hosts that have them
    /// differ, only the access that all of them grant remains.
    pub(crate) fn parent_modes(&self) -> Vec<u32> {
        let known = self.places.values().map(|place| place.probe.parent_modes.clone());
        known
            .filter(|modes| !modes.is_empty())
            .reduce(|modes, others| {
                modes.iter().zip(others).map(|(mode, other)| mode & other).collect()
            })
            .unwrap_or_default()
    }

    /// Adds the item's state on `host` to the planner's input.
    fn add_host(&mut self, host: &Host) -> anyhow::Result<()> {
        let mut place = locate(host, &self.item);
        place.probe = host.probe(&place.path)?.clone();
        self.places.insert(host.id, place);
        let other_users = self.other_users(host);
        let container_usage = self.container_usage(host);

        let place = self.places.get_mut(&host.id).expect("the place was added above");
        place.other_users = other_users;
        let content = place.content(host);
        let copies = host.copies.get(&self.item).cloned().unwrap_or_default();

        // A host records an outline when it gives up its copy. If the data still matches that
        // outline, nothing has written to it since, so it is certainly old.
        let is_outdated = content == Content::Filled
            && copies.outdated.is_some()
            && copies.outdated.as_ref() == host.readings.outlines.get(&place.path);

        let place = &self.places[&host.id];
        let observation = Observation {
            content,
            usage: container_usage,
            is_outdated,
            can_retire: self.usage.is_own && !place.probe.is_fixed && place.other_users.is_empty(),
            // A single file gets no placeholder, because an rsync of the project would copy the
            // placeholder over the live file on the new host. A directory is safe, because rsync
            // does not replace a filled directory with a placeholder.
            can_block: !copies.file && !matches!(self.item, Item::Anonymous { .. }),
            is_guarded: self.is_plain_volume(host),
            copies,
            shares_with: Nodes::new(),
        };
        self.situation.hosts.insert(host.id, observation);
        Ok(())
    }

    /// Returns whether the item is a named volume that Compose would create on `host` again just
    /// as it is, and that no other project has created there.
    fn is_plain_volume(&self, host: &Host) -> bool {
        let Item::Volume(name) = &self.item else { return false };
        host.volumes.get(name).is_none_or(|volume| {
            let owner = volume.labels.get(PROJECT);
            volume.options.is_empty() && owner.is_none_or(|owner| *owner == host.project)
        })
    }

    /// Lets a directory with data in the project get a placeholder, as a named volume does, on the
    /// hosts where no service mounts any of it.
    fn guard_directory(&mut self, placement: &Placement<'_>, fleet: &Fleet) {
        let Item::ProjectPath(path) = &self.item else { return };
        let may_be_file = self.situation.hosts.values().any(|observation| observation.copies.file)
            || !self.usage.after.is_disjoint(&fleet.unreachable);
        if may_be_file || self.usage.is_inner || !self.usage.is_essential {
            return;
        }

        let project = placement.layout.project;
        let directory = fleet.workspace.directory.join(path);
        let users = project.services_where(|_, service| {
            let mut paths = service.volumes.iter().filter_map(|mount| mounted_path(project, mount));
            paths.any(|mounted| mounted.starts_with(&directory))
        });
        for (id, observation) in &mut self.situation.hosts {
            observation.is_guarded = !users.iter().any(|name| placement.record.places(name, *id));
        }
    }

    fn add_path_facts(&mut self, path: &DataPath) {
        for (id, observation) in &mut self.situation.hosts {
            // Git's version stays in the checkout, where a later commit is not a service's write.
            if path.clean_checkouts.contains(id) {
                observation.can_retire &= self.usage.after.contains(id);
                observation.is_outdated |= observation.copies.outdated.is_some();
            }

            // A shared place is never retired.
            if let Some(sharing) = path.shared_by.iter().find(|hosts| hosts.contains(id)) {
                observation.shares_with = sharing - &Nodes::from([*id]);
                observation.can_retire = false;
            }
        }
    }

    /// Returns the path from which the host `from` sends its copy in `slot`.
    pub(crate) fn source_path(&self, from: NodeId, slot: Slot) -> &String {
        self.situation.hosts[&from].copies.path(slot).unwrap_or_else(|| &self.places[&from].path)
    }

    /// Returns whether the project's containers mount the place on `host`, and whether one has run.
    fn container_usage(&self, host: &Host) -> Usage {
        host.own_containers()
            .filter(|container| self.is_mounted_by(host.id, container))
            .map(|container| if container.has_run() { Usage::HasRun } else { Usage::NeverStarted })
            .max()
            .unwrap_or(Usage::NoContainer)
    }

    /// Returns the containers outside the item's group that can access its place on `host`.
    fn other_users(&self, host: &Host) -> Vec<String> {
        let place = Path::new(&self.places[&host.id].path);
        // Count a mount of a parent directory, as in a backup job. Ignore parents of Docker's
        // volume directory, such as `/`, which monitoring tools mount.
        let is_parent = |mount: &Mount| {
            place.starts_with(&mount.source)
                && !Path::new(&host.volume_path("")).starts_with(&mount.source)
        };
        let members: Vec<&str> = host
            .own_containers()
            .filter(|container| self.usage.group.contains(container.service()))
            .map(Container::name)
            .collect();

        let mut users = Vec::new();
        for container in
            host.containers.iter().filter(|container| !members.contains(&container.name()))
        {
            if self.is_mounted_by(host.id, container) || container.mounts.iter().any(is_parent) {
                users.push(container.name().to_owned());
            }
        }
        users
    }
}

/// Returns whether `item` is a named volume that no service writes. A further replica could never
/// fill its own.
fn is_only_read(project: &Project, item: &Item) -> bool {
    let Item::Volume(name) = item else { return false };
    let mut writable = project.services.values().flat_map(|service| service.writable_mounts());
    !writable.any(|mount| project.volume_of(mount).is_some_and(|volume| volume.name == *name))
}
