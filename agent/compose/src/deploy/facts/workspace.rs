//! The project's directory on this host, and the options with which Compose reads it on any host.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};
use weft_executor::paths::{Paths, dotted};

use crate::read::mounts::is_provided_by_host;

/// Temporary names for the new override and the file that it includes. Plain Compose commands do
/// not load them.
pub(crate) const NEXT_OVERRIDE: &str = ".weft-next.yaml";

pub(crate) const NEXT_SELECTION: &str = ".weft-next.hosts.yaml";

#[derive(Clone, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Workspace {
    pub(crate) project: String,
    /// The canonical path.
    pub(crate) directory: PathBuf,
    /// The other paths by which the project names its directory, through symbolic links.
    pub(crate) aliases: BTreeSet<PathBuf>,
    /// The paths in the project that lead to the directory or to one of its ancestors.
    pub(crate) enclosing: BTreeSet<PathBuf>,
    /// The project's own Compose files. All names are relative to `directory`.
    pub(crate) originals: Vec<String>,
    pub(crate) override_name: String,
    pub(crate) selection_name: String,
    /// The `-p` and `--env-file` options for every Compose command, each followed by its value.
    pub(crate) options: Vec<String>,
    /// The candidates for the project's directory on a new host. A relative one is in the SSH user's
    /// home.
    pub(crate) remote_directories: Vec<String>,
    /// The modes of the directory and of its ancestors, innermost first.
    pub(crate) modes: Vec<u32>,
    /// The files that Compose reads on this host, once the project's views have been loaded.
    pub(crate) inputs: Paths,
    /// The services with `pre_stop` or `post_start`, which only Compose runs.
    pub(crate) hooked_services: BTreeSet<String>,
}

impl Workspace {
    /// Returns the relative paths that Compose needs on every host, even if a service can write them.
    pub(crate) fn compose_inputs(&self) -> impl Iterator<Item = &str> {
        let files = self.originals.iter().map(String::as_str).chain(self.env_files());
        files.filter(|file| !file.starts_with('/'))
    }

    /// Returns `.env` and the values of `--env-file`.
    pub(crate) fn env_files(&self) -> impl Iterator<Item = &str> {
        let given = self.options.chunks(2).filter(|option| option[0] == "--env-file");
        given.map(|option| option[1].as_str()).chain([".env"])
    }

    /// Returns the absolute `path` in the form `./PATH`, or `None` if it is outside the directory.
    pub(crate) fn inside(&self, path: &Path) -> Option<PathBuf> {
        self.relative(path).map(dotted)
    }

    /// Returns the part of the absolute `path` below the directory.
    pub(crate) fn relative(&self, path: &Path) -> Option<String> {
        let is_directory =
            |ancestor: &&Path| *ancestor == self.directory || self.aliases.contains(*ancestor);
        let below = path.strip_prefix(path.ancestors().find(is_directory)?).ok()?;
        if below.starts_with("..") {
            return None;
        }
        below.to_str().map(String::from)
    }

    /// Returns whether `path` leads to the directory or to one of its ancestors.
    pub(crate) fn is_enclosed_by(&self, path: &Path) -> bool {
        self.directory.starts_with(path) || self.enclosing.contains(path)
    }

    /// Returns the part of the directory that a mount of `path` shows, in the form `./PATH`.
    pub(crate) fn part_in(&self, path: &Path) -> Option<PathBuf> {
        // A monitoring tool that mounts `/` is not after the project's files.
        let is_above = self.is_enclosed_by(path) && !is_provided_by_host(path);
        if is_above { Some(dotted("")) } else { self.inside(path) }
    }

    /// Returns the files that weft generates.
    pub(crate) fn generated(&self) -> Paths {
        [&self.override_name, &self.selection_name].into_iter().map(dotted).collect()
    }

    /// Returns the project's own files, followed by `last`.
    pub(crate) fn files_with(&self, last: &str) -> Vec<String> {
        self.originals.iter().cloned().chain([last.into()]).collect()
    }
}
