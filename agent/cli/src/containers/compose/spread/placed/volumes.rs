//! Finds the data that a service keeps on its host. Performs no I/O.

use weft_api::types::ProjectContainer;

use crate::containers::compose::{
    hosts::Host,
    mounts::{holds_data, is_of_host, is_on_one_host},
    project::Mount,
    spread::layout::Layout,
};

/// A volume, directory or file on a host.
pub(crate) struct Stored<'a> {
    /// The name of the volume, or the path.
    pub(crate) source: &'a str,
    pub(crate) destination: Destination<'a>,
}

/// The place of data on a new host.
pub(crate) enum Destination<'a> {
    Volume(&'a str),
    Directory(&'a str),
    File(&'a str),
    /// The volume that Docker creates at a path of a replica, which is counted from 1.
    Anonymous(usize, &'a str),
}

pub(crate) fn is_data(layout: &Layout<'_>, mount: &Mount) -> bool {
    (layout.state.files.contains(&mount.source)
        || is_on_one_host(layout.project, mount, &|path| layout.state.is_local(path)))
        && (!mount.is_bind() || !mount.read_only && !is_of_host(mount) && holds_data(mount))
}

/// The containers show the volumes of an image that this host lacks.
pub(crate) fn has_data(layout: &Layout<'_>, name: &str) -> bool {
    layout.project.services[name].volumes.iter().any(|it| is_data(layout, it))
        || layout.state.hosts.iter().any(|host| !stored(layout, name, host).is_empty())
}

/// Returns the names of a service's named volumes, and the paths of its directories.
pub(crate) fn sources<'a>(layout: &Layout<'a>, name: &str) -> Vec<&'a String> {
    let mounts = layout.project.services[name]
        .volumes
        .iter()
        .filter(|it| is_data(layout, it) && !it.source.is_empty());
    mounts
        .map(|it| layout.project.volumes.get(&it.source).map_or(&it.source, |it| &it.name))
        .collect()
}

/// Returns the data of a service that `host` may have.
pub(crate) fn stored<'a>(layout: &Layout<'a>, name: &str, host: &'a Host) -> Vec<Stored<'a>> {
    let (service, mut all) = (&layout.project.services[name], Vec::new());
    let mut containers = Vec::from_iter(host.containers_of(name));
    containers.sort_by_key(|it| (it.name.len(), &it.name));
    let declared = service.volumes.iter().filter(|it| !it.source.is_empty());
    for mount in declared.clone().filter(|it| is_data(layout, it)) {
        let mounted = containers.iter().find_map(|it| it.mounts.get(&mount.target));
        let (own, destination, exists) = match layout.project.volumes.get(&mount.source) {
            Some(it) => (&it.name, Destination::Volume(&it.name), has_content(host, &it.name)),
            None => {
                let (path, local) = (&mount.source, layout.state);
                let is_file = mounted
                    .map_or_else(|| local.files.contains(path), |it| host.part.files.contains(it));
                let exists = containers.is_empty()
                    && (host.name != local.here() || local.stored.contains(path));
                (
                    path,
                    if is_file { Destination::File(path) } else { Destination::Directory(path) },
                    exists,
                )
            }
        };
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

/// Returns whether one of a service's named volumes may have content on `host`.
pub(crate) fn is_filled(layout: &Layout<'_>, name: &str, host: &Host) -> bool {
    sources(layout, name).iter().any(|it| has_content(host, it))
}

/// Compose creates every volume on every host.
pub(crate) fn has_content(host: &Host, volume: &str) -> bool {
    host.part.volumes.contains(volume) && !host.part.empty_volumes.contains(volume)
}
