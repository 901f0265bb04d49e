//! Decides which of the project's files each host gets.
//!
//! A host gets only what Compose reads and its own services mount, with these limits:
//!
//! - A directory that is declared as files goes without what Git ignores.
//! - A mount of the project's directory or of a parent gets only the files that Git tracks, without
//!   the secrets of other services.
//! - Data and weft's own files go nowhere. Only an empty directory for data is created once.

use std::{collections::BTreeMap, path::Path};

use weft_executor::{paths::Paths, tree::Visit};
use weft_model::NodeId;

use crate::{
    deploy::{
        facts::{
            Facts, container::Container, files::Directory, host::Host, views::View,
            workspace::Workspace,
        },
        plan::data::DataPlan,
    },
    place::placement::Placement,
    read::own_file::{DRAFT_PREFIX, file_name},
};

#[derive(Default)]
pub(crate) struct Selection {
    /// The needs of each host, including the unreachable ones.
    pub(super) needs: BTreeMap<NodeId, Needs>,
    /// The paths that any service mounts.
    pub(super) mounted: Paths,
    tracked: Paths,
    /// The files of secrets and the links out of the project, which only their own mounts bring.
    private: Paths,
    outside_links: Paths,
    declared_files: Paths,
    omitted: Paths,
    data: Paths,
    /// The empty data inside directories of files that each host has yet to get.
    empty_data: BTreeMap<NodeId, Paths>,
    generated: Paths,
}

/// The parts of the project's directory that one host uses.
pub(super) struct Needs {
    /// The paths below the directory that Compose reads or a service mounts.
    pub(super) paths: Paths,
    /// Whether a service mounts the directory itself, or a parent.
    pub(super) mounts_directory: bool,
}

impl Selection {
    /// Uses neither the tree of `directory` nor the facts that follow from it, so that the selection
    /// can decide what to read.
    pub(crate) fn new(
        facts: &Facts,
        placement: &Placement<'_>,
        data: &DataPlan,
        directory: &Directory,
    ) -> Self {
        let fleet = &facts.fleet;
        let workspace = &fleet.workspace;
        let mut selection = Self {
            tracked: directory.tracked.clone().unwrap_or_default(),
            private: directory.outside_links.clone(),
            outside_links: directory.outside_links.clone(),
            declared_files: directory.with_targets(data.declared_files.clone()),
            omitted: directory.omitted.clone(),
            data: data.paths.clone(),
            generated: workspace.generated(),
            ..Self::default()
        };

        for &host in fleet.hosts.keys().chain(&fleet.unreachable) {
            let view = facts.views.of(host);
            selection.add_host(host, directory.with_targets(named_on(host, facts, placement)));
            selection.empty_data.insert(host, data.empty_inner_data(fleet.here, host));
            selection.mounted.extend(&mounted_by(view, view.project.service_names(), workspace));
            selection.private.extend(&directory.with_targets(secrets(view, workspace)));
        }
        selection
    }

    /// Returns whether `host` gets the entry at `path`.
    pub(crate) fn sends(&self, host: NodeId, path: &Path) -> bool {
        if self.empty_data.get(&host).is_some_and(|paths| paths.has_within(path)) {
            return true;
        }

        let needs = &self.needs[&host];
        let is_in_checkout =
            needs.mounts_directory && self.tracked.has_within(path) && !self.private.covers(path);

        // The innermost mount decides, so a service can still mount an ignored path by its name.
        let mount = path.ancestors().find(|ancestor| needs.paths.contains(ancestor));
        let is_in_mount = mount.is_some_and(|mount| {
            !(self.declared_files.contains(mount) && self.omitted.covers(path))
        });

        !self.is_excluded(path) && (needs.paths.has_within(path) || is_in_mount || is_in_checkout)
    }

    /// Returns the treatment of `path` in a walk that reads only what some host gets.
    pub(crate) fn visit(&self, path: &Path) -> Visit {
        if !self.needs.keys().any(|host| self.sends(*host, path)) {
            Visit::Skip
        } else if self.outside_links.contains(path) {
            Visit::Follow
        } else {
            Visit::Include
        }
    }

    /// Returns the paths of this directory without which another checkout must not deploy a service
    /// that mounts them. A tracked file in a mounted directory is none, because a commit can delete it.
    pub(super) fn restricted(&self, directory: &Directory) -> Paths {
        let is_needed = |path: &Path| self.needs.values().any(|needs| needs.paths.covers(path));
        let is_named = |path: &Path| self.needs.values().any(|needs| needs.paths.contains(path));

        let mut paths = self.private.clone();
        paths.extend(directory.unread.iter().filter(|path| !self.omitted.covers(path)));
        let entries = directory.tree.keys();
        paths.extend(
            entries.clone().filter(|path| is_needed(path) && !self.tracked.has_within(path)),
        );

        let mut paths = paths.outermost();
        paths.extend(entries.filter(|path| is_named(path)));
        paths.retain(|path| !self.is_excluded(path));
        paths
    }

