//! Decides how one host's directory changes, without losing a file or undoing an edit. Performs no
//! I/O.
//!
//! The host records the version of each file that came from a deployment. A file that still has its
//! recorded content is *unedited*: it is replaced when it changes here, and set aside when it is
//! deleted here. Any other file was edited or created on the host, and is kept. If such a file
//! changes only here, the host would miss that change, which is a *conflict*.

#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use weft_executor::{
    paths::Paths,
    tree::{Content, Entry, Owner, Tree},
};
use weft_model::CollectTree as _;

use crate::deploy::facts::records::FilesRecord;

/// The files that one host should have, beside those that it has.
#[derive(Default)]
pub(crate) struct Comparison {
    /// The entries that the host should have, with their owners there.
    pub(crate) wanted: Tree,
    /// The host's entries at the wanted and the recorded paths.
    pub(crate) remote: Tree,
    pub(crate) record: FilesRecord,
    /// The Unix time in seconds at which the last complete deployment began.
    pub(crate) last_deployment: i64,
    /// Identifies this directory in the host's record.
    pub(crate) sender: String,
    /// The SSH user.
    pub(crate) login: Owner,
    pub(crate) compose_files: Paths,
    /// The paths that any service mounts.
    pub(crate) mounted: Paths,
    /// The project's files that a service can write.
    pub(crate) writable: Paths,
    pub(crate) data: Paths,
    /// The recorded paths that this directory no longer has.
    pub(crate) deleted: Paths,
    /// Those of the deleted paths that Git would ignore. A fresh checkout lacks them too, so their
    /// absence does not show that the operator has deleted them.
    pub(crate) ignored: Paths,
    /// The recorded paths that the host no longer needs.
    pub(crate) surplus: Paths,
}

/// The changes to one host's directory.
#[derive(Clone, Default)]
pub(crate) struct Update {
    /// The entries to create or replace.
    pub(crate) copied: Tree,
    /// The entries that only get another mode or owner.
    pub(crate) adjusted: Tree,
    /// The paths to set aside, because they were deleted here or have become another kind of file.
    pub(crate) removed: Paths,
    /// The deleted directories, which are removed if they are empty.
    pub(crate) pruned: Paths,
    /// The replaced files whose old version is set aside, because a running service can write it.
    pub(crate) preserved: Paths,
    /// The replaced files that are renamed first, because they may have been edited on the host.
    pub(crate) backed_up: Paths,
    /// The files that the host has edited or created, which are not replaced.
    pub(crate) kept: Paths,
    /// The kept files that have changed here since the last deployment, but not on the host.
    pub(crate) conflicts: Paths,
    /// The host's entries for the replaced files whose mode it has set. Their mode and owner stay.
    pub(crate) own_attributes: Tree,
    /// The deleted files that stay on the host.
    pub(crate) left: Paths,
    /// The files that the host no longer needs. They stay, and leave the record.
    pub(crate) surplus: Paths,
    /// The mounted files that lose their owner, because Compose must read them.
    pub(crate) reowned: Paths,
    /// The directory in which the host sets files aside.
    pub(crate) store: String,
    /// The host's record after the update.
    pub(crate) record: FilesRecord,
}

/// The treatment of a wanted path.
#[derive(Debug, Eq, PartialEq)]
pub(crate) enum Action {
    Skip,
    Create,
    Replace,
    BackUpAndReplace,
    /// Sets a file aside for a directory, or a directory for a file.
    ChangeKind,
    /// Changes the mode and the owner in place.
    Adjust {
        mode: u32,
        owner: Owner,
    },
    /// The host's version is an edit, which must survive.
    Keep,
}

