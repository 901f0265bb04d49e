//! Plans the changes to each host's copy of the project's directory.
//!
//! The [`selection`] says which files a host should have. Its [`update`] follows from those, the
//! files that it has, and its record.

pub(crate) mod selection;
mod owners;
pub(crate) mod update;

use std::{collections::BTreeMap, path::Path};

use anyhow::ensure;
use weft_executor::{
    paths::{Paths, dotted},
    tree::{Entry, Tree},
};
use weft_model::NodeId;

use self::{
    selection::Selection,
    update::{Comparison, Update},
};
use super::data::{DataPlan, inventory};
use crate::{
    deploy::facts::{
        Facts,
        data::Evidence,
        files::{Directory, HostFiles},
        host::Host,
        records::{FilesRecord, Origin},
    },
    place::placement::Placement,
};

/// Returns the update of each host other than this one. Fails if this directory is a copy, and lacks
/// a file that a host needs.
pub(crate) fn updates(
    facts: &Facts,
    placement: &Placement<'_>,
    data: &DataPlan,
) -> anyhow::Result<BTreeMap<NodeId, Update>> {
    let directory = &facts.files.directory;
    let selection = Selection::new(facts, placement, &data.paths, directory);
    let planner = Planner { facts, placement, directory, data: &data.paths, selection };
    facts.fleet.hosts.values().try_for_each(|host| planner.check_copy(host))?;

    let mut updates = BTreeMap::new();
    for (id, files) in &facts.files.hosts {
        updates.insert(*id, planner.update(&facts.fleet.hosts[id], files));
    }
    Ok(updates)
}

/// Returns this host's record, in which its tracked writable files count as deployed. An uncommitted
/// edit that has been deployed then stays a project file when its service comes to this host.
pub(crate) fn local_record(facts: &Facts) -> FilesRecord {
    let mut record = facts.fleet.local().files.clone();
    for (path, entry) in &facts.files.directory.writable {
        record.versions.insert(path.clone(), [entry.version()].into());
    }
    record
}

/// Returns the writable paths that are project files because Git tracks them.
pub(crate) fn tracked_writable(facts: &Facts) -> Paths {
    let files = facts.data.project_files.iter();
    files.filter(|file| file.evidence == Evidence::Tracked).map(|file| &file.path).collect()
}

struct Planner<'a> {
    facts: &'a Facts,
    placement: &'a Placement<'a>,
    directory: &'a Directory,
    data: &'a Paths,
    selection: Selection,
}

