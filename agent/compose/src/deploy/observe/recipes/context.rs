//! Lists the files of a build context that belong in an image.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use anyhow::Context as _;
use weft_executor::{
    paths::{Paths, dotted, normalise},
    tree::{self, Tree, Visit},
};

use super::dockerignore::Rules;
use crate::read::own_file::{DRAFT_PREFIX, file_name};

/// The files in the project that are not the sources of any build. All paths are absolute.
#[derive(Default)]
pub(crate) struct NonSources {
    pub(crate) data: Paths,
    /// The files that weft generates.
    pub(crate) generated: Paths,
    /// Set if a service can write the project's whole directory.
    pub(crate) writable_directory: Option<WritableDirectory>,
}

/// A directory in which the services' data can be anywhere.
pub(crate) struct WritableDirectory {
    pub(crate) path: PathBuf,
    /// The files that Git tracks, or that a deployment has sent. `None` if neither can tell.
    pub(crate) sources: Option<Paths>,
}

/// A directory that a build reads.
#[derive(Clone)]
pub(crate) struct BuildContext {
    pub(crate) root: PathBuf,
    rules: Rules,
    /// The files that Docker needs even if it ignores them, such as the Dockerfile.
    required: Paths,
}

impl BuildContext {
    /// Reads the ignore rules for `root`. A file beside the `dockerfile` takes precedence.
    pub(crate) fn open(root: &Path, dockerfile: Option<&Path>) -> anyhow::Result<Self> {
        let general = root.join(".dockerignore");
        let specific = dockerfile.map(ignore_file).filter(|file| file.exists());
        let rules = match fs::read_to_string(specific.as_ref().unwrap_or(&general)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Rules::default(),
            text => Rules::parse(&text.context("cannot read .dockerignore")?),
        };

        let files =
            [Some(general.as_path()), specific.as_deref(), dockerfile].into_iter().flatten();
        let required = files.filter_map(|file| file.strip_prefix(root).ok()).map(dotted).collect();
        Ok(Self { root: root.into(), rules, required })
    }

    /// Returns whether Docker would send the file at the absolute `path` to the builder.
    pub(crate) fn includes(&self, path: &Path) -> bool {
        path.strip_prefix(&self.root).is_ok_and(|below| !self.rules.ignores(&dotted(below)))
    }

    /// Reads the sources. Git's own files are not among them, because they change without an edit.
    pub(crate) fn sources(&self, others: &NonSources) -> anyhow::Result<Tree> {
        let mut tree = tree::read(&self.root, Path::new("."), &mut |path| {
            if file_name(path) == ".git" { Visit::Skip } else { self.visit(path, others) }
        })?;
        tree.retain(|path, entry| {
            let is_root = path == Path::new(".");
            !is_root
                && (!self.rules.ignores(path)
                    || (self.required.contains(path) && !entry.is_directory()))
        });
        Ok(tree)
    }

    /// Lists the paths that the builder gets.
    pub(crate) fn paths(&self, others: &NonSources) -> anyhow::Result<Paths> {
        let found = tree::walk(&self.root, Path::new("."), &mut |path| self.visit(path, others))?;
        Ok(found.into_keys().collect())
    }

    fn visit(&self, path: &Path, others: &NonSources) -> Visit {
        if self.required.has_within(path) {
            return Visit::Include;
        }

        let absolute = normalise(&self.root.join(path));
        let is_generated =
            file_name(path).starts_with(DRAFT_PREFIX) || others.generated.contains(&absolute);
        let is_ignored =
            self.rules.ignores(path) && !(self.rules.may_include_below(path) && absolute.is_dir());
        if is_generated || is_ignored || others.is_data(&absolute) {
            Visit::Skip
        } else {
            Visit::Include
        }
    }
}

impl NonSources {
    fn is_data(&self, path: &Path) -> bool {
        let is_untracked = self.writable_directory.as_ref().is_some_and(|directory| {
            match (&directory.sources, path.strip_prefix(&directory.path)) {
                (Some(sources), Ok(below)) => !sources.has_within(&dotted(below)),
                _ => false,
            }
        });
        is_untracked || self.data.covers(path)
    }
}

/// Returns the path of the ignore rules that apply to one Dockerfile.
pub(crate) fn ignore_file(dockerfile: &Path) -> PathBuf {
    dockerfile.with_file_name(format!("{}.dockerignore", file_name(dockerfile)))
}
