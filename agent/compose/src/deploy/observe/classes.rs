//! Decides whether a writable path in the project is one of the project's files, or data.
//!
//! Many projects mount scripts and settings without `:ro`. As data, such a path would leave the
//! operator's directory in a move, and later edits would reach no host. So a path is a project file
//! if Git tracks everything in it, and no service has changed it. One with the name of a
//! [`configuration`] file needs no Git. A path turns into data once a service has written to it.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::Context as _;
use weft_executor::{
    Connection,
    paths::{Paths, dotted, normalise},
    protocol::files::DescribeFiles,
    tree::{self, Entry, Tree, Visit},
};
use weft_model::CollectTree as _;

use super::{configuration, observer::Observer, origin::DirectoryCopy, remote_files};
use crate::{
    deploy::{
        connections::Connections,
        facts::{
            data::{Evidence, Originals, ProjectFile},
            files::DescribedFiles,
            fleet::Fleet,
            host::Host,
            records::{Copies, FilesRecord, Item},
        },
        plan::data::inventory::{self, Use},
    },
    place::placement::Placement,
    read::{git::Git, project::Project, record::Nodes},
};

/// Describes each host's recorded files, together with the writable paths that may be project files.
/// That one request usually answers all later questions about the host's files.
pub(super) fn describe_hosts(
    placement: &Placement<'_>,
    fleet: &mut Fleet,
    git: Option<&Git>,
    connections: &Connections,
) -> anyhow::Result<()> {
    let observer = Observer::new(fleet, git, connections);
    let mut paths: Paths = fleet.workspace.compose_inputs().map(dotted).collect();
    let mut searched = Paths::default();
    for item in inventory::list(placement, fleet)?.keys() {
        let Item::ProjectPath(path) = item else { continue };
        let path = dotted(path);
        if is_tracked(&path, &observer)?
            || is_configuration(placement.layout.project, &path, &observer)
        {
            paths.extend(&known_files(&path, &observer)?);
            searched.insert(path);
        }
    }

    let described = connections.read_each(
        fleet.hosts.values(),
        "the project's files",
        |host, connection| {
            remote_files::describe_with_record(host, connection, paths.clone(), searched.clone())
        },
    )?;
    for (host, files) in fleet.hosts.values_mut().zip(described.into_values()) {
        host.readings.files = Arc::new(files);
    }
    Ok(())
}

/// Returns the project file that `item` is, or `None` if it is data.
pub(super) fn classify(
    project: &Project,
    item: &Item,
    usage: &Use,
    observer: &Observer<'_>,
) -> anyhow::Result<Option<ProjectFile>> {
    let Item::ProjectPath(path) = item else { return Ok(None) };
    let path = dotted(path);

    // A path stays data during a move. So does one whose copy on a former host cannot be checked.
    let mut records = observer.fleet.hosts.values().filter_map(|host| host.copies.get(item));
    let is_moving = records.any(|copies| copies.parked.is_some() || copies.incoming.is_some());
    let leaves_unseen_copy =
        !(&usage.before - &usage.after).is_disjoint(&observer.fleet.unreachable);
    if is_moving || leaves_unseen_copy {
        return Ok(None);
    }

    let mut originals = Originals::new();
    let evidence = if is_tracked_and_unchanged(item, &path, usage, observer, &mut originals)? {
        Evidence::Tracked
    } else if is_unchanged_configuration(project, item, &path, usage, observer)? {
        Evidence::Name
    } else {
        return Ok(None);
    };

    add_local_versions(&mut originals, &path, observer)?;
    Ok(Some(ProjectFile { item: item.clone(), path, evidence, originals }))
}

/// Returns this host if no service will use `item` here, and it is exactly Git's version.
pub(super) fn clean_checkouts(
    item: &Item,
    usage: &Use,
    observer: &Observer<'_>,
) -> anyhow::Result<Nodes> {
    let here = observer.fleet.here;
    let (Item::ProjectPath(path), Some(git)) = (item, observer.git) else {
        return Ok(Nodes::new());
    };
    let path = dotted(path);

    let is_clean = !usage.after.contains(&here)
        && is_tracked(&path, observer)?
        && git.clean_files(&path)? == git.files_in(&path).collect();
    Ok(if is_clean { [here].into() } else { Nodes::new() })
}

/// Returns the new hosts of a data path that still have it as a project file. Its services never
/// ran there, so that copy is certainly older than the data.
pub(super) fn hosts_with_original(
    item: &Item,
    usage: &Use,
    observer: &Observer<'_>,
) -> anyhow::Result<Nodes> {
    let mut hosts = Nodes::new();
    let Item::ProjectPath(path) = item else { return Ok(hosts) };
    let path = dotted(path);
    if !observer.fleet.hosts.values().any(|host| has_run_on(host, item, usage)) {
        return Ok(hosts);
    }

    for host in observer.fleet.hosts.values().filter(|host| usage.after.contains(&host.id)) {
        let is_tracked_here = host.id == observer.fleet.here && is_tracked(&path, observer)?;
        let was_sent = host.files.versions.contains_key(&path);
        if (was_sent || is_tracked_here)
            && !has_run_on(host, item, usage)
            && has_only_committed(host, &path, observer, &mut Originals::new())?
        {
            hosts.insert(host.id);
        }
    }
    Ok(hosts)
}