impl Planner<'_> {
    /// Fails if this directory is a copy that lacks a path which `host` needs and has not got yet.
    fn check_copy(&self, host: &Host) -> anyhow::Result<()> {
        let fleet = &self.facts.fleet;
        let origin = self.origin().or_else(|| fleet.other_original());
        let Some(origin) = origin.filter(|origin| origin.node != host.id) else { return Ok(()) };

        let mut awaited = self.selection.needed[&host.id].clone();
        awaited.retain(|path| {
            let origin = host.files.origin.as_ref();
            let has_received = origin.is_some_and(|origin| origin.needed.covers(path));
            !has_received && !self.data.covers(path)
        });
        let mut lacking = self.directory.lacking.clone();
        lacking.retain(|path| awaited.covers(path));

        if lacking.is_empty() {
            return Ok(());
        }

        let what = format!("{}, which {} needs", lacking.describe(), host.name);
        ensure!(
            fleet.is_member(origin.node),
            "this directory lacks {what}; restore that from a backup, because the original was on {}",
            origin.name
        );
        ensure!(
            self.directory.is_copy,
            "this directory lacks {what}; copy that from {} on {}",
            origin.directory,
            origin.name
        );
        Err(origin.refusal(&what))
    }

    fn update(&self, host: &Host, files: &HostFiles) -> Update {
        let comparison = self.compare(host, files);
        let mut update = comparison.plan();

        update.record.origin = self.origin_for(host, &update.left);
        // A copy that an earlier release has made passes its surplus on.
        let passes_no_surplus = self.facts.fleet.local().files.is_selective;
        update.record.is_selective |=
            !self.directory.is_copy || (host.files.versions.is_empty() && passes_no_surplus);
        update.store.clone_from(&files.store);

        let inputs = &self.facts.views.of(host.id).inputs;
        for (path, entry) in &update.copied {
            let has_other_owner = entry.owner != self.directory.tree[path].owner;
            if has_other_owner && self.selection.mounted.covers(path) && inputs.has_within(path) {
                update.reowned.insert(path);
            }
        }
        update
    }

    fn compare(&self, host: &Host, files: &HostFiles) -> Comparison {
        let fleet = &self.facts.fleet;
        let wanted = self.wanted(host, files);
        let surplus = self.surplus(host, &wanted);

        // A file that has come as data is only relevant while a service mounts it.
        let mut deleted = self.directory.deleted.clone();
        deleted.retain(|path| {
            let is_mounted_copy = host.files.seeded.contains_key(path)
                && self.selection.needed[&host.id].covers(path);
            (host.files.versions.contains_key(path) || is_mounted_copy) && !surplus.contains(path)
        });

        let safe_paths = self.can_write_everything(host, files).then(|| self.safe_paths(host.id));
        let mut writable: Paths =
            self.facts.data.project_files.iter().map(|file| &file.path).collect();
        if safe_paths.is_some() {
            writable.insert(".");
        }

        Comparison {
            wanted,
            remote: files.tree.clone(),
            record: host.files.clone(),
            sender: format!("{}:{}", fleet.here, fleet.workspace.directory.display()),
            login: host.system.login,
            compose_files: fleet.workspace.originals.iter().map(dotted).collect(),
            mounted: self.selection.mounted.clone(),
            writable,
            data: self.data.clone(),
            deleted,
            ignored: self.directory.ignored.clone(),
            surplus,
            safe_paths,
        }
    }

    /// Returns the entries that `host` should have, with their owners there.
    fn wanted(&self, host: &Host, files: &HostFiles) -> Tree {
        let owners = owners::Rules {
            login: host.system.login,
            namesakes: &files.namesakes,
            mounted: &self.selection.mounted,
            inputs: &self.facts.views.of(host.id).inputs,
        };

        let mut wanted = Tree::new();
        for (path, entry) in &self.directory.tree {
            if self.selection.sends(host.id, path) {
                let owner = owners.owner(path, entry);
                wanted.insert(path.clone(), Entry { owner, ..entry.clone() });
            }
        }
        wanted
    }

    /// Returns the recorded paths that `host` has only because a release before this one sent nearly
    /// everything. A copy cannot tell, because it has received the same.
    fn surplus(&self, host: &Host, wanted: &Tree) -> Paths {
        if host.files.is_selective || self.directory.is_copy {
            return Paths::default();
        }

        let needed = &self.selection.needed[&host.id];
        let recorded = host.files.versions.keys();
        recorded
            .filter(|path| !wanted.contains_key(*path) && !needed.overlaps(path))
            .filter(|path| !self.selection.is_excluded(path))
            .collect()
    }

    /// Returns whether a service on `host` can write the whole directory, or could do so earlier.
    fn can_write_everything(&self, host: &Host, files: &HostFiles) -> bool {
        let mut mounts = host.own_containers().flat_map(|container| &container.mounts);
        let is_written = mounts.any(|mount| mount.is_writable && mount.source == host.directory);

        let has_files = files.tree.keys().any(|path| path != Path::new("."));
        let writers = inventory::hosts_that_write(self.placement, &self.facts.fleet.workspace);
        is_written || (writers.contains(&host.id) && has_files)
    }

    /// Returns the files that Git tracks or Compose reads. In a directory that a service can write,
    /// any other may be its data: a database would replay a journal that was copied from here.
    fn safe_paths(&self, host: NodeId) -> Paths {
        let mut paths = self.facts.views.of(host).inputs.clone();
        paths.extend(self.directory.tracked.iter().flatten());
        paths
    }

    /// Returns the original of this directory, if it is a copy.
    fn origin(&self) -> Option<&Origin> {
        self.facts.fleet.local().files.origin.as_ref().filter(|_| self.directory.is_copy)
    }

    /// Returns what a deployment from the host's copy must know about this directory. `left` has
    /// the deleted files that stay there, which the copy must not pass on.
    fn origin_for(&self, host: &Host, left: &Paths) -> Option<Origin> {
        let fleet = &self.facts.fleet;
        let mut origin = match self.origin() {
            Some(origin) if origin.node == host.id => return None,
            Some(origin) => origin.clone(),
            None => Origin::new(fleet.here, &fleet.local().name, &fleet.workspace.directory),
        };

        origin.tracked = tracked_writable(self.facts);
        origin.restricted = self.selection.restricted(self.directory);
        origin.restricted.extend(left);
        origin.needed = self.selection.needed[&host.id].clone();
        for (_, recipe) in self.facts.recipes.on(fleet.here) {
            origin.sources.insert(recipe.service.clone(), recipe.identity.sources.clone());

            // No host gets the sources that are in a path with data.
            let mounts = recipe.mounted_sources.iter();
            origin.restricted.extend(mounts.filter_map(|mount| fleet.workspace.inside(mount)));
        }
        Some(origin)
    }
}
