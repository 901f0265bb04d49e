//! Decides which of the project's files each host gets.
//!
//! The project's directory can be a home directory, so a file goes nowhere without a reason:
//!
//! - A host *needs* the files that Compose reads, and those that its own services mount.
//! - The *common* files go to every host, so that the project can be deployed from any. They are the
//!   files that Git tracks. Without Git, they are the sources in the build contexts that are
//!   subdirectories, and in a copy also the common files that it has received.
//!
//! A secret's file and the content of a link that leaves the project are never common. Data and
//! weft's own files are neither needed nor common.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use weft_executor::{
    paths::{Paths, dotted},
    tree::Visit,
};
use weft_model::NodeId;

use crate::{
    deploy::facts::{Facts, files::Directory, views::View, workspace::Workspace},
    place::placement::Placement,
    read::{
        mounts::is_provided_by_host,
        own_file::{DRAFT_PREFIX, file_name},
    },
};

#[derive(Default)]
pub(crate) struct Selection {
    /// The paths that each host needs, including the unreachable ones.
    pub(super) needed: BTreeMap<NodeId, Paths>,
    /// The paths that any service mounts.
    pub(super) mounted: Paths,
    needed_anywhere: Paths,
    /// The common files, each of which stands only for itself and the directories above it.
    common: Paths,
    /// The paths that are not common, even if `common` has them.
    private: Paths,
    outside_links: Paths,
    data: Paths,
    generated: Paths,
}

impl Selection {
    /// Uses neither the tree of `directory` nor the facts that follow from it, so that the selection
    /// can decide what to read.
    pub(crate) fn new(
        facts: &Facts,
        placement: &Placement<'_>,
        data: &Paths,
        directory: &Directory,
    ) -> Self {
        let fleet = &facts.fleet;
        let workspace = &fleet.workspace;
        let mut selection = Self {
            common: directory.tracked.clone().unwrap_or_else(|| directory.sources.clone()),
            private: directory.outside_links.clone(),
            outside_links: directory.outside_links.clone(),
            data: data.clone(),
            generated: workspace.generated(),
            ..Self::default()
        };

        // A link within the project stands for its target too.
        let with_targets = |mut paths: Paths| {
            let targets = paths.iter().filter_map(|path| directory.link_targets.get(path));
            paths.extend(targets.collect::<Vec<_>>());
            paths
        };
        for &host in fleet.hosts.keys().chain(&fleet.unreachable) {
            let view = facts.views.of(host);
            selection.add_host(host, with_targets(named_on(host, facts, placement)));
            selection.mounted.extend(&mounted_by(view, view.project.service_names(), workspace));
            selection.private.extend(&with_targets(secrets(view, workspace)));
        }

        let received = &fleet.local().files;
        if let Some(origin) = received.origin.as_ref().filter(|_| directory.is_copy) {
            selection.common.extend(received.versions.keys());
            selection.private.extend(&origin.restricted);
        }
        selection
    }

    /// Returns whether `host` gets the entry at `path`.
    pub(crate) fn sends(&self, host: NodeId, path: &Path) -> bool {
        !self.is_excluded(path) && (self.is_common(path) || self.needed[&host].overlaps(path))
    }

    /// Returns the treatment of `path` in a walk that reads only what some host gets.
    pub(crate) fn visit(&self, path: &Path) -> Visit {
        let is_sent = self.is_common(path) || self.needed_anywhere.overlaps(path);
        if !is_sent || self.is_excluded(path) {
            Visit::Skip
        } else if self.outside_links.contains(path) {
            Visit::Follow
        } else {
            Visit::Include
        }
    }

