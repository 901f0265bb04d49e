//! Keeps the mounts of a dormant service from deciding where other services' data goes.
//!
//! A dormant service has a profile that is off, and no container. It follows one of the services
//! whose data it mounts, and can therefore have other hosts than the rest.

use std::{collections::BTreeMap, path::Path};

use super::{DataMount, Use};
use crate::{
    deploy::facts::{records::Item, workspace::Workspace},
    place::placement::Placement,
};

/// Removes a dormant service's mount if another service already has that data, or if it would join
/// the data of several groups into one item. Also removes it if its host has left the cluster.
pub(super) fn omit_shared(placement: &Placement<'_>, mounts: &mut Vec<DataMount<'_>>) {
    let dormant: Vec<_> =
        mounts.extract_if(.., |mount| placement.is_dormant(mount.service)).collect();

    let mut kept = Vec::new();
    for mount in dormant {
        let is_shared = mounts.iter().any(|active| {
            let is_of_other_group = !placement.are_grouped(mount.service, active.service);
            active.item.contains(&mount.item)
                || (is_of_other_group && mount.item.contains(&active.item))
        });
        if !is_shared && placement.has_only_members(&placement.record.services[mount.service]) {
            kept.push(mount);
        }
    }
    mounts.append(&mut kept);
}

/// Adds the services that read a path which only dormant ones write, unless they have the same
/// hosts anyway. Their hosts need a copy, and the path is not deployed with the project's files.
pub(super) fn add_readers(
    placement: &Placement<'_>,
    workspace: &Workspace,
    items: &mut BTreeMap<Item, Use>,
) {
    for (item, usage) in items.iter_mut().filter(|(_, usage)| !usage.is_active) {
        for (name, service) in placement.layout.project.services() {
            let binds = service.volumes.iter().filter(|mount| mount.is_bind());
            let mut paths = binds.filter_map(|mount| workspace.relative(Path::new(&mount.source)));
            let is_reader = paths.any(|path| item.contains(&Item::ProjectPath(path)));

            if is_reader && !usage.group.contains(name) && !placement.is_dormant(name) {
                usage.add(placement, name);
            }
        }
    }
}
