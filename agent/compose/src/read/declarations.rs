//! The top-level `x-weft` of a project, in which the operator declares what its writable mounts hold.
//!
//! It is no label, because a new label would replace the service's containers.

use std::path::Path;

use anyhow::Context as _;
use serde::Deserialize;

use super::{
    paths::{Paths, normalise},
    project::Project,
};

pub(crate) const KEY: &str = "x-weft";

/// The declared paths. All are absolute.
#[derive(Default)]
pub(crate) struct Declarations {
    pub(crate) files: Paths,
    pub(crate) data: Paths,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a mapping with the keys files and data")]
struct Lists {
    files: Option<Vec<String>>,
    data: Option<Vec<String>>,
}

impl Declarations {
    /// Compose does not resolve the paths in an extension, so this needs the project's `directory`.
    pub(crate) fn read(project: &Project, directory: &Path) -> anyhow::Result<Self> {
        let lists = Option::<Lists>::deserialize(&project.document[KEY])
            .context("cannot read x-weft; write it as `x-weft: {files: [./app], data: [./db]}`")?
            .unwrap_or_default();

        let resolve = |names: Option<Vec<String>>| {
            let names = names.into_iter().flatten();
            names.map(|name| normalise(&directory.join(name.replace("$$", "$")))).collect()
        };
        Ok(Self { files: resolve(lists.files), data: resolve(lists.data) })
    }

    /// Returns whether `path` is declared as files, and has no declared data.
    pub(crate) fn has_only_files(&self, path: &Path) -> bool {
        self.files.contains(path) && !self.data.overlaps(path)
    }
}
