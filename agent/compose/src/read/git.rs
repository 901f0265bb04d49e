//! Asks Git which files of a directory it tracks or ignores, and which differ from its version.
//!
//! Git does every comparison itself, because a clean file can differ from the stored one through
//! line endings or a filter such as LFS. The files of a submodule count like any others.

pub(crate) mod history;
mod repository;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
};

use anyhow::Context as _;
use weft_executor::{index::Sighting, tree::if_present};

use self::repository::{Repository, Staged};
use super::paths::{Paths, dotted};

/// A directory in a Git checkout. All paths are relative to that directory, and start with `./`.
#[derive(Clone)]
pub(crate) struct Git {
    directory: PathBuf,
    /// The repository at `.`, and each submodule that is checked out.
    repositories: BTreeMap<PathBuf, Repository>,
    /// Each file's entry in its own repository.
    files: BTreeMap<PathBuf, Staged>,
}

impl Git {
    /// Returns `None` if `directory` is not part of a checkout. Fails if it is, and Git fails.
    pub(crate) fn open(directory: &Path) -> anyhow::Result<Option<Self>> {
        let Some(repository) = Repository::find(directory)? else { return Ok(None) };
        let is_whole = repository.is_whole();
        let mut git = Self {
            directory: directory.into(),
            repositories: BTreeMap::new(),
            files: BTreeMap::new(),
        };
        git.add(dotted(""), repository)?;

        // A repository further up may be unrelated, such as one for the dotfiles of a home
        // directory. Its rules would ignore the whole project.
        Ok((is_whole || !git.files.is_empty()).then_some(git))
    }

    /// Returns whether Git tracks the file at `path`, or a file below it.
    pub(crate) fn tracks(&self, path: &Path) -> bool {
        self.files_in(path).next().is_some()
    }

    /// Returns the tracked files at or below `path`.
    pub(crate) fn files_in<'a>(&'a self, path: &'a Path) -> impl Iterator<Item = &'a PathBuf> {
        let from_path = self.files.range(path.to_owned()..).map(|(file, _)| file);
        from_path.take_while(move |file| file.starts_with(path))
    }

    /// Returns the files at or below `path` that exist with the content of Git's version, in any
    /// mode. That also holds if Git has been told to overlook their changes.
    pub(crate) fn clean_files(&self, path: &Path) -> anyhow::Result<Paths> {
        let mut clean = Paths::default();
        let mut unknown: BTreeMap<&Path, Vec<Unknown<'_>>> = BTreeMap::new();
        for file in self.files_in(path) {
            let absolute = self.directory.join(file);
            let metadata = match if_present(absolute.symlink_metadata()) {
                // A database has made its directory private, so that is no longer Git's version.
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => continue,
                result => result.with_context(|| format!("cannot read {}", file.display()))?,
            };
            let Some(metadata) = metadata.filter(|metadata| !metadata.is_dir()) else { continue };

            let sighting = Sighting::new(&absolute, &metadata);
            match sighting.recall(&self.files[file].object).as_deref() {
                Some(CLEAN) => drop(clean.insert(file)),
                Some(_) => {}
                None => {
                    unknown.entry(self.top_of(file)).or_default().push(Unknown { file, sighting })
                }
            }
        }

        for (top, files) in unknown {
            let entries: Vec<_> = files.iter().map(|unknown| &self.files[unknown.file]).collect();
            let modified = self.repositories[top].modified(&entries)?;

            for Unknown { file, sighting } in files {
                let entry = &self.files[file];
                if modified.contains(&entry.path) {
                    sighting.remember(&entry.object, MODIFIED);
                } else {
                    sighting.remember(&entry.object, CLEAN);
                    clean.insert(file);
                }
            }
        }
        Ok(clean)
    }

    /// Returns the existing paths that Git ignores. A directory can stand for its content.
    pub(crate) fn ignored(&self) -> anyhow::Result<Paths> {
        let mut paths = Paths::default();
        for (top, repository) in &self.repositories {
            paths.extend(below(top, &repository.ignored()?));
        }
        Ok(paths)
    }

    /// Returns those of `paths` that Git would ignore. They need not exist. Git cannot look below a
    /// link, or into a submodule that is not checked out, so such a path counts as ignored.
    pub(crate) fn ignored_among(&self, paths: &Paths) -> anyhow::Result<Paths> {
        let is_opaque = |directory: &Path| {
            self.files.get(directory).is_some_and(Staged::is_submodule)
                || self.directory.join(directory).is_symlink()
        };

        let mut ignored = Paths::default();
        let mut questions: BTreeMap<&Path, Paths> = BTreeMap::new();
        for path in paths {
            if path.ancestors().skip(1).any(is_opaque) {
                ignored.insert(path);
            } else {
                let top = self.top_of(path);
                questions.entry(top).or_default().insert(dotted(path.strip_prefix(top)?));
            }
        }

        for (top, paths) in questions {
            ignored.extend(below(top, &self.repositories[top].ignored_among(&paths)?));
        }
        Ok(ignored)
    }

    /// Adds the files of the repository at `top`, and those of its submodules.
    fn add(&mut self, top: PathBuf, repository: Repository) -> anyhow::Result<()> {
        for entry in repository.staged()? {
            let path = dotted(top.join(&entry.path));
            let submodule = if entry.is_submodule() && path != top {
                Repository::find(&self.directory.join(&path))?.filter(Repository::is_whole)
            } else {
                None
            };

            match submodule {
                Some(submodule) => self.add(path, submodule)?,
                None => drop(self.files.insert(path, entry)),
            }
        }
        self.repositories.insert(top, repository);
        Ok(())
    }

    /// Returns the key of the innermost repository above `path`.
    fn top_of(&self, path: &Path) -> &Path {
        let mut above = path.ancestors().skip(1);
        let innermost = above.find_map(|ancestor| self.repositories.get_key_value(ancestor));
        innermost.map_or_else(|| Path::new("."), |(top, _)| top)
    }
}

/// A file that Git has not compared since its last change.
struct Unknown<'a> {
    file: &'a PathBuf,
    sighting: Sighting,
}

fn below(top: &Path, paths: &Paths) -> impl Iterator<Item = PathBuf> {
    paths.iter().map(move |path| dotted(top.join(path)))
}

/// The results of a comparison, as the [index](weft_executor::index) has them for each object.
const CLEAN: &str = "clean";
const MODIFIED: &str = "modified";