impl Comparison {
    pub(crate) fn plan(&self) -> Update {
        let mut update = Update { record: self.record.clone(), ..Update::default() };
        // The paths at which the host keeps something other than the wanted directory.
        let mut blocked = Paths::default();

        for (path, entry) in &self.wanted {
            if blocked.covers(path) {
                continue;
            }

            // Below a replaced link, the listing describes the link's target.
            let action =
                if update.removed.covers(path) { Action::Create } else { self.action(path, entry) };
            if action == Action::Keep && self.remote[path].content != entry.content {
                blocked.insert(path);
            }
            self.add(path, entry, action, &mut update);
        }

        for path in &self.deleted {
            if !self.data.covers(path) && !blocked.covers(path) {
                self.add_deletion(path, &mut update);
            }
        }
        for path in &self.surplus {
            self.add_surplus(path, &mut update);
        }
        update
    }

    /// Decides what happens to the host's entry at `path`, where this host has `entry`.
    pub(crate) fn action(&self, path: &Path, entry: &Entry) -> Action {
        let Some(remote) = self.remote.get(path) else { return Action::Create };
        if path == Path::new(".") {
            return self.action_for_root(entry, remote);
        }
        if remote.content == entry.content {
            return self.action_for_attributes(path, entry, remote);
        }

        if !self.is_unedited(path, remote) {
            // A directory that was copied by hand has no record. Update its Compose files anyway,
            // unless they are newer, so that the host runs the edited project.
            let is_manual_copy = !self.record.versions.contains_key(path);
            let is_older_compose_file =
                self.compose_files.contains(path) && remote.modified <= entry.modified;
            return if is_manual_copy && is_older_compose_file {
                Action::BackUpAndReplace
            } else {
                Action::Keep
            };
        }

        // Release 0.7.0 copied a link that leaves the project as a link. If the host has provided
        // its target, that file is the host's own.
        let leads_to_own_file = !remote.is_dangling
            && matches!(&remote.content, Content::Link(target) if leaves_project(path, target))
            && !matches!(entry.content, Content::Link(_));
        if leads_to_own_file || self.data.has_within(path) {
            Action::Keep
        } else if remote.is_directory() || entry.is_directory() {
            Action::ChangeKind
        } else {
            Action::Replace
        }
    }

    /// Returns whether the host's entry has a content that a deployment has put there.
    pub(crate) fn is_unedited(&self, path: &Path, remote: &Entry) -> bool {
        self.recorded_versions(path).any(|version| remote.content.is_in(version))
    }

    /// Returns whether the record has both the content and the mode of `entry`.
    fn is_recorded(&self, path: &Path, entry: &Entry) -> bool {
        self.recorded_versions(path).any(|version| *version == entry.version())
    }

    fn recorded_versions(&self, path: &Path) -> impl Iterator<Item = &String> {
        self.record.versions.get(path).into_iter().flatten().chain(self.record.seeded.get(path))
    }

    /// Decides on the mode and owner of the project's directory. One that already has the project
    /// keeps its owner, and does not become more open unless a deployment has set its mode.
    fn action_for_root(&self, entry: &Entry, remote: &Entry) -> Action {
        let has_project = self.compose_files.iter().any(|file| self.remote.contains_key(file));
        let owner = if has_project && remote.owner.uid != 0 { remote.owner } else { entry.owner };
        let mode = if !has_project || self.is_recorded(Path::new("."), remote) {
            entry.mode
        } else if self.record.versions.contains_key(Path::new(".")) {
            remote.mode
        } else {
            entry.mode & remote.mode
        };

        if mode == remote.mode && owner == remote.owner {
            Action::Skip
        } else {
            Action::Adjust { mode, owner }
        }
    }

    /// Decides on the mode and owner of an entry that already has the wanted content.
    fn action_for_attributes(&self, path: &Path, entry: &Entry, remote: &Entry) -> Action {
        if !self.is_recorded(path, remote) {
            // The host's mode stays. Name it only if that withholds a new mode from a container.
            let is_withheld = remote.mode != entry.mode && !self.is_recorded(path, entry);
            let is_visible = is_withheld && self.mounted.covers(path);
            return if is_visible { Action::Keep } else { Action::Skip };
        }

        // Leave an owner that a service or the operator has set on the host. Do not take a file
        // from another SSH user either.
        let sent_owner =
            self.record.owners.get(path).cloned().unwrap_or_else(|| self.login.to_string());
        let may_change_owner = remote.owner.to_string() == sent_owner
            && (self.mounted.covers(path) || remote.owner.uid == 0);
        let owner = if may_change_owner { entry.owner } else { remote.owner };

        if entry.mode == remote.mode && owner == remote.owner {
            Action::Skip
        } else {
            Action::Adjust { mode: entry.mode, owner }
        }
    }

