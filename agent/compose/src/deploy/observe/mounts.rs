//! Reads the versions of the files, configs and secrets that services mount.

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
};

use weft_executor::{
    Connection,
    paths::Paths,
    protocol::{
        docker::ChecksumInContainer,
        files::{Stamp, StampFiles},
    },
    tree::{self, Visit},
};
use weft_model::CollectTree as _;

use crate::{
    deploy::{
        facts::{Facts, files::MountedPaths, host::Host},
        plan::{
            data::DataPlan,
            mounts::{
                Writer,
                replicas::{WatchedPaths, inline_contents, recorded_content},
            },
            release::Release,
        },
    },
    place::placement::Placement,
    read::{
        git::Git,
        own_file::{DRAFT_PREFIX, file_name},
    },
};

/// Describes the mounted paths in this host's directory.
pub(super) fn read_directory(
    facts: &Facts,
    placement: &Placement<'_>,
    data: &DataPlan,
    git: Option<&Git>,
) -> anyhow::Result<MountedPaths> {
    let fleet = &facts.fleet;
    let root = &fleet.workspace.directory;
    let mut mounted = MountedPaths::default();
    if let Some(git) = git {
        mounted.tracked_data =
            data.paths.iter().filter(|path| git.files_in(path).any(|file| file == *path)).collect();
    }

    for host in fleet.ids().into_iter().rev() {
        let watched = WatchedPaths::new(host, facts, data);
        let project = &facts.views.of(host).project;
        let services = project.services_where(|name, _| placement.record.places(name, host));
        let paths: Paths = services.into_iter().flat_map(|name| watched.of(name)).collect();
        for path in paths.iter().filter(|path| path.starts_with(".")) {
            // This host comes last, so its time stays.
            if root.join(path).is_dir() {
                let changed =
                    if host == fleet.here { last_change(facts, path, &watched, git)? } else { 0 };
                mounted.directories.insert(path.clone(), changed);
            }
        }
    }
    Ok(mounted)
}

/// Describes the files that the services on `host` mount.
pub(crate) fn read_stamps(
    release: &Release<'_>,
    host: &Host,
    connection: &Connection,
) -> anyhow::Result<BTreeMap<PathBuf, Stamp>> {
    let watched = WatchedPaths::new(host.id, release.facts, &release.data);
    let paths: Paths =
        release.placed_on(host.id).iter().flat_map(|service| watched.of(service)).collect();
    let paths: Vec<_> = paths.iter().cloned().collect();
    if paths.is_empty() {
        return Ok(BTreeMap::new());
    }

    let stamps =
        connection.call(StampFiles { directory: host.directory.clone(), paths: paths.clone() })?;
    Ok(paths
        .into_iter()
        .zip(stamps)
        .filter_map(|(path, stamp)| Some((path, stamp?)))
        .collect_tree())
}

/// Reads the configs and secrets that Compose has copied into the containers, unless they are recorded.
pub(super) fn read_copied_contents(
    release: &Release<'_>,
    host: &Host,
    connection: &Connection,
) -> anyhow::Result<BTreeMap<String, BTreeMap<String, String>>> {
    let view = release.facts.views.of(host.id);
    let placed = release.placed_on(host.id);
    let mut contents: BTreeMap<String, BTreeMap<_, _>> = BTreeMap::new();

    for container in host
        .own_containers()
        .filter(|container| container.is_running() && placed.contains(container.service()))
    {
        for inline in inline_contents(view, &view.project.services[container.service()]) {
            if recorded_content(host, container, &inline.name).is_some() {
                continue;
            }
            let request =
                ChecksumInContainer { container: container.name().into(), path: inline.target };
            if let Some(checksum) = connection.call(request)? {
                contents.entry(container.name().into()).or_default().insert(inline.name, checksum);
            }
        }
    }
    Ok(contents)
}

/// Returns the Unix time in nanoseconds of the operator's last change in a mounted directory.
fn last_change(
    facts: &Facts,
    directory: &Path,
    watched: &WatchedPaths<'_>,
    git: Option<&Git>,
) -> anyhow::Result<i64> {
    let root = &facts.fleet.workspace.directory;
    let omitted = &facts.files.directory.omitted;

    // Where a service can write without a declaration, only the files that Git tracks are known to be
    // the operator's.
    let is_writable = watched.writer(directory) == Writer::Either;
    let git = git.filter(|_| is_writable);

    let entries = tree::walk(root, directory, &mut |path| {
        let name = file_name(path);
        let is_foreign = name == ".git"
            || name.starts_with(DRAFT_PREFIX)
            || watched.unwatched.covers(path)
            || (path != directory && omitted.contains(path));
        if is_foreign || git.is_some_and(|git| !git.tracks(path)) || is_closed(&root.join(path)) {
            Visit::Skip
        } else if path == directory {
            Visit::Follow
        } else {
            Visit::Include
        }
    })?;

    // weft's own temporary files change the time of the project's directory.
    let changes = entries.iter().filter(|(path, _)| *path != Path::new("."));
    Ok(changes.map(|(_, metadata)| tree::change_time(metadata)).max().unwrap_or(0))
}

/// Returns whether `path` is a directory that the operator cannot list, and so cannot have edited.
/// A service can hide its own files in that way.
fn is_closed(path: &Path) -> bool {
    path.read_dir().is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied)
}
