//! Finds the data that a service keeps on its host. Performs no I/O.

use weft_api::types::ProjectContainer;

use crate::containers::compose::{
    data::{holds_data, is_of_host, is_on_one_host},
    hosts::Host,
    project::Mount,
    spread::layout::Layout,
};

/// A volume or directory on a host.
pub(super) struct Stored<'a> {
    /// The name of the volume, or the directory's path.
    pub(super) source: &'a str,
    pub(super) destination: Destination<'a>,
}

/// The place of data on a new host.
pub(super) enum Destination<'a> {
    Volume(&'a str),
    Directory(&'a str),
    /// The volume that Docker creates at a path of a replica, which is counted from 1.
    Anonymous(usize, &'a str),
}

pub(super) fn is_data(layout: &Layout<'_>, mount: &Mount) -> bool {
    is_on_one_host(layout.project, mount, &|path| layout.surroundings.is_local(path))
        && (!mount.is_bind() || !mount.read_only && !is_of_host(mount) && holds_data(mount))
}

/// The containers show the volumes of an image that this host lacks.
pub(super) fn has_data(layout: &Layout<'_>, name: &str) -> bool {
    layout.project.services[name].volumes.iter().any(|it| is_data(layout, it))
        || layout.surroundings.hosts.iter().any(|host| !stored(layout, name, host).is_empty())
}

/// Returns the names of a service's named volumes, and the paths of its directories.
pub(super) fn sources<'a>(layout: &Layout<'a>, name: &str) -> Vec<&'a String> {
    let mounts = layout.project.services[name]
        .volumes
        .iter()
        .filter(|it| is_data(layout, it) && !it.source.is_empty());
    mounts
        .map(|it| layout.project.volumes.get(&it.source).map_or(&it.source, |it| &it.name))
        .collect()
}

/// Returns the data of a service that `host` may have.
pub(super) fn stored<'a>(layout: &Layout<'a>, name: &str, host: &'a Host) -> Vec<Stored<'a>> {
    let (service, mut all) = (&layout.project.services[name], Vec::new());
    let mut containers = Vec::from_iter(host.containers_of(name).filter(|it| it.has_run()));
    containers.sort_by_key(|it| (it.name.len(), &it.name));
    let declared = service.volumes.iter().filter(|it| !it.source.is_empty());
    for mount in declared.clone().filter(|it| is_data(layout, it)) {
        let (own, destination, exists) = match layout.project.volumes.get(&mount.source) {
            Some(it) => {
                (&it.name, Destination::Volume(&it.name), host.part.volumes.contains(&it.name))
            }
            None => {
                let exists = host.name != layout.surroundings.here()
                    || layout.surroundings.stored.contains(&mount.source);
                (&mount.source, Destination::Directory(&mount.source), exists)
            }
        };
        let mounted = containers.iter().find_map(|it| it.mounts.get(&mount.target));
        all.extend(
            mounted.or_else(|| exists.then_some(own)).map(|source| Stored { source, destination }),
        );
    }
    for (replica, ProjectContainer { mounts, .. }) in (1..).zip(containers) {
        let anonymous = mounts.iter().filter(|(target, source)| {
            !source.starts_with('/')
                && !host.part.volumes.contains(*source)
                && declared.clone().all(|it| it.target != **target)
        });
        all.extend(anonymous.map(|(target, source)| Stored {
            source,
            destination: Destination::Anonymous(replica, target),
        }));
    }
    all
}
