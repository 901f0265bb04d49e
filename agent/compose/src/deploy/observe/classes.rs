//! Decides whether a writable path in the project is one of the project's files, or data.
//!
//! Many projects mount scripts and settings without `:ro`. As data, such a path would leave the
//! operator's directory in a move, and later edits would reach no host. So a path is a project file
//! if Git tracks everything in it, and no service has changed it. One with the name of a
//! [`configuration`] file needs no Git. A path turns into data once a service has written to it.

use std::path::Path;

use anyhow::Context as _;
use weft_executor::{
    Connection,
    paths::{Paths, dotted, normalise},
    protocol::files::{DescribeFiles, ListFiles},
    tree::{self, Tree, Visit},
};

use super::{configuration, observer::Observer, origin::DirectoryCopy};
use crate::{
    deploy::{
        facts::{
            data::{Evidence, Originals, ProjectFile},
            host::Host,
            records::{Copies, FilesRecord, Item},
        },
        plan::data::inventory::Use,
    },
    read::{project::Project, record::Nodes},
};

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

    let evidence = if is_tracked_and_unchanged(item, &path, usage, observer)? {
        Evidence::Tracked
    } else if is_unchanged_configuration(project, item, &path, usage, observer)? {
        Evidence::Name
    } else {
        return Ok(None);
    };

    let mut originals = committed(&path, observer)?;
    add_local_versions(&mut originals, &path, observer)?;
    Ok(Some(ProjectFile { item: item.clone(), path, evidence, originals }))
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
            && is_unchanged_on(
                host,
                observer.connections.to(host.id),
                &path,
                &committed(&path, observer)?,
            )?
        {
            hosts.insert(host.id);
        }
    }
    Ok(hosts)
}

fn is_tracked_and_unchanged(
    item: &Item,
    path: &Path,
    usage: &Use,
    observer: &Observer<'_>,
) -> anyhow::Result<bool> {
    if !is_tracked(path, observer)? {
        return Ok(false);
    }

    let committed = committed(path, observer)?;
    for host in observer.fleet.hosts.values().filter(|host| has_run_on(host, item, usage)) {
        if !is_unchanged_on(host, observer.connections.to(host.id), path, &committed)? {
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
    if was_data
        || !configuration::is_configuration(
            project,
            &normalise(&observer.fleet.workspace.directory.join(path)),
        )
    {
        return Ok(false);
    }

    let mut originals = Originals::new();
    add_local_versions(&mut originals, path, observer)?;
    for host in observer.fleet.hosts.values() {
        let is_left = host.id != observer.fleet.here && !usage.after.contains(&host.id);
        if is_left && !is_unchanged_on(host, observer.connections.to(host.id), path, &originals)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns whether the services may have written to the item on `host`.
fn has_run_on(host: &Host, item: &Item, usage: &Use) -> bool {
    usage.before.contains(&host.id)
        || host.copies.get(item).is_some_and(|copies| copies.current)
        || usage.has_container_on(host)
}

/// Returns Git's versions of the files in `path`.
fn committed(path: &Path, observer: &Observer<'_>) -> anyhow::Result<Originals> {
    let mut originals = Originals::new();
    if let Some(git) = &observer.git {
        for (file, checksum) in git.checksums(path)? {
            originals.insert(file, [checksum].into());
        }
    }
    Ok(originals)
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
    let failure = || format!("cannot compare {} on {}", path.display(), host.name);

    // A database can have millions of files, so stop listing once one must be unknown.
    let recorded = host.files.versions.keys().filter(|file| file.starts_with(path));
    let known: Paths = recorded.chain(originals.keys()).collect();
    let directory = host.directory.clone();
    let request =
        ListFiles { directory: directory.clone(), path: path.into(), limit: known.iter().len() };
    let listing = connection.call(request).with_context(failure)?;
    if listing.is_none_or(|files| files.iter().any(|file| !known.contains(file))) {
        return Ok(false);
    }

    let copy = connection.call(DescribeFiles { directory, paths: known }).with_context(failure)?;
    Ok(is_unchanged(&copy, path, originals, &host.files))
}

/// Returns whether a host's `copy` of `path` has only original or deployed contents, and has lost
/// no file that a deployment sent.
fn is_unchanged(copy: &Tree, path: &Path, originals: &Originals, record: &FilesRecord) -> bool {
    let has_known_contents = copy.iter().all(|(file, entry)| {
        let Some(checksum) = entry.content.checksum() else { return true };
        let mut deployed = record.versions.get(file).into_iter().flatten();
        originals.get(file).is_some_and(|checksums| checksums.contains(&checksum))
            || deployed.any(|version| entry.content.is_in(version))
    });

    // If the whole path is gone, the operator has removed it to get it again.
    let mut sent = record.sent.values().flatten().filter(|file| originals.contains_key(*file));
    let has_lost_file = copy.contains_key(path) && sent.any(|file| !copy.contains_key(file));
    has_known_contents && !has_lost_file
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{deploy::facts::files::Comparison, fixture::from_words};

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
