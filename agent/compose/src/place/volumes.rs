//! Finds the data that a service keeps on its host. Performs no I/O.

use super::layout::Layout;
use crate::read::{
    hosts::Host,
    mounts::{holds_data, is_on_one_host, stays_on_host},
    project::Mount,
};

/// Returns whether a service has essential data.
pub(crate) fn has_data(layout: &Layout<'_>, name: &str) -> bool {
    let mut mounts = layout.project.services[name].volumes.iter();
    // An image can declare volumes, which the project does not list if this host lacks the image.
    // Therefore also look for anonymous volumes in the service's containers on all hosts.
    mounts.any(|mount| is_data(layout, mount) && is_essential(mount))
        || layout.state.hosts.iter().any(|host| has_anonymous_volume(layout, name, host))
}

/// Returns the volume names and paths of a service's essential data, whether or not they exist.
pub(crate) fn sources<'a>(layout: &Layout<'a>, name: &str) -> Vec<&'a str> {
    let mut sources = Vec::new();
    for mount in &layout.project.services[name].volumes {
        if !mount.source.is_empty() && is_data(layout, mount) && is_essential(mount) {
            let volume = layout.project.volume_of(mount);
            sources.push(volume.map_or(&mount.source, |volume| &volume.name).as_str());
        }
    }
    sources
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

/// Returns whether a service's containers on `host` have an anonymous volume, other than one that
/// the project has since replaced with a named volume or a path.
fn has_anonymous_volume(layout: &Layout<'_>, name: &str, host: &Host) -> bool {
    let declared = &layout.project.services[name].volumes;
    host.containers_of(name).flat_map(|container| &container.mounts).any(|(target, source)| {
        let is_anonymous = !source.starts_with('/') && !host.part.volumes.contains(source);
        let is_replaced =
            declared.iter().any(|mount| mount.target == *target && !mount.source.is_empty());
        is_anonymous && !is_replaced
    })
}

/// Returns whether a mount's content has to follow its service to another host.
fn is_data(layout: &Layout<'_>, mount: &Mount) -> bool {
    if mount.is_bind() && (mount.read_only || stays_on_host(mount)) {
        return false;
    }
    layout.state.files.contains(&mount.source)
        || is_on_one_host(layout.project, mount, &|path| layout.state.is_local(path))
}

/// Returns whether a mount holds real data. A path whose mount point suggests settings, logs or a
/// cache still moves with its service, but never makes weft refuse a placement.
fn is_essential(mount: &Mount) -> bool {
    !mount.is_bind() || holds_data(mount)
}
