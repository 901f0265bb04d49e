//! Refuses to point a service away from its data because another user runs Compose.
//!
//! Compose expands `~`, `$HOME` and `$USER` for the current user. That changes with `sudo` and
//! with the SSH user, and the service would silently restart on a new, empty directory.

use std::collections::BTreeMap;

use anyhow::bail;
use weft_executor::protocol::data::Content;
use weft_model::NodeId;

use crate::deploy::{
    facts::{data::UserMount, host::Host},
    plan::release::Release,
};

/// The path that a host's Compose mounts, by host and by the source as this host reads it.
pub(crate) type UserPaths = BTreeMap<(NodeId, String), String>;

/// Returns each host's own path for the sources that depend on the user.
pub(crate) fn user_paths(release: &Release<'_>) -> UserPaths {
    let mut paths = UserPaths::new();
    for host in release.facts.fleet.hosts.values() {
        for mount in mounts_on(release, host) {
            paths.insert((host.id, mount.source.clone()), path_on(release, host, mount));
        }
    }
    paths
}

/// Returns each user's version of the paths that depend on the user.
pub(crate) fn paths_to_probe(release: &Release<'_>, host: &Host) -> Vec<String> {
    let mut paths = Vec::new();
    for mount in mounts_on(release, host) {
        paths.push(path_on(release, host, mount));
        paths.extend(host.system.users.iter().map(|user| mount.path_for(user)));
    }
    paths
}

pub(crate) fn check(release: &Release<'_>) -> anyhow::Result<()> {
    let fleet = &release.facts.fleet;
    for host in fleet.hosts.values() {
        for mount in mounts_on(release, host) {
            let path = path_on(release, host, mount);
            let is_newcomer =
                release.placement.gains(&mount.service, &host.member) && host.id != fleet.here;
            if !is_newcomer && let Some(filled) = other_filled_path(mount, &path, host)? {
                bail!(
                    "{} has its files in {filled} on {}, but this command would use {path}, because \
                     the mount at {} depends on the user; write {filled} in its place in the Compose file",
                    mount.service,
                    host.name,
                    mount.target
                );
            }
        }
    }
    Ok(())
}

/// Returns the mounts that depend on the user, of the services that run on `host` or leave it.
pub(crate) fn mounts_on<'a>(release: &Release<'a>, host: &Host) -> Vec<&'a UserMount> {
    let placement = release.placement;
    let mut mounts: Vec<_> = release.facts.data.user_mounts.iter().collect();
    mounts.retain(|mount| {
        placement.record.places(&mount.service, host.id)
            || placement.leaves(&mount.service, &host.member)
    });
    mounts
}

/// A move takes the data from the path that this host's Compose reports.
fn path_on(release: &Release<'_>, host: &Host, mount: &UserMount) -> String {
    match &host.readings.compose_user {
        Some(user) if release.placement.record.places(&mount.service, host.id) => {
            mount.path_for(user)
        }
        _ => mount.source.clone(),
    }
}

/// Returns a filled path other than `path` that the service has been using on `host`. Without a
/// container, that may be any user's path, unless `path` itself is filled.
fn other_filled_path(mount: &UserMount, path: &str, host: &Host) -> anyhow::Result<Option<String>> {
    let mounts = host.containers_of(&mount.service).flat_map(|container| &container.mounts);
    let used: Vec<_> = mounts.filter(|old| old.destination == mount.target).collect();

    let mut candidates: Vec<_> =
        host.system.users.iter().map(|user| mount.path_for(user)).collect();
    candidates.retain(|candidate| candidate != path);
    if used.is_empty() {
        if host.content_of(path)? == Content::Filled {
            return Ok(None);
        }
    } else {
        // Any other source means that the operator has edited the mount.
        candidates.retain(|candidate| used.iter().any(|old| old.source == *candidate));
    }

    for candidate in candidates {
        if host.content_of(&candidate)? == Content::Filled {
            return Ok(Some(candidate));
        }
    }
    Ok(None)
}
