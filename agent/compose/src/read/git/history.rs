//! Asks Git for the checkout's commit, and for its place in the history.

use std::path::Path;

use serde::{Deserialize, Serialize};

use super::{Git, repository::Repository};

/// The relation of `HEAD` to another commit.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) enum Ancestry {
    /// `HEAD` is that commit, or descends from it.
    Descends,
    Diverges,
    /// The commit is not in the part of the history that a shallow clone has.
    Unknown,
}

impl Git {
    /// Returns the commit of `HEAD`, or `None` before the first one.
    pub(crate) fn head(&self) -> anyhow::Result<Option<String>> {
        let commit = self.own().text(&["rev-list", "--ignore-missing", "-n1", "HEAD", "--"])?;
        Ok(commit.lines().next().map(Into::into))
    }

    /// Returns whether a tracked file in the directory differs from its version in `HEAD`.
    pub(crate) fn is_edited(&self) -> anyhow::Result<bool> {
        let clean = self.clean_files(Path::new("."))?;
        if self.files.iter().any(|(file, entry)| !entry.is_submodule() && !clean.contains(file)) {
            return Ok(true);
        }

        // Those files match the index, which can have staged edits. A submodule can have another commit.
        let own = self.own();
        let mut changes =
            own.text(&["diff-index", "--cached", "--name-only", "HEAD", "--", "."])?;
        for submodule in self.repositories.keys().skip(1).filter_map(|top| top.to_str()) {
            changes += &own.text(&["diff-files", "--ignore-submodules=dirty", "--", submodule])?;
        }
        Ok(!changes.is_empty())
    }

    /// Searches the history of `HEAD`. Naming `commit` to Git instead would fail if the clone lacks
    /// it, and would make a partial clone fetch it.
    pub(crate) fn ancestry(&self, commit: &str) -> anyhow::Result<Ancestry> {
        if self.own().text(&["rev-list", "HEAD", "--"])?.lines().any(|line| line == commit) {
            return Ok(Ancestry::Descends);
        }
        let is_shallow =
            self.own().text(&["rev-parse", "--is-shallow-repository"])?.trim() == "true";
        Ok(if is_shallow { Ancestry::Unknown } else { Ancestry::Diverges })
    }

    fn own(&self) -> &Repository {
        &self.repositories[Path::new(".")]
    }
}
