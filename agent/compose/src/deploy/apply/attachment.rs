//! Moves data to the paths where containers mount it, and records the containers' anonymous
//! volumes.
//!
//! An item is a volume or a path with data. When an item's data arrives on a host, it is "parked":
//! it waits in a directory that no container mounts. Attaching renames the parked copy to the path
//! that containers mount, which is called the item's place.

use std::{collections::BTreeSet, path::Path};

use anyhow::Context as _;
use weft_executor::protocol::{
    compose::Recreate,
    data::{Attach, Content, RepairVolume},
    docker::RemoveVolume,
    files::CreateDirectory,
};
use weft_terminal::output::{self, join_with_and};

use super::session::{LiveHost, step};
use crate::{
    deploy::{
        facts::{
            container::Container,
            records::{Item, Slot},
            workspace::NEXT_OVERRIDE,
        },
        plan::{
            data::survey::{Surveyed, anonymous_volume, park_if_detached},
            deployment::Deployment,
        },
    },
    read::project::Project,
};

/// Attaches the parked copy of each item whose services will run on `host`. Returns the services
/// whose containers it had to create.
///
/// A path is attached at once. A volume must exist first, so this collects the volumes, lets
/// Compose create them together with their containers, and then attaches them.
pub(crate) fn attach_all(
    deployment: &Deployment<'_>,
    host: &mut LiveHost<'_>,
) -> anyhow::Result<BTreeSet<String>> {
    let release = &deployment.release;
    let mut volume_items = Vec::new();
    let mut services = BTreeSet::new();
    for (index, surveyed) in release.data.items.iter().enumerate() {
        let Surveyed { item, usage, .. } = surveyed;
        // Earlier steps may have removed a container to move one of its volumes. Its other
        // anonymous volumes then belong to no container, so park them to be attached again.
        park_if_detached(host, item);
        let must_attach = usage.after.contains(&host.id) && host.copies[item].parked.is_some();
        if !must_attach {
            continue;
        }

        if item.is_path() {
            step(host, &format!("attaching {item}"), |host| attach_path(host, surveyed))?;
        } else {
            repair_volume(host, surveyed)?;
            volume_items.push(index);
            services.extend(usage.services.iter().cloned());
            // Also create the previously running services that must share a host with these
            // services, because they may provide a network namespace or a volume to them.
            services.extend(usage.group.intersection(&release.baseline.running).cloned());
        }
    }

    services.retain(|service| release.placement.record.places(service, host.id));
    if !services.is_empty() {
        // Create the containers and volumes with the new override, without starting them.
        step(host, &format!("creating the volumes of {}", join_with_and(&services)), |host| {
            host.create(host.invocation_with(NEXT_OVERRIDE), &services, Recreate::IfChanged)
        })?;
    }

    for index in volume_items {
        step(host, &format!("attaching {}", release.data.items[index].item), |host| {
            attach_volume(deployment, host, index)
        })?;
    }
    Ok(services)
}

/// Gives the item's volume an empty directory, if it has none.
///
/// Retiring and attaching both rename a volume's directory. If they are interrupted there, Docker
/// still lists the volume, but can neither mount it nor create its directory again.
pub(crate) fn repair_volume(host: &mut LiveHost<'_>, surveyed: &Surveyed) -> anyhow::Result<()> {
    let place = &surveyed.places[&host.id];
    if place.volume.is_none() || place.probe.content != Content::Missing {
        return Ok(());
    }

    step(host, &format!("repairing {}", surveyed.item), |host| {
        host.call(RepairVolume { place: place.path.clone() })
    })
}

/// Records the anonymous volumes of the started services, so that they can still be found after
/// `docker compose down` has removed the containers.
pub(crate) fn record_volumes(
    project: &Project,
    is_placed: impl Fn(&str) -> bool,
    host: &mut LiveHost<'_>,
) -> anyhow::Result<()> {
    let containers: Vec<_> =
        host.own_containers().filter(|container| container.has_run()).cloned().collect();
    for container in &containers {
        let service = container.service();
        if !is_placed(service) {
            continue;
        }
        // Skip a service with `volumes_from`, whose mounted volumes may belong to another service.
        if !project.services[service].volumes_from.is_empty() {
            continue;
        }

        forget_unmounted(host, container);
        for mount in container.mounts.iter().filter(|mount| mount.is_anonymous()) {
            let item = Item::Anonymous {
                service: service.into(),
                replica: container.replica(),
                target: mount.destination.clone(),
            };
            let copies = host.copies_mut(&item);
            copies.adopt(Slot::Place);
            copies.volume = Some(mount.name.clone());
        }
    }
    host.save_copies()
}