    fn add(&self, path: &PathBuf, entry: &Entry, action: Action, update: &mut Update) {
        let is_copied = !matches!(action, Action::Skip | Action::Adjust { .. } | Action::Keep);
        match action {
            Action::Skip | Action::Create => {}
            Action::Replace => {
                let remote = &self.remote[path];
                if matches!(remote.content, Content::File(_)) && !self.is_recorded(path, remote) {
                    update.own_attributes.insert(path.clone(), remote.clone());
                }
                if self.writable.covers(path) {
                    update.preserved.insert(path);
                }
            }
            Action::BackUpAndReplace => {
                update.backed_up.insert(path);
            }
            Action::ChangeKind => {
                update.removed.insert(path);
            }
            Action::Adjust { mode, owner } => {
                update.adjusted.insert(path.clone(), Entry { mode, owner, ..entry.clone() });
            }
            Action::Keep => {
                update.kept.insert(path);
                self.add_edit(path, entry, update);
            }
        }
        if is_copied {
            update.copied.insert(path.clone(), entry.clone());
        }

        let record = &mut update.record;
        record.versions.insert(path.clone(), [entry.version()].into());
        record.sent.entry(self.sender.clone()).or_default().insert(path);
        record.seeded.remove(path);
        let has_wanted_owner = match action {
            Action::Adjust { owner, .. } => owner == entry.owner,
            _ => is_copied || self.remote[path].owner == entry.owner,
        };
        if has_wanted_owner {
            record.owners.insert(path.clone(), entry.owner.to_string());
        }
    }

    /// Records the host's edit of a kept file, and notes whether it conflicts with this host's `entry`.
    fn add_edit(&self, path: &PathBuf, entry: &Entry, update: &mut Update) {
        let remote = &self.remote[path];
        let Content::File(checksum) = &remote.content else { return };
        if remote.content == entry.content {
            return;
        }
        update.record.edited.insert(path.clone(), checksum.clone());

        let has_changed_here =
            self.record.versions.contains_key(path) && !self.is_unedited(path, entry);
        let has_changed_there = match self.record.edited.get(path) {
            Some(earlier) => earlier != checksum,
            // Releases up to 0.9.0 recorded no edits, so only the time can reveal an old one.
            None => remote.modified >= self.last_deployment,
        };
        if has_changed_here && !has_changed_there {
            update.conflicts.insert(path);
        }
    }

    /// Names a file once, and never removes it, because the operator may use it on that host.
    /// It still counts as unedited if the host needs it later.
    fn add_surplus(&self, path: &PathBuf, update: &mut Update) {
        update.record.forget(path);
        let Some(remote) = self.remote.get(path) else { return };

        update.surplus.insert(path);
        if self.is_unedited(path, remote) {
            update.record.seeded.insert(path.clone(), remote.version());
        }
    }

    /// Sets a deleted file aside if that is certainly what the operator wants, and else names it.
    fn add_deletion(&self, path: &PathBuf, update: &mut Update) {
        let Some(remote) = self.remote.get(path).filter(|_| !update.removed.covers(path)) else {
            update.record.forget(path);
            return;
        };

        let was_sent_from_here =
            self.record.sent.get(&self.sender).is_some_and(|paths| paths.contains(path));
        let can_remove = was_sent_from_here
            && self.is_unedited(path, remote)
            && !self.ignored.covers(path)
            && !self.data.has_within(path);

        match (can_remove, remote.is_directory()) {
            (true, true) => update.pruned.insert(path),
            (true, false) => update.removed.insert(path),
            (false, true) => false,
            (false, false) => update.left.insert(path),
        };
        if can_remove {
            update.record.forget(path);
        }
    }
}

