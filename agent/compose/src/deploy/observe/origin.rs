//! Recognises a directory that a deployment has created, and knows what it lacks.
//!
//! Such a copy has no `.git`, and only those secrets and untracked files that its host needs. The
//! deployment that made it has recorded what Git would otherwise report.

use std::path::Path;

use weft_executor::paths::Paths;

use super::observer::Observer;
use crate::deploy::facts::records::Origin;

/// This host's directory, if it is a copy.
#[derive(Clone, Copy)]
pub(crate) struct DirectoryCopy<'a> {
    pub(crate) origin: &'a Origin,
    directory: &'a Path,
    /// Whether the original's host is still a member of the cluster.
    has_original: bool,
}

impl<'a> DirectoryCopy<'a> {
    pub(crate) fn of(observer: &Observer<'a>) -> Option<Self> {
        let here = observer.fleet.local();
        let origin = here.files.origin.as_ref()?;
        let is_copy =
            observer.git.is_none() && here.deployment.directory.as_ref() == Some(&here.directory);
        let directory = &observer.fleet.workspace.directory;
        is_copy.then(|| Self {
            origin,
            directory,
            has_original: observer.fleet.is_member(origin.node),
        })
    }

    /// Returns whether the original counted the writable `path` as a project file.
    pub(crate) fn is_tracked(self, path: &Path) -> bool {
        self.origin.tracked.contains(path)
    }

    /// Returns whether `path` is missing here, or has not been kept up to date.
    pub(crate) fn lacks(self, path: &Path) -> bool {
        // Once the original is lost, use what the operator has restored here.
        let is_restored = !self.has_original && self.directory.join(path).exists();
        self.origin.restricted.covers(path) && !self.origin.needed.covers(path) && !is_restored
    }

    /// Returns the paths at or below `path` that this copy [lacks](Self::lacks).
    pub(crate) fn lacking_in(self, path: &Path) -> Paths {
        let below = self.origin.restricted.iter().filter(|other| other.starts_with(path));
        let candidates = below.map(AsRef::as_ref).chain([path]);
        candidates.filter(|candidate| self.lacks(candidate)).collect()
    }
}