/// Stops counting an anonymous volume as current once its container has run without that path.
fn forget_unmounted(host: &mut LiveHost<'_>, container: &Container) {
    for (item, copies) in &mut host.copies {
        if let Item::Anonymous { service, replica, target } = item
            && service == container.service()
            && *replica == container.replica()
            && copies.parked.is_none()
            && container.mounts.iter().all(|mount| mount.destination != *target)
        {
            copies.current = false;
        }
    }
}

fn attach_path(host: &mut LiveHost<'_>, surveyed: &Surveyed) -> anyhow::Result<()> {
    let place = &surveyed.places[&host.id].path;
    if surveyed.usage.is_own {
        create_parent(host, surveyed)?;
    }
    attach(host, surveyed, place, None)
}

/// Creates the parent of a place in the project as the SSH user rather than as root, so that the user
/// can write other files there.
pub(super) fn create_parent(host: &LiveHost<'_>, surveyed: &Surveyed) -> anyhow::Result<()> {
    let parent =
        Path::new(&surveyed.places[&host.id].path).parent().context("the path has no parent")?;
    host.call(CreateDirectory {
        path: parent.display().to_string(),
        modes: surveyed.parent_modes(),
    })
}

/// Moves the parked copy of the item at `index` into the volume that Compose has created for it.
fn attach_volume(
    deployment: &Deployment<'_>,
    host: &mut LiveHost<'_>,
    index: usize,
) -> anyhow::Result<()> {
    let surveyed = &deployment.release.data.items[index];
    let item = &surveyed.item;
    let volume = match (item, anonymous_volume(host, item)) {
        (Item::Volume(name), _) => name.clone(),
        (_, Some((_, name))) => {
            let name = name.to_owned();
            host.copies_mut(item).volume = Some(name.clone());
            name
        }
        (_, None) => return abandon(host, item),
    };

    let place = host.volume_path(&volume);
    let mut users = host
        .containers
        .iter()
        .filter(|container| container.mounts.iter().any(|mount| mount.name == volume));

    // If no container has run with the volume, any files in it came from the image, so move them
    // aside before attaching the data.
    if users.any(Container::has_run) {
        attach(host, surveyed, &place, None)
    } else {
        let aside = deployment.store_path(index, host.id, "from-image");
        attach(host, surveyed, &place, Some(aside))
    }
}

/// Handles a parked anonymous volume that no container mounts any more, because the service has
/// lost that replica or mount. Records the data as an old copy, and tells the operator its path.
fn abandon(host: &mut LiveHost<'_>, item: &Item) -> anyhow::Result<()> {
    let copies = host.copies_mut(item);
    let path = copies.parked.clone().unwrap_or_default();
    copies.adopt(Slot::Place);
    copies.volume = None;

    output::warn(format_args!(
        "no container on {} has {item}, so its data stays in {path}",
        host.name
    ));
    host.save_copies()
}

/// Records that the attach has begun, and then moves the parked copy to `place`. `aside` gets
/// the files that an image has put there.
fn attach(
    host: &mut LiveHost<'_>,
    surveyed: &Surveyed,
    place: &str,
    aside: Option<String>,
) -> anyhow::Result<()> {
    let item = &surveyed.item;
    host.copies_mut(item).begin_attach();
    host.save_copies()?;

    let parked = host.copies_mut(item).parked.take().context("no copy is parked")?;
    host.call(Attach {
        place: place.into(),
        copy: parked.clone(),
        aside,
        parent_modes: surveyed.parent_modes(),
    })?;

    // If the parked copy was a detached anonymous volume, remove that volume, because its directory
    // is now gone.
    if let Some(volume) = host.volumes.keys().find(|name| host.volume_path(name) == parked) {
        host.call(RemoveVolume { name: volume.clone() })?;
    }
    Ok(())
}