impl Update {
    pub(crate) fn bytes(&self) -> u64 {
        self.copied.values().map(|entry| entry.bytes).sum()
    }

    /// Removes the changes to the paths that pass `test`, and returns them. `present` is the host's
    /// record, from which that of the result follows.
    pub(crate) fn split_off(
        &mut self,
        present: &FilesRecord,
        test: &dyn Fn(&Path) -> bool,
    ) -> Self {
        let mut record = present.clone();
        record.adopt(&self.record, test);
        record.origin.clone_from(&self.record.origin);
        Self {
            copied: take_entries(&mut self.copied, test),
            adjusted: take_entries(&mut self.adjusted, test),
            removed: take_paths(&mut self.removed, test),
            pruned: take_paths(&mut self.pruned, test),
            preserved: take_paths(&mut self.preserved, test),
            backed_up: take_paths(&mut self.backed_up, test),
            conflicts: take_paths(&mut self.conflicts, test),
            own_attributes: take_entries(&mut self.own_attributes, test),
            store: self.store.clone(),
            record,
            ..Self::default()
        }
    }

    /// Drops the changes to the paths that pass `test`. `present` is the host's record.
    pub(crate) fn omit(&mut self, present: &FilesRecord, test: &dyn Fn(&Path) -> bool) {
        self.split_off(present, test);
        self.record.adopt(present, test);
    }

    /// Returns the directory for the files that `deployment` sets aside.
    pub(crate) fn aside(&self, deployment: &str) -> String {
        format!("{}/{deployment}.removed", self.store)
    }

    /// Returns the files that the host gets for the first time, and that are not `tracked`. `present`
    /// is its record. A directory stands for its files if it is new as well, or if they are many.
    pub(crate) fn new_untracked(&self, present: &FilesRecord, tracked: Option<&Paths>) -> Paths {
        let is_tracked = |path: &Path| tracked.is_some_and(|tracked| tracked.has_within(path));
        let is_new = |path: &&PathBuf| !present.versions.contains_key(*path) && !is_tracked(path);
        let mut paths: Paths = self.copied.keys().filter(is_new).collect();
        paths.remove(Path::new("."));
        let mut paths = paths.outermost();

        let mut counts: BTreeMap<PathBuf, usize> = BTreeMap::new();
        for directory in paths.iter().filter_map(|path| path.parent()) {
            *counts.entry(directory.into()).or_default() += 1;
        }
        counts
            .retain(|directory, count| *count > MAX_NAMED_SIBLINGS && directory != Path::new("."));
        paths.extend(counts.into_keys());
        paths.outermost()
    }

    pub(crate) fn changes_files(&self) -> bool {
        let has_entries = !self.copied.is_empty() || !self.adjusted.is_empty();
        has_entries || !self.removed.is_empty() || !self.pruned.is_empty()
    }

    /// Returns whether the content of `path`, or of anything below it, changes.
    pub(crate) fn changes(&self, path: &Path) -> bool {
        self.removed.has_within(path) || self.copied.keys().any(|copied| copied.starts_with(path))
    }
}

/// Returns whether the link at `path` names a `target` outside the project's directory. An absolute
/// target counts, because the directory can have another path on each host.
pub(crate) fn leaves_project(path: &Path, target: &Path) -> bool {
    let depth = path.components().count().saturating_sub(2);
    let ascents = target.iter().filter(|name| *name == "..").count();
    target.is_absolute() || ascents > depth
}

fn take_entries(tree: &mut Tree, test: &dyn Fn(&Path) -> bool) -> Tree {
    let taken = tree.iter().filter(|(path, _)| test(path));
    let taken = taken.map(|(path, entry)| (path.clone(), entry.clone())).collect_tree();
    tree.retain(|path, _| !test(path));
    taken
}

fn take_paths(paths: &mut Paths, test: &dyn Fn(&Path) -> bool) -> Paths {
    let taken = paths.iter().filter(|path| test(path)).collect();
    paths.retain(|path| !test(path));
    taken
}

const MAX_NAMED_SIBLINGS: usize = 8;
