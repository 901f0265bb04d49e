//! Finds the data that a service keeps on its host. Performs no I/O.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
};

use weft_model::CollectTree as _;

use super::layout::Layout;
use crate::compose::read::{
    hosts::Host,
    mounts::{holds_data, is_on_one_host, stays_on_host},
    project::{Mount, Volume},
};

/// A volume, directory or file on a host.
#[derive(Clone, Copy)]
pub(crate) struct Stored<'a> {
    /// The name of the volume, or the path.
    pub(crate) source: &'a str,
    /// The path of a bind mount in this host's project, or of a volume that stands for one.
    pub(crate) path: Option<&'a str>,
    /// Whether this holds real data. It is `false` for a path whose mount point suggests settings,
    /// logs or a cache. Such a path still moves with its service, but differing copies on several
    /// hosts do not make weft refuse a placement.
    pub(crate) is_essential: bool,
}

/// Returns whether a service has essential data.
pub(crate) fn has_data(layout: &Layout<'_>, name: &str) -> bool {
    let mut mounts = layout.project.services[name].volumes.iter();
    // An image can declare volumes, which the project does not list if this host lacks the image.
    // Therefore also look for anonymous volumes in the service's containers on all hosts.
    mounts.any(|mount| is_data(layout, mount) && is_essential(mount))
        || layout.state.hosts.iter().any(|host| !anonymous(layout, name, host).is_empty())
}

/// Returns a service's named volumes and writable paths, whether or not they exist.
pub(crate) fn declared<'a>(layout: &Layout<'a>, name: &str) -> Vec<Stored<'a>> {
    let mounts = layout.project.services[name].volumes.iter();
    mounts.filter_map(|mount| declared_by(layout, mount)).collect()
}

/// Returns the volume names and paths of a service's essential data.
pub(crate) fn sources<'a>(layout: &Layout<'a>, name: &str) -> Vec<&'a str> {
    let essential = declared(layout, name).into_iter().filter(|item| item.is_essential);
    essential.map(|item| item.source).collect()
}

/// Returns the data of a service that `host` may have.
pub(crate) fn stored<'a>(layout: &Layout<'a>, name: &str, host: &'a Host) -> Vec<Stored<'a>> {
    let mounts = layout.project.services[name].volumes.iter();
    let mut items = Vec::from_iter(mounts.filter_map(|mount| stored_by(layout, name, mount, host)));
    items.extend(anonymous(layout, name, host));
    items
}

/// Returns the data behind one mount of the service `name` on `host`. Returns `None` if the mount is
/// not a named volume or a data path, or if the host does not have it.
fn stored_by<'a>(
    layout: &Layout<'a>,
    name: &str,
    mount: &'a Mount,
    host: &'a Host,
) -> Option<Stored<'a>> {
    let mut item = declared_by(layout, mount)?;

    // Take the source from a container that has this mount, because the project's directory may
    // have a different path on `host` than here.
    let containers = Vec::from_iter(host.containers_of(name));
    let mounted = containers.iter().find_map(|container| container.mounts.get(&mount.target));
    if let Some(source) = mounted {
        item.source = source;
    } else {
        // No container has this mount, so look at the volume or path itself. A path counts unless
        // it is known to be empty, or the service has containers there that do not mount it.
        let may_exist = if mount.is_bind() {
            containers.is_empty() && is_path_filled(layout, host, item.source) != Some(false)
        } else {
            has_content(host, item.source)
        };
        if !may_exist {
            return None;
        }
    }
    Some(item)
}

/// Returns the paths below `directory` that services can write, relative to it. A copy of the
/// directory must omit them, or it would overwrite another host's data.
pub(crate) fn exclusions(layout: &Layout<'_>, directory: &Path) -> BTreeSet<PathBuf> {
    let writable = layout.project.writable_paths().into_iter();
    writable.flat_map(|path| names_below(layout, path, directory)).collect_tree()
}

/// Returns the names of a mounted path that are below `directory`, relative to it. A path can have
/// several names because of symbolic links.
pub(crate) fn names_below(layout: &Layout<'_>, path: &str, directory: &Path) -> Vec<PathBuf> {
    let names = layout.state.names_of(path).filter(|name| *name != directory);
    names.filter_map(|name| name.strip_prefix(directory).ok()).map(Path::to_owned).collect()
}

/// Returns whether one of a service's named volumes may have content on `host`.
pub(crate) fn is_filled(layout: &Layout<'_>, name: &str, host: &Host) -> bool {
    sources(layout, name).iter().any(|source| has_content(host, source))
}

/// Returns whether `volume` exists on the host and is not known to be empty. Its existence alone
/// proves nothing, because Compose creates every volume on every host.
pub(crate) fn has_content(host: &Host, volume: &str) -> bool {
    host.part.volumes.contains(volume) && !host.part.empty_volumes.contains(volume)
}

/// Returns whether a writable path has content on the host's own storage, if that is known.
pub(crate) fn is_path_filled(layout: &Layout<'_>, host: &Host, path: &str) -> Option<bool> {
    match host.part.filled_paths.get(path) {
        None if host.name == layout.state.here() => Some(layout.state.stored.contains(path)),
        reported => reported.copied(),
    }
}

/// Returns the data that a mount declares, or `None` for an anonymous volume or a mount without
/// data.
fn declared_by<'a>(layout: &Layout<'a>, mount: &'a Mount) -> Option<Stored<'a>> {
    if mount.source.is_empty() || !is_data(layout, mount) {
        return None;
    }

    let volume = layout.project.volume_of(mount);
    let source = volume.map_or(&mount.source, |volume| &volume.name);
    let path = volume.map_or(Some(source.as_str()), Volume::bound_path);
    Some(Stored { source, path, is_essential: is_essential(mount) })
}

/// Returns the anonymous volumes of a service's containers on `host`, except those that the project
/// has since replaced with a named volume or a path.
fn anonymous<'a>(layout: &Layout<'_>, name: &str, host: &'a Host) -> Vec<Stored<'a>> {
    let mounts = &layout.project.services[name].volumes;

    let mut items = Vec::new();
    for container in host.containers_of(name) {
        for (target, source) in &container.mounts {
            let is_anonymous = !source.starts_with('/') && !host.part.volumes.contains(source);
            let is_replaced =
                mounts.iter().any(|mount| mount.target == *target && !mount.source.is_empty());
            if is_anonymous && !is_replaced {
                items.push(Stored { source, path: None, is_essential: true });
            }
        }
    }
    items
}

/// Returns whether a mount's content has to follow its service to another host.
fn is_data(layout: &Layout<'_>, mount: &Mount) -> bool {
    if mount.is_bind() && (mount.read_only || stays_on_host(mount)) {
        return false;
    }
    layout.state.files.contains(&mount.source)
        || is_on_one_host(layout.project, mount, &|path| layout.state.is_local(path))
}

fn is_essential(mount: &Mount) -> bool {
    !mount.is_bind() || holds_data(mount)
}