    /// Returns whether no host gets `path` as one of the project's files.
    pub(super) fn is_excluded(&self, path: &Path) -> bool {
        let name = file_name(path);
        name == ".git"
            || name.starts_with(DRAFT_PREFIX)
            || self.data.covers(path)
            || self.generated.contains(path)
    }

    fn add_host(&mut self, host: NodeId, mut paths: Paths) {
        let mounts_directory = paths.contains(Path::new("."));
        paths.remove(Path::new("."));
        self.needs.insert(host, Needs { paths, mounts_directory });
    }
}

/// Returns the paths that Compose reads on `host` or its services mount, as the project names them.
pub(crate) fn named_on(host: NodeId, facts: &Facts, placement: &Placement<'_>) -> Paths {
    let view = facts.views.of(host);
    let services = view.project.services_where(|name, _| placement.record.places(name, host));

    let mut paths = mounted_by(view, services, &facts.fleet.workspace);
    paths.extend(&view.inputs);
    paths
}

/// Returns the files of the secrets in the project's directory.
pub(crate) fn secrets(view: &View, workspace: &Workspace) -> Paths {
    view.project.secret_files().filter_map(|file| workspace.inside(&file)).collect()
}

/// Returns the parts of the project's directory that `services` mount.
pub(crate) fn mounted_by<'a>(
    view: &View,
    services: impl IntoIterator<Item = &'a str>,
    workspace: &Workspace,
) -> Paths {
    let paths = services.into_iter().flat_map(|name| view.mounted_by(name));
    paths.filter_map(|path| workspace.part_in(&path)).collect()
}

/// Returns the paths that are declared as files, and whose services have run on `host` and leave it.
pub(crate) fn vacated_on(
    host: &Host,
    facts: &Facts,
    placement: &Placement<'_>,
    data: &DataPlan,
    directory: &Directory,
) -> Paths {
    let services = host.services_where(Container::has_run);
    let leaving = services.iter().filter(|name| !placement.record.places(name, host.id));
    let view = facts.views.of(host.id);

    let mut paths = mounted_by(view, leaving.map(String::as_str), &facts.fleet.workspace);
    paths.retain(|path| data.declared_files.contains(path));
    directory.with_targets(paths)
}

#[cfg(test)]
mod tests {
    use weft_executor::paths::dotted;

    use super::*;
    use crate::fixture::from_words;

    const FILES: &str = "./ .env .git/ .ssh/ .ssh/id bank compose.yaml data/ data/.gitkeep dump.sql \
        key src/ src/cache/ src/cache/a src/main src/notes src/own.env src/uploads/ tls/ tls/db/ \
        tls/db/pem tls/ca";

    #[test]
    fn host_gets_only_what_it_reads_and_mounts() {
        assert_eq!(
            sent_for("compose.yaml data key tls/db"),
            paths("./ compose.yaml key tls tls/db tls/db/pem")
        );
    }

    #[test]
    fn declared_directory_goes_without_ignored_files_and_data() {
        assert_eq!(sent_for("src"), paths("./ src src/main src/notes"));
        assert!(sent_for("src src/own.env").contains(&dotted("src/own.env")));
    }

    #[test]
    fn mount_of_the_whole_directory_gets_only_tracked_files_and_its_own_secrets() {
        let tracked = "./ bank compose.yaml src src/main";

        assert_eq!(sent_for("./"), paths(tracked));
        assert_eq!(sent_for("./ key"), paths(&format!("{tracked} key")));
    }

    #[test]
    fn every_path_that_a_clone_must_not_lack_is_restricted() {
        let selection = selection(".env src tls/db");
        let mut directory = Directory::default();
        for (path, entry) in from_words(FILES) {
            if selection.visit(&path) == Visit::Skip {
                directory.unread.insert(path);
            } else {
                directory.tree.insert(path, entry);
            }
        }

        let restricted = selection.restricted(&directory);

        let unread = ".ssh bank compose.yaml dump.sql key tls/ca";
        assert_eq!(restricted, paths(&format!("{unread} .env src src/notes tls/db")));
    }

    fn sent_for(needed: &str) -> Paths {
        let selection = selection(needed);
        from_words(FILES).keys().filter(|path| selection.sends(host(1), path)).collect()
    }

    /// Git tracks the secret `key`.
    fn selection(needed: &str) -> Selection {
        let mut selection = Selection {
            tracked: paths("bank compose.yaml data/.gitkeep key src/main"),
            private: paths("key"),
            declared_files: paths("src"),
            omitted: paths("src/cache src/own.env"),
            data: paths("data src/uploads"),
            ..Selection::default()
        };
        selection.add_host(host(1), paths(needed));
        selection
    }

    fn host(number: u8) -> NodeId {
        format!("{number:032x}").parse().unwrap()
    }

    fn paths(words: &str) -> Paths {
        words.split_whitespace().map(dotted).collect()
    }
}
