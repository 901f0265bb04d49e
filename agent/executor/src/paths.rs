//! Paths in a project's directory, which have the form `./conf/site.conf`.

pub mod text;

use std::{
    collections::{BTreeSet, btree_set},
    fs::File,
    io,
    path::{Component, Path, PathBuf},
};

use digest_io::{HashReader, IoWrapper};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use weft_terminal::output::join_with_and;

/// The number of paths that a message names.
const MAX_NAMED: usize = 8;

/// A set of paths, in which a directory stands for everything below it.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(transparent)]
pub struct Paths(#[serde(with = "text::list")] BTreeSet<PathBuf>);

impl Paths {
    pub fn insert(&mut self, path: impl Into<PathBuf>) -> bool {
        self.0.insert(path.into())
    }

    pub fn remove(&mut self, path: &Path) {
        self.0.remove(path);
    }

    pub fn retain(&mut self, test: impl Fn(&Path) -> bool) {
        self.0.retain(|path| test(path));
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn iter(&self) -> btree_set::Iter<'_, PathBuf> {
        self.0.iter()
    }

    /// Returns whether the set has exactly `path`.
    pub fn contains(&self, path: &Path) -> bool {
        self.0.contains(path)
    }

    /// Returns whether the set has `path` or a directory above it.
    pub fn covers(&self, path: &Path) -> bool {
        path.ancestors().any(|ancestor| self.0.contains(ancestor))
    }

    /// Returns whether the set has `path` or something below it.
    pub fn has_within(&self, path: &Path) -> bool {
        self.0.range(path.to_owned()..).next().is_some_and(|next| next.starts_with(path))
    }

    pub fn overlaps(&self, path: &Path) -> bool {
        self.covers(path) || self.has_within(path)
    }

    /// Returns the paths that are not below another.
    #[must_use]
    pub fn outermost(&self) -> Self {
        let is_inner = |path: &Path| path.parent().is_some_and(|parent| self.covers(parent));
        self.iter().filter(|path| !is_inner(path)).collect()
    }

    /// Lists the paths for a message, and only counts the rest if there are many.
    pub fn describe(&self) -> String {
        let named = self.0.iter().take(MAX_NAMED);
        let mut words: Vec<_> = named.map(|path| path.display().to_string()).collect();
        if self.0.len() > MAX_NAMED {
            words.push(format!("{} more", self.0.len() - MAX_NAMED));
        }
        join_with_and(words)
    }
}

impl<P: Into<PathBuf>> Extend<P> for Paths {
    fn extend<I: IntoIterator<Item = P>>(&mut self, paths: I) {
        self.0.extend(paths.into_iter().map(Into::into));
    }
}

impl<P: Into<PathBuf>> FromIterator<P> for Paths {
    fn from_iter<I: IntoIterator<Item = P>>(paths: I) -> Self {
        let mut set = Self::default();
        set.extend(paths);
        set
    }
}

impl<'a> IntoIterator for &'a Paths {
    type Item = &'a PathBuf;
    type IntoIter = btree_set::Iter<'a, PathBuf>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.iter()
    }
}

/// Returns a relative path with a leading `./`. The empty path becomes `.`.
pub fn dotted(path: impl AsRef<Path>) -> PathBuf {
    Path::new(".").join(path).components().collect()
}

/// Removes the `.` and `..` components of an absolute path, without following symbolic links.
pub fn normalise(path: &Path) -> PathBuf {
    let mut normal = PathBuf::new();
    for component in path.components() {
        if component == Component::ParentDir {
            normal.pop();
        } else {
            normal.push(component);
        }
    }
    normal
}

/// Returns the SHA-256 checksum of a file's content.
pub fn checksum(path: &Path) -> io::Result<String> {
    let mut hasher = IoWrapper(Sha256::new());
    io::copy(&mut File::open(path)?, &mut hasher)?;
    Ok(hex::encode(hasher.0.finalize()))
}

/// Returns the SHA-256 checksum of a text.
pub fn text_checksum(text: &str) -> String {
    hex::encode(Sha256::digest(text))
}

/// Computes the checksum of everything that is read through it.
pub type Hashing<R> = HashReader<Sha256, R>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_stands_for_its_content() {
        let paths = Paths::from_iter(["./a/b", "./a.txt"]);

        assert!(paths.covers(Path::new("./a/b/c")) && !paths.covers(Path::new("./a/bc")));
        assert!(paths.has_within(Path::new("./a")) && paths.has_within(&dotted("")));
        assert!(!paths.overlaps(Path::new("./a/c")));
    }
}
