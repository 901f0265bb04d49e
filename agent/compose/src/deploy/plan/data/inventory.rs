//! Lists the project's items, which are the volumes and paths that hold its data. They are found in
//! the Compose files, and in the project's containers on all hosts.

mod dormant;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use anyhow::ensure;
use weft_executor::{paths::dotted, protocol::docker::Volume};
use weft_host::container::volumes::is_shared_file_system;

use super::classes::Classes;
use crate::{
    deploy::facts::{
        fleet::Fleet, host::Host, records::Item, views::mounted_path, workspace::Workspace,
    },
    place::placement::Placement,
    read::{
        mounts::{holds_data, is_on_one_host, stays_on_host},
        project::{Mount, Project, Service},
        record::Nodes,
    },
};

/// The services and hosts that use one volume or path.
#[derive(Clone, Default)]
pub(crate) struct Use {
    /// The services that mount the item.
    pub(crate) services: BTreeSet<String>,
    /// The services that mount the item, and the services that must run on the same hosts.
    pub(crate) group: BTreeSet<String>,
    /// The names of the volumes through which the services mount the item.
    pub(crate) aliases: BTreeSet<String>,
    /// The hosts of `services` before the deployment.
    pub(crate) before: Nodes,
    /// The hosts of `services` after the deployment.
    pub(crate) after: Nodes,
    /// Whether the item belongs to the project, unlike an external volume or a path outside the
    /// project's directory.
    pub(crate) is_own: bool,
    /// Whether the item is a volume, declared data, or a path that appears to hold data rather than
    /// logs or a cache.
    pub(crate) is_essential: bool,
    /// Whether a service mounts the item in `/etc`, which suggests configuration.
    pub(crate) is_in_etc: bool,
    /// Whether the services mount only a directory above the item.
    pub(crate) is_inner: bool,
    /// Whether one of `services` is not dormant.
    pub(crate) is_active: bool,
}

impl Use {
    pub(crate) fn first_service(&self) -> &str {
        self.services.first().map_or("", String::as_str)
    }

    fn add(&mut self, placement: &Placement<'_>, service: &str) {
        let group = placement.groups.iter().filter(|group| group.contains(service)).flatten();
        self.group.extend(group.map(ToString::to_string));
        self.services.insert(service.into());
        self.is_active |= !placement.is_dormant(service);
        self.before.extend(placement.before.get(service).into_iter().flatten());
        self.after.extend(&placement.record.services[service]);
    }
}

/// Lists the project's items and their uses. Fails if a moving service has data that cannot be
/// copied.
pub(crate) fn list(
    placement: &Placement<'_>,
    fleet: &Fleet,
) -> anyhow::Result<BTreeMap<Item, Use>> {
    let mut items = declared(placement, fleet)?;

    for item in anonymous(placement, fleet) {
        let Item::Anonymous { service, .. } = &item else { continue };
        let mut usage = Use { is_own: true, is_essential: true, ..Use::default() };
        usage.add(placement, service);
        items.insert(item, usage);
    }
    Ok(items)
}

/// Lists the named volumes and paths that the Compose files mount. Nested paths form one item.
fn declared(placement: &Placement<'_>, fleet: &Fleet) -> anyhow::Result<BTreeMap<Item, Use>> {
    let project = placement.layout.project;
    let classes = Classes::new(placement.layout, &fleet.workspace)?;
    let mut mounts = Vec::new();
    for (service, settings) in project.services() {
        for mount in &settings.volumes {
            let mut own = item_of(placement, fleet, service, mount)?;
            own.take_if(|item| matches!(item, Item::ProjectPath(path) if !classes.data.covers(&dotted(&path))));
            let items = match own {
                Some(item) => vec![item],
                None => inner_items(project, mount, &classes, &fleet.workspace),
            };
            mounts.extend(items.into_iter().map(|item| DataMount { service, mount, item }));
        }
    }

    dormant::omit_shared(placement, &mut mounts);

    let mut items: BTreeMap<Item, Use> = BTreeMap::new();
    for DataMount { service, mount, item } in &mounts {
        // Assign the mount to the outermost item that contains it, because a directory is copied
        // with everything below it. A parent sorts first, so that item is the minimum.
        let outermost = mounts
            .iter()
            .map(|other| &other.item)
            .filter(|other| other.contains(item))
            .min()
            .unwrap_or(item);
        let volume = project.volume_of(mount);
        let is_external = volume.is_some_and(|volume| volume.external);

        let usage = items.entry(outermost.clone()).or_default();
        usage.add(placement, service);
        usage.is_own = !is_external && !matches!(item, Item::OutsidePath(_));
        usage.is_inner = matches!(outermost, Item::ProjectPath(path) if classes.inner_data.contains(&dotted(path)));
        let is_declared =
            matches!(item, Item::ProjectPath(path) if classes.declared_data.covers(&dotted(path)));
        usage.is_essential |= mount.is_volume() || holds_data(mount) || is_declared;
        usage.is_in_etc |= !is_declared && mount.target.starts_with("/etc/");
        if let Some(volume) = volume {
            usage.aliases.insert(volume.name.clone());
        }
    }
    dormant::add_readers(placement, &fleet.workspace, &mut items);
    Ok(items)
}

