//! Finds what a service has written among the project's files, which do not move with it.

use weft_executor::paths::{Paths, dotted};

use super::Hazard;
use crate::deploy::{
    facts::{files::Directory, host::Host, records::Item},
    plan::{files::selection, release::Release},
};

/// Reports the files that stay behind when their services leave `host`.
pub(super) fn left_behind(release: &Release<'_>, host: &Host) -> Vec<Hazard> {
    let facts = release.facts;
    let directory = &facts.files.directory;
    let vacated = selection::vacated_on(host, facts, release.placement, &release.data, directory);

    let is_here = host.id == facts.fleet.here;
    let (written, omitted) = match facts.files.hosts.get(&host.id) {
        Some(files) => (files.written.clone(), files.omitted.clone()),
        None => (untracked(directory, &vacated), directory.omitted.clone()),
    };
    // The new hosts get this host's untracked files, but while the service can still write them.
    let written_reason = if is_here {
        "it may change after weft has sent a copy"
    } else {
        "it may have added or changed there"
    };

    // An ignored file is usually a cache. But a project's first data is on this host, where it may
    // share a directory with a tracked file.
    let mut hazards = Vec::new();
    for (mut paths, reason, needs_consent) in
        [(written, written_reason, true), (omitted, "Git ignores", is_here)]
    {
        paths.retain(|path| vacated.covers(path) && !release.data.paths.covers(path));
        if !paths.is_empty() {
            hazards.push(Hazard {
                problem: format!("A service leaves {} without {}, which {reason}.", host.name, paths.describe()),
                remedy: "The files stay there. If they are data, list them or their directory under data in x-weft.".into(),
                needs_consent,
            });
        }
    }
    hazards
}

/// Reports the data on `host` that becomes files. On this host that is harmless if the operator has
/// edited the path's own mount or entry, but not if a directory above it absorbs it.
pub(super) fn former_data(release: &Release<'_>, host: &Host) -> Option<Hazard> {
    let declared = &release.data.declared_files;
    let mut paths = Paths::default();
    for item in release.data.former_items.iter().filter(|item| host.has_current(item)) {
        let Item::ProjectPath(path) = item else { continue };
        let path = dotted(path);
        let is_absorbed = declared.covers(&path) && !declared.contains(&path);
        if is_absorbed || host.id != release.facts.fleet.here {
            paths.insert(path);
        }
    }

    (!paths.is_empty()).then(|| Hazard {
        problem: format!(
            "The data in {} on {} will count as files, and no longer move with its service.",
            paths.describe(),
            host.name
        ),
        remedy: "If it is still data, undo your edit of its mount or of x-weft.".into(),
        needs_consent: true,
    })
}

/// Returns the files in the directories among `mounts` that Git does not track. Without Git, a
/// service may have added any of them.
fn untracked(directory: &Directory, mounts: &Paths) -> Paths {
    let files = directory.tree.iter().filter(|(_, entry)| !entry.is_directory());
    let mut paths: Paths = files.map(|(path, _)| path).collect();
    paths.retain(|path| {
        let is_tracked = directory.tracked.as_ref().is_some_and(|tracked| tracked.covers(path));
        mounts.covers(path) && !mounts.contains(path) && !is_tracked
    });
    paths
}
