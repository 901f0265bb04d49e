//! Plans the changes to each host's copy of the project's directory.
//!
//! The [`selection`] says which files a host should have. Its [`update`] follows from those, the
//! files that it has, and its record.

pub(crate) mod selection;
mod owners;
pub(crate) mod update;

use std::{collections::BTreeMap, path::Path};

use anyhow::{bail, ensure};
use weft_executor::{
    paths::{Paths, dotted},
    tree::{Entry, Tree},
};
use weft_model::NodeId;

use self::{
    selection::Selection,
    update::{Comparison, Update},
};
use super::data::DataPlan;
use crate::{
    deploy::facts::{
        Facts,
        files::{Directory, HostFiles},
        host::Host,
        records::Origin,
    },
    place::placement::Placement,
};

/// Returns the update of each host other than this one. Fails if this directory cannot give a host
/// the files that it needs.
pub(crate) fn updates(
    facts: &Facts,
    placement: &Placement<'_>,
    data: &DataPlan,
) -> anyhow::Result<BTreeMap<NodeId, Update>> {
    let directory = &facts.files.directory;
    if directory.tracked.is_none() {
        refuse_copy(facts.fleet.local())?;
        refuse_directory_mounts(facts, placement)?;
    }

    let selection = Selection::new(facts, placement, data, directory);
    let planner = Planner { facts, directory, data, selection };
    facts.fleet.hosts.values().try_for_each(|host| planner.refuse_lacking(host))?;

    let mut updates = BTreeMap::new();
    for (id, files) in &facts.files.hosts {
        updates.insert(*id, planner.update(&facts.fleet.hosts[id], files));
    }
    Ok(updates)
}

/// Fails if a deployment has created the directory `here`, which must not be a Git checkout.
pub(crate) fn refuse_copy(here: &Host) -> anyhow::Result<()> {
    let is_deployed = here.deployment.directory.as_ref() == Some(&here.directory);
    match &here.files.origin {
        Some(Origin { name, directory, is_independent: false, .. }) if is_deployed => bail!(
            "a deployment has created this directory, so it has only the files that this host needs; \
             run this command in {directory} on {name}. To deploy from here instead, restore the \
             whole project here from Git or a backup, and run `git init`"
        ),
        _ => Ok(()),
    }
}

/// Fails if a service on another host mounts the project's directory. Only Git could tell which of
/// its files belong to the project.
fn refuse_directory_mounts(facts: &Facts, placement: &Placement<'_>) -> anyhow::Result<()> {
    for host in facts.fleet.others() {
        let view = facts.views.of(host.id);
        let services = view.project.services_where(|name, _| {
            placement.record.places(name, host.id) && !placement.is_dormant(name)
        });
        for name in services {
            ensure!(
                !selection::mounted_by(view, [name], &facts.fleet.workspace)
                    .contains(Path::new(".")),
                "{name} mounts the project's whole directory, and without Git weft cannot tell which \
                 files {} may get; run `git init`, and `git add` the files that {name} needs, or \
                 mount only a subdirectory",
                host.name
            );
        }
    }
    Ok(())
}

struct Planner<'a> {
    facts: &'a Facts,
    directory: &'a Directory,
    data: &'a DataPlan,
    selection: Selection,
}

impl Planner<'_> {
    /// Fails if this directory lacks a path of the last deployment's, which `host` needs and has not
    /// got yet. A fresh clone has no secrets, for example.
    fn refuse_lacking(&self, host: &Host) -> anyhow::Result<()> {
        let fleet = &self.facts.fleet;
        let origin = fleet.other_original().filter(|origin| origin.node != host.id);
        let Some(origin) = origin else { return Ok(()) };

        let mut awaited = self.selection.needs[&host.id].paths.clone();
        awaited.retain(|path| {
            let origin = host.files.origin.as_ref();
            let has_received = origin.is_some_and(|origin| origin.needed.covers(path));
            !has_received && !self.data.paths.covers(path)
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
        bail!("this directory lacks {what}; copy that from {} on {}", origin.directory, origin.name)
    }

    fn update(&self, host: &Host, files: &HostFiles) -> Update {
        let comparison = self.compare(host, files);
        let mut update = comparison.plan();

        update.record.origin = Some(self.origin_for(host, files));
        update.record.is_selective = true;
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
        let surplus = self.surplus(host);

        // A file that has come as data is only relevant while a service mounts it.
        let mut deleted = self.directory.deleted.clone();
        deleted.retain(|path| {
            let is_mounted_copy = host.files.seeded.contains_key(path)
                && self.selection.needs[&host.id].paths.covers(path);
            (host.files.versions.contains_key(path) || is_mounted_copy) && !surplus.contains(path)
        });

        let writable = self.facts.views.of(host.id).project.writable_paths().into_iter();
        let writable =
            writable.filter_map(|path| fleet.workspace.part_in(Path::new(path))).collect();

        Comparison {
            wanted,
            remote: files.tree.clone(),
            record: host.files.clone(),
            last_deployment: fleet.last_deployment(),
            sender: format!("{}:{}", fleet.here, fleet.workspace.directory.display()),
            login: host.system.login,
            compose_files: fleet.workspace.originals.iter().map(dotted).collect(),
            mounted: self.selection.mounted.clone(),
            writable,
            data: self.data.paths.clone(),
            deleted,
            ignored: self.directory.ignored.clone(),
            surplus,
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

    /// Returns the recorded paths that `host` no longer needs.
    fn surplus(&self, host: &Host) -> Paths {
        let mounts_directory = self.selection.needs[&host.id].mounts_directory;
        let mut paths: Paths = host.files.versions.keys().collect();
        paths.retain(|path| {
            // A service that mounts the directory must not keep running deleted code.
            let is_deletion = mounts_directory && self.directory.deleted.contains(path);
            let has_data = self.selection.is_excluded(path) || self.data.paths.has_within(path);
            !(self.selection.sends(host.id, path) || is_deletion || has_data)
        });
        paths
    }

    /// Returns what a deployment from another directory must know about this one.
    fn origin_for(&self, host: &Host, files: &HostFiles) -> Origin {
        let fleet = &self.facts.fleet;
        let main = dotted(&fleet.workspace.originals[0]);
        let is_independent = match &host.files.origin {
            Some(earlier) => earlier.is_independent,
            None => files.tree.contains_key(&main) && !host.files.versions.contains_key(&main),
        };

        Origin {
            node: fleet.here,
            name: fleet.local().name.clone(),
            directory: fleet.workspace.directory.display().to_string(),
            restricted: self.selection.restricted(self.directory),
            needed: self.selection.needs[&host.id].paths.clone(),
            is_independent,
        }
    }
}