    /// Returns the paths that a host has only if it needs them, which a copy must know.
    pub(super) fn restricted(&self, directory: &Directory) -> Paths {
        // A directory that only leads to a needed path is described by its entries. A host that needs
        // all of them then lacks nothing.
        let mut candidates = self.private.clone();
        candidates.extend(&directory.unread);
        for path in directory.tree.keys() {
            if !self.is_common(path) && self.needed_anywhere.covers(path) {
                candidates.insert(path);
            }
        }

        candidates.retain(|path| !self.is_excluded(path));
        candidates.outermost()
    }

    /// Returns whether no host gets `path` as one of the project's files.
    pub(super) fn is_excluded(&self, path: &Path) -> bool {
        let name = file_name(path);
        name == ".git"
            || name.starts_with(DRAFT_PREFIX)
            || self.data.covers(path)
            || self.generated.contains(path)
    }

    fn add_host(&mut self, host: NodeId, needed: Paths) {
        self.needed_anywhere.extend(&needed);
        self.needed.insert(host, needed);
    }

    fn is_common(&self, path: &Path) -> bool {
        path == Path::new(".") || (self.common.has_within(path) && !self.private.covers(path))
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
fn mounted_by<'a>(
    view: &View,
    services: impl IntoIterator<Item = &'a str>,
    workspace: &Workspace,
) -> Paths {
    let inside = |path: PathBuf| {
        // A monitoring tool that mounts `/` is not after the project's files.
        let is_above = workspace.directory.starts_with(&path) && !is_provided_by_host(&path);
        if is_above { Some(dotted("")) } else { workspace.inside(&path) }
    };
    services.into_iter().flat_map(|name| view.mounted_by(name)).filter_map(inside).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::from_words;

    const FILES: &str = "./ .env .git/ .ssh/ .ssh/id compose.yaml data/ data/.gitkeep dump.sql key \
        src/ src/main src/notes tls/ tls/db/ tls/db/pem tls/web/ tls/web/pem tls/ca";

    #[test]
    fn host_gets_only_needed_and_common_files() {
        let selection = selection();
        let sent_to = |number| {
            let tree = from_words(FILES);
            tree.keys().filter(|path| selection.sends(host(number), path)).collect::<Paths>()
        };

        let everywhere = "./ .env compose.yaml src src/main tls";
        assert_eq!(sent_to(1), paths(&format!("{everywhere} key tls/db tls/db/pem")));
        assert_eq!(sent_to(2), paths(&format!("{everywhere} tls/web tls/web/pem")));
    }

    #[test]
    fn mount_of_the_whole_directory_excludes_data() {
        let mut selection = selection();
        selection.add_host(host(3), paths("./"));

        for (path, expected) in
            [("dump.sql", true), ("key", true), ("data", false), (".git", false)]
        {
            assert_eq!(selection.sends(host(3), &dotted(path)), expected, "{path}");
        }
        assert!(!selection.sends(host(2), &dotted("dump.sql")));
    }

    #[test]
    fn every_path_that_a_copy_may_lack_is_restricted() {
        let selection = selection();
        let mut directory = Directory::default();
        for (path, entry) in from_words(FILES) {
            if selection.visit(&path) == Visit::Skip {
                directory.unread.insert(path);
            } else {
                directory.tree.insert(path, entry);
            }
        }

        let restricted = selection.restricted(&directory);

        assert_eq!(restricted, paths(".env .ssh dump.sql key src/notes tls/ca tls/db tls/web"));
    }

    /// Git tracks the secret `key`. The first host runs the database, and the second the web server.
    fn selection() -> Selection {
        let mut selection = Selection {
            common: paths("compose.yaml data/.gitkeep key src/main"),
            private: paths("key"),
            data: paths("data"),
            ..Selection::default()
        };
        selection.add_host(host(1), paths(".env compose.yaml data key tls/db"));
        selection.add_host(host(2), paths(".env compose.yaml tls/web"));
        selection
    }

    fn host(number: u8) -> NodeId {
        format!("{number:032x}").parse().unwrap()
    }

    fn paths(words: &str) -> Paths {
        words.split_whitespace().map(dotted).collect()
    }
}
