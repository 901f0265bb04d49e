//! Refuses the writable paths that need a declaration, and prints one for each.
//!
//! A writable path without a declaration is data. That is harmless for a database's directory, but
//! the operator's edits to a mounted script would silently reach no other host. So a path needs a
//! declaration if it may have the operator's files and another host uses it, or if each of several
//! hosts would get its own copy. So does a single file that would take along a service which the
//! operator has not named, as a start script that two databases share would.

use std::path::Path;

use anyhow::bail;
use weft_executor::{paths::Paths, tree::Content};
use weft_host::container::labels::is_replicated;

use super::classes::Classes;
use crate::{
    deploy::facts::{Facts, data::DataFacts, fleet::Fleet, records::Item, views::mounted_path},
    place::placement::Placement,
    read::{declarations, own_file::file_name, project::Service},
};

pub(super) fn refuse(
    facts: &Facts,
    placement: &Placement<'_>,
    classes: &Classes,
) -> anyhow::Result<()> {
    let fleet = &facts.fleet;
    let mut files = classes.files.clone();
    let mut data = classes.declared_data.clone();
    let mut unclear = Paths::default();
    let mut doubtful = Paths::default();

    for path in &classes.writable_inputs {
        if (Candidate { placement, fleet, data: &facts.data, path }).takes_service_along() {
            unclear.insert(path);
            files.insert(path);
        }
    }
    // A directory precedes the paths in it.
    for path in &classes.undeclared {
        let candidate = Candidate { placement, fleet, data: &facts.data, path };
        if !data.covers(path) && candidate.needs_declaration() {
            unclear.insert(path);
            if candidate.has_input() || (candidate.has_source() && !candidate.has_left()) {
                files.insert(path);
            } else {
                data.insert(path);
                if candidate.has_source() {
                    doubtful.insert(path);
                }
            }
        }
    }
    if unclear.is_empty() {
        return Ok(());
    }

    let is_new = placement.layout.project.document[declarations::KEY].is_null();
    bail!(
        "a service can write {}, so weft cannot tell whether to send your edits or to move the \
         service's data. Check the list of each path below, and {} {}:\nx-weft:{}{}",
        unclear.describe(),
        if is_new { "add these lines to" } else { "replace x-weft with these lines in" },
        fleet.workspace.originals[0],
        list(
            "files",
            "Each deployment sends your edits, without what Git ignores.",
            &files,
            &doubtful
        ),
        list("data", "Moves with its service, and never gets your edits.", &data, &doubtful),
    )
}

/// A writable path without a declaration.
struct Candidate<'a> {
    placement: &'a Placement<'a>,
    fleet: &'a Fleet,
    data: &'a DataFacts,
    path: &'a Path,
}

impl Candidate<'_> {
    fn needs_declaration(&self) -> bool {
        let Self { placement, fleet, path, .. } = *self;
        // Let an interrupted move finish first, because its service is down.
        if fleet.is_moving(&self.item()) {
            return false;
        }

        let mut is_used_elsewhere = false;
        for (name, service) in placement.layout.project.services() {
            // A mount of a directory above the path would silently lack it on another host.
            let mounted = self.mounts_of(service);
            if placement.is_dormant(name) || !mounted.overlaps(path) {
                continue;
            }
            let hosts = &placement.record.services[name];
            if mounted.has_within(path) && hosts.len() > 1 && !is_replicated(&service.labels) {
                return true;
            }
            let former_hosts = placement.before.get(name).into_iter().flatten();
            is_used_elsewhere |= hosts.iter().chain(former_hosts).any(|host| *host != fleet.here);
        }

        let is_read_elsewhere = self.has_input() && fleet.others().next().is_some();
        is_read_elsewhere
            || self.takes_service_along()
            || (is_used_elsewhere && (self.data.tracked.has_within(path) || self.was_sent()))
    }

    /// Returns whether the path is a single file, and a service that mounts it moves without being named.
    fn takes_service_along(&self) -> bool {
        let Self { placement, path, .. } = *self;
        self.is_file()
            && placement.layout.project.services().any(|(name, service)| {
                let follows =
                    !placement.requests.contains_key(name) && !placement.lost(name).is_empty();
                follows && !placement.is_dormant(name) && self.mounts_of(service).contains(path)
            })
    }

    /// Returns whether the path is recorded as data, and only other hosts have it.
    fn has_left(&self) -> bool {
        let item = self.item();
        !self.fleet.local().has_current(&item)
            && self.fleet.others().any(|host| host.has_current(&item))
    }

    /// Returns whether the path has the operator's files. A hidden file such as `.gitkeep` often only
    /// holds the place of a database's directory, so it does not count. Without Git, a single file does.
    fn has_source(&self) -> bool {
        let is_source = |file: &Path| {
            file.starts_with(self.path) && (file == self.path || !file_name(file).starts_with('.'))
        };
        let mut received = self.fleet.others().flat_map(|host| &host.files.versions);
        (self.data.lacks_git && self.is_file())
            || self.data.tracked.iter().any(|file| is_source(file))
            || received.any(|(file, versions)| {
                is_source(file) && !versions.iter().any(|version| Content::Directory.is_in(version))
            })
    }

    /// Returns the parts of the project's directory that a service mounts.
    fn mounts_of(&self, service: &Service) -> Paths {
        let project = self.placement.layout.project;
        let mounts = service.volumes.iter().filter(|mount| !mount.is_socket());
        let paths = mounts.filter_map(|mount| mounted_path(project, mount)).map(Path::to_owned);
        paths
            .chain(project.attached_files(service))
            .filter_map(|path| self.fleet.workspace.part_in(&path))
            .collect()
    }

    /// Returns whether a deployment has sent the path as files, and none has recorded it as data.
    fn was_sent(&self) -> bool {
        let item = self.item();
        self.fleet
            .others()
            .any(|host| host.files.versions.contains_key(self.path) && !host.has_current(&item))
    }

    fn is_file(&self) -> bool {
        let Self { placement, fleet, path, .. } = *self;
        let mut files = placement.layout.state.files.iter();
        files.any(|file| fleet.workspace.inside(Path::new(file)).as_deref() == Some(path))
    }

    fn has_input(&self) -> bool {
        self.fleet.workspace.inputs.has_within(self.path)
    }

    fn item(&self) -> Item {
        Item::in_project(self.path)
    }
}

/// Formats one list of `x-weft`. An empty one is printed too, so that the operator sees the choice.
/// The `doubtful` paths are recorded as data, which an earlier release may have guessed wrongly.
fn list(key: &str, comment: &str, paths: &Paths, doubtful: &Paths) -> String {
    let mut text = format!("\n  {key}: # {comment}");
    for path in paths {
        let name = path.to_string_lossy().replace('$', "$$");
        let is_plain =
            name.chars().all(|letter| letter.is_alphanumeric() || "./_-".contains(letter));
        let scalar = if is_plain { name } else { serde_json::Value::from(name).to_string() };
        text += &format!("\n    - {scalar}");
        if doubtful.contains(path) {
            text += " # It also has your files. List it under files if you edit them.";
        }
    }
    text
}