/// Returns whether a mount is a volume, or a path in which the service can keep its own files.
pub(crate) fn is_storage(mount: &Mount) -> bool {
    let is_writable_path = mount.is_bind() && !mount.read_only;
    mount.is_volume() || (is_writable_path && !stays_on_host(mount))
}

/// Returns the declared data that a service can write through its `mount` of a directory of files.
fn inner_items(
    project: &Project,
    mount: &Mount,
    classes: &Classes,
    workspace: &Workspace,
) -> Vec<Item> {
    let writable = mounted_path(project, mount).filter(|_| is_storage(mount) && !mount.read_only);
    let Some(directory) = writable.and_then(|path| workspace.part_in(path)) else {
        return Vec::new();
    };

    let inner = classes.inner_data.iter().filter(|path| path.starts_with(&directory));
    inner.map(|path| Item::in_project(path)).collect()
}

/// Returns whether a service can write the project's whole directory.
pub(crate) fn writes_directory(
    project: &Project,
    service: &Service,
    workspace: &Workspace,
) -> bool {
    let mounts = service.writable_mounts().filter(|mount| is_storage(mount));
    mounts
        .filter_map(|mount| mounted_path(project, mount))
        .any(|path| workspace.is_enclosed_by(path))
}

struct DataMount<'a> {
    service: &'a str,
    mount: &'a Mount,
    item: Item,
}

/// Returns the item that `mount` may refer to, or `None` if it has no data to move. Anonymous volumes
/// also yield `None`, because they are listed separately.
///
/// Fails if the service moves although the mounted data cannot be copied.
fn item_of(
    placement: &Placement<'_>,
    fleet: &Fleet,
    service: &str,
    mount: &Mount,
) -> anyhow::Result<Option<Item>> {
    // Assume that every path is on local storage. The survey later finds out with a marker file
    // whether hosts share it.
    let is_local_path = |_: &Path| true;
    let project = placement.layout.project;
    let is_anonymous = mount.source.is_empty();
    // A plugin may store its volume on one host, so check that the new hosts have it.
    let has_plugin = project.volume_of(mount).is_some_and(|volume| volume.has_plugin());
    let may_be_local = has_plugin || is_on_one_host(project, mount, &is_local_path);
    if is_anonymous || !is_storage(mount) || !may_be_local {
        return Ok(None);
    }

    // A mount without a host path is a named volume.
    let Some(path) = mounted_path(project, mount) else {
        let Some(volume) = project.volume_of(mount) else { return Ok(None) };
        let is_copyable = is_copyable(placement, fleet, service, &volume.name)?;
        return Ok((is_copyable && !has_plugin).then(|| Item::Volume(volume.name.clone())));
    };

    // A mount of the whole project directory mixes data with the project's files, so it cannot be
    // moved as an item. That is acceptable only while the service leaves none of its hosts.
    if fleet.workspace.is_enclosed_by(path) {
        ensure!(
            placement.lost(service).is_empty() || placement.is_dormant(service),
            "cannot move {service}, which can write the project's whole directory; add :ro to its mount of {}, \
             and give its data a subdirectory or a volume",
            path.display()
        );
        return Ok(None);
    }

    let item = match fleet.workspace.relative(path) {
        Some(inside) => Item::ProjectPath(inside),
        None => Item::OutsidePath(path.components().as_path().display().to_string()),
    };
    Ok(Some(item))
}