/// Adds the versions of Git that it has used to `originals`.
fn is_tracked_and_unchanged(
    item: &Item,
    path: &Path,
    usage: &Use,
    observer: &Observer<'_>,
    originals: &mut Originals,
) -> anyhow::Result<bool> {
    if !is_tracked(path, observer)? {
        return Ok(false);
    }

    for host in observer.fleet.hosts.values().filter(|host| has_run_on(host, item, usage)) {
        if !has_only_committed(host, path, observer, originals)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns whether `path` exists here, and Git tracks everything in it. A copy of the directory has
/// no Git, and uses the class that its original has recorded.
fn is_tracked(path: &Path, observer: &Observer<'_>) -> anyhow::Result<bool> {
    let root = &observer.fleet.workspace.directory;
    let Ok(metadata) = root.join(path).symlink_metadata() else { return Ok(false) };
    if metadata.is_symlink() {
        return Ok(false);
    }
    let Some(git) = &observer.git else {
        return Ok(DirectoryCopy::of(observer).is_some_and(|copy| copy.is_tracked(path)));
    };

    // Git cannot track an empty directory, and Docker creates one for each nested mount.
    let mut is_complete = git.tracks(path);
    tree::walk(root, path, &mut |entry| {
        // A submodule has this file. A directory of that name could be a service's repository.
        if entry.ends_with(".git") && root.join(entry).is_file() {
            return Visit::Skip;
        }

        let is_directory = root.join(entry).symlink_metadata().is_ok_and(|found| found.is_dir());
        is_complete &= is_directory || git.tracks(entry);
        if is_complete { Visit::Include } else { Visit::Skip }
    })?;
    Ok(is_complete)
}

/// Returns whether `path` has the name of a configuration file, and has no changes that would be
/// left behind on another host.
fn is_unchanged_configuration(
    project: &Project,
    item: &Item,
    path: &Path,
    usage: &Use,
    observer: &Observer<'_>,
) -> anyhow::Result<bool> {
    let mut records = observer.fleet.hosts.values().filter_map(|host| host.copies.get(item));
    let was_data = records.any(|copies| *copies != Copies::default());
    if was_data || !is_configuration(project, path, observer) {
        return Ok(false);
    }

    let mut originals = Originals::new();
    add_local_versions(&mut originals, path, observer)?;
    for host in observer.fleet.hosts.values() {
        let is_left = host.id != observer.fleet.here && !usage.after.contains(&host.id);
        if !is_left {
            continue;
        }
        let copy = observed_copy(host, path, observer)?;
        if !copy.is_some_and(|copy| is_unchanged(&copy, path, &originals, &host.files)) {
            return Ok(false);
        }
    }
    Ok(true)
}

fn is_configuration(project: &Project, path: &Path, observer: &Observer<'_>) -> bool {
    configuration::is_configuration(project, &normalise(&observer.workspace().directory.join(path)))
}

/// Returns whether the services may have written to the item on `host`.
fn has_run_on(host: &Host, item: &Item, usage: &Use) -> bool {
    usage.before.contains(&host.id)
        || host.copies.get(item).is_some_and(|copies| copies.current)
        || usage.has_container_on(host)
}

/// Returns whether the host has only Git's or deployed versions of the files in `path`. Adds the
/// versions of Git that it has used to `originals`.
fn has_only_committed(
    host: &Host,
    path: &Path,
    observer: &Observer<'_>,
    originals: &mut Originals,
) -> anyhow::Result<bool> {
    let Some(copy) = observed_copy(host, path, observer)? else { return Ok(false) };
    let Some(git) = observer.git else {
        return Ok(is_unchanged(&copy, path, originals, &host.files));
    };

    // A clean file has Git's version, and its checksum is usually known.
    let clean = git.clean_files(path)?;
    let local = tree::read(&observer.workspace().directory, path, &mut |entry| {
        if clean.has_within(entry) { Visit::Include } else { Visit::Skip }
    })?;

    for file in git.files_in(path) {
        let checksums = originals.entry(file.clone()).or_default();
        checksums.extend(local.get(file).and_then(|entry| entry.content.checksum()));

        // Read Git's version of an edited file only if nothing else explains the host's.
        let Some(entry) = copy.get(file) else { continue };
        if checksums.is_empty() && !is_deployed(file, entry, &host.files) {
            checksums.extend(git.checksum(file)?);
            if entry.content.checksum().is_some_and(|checksum| !checksums.contains(&checksum)) {
                return Ok(false);
            }
        }
    }
    Ok(is_unchanged(&copy, path, originals, &host.files))
}

/// Returns the files in a writable `path` that the operator has provided.
fn known_files(path: &Path, observer: &Observer<'_>) -> anyhow::Result<Paths> {
    let mut files: Paths = observer.git.iter().flat_map(|git| git.files_in(path)).collect();
    if files.is_empty() {
        let listing = tree::walk(&observer.workspace().directory, path, &mut |_| Visit::Include)?;
        files.extend(listing.into_keys());
    }
    Ok(files)
}

/// Returns the host's entries in `path`, or `None` if it has a file that is neither known nor recorded.
fn observed_copy(
    host: &Host,
    path: &Path,
    observer: &Observer<'_>,
) -> anyhow::Result<Option<Tree>> {
    if host.readings.files.searched.contains(path) {
        return Ok(copy_in(&host.readings.files, path));
    }
    let tracked = observer.git.iter().flat_map(|git| git.files_in(path));
    present_copy(host, observer.connections.to(host.id), path, tracked)
}

/// Like [`observed_copy`], but asks the host.
fn present_copy<'a>(
    host: &'a Host,
    connection: &Connection,
    path: &Path,
    known: impl Iterator<Item = &'a PathBuf>,
) -> anyhow::Result<Option<Tree>> {
    let recorded = host.files.versions.keys().filter(|file| file.starts_with(path));
    let request = DescribeFiles {
        directory: host.directory.clone(),
        paths: recorded.chain(known).collect(),
        recorded: None,
        searched: Paths::from_iter([path]),
    };
    let described = remote_files::ask_in_full(connection, request)
        .with_context(|| format!("cannot compare {} on {}", path.display(), host.name))?;
    Ok(copy_in(&described, path))
}

fn copy_in(described: &DescribedFiles, path: &Path) -> Option<Tree> {
    let entries = described.tree.iter().filter(|(file, _)| file.starts_with(path));
    let copy = entries.map(|(file, entry)| (file.clone(), entry.clone())).collect_tree();
    (!described.with_other_files.contains(path)).then_some(copy)
}

fn add_local_versions(
    originals: &mut Originals,
    path: &Path,
    observer: &Observer<'_>,
) -> anyhow::Result<()> {
    for (file, entry) in
        tree::read(&observer.fleet.workspace.directory, path, &mut |_| Visit::Include)?
    {
        originals.entry(file).or_default().extend(entry.content.checksum());
    }
    Ok(())
}

/// Returns whether the host has only original or deployed versions of the files in `path`.
pub(crate) fn is_unchanged_on(
    host: &Host,
    connection: &Connection,
    path: &Path,
    originals: &Originals,
) -> anyhow::Result<bool> {
    let copy = present_copy(host, connection, path, originals.keys())?;
    Ok(copy.is_some_and(|copy| is_unchanged(&copy, path, originals, &host.files)))
}

/// Returns whether a host's `copy` of `path` has only original or deployed contents, and has lost
/// no file that a deployment sent.
fn is_unchanged(copy: &Tree, path: &Path, originals: &Originals, record: &FilesRecord) -> bool {
    let has_known_contents = copy.iter().all(|(file, entry)| {
        let Some(checksum) = entry.content.checksum() else { return true };
        originals.get(file).is_some_and(|checksums| checksums.contains(&checksum))
            || is_deployed(file, entry, record)
    });

    // If the whole path is gone, the operator has removed it to get it again.
    let mut sent = record.sent.values().flatten().filter(|file| originals.contains_key(*file));
    let has_lost_file = copy.contains_key(path) && sent.any(|file| !copy.contains_key(file));
    has_known_contents && !has_lost_file
}

fn is_deployed(file: &Path, entry: &Entry, record: &FilesRecord) -> bool {
    record.versions.get(file).into_iter().flatten().any(|version| entry.content.is_in(version))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{deploy::plan::files::update::Comparison, fixture::from_words};

    #[test]
    fn any_write_of_a_service_is_a_change() {
        let deployed = from_words("html/ html/a=deployed html/b=committed");
        let record = Comparison { wanted: deployed, ..Comparison::default() }.plan().record;
        let originals = Originals::from(
            ["html/a", "html/b"].map(|file| (dotted(file), ["committed".into()].into())),
        );

        for (copy, expected) in [
            ("html/ html/a=deployed html/b=committed", true),
            ("html/ 600:html/a=committed html/b=committed", true),
            ("", true),
            ("html/ html/a=written html/b=committed", false),
            ("html/ html/a=deployed html/b=committed html/new=written", false),
            ("html/ html/a=deployed", false),
        ] {
            let result = is_unchanged(&from_words(copy), &dotted("html"), &originals, &record);
            assert_eq!(result, expected, "{copy}");
        }
    }
}