/// Returns whether the volume `name` can be copied, which requires its data to be in Docker's
/// directory rather than on a device or a server.
///
/// Fails if the service moves, and the volume can neither be copied nor mounted on the new hosts.
fn is_copyable(
    placement: &Placement<'_>,
    fleet: &Fleet,
    service: &str,
    name: &str,
) -> anyhow::Result<bool> {
    let mut instances = fleet.hosts.values().filter_map(|host| host.volumes.get(name));
    let Some(volume) = instances.find(|volume| volume.is_mounted_storage()) else {
        return Ok(true);
    };
    if placement.lost(service).is_empty() || volume.option("type") == "tmpfs" {
        return Ok(false);
    }

    let is_shared = volume.driver != "local" || is_shared_file_system(volume.option("type"));
    let is_same = |other: &Volume| {
        other.driver == volume.driver && other.option("device") == volume.option("device")
    };
    let mut new_hosts =
        fleet.hosts.values().filter(|host| placement.record.places(service, host.id));
    ensure!(
        is_shared && new_hosts.all(|host| host.volumes.get(name).is_some_and(is_same)),
        "cannot move {service}, because weft cannot copy its volume {name} from a device, server or \
         plugin; if the new hosts reach the same storage, create the volume there with the same \
         options, or else mount a path instead"
    );
    Ok(false)
}

/// Returns the anonymous volumes that the services will still have after the deployment.
fn anonymous(placement: &Placement<'_>, fleet: &Fleet) -> BTreeSet<Item> {
    let project = placement.layout.project;
    let mut items = BTreeSet::new();
    for host in fleet.hosts.values() {
        // Include a recorded volume only while it is moving, or if the service has no container
        // that has run. Otherwise the containers' mounts are more current than the record.
        for (item, copies) in &host.copies {
            let Item::Anonymous { service, .. } = item else { continue };
            let is_moving = copies.parked.is_some() || copies.incoming.is_some();
            if is_moving || !has_run_anywhere(fleet, service) {
                items.insert(item.clone());
            }
        }

        items.extend(mounted_anonymous(project, host));
    }

    items.retain(|item| is_still_anonymous(project, item));
    items
}

fn has_run_anywhere(fleet: &Fleet, service: &str) -> bool {
    let mut containers = fleet.hosts.values().flat_map(|host| host.own_containers());
    containers.any(|container| container.service() == service && container.has_run())
}

/// Returns whether an anonymous volume's service still exists, and has not replaced the volume with
/// a named volume or a path.
fn is_still_anonymous(project: &Project, item: &Item) -> bool {
    let Item::Anonymous { service: name, target, .. } = item else { return false };
    let Some(service) = project.services.get(name) else { return false };

    let mut mounts_at_target =
        service.volumes.iter().filter(|mount| Path::new(&mount.target) == Path::new(target));
    mounts_at_target.all(|mount| mount.source.is_empty())
}

/// Returns the anonymous volumes of the host's containers.
fn mounted_anonymous(project: &Project, host: &Host) -> BTreeSet<Item> {
    let services = &project.services;

    // `volumes_from` mounts a volume in several containers. Sort the containers with `volumes_from`
    // last, so that each volume is first seen in the container that owns it.
    let mut containers: Vec<_> = host
        .own_containers()
        .filter(|container| services.contains_key(container.service()))
        .collect();
    containers.sort_by_key(|container| !services[container.service()].volumes_from.is_empty());

    let mut items = BTreeSet::new();
    let mut seen = BTreeSet::new();
    for container in containers {
        for mount in container.mounts.iter().filter(|mount| mount.is_anonymous()) {
            if seen.insert(&mount.name) {
                items.insert(Item::Anonymous {
                    service: container.service().into(),
                    replica: container.replica(),
                    target: mount.destination.clone(),
                });
            }
        }
    }
    items
}
