//! Lists the files that make up a service's data.
//!
//! A volume can have millions of files, so a walk keeps only the names in the directories between
//! the root and the current file.

use std::{
    ffi::OsString,
    fs::{self, DirEntry, Metadata},
    io,
    os::unix::{ffi::OsStrExt as _, fs::FileTypeExt as _},
    path::Path,
};

use anyhow::Context as _;

use crate::{
    operations::step::Host,
    protocol::data::{Content, PLACEHOLDER},
    tree::{if_present, unreadable},
};

/// The directory for the stores at the top of a file system.
pub(super) const STORES: &str = ".weft-deploy";
const MARKER_PREFIX: &str = ".weft-marker-";

#[derive(Clone, Copy)]
pub(super) enum Scope {
    /// The files that a copy includes. It omits sockets, stores, markers and an empty `lost+found`.
    Data,
    Everything,
}

pub(super) struct Entry<'a> {
    pub(super) path: &'a Path,
    /// The path below the walk's root, which is empty for the root itself.
    pub(super) relative: &'a Path,
    pub(super) metadata: &'a Metadata,
}

/// Visits `root` and everything below it, depth first and in the order of the names. Only `root`
/// is followed if it is a symbolic link. A file that vanishes is an error.
pub(super) fn walk(
    host: &Host,
    root: &Path,
    scope: Scope,
    visit: &mut dyn FnMut(Entry<'_>) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let metadata = root.metadata().with_context(|| unreadable(root))?;
    if matches!(scope, Scope::Data) && !is_data(root, metadata.file_type())? {
        return Ok(());
    }
    visit(Entry { path: root, relative: Path::new(""), metadata: &metadata })?;
    if !metadata.is_dir() {
        return Ok(());
    }

    let mut directory = root.to_owned();
    let mut levels = vec![sorted_names(host, root, scope)?.into_iter()];
    while let Some(names) = levels.last_mut() {
        host.check()?;
        let Some(name) = names.next() else {
            levels.pop();
            directory.pop();
            continue;
        };

        let path = directory.join(name);
        let metadata = path.symlink_metadata().with_context(|| unreadable(&path))?;
        visit(Entry { path: &path, relative: path.strip_prefix(root)?, metadata: &metadata })?;
        if metadata.is_dir() {
            levels.push(sorted_names(host, &path, scope)?.into_iter());
            directory = path;
        }
    }
    Ok(())
}

/// Returns the entries directly in `directory`, in no particular order.
pub(super) fn children(
    directory: &Path,
    scope: Scope,
) -> anyhow::Result<impl Iterator<Item = anyhow::Result<DirEntry>>> {
    let select = move |child: io::Result<DirEntry>| -> anyhow::Result<Option<DirEntry>> {
        let child = child?;
        let is_in_scope = match scope {
            Scope::Data => is_data(&child.path(), child.file_type()?)?,
            Scope::Everything => true,
        };
        Ok(is_in_scope.then_some(child))
    };

    let listing = fs::read_dir(directory).with_context(|| unreadable(directory))?;
    Ok(listing
        .filter_map(move |child| select(child).with_context(|| unreadable(directory)).transpose()))
}

/// Returns whether a file is in [`Scope::Data`].
pub(super) fn is_data(path: &Path, kind: fs::FileType) -> anyhow::Result<bool> {
    let name = path.file_name().unwrap_or_default();
    if kind.is_socket() || name == STORES || is_marker(path) {
        return Ok(false);
    }

    if name == "lost+found" && kind.is_dir() {
        return Ok(fs::read_dir(path).with_context(|| unreadable(path))?.next().is_some());
    }
    if name == "lost+found" && kind.is_file() {
        return Ok(path.metadata().with_context(|| unreadable(path))?.len() > 0);
    }
    Ok(true)
}

pub(super) fn is_marker(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name.as_bytes().starts_with(MARKER_PREFIX.as_bytes()))
}

/// Fails if the path cannot be read, because an empty volume may be removed. A socket or a device
/// counts as missing.
pub(super) fn content_of(path: &Path) -> anyhow::Result<Content> {
    if is_placeholder(path)? {
        return Ok(Content::Placeholder);
    }

    let is_filled = match target_of(path)? {
        Some(target) if target.is_dir() => {
            children(path, Scope::Data)?.next().transpose()?.is_some()
        }
        Some(target) if target.is_file() => target.len() > 0,
        _ => return Ok(Content::Missing),
    };
    Ok(if is_filled { Content::Filled } else { Content::Empty })
}

pub(super) fn is_placeholder(path: &Path) -> anyhow::Result<bool> {
    Ok(link_at(path)?.is_some_and(|target| target == PLACEHOLDER))
}

/// Returns the text of the symbolic link at `path`, if there is one.
pub(super) fn link_at(path: &Path) -> anyhow::Result<Option<OsString>> {
    match if_present(path.read_link()) {
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(None),
        result => Ok(result.with_context(|| unreadable(path))?.map(Into::into)),
    }
}

/// Follows symbolic links, and returns `None` if the path leads nowhere.
pub(super) fn target_of(path: &Path) -> anyhow::Result<Option<Metadata>> {
    if_present(path.metadata()).with_context(|| unreadable(path))
}

pub(super) fn is_directory(path: &Path) -> anyhow::Result<bool> {
    Ok(target_of(path)?.is_some_and(|target| target.is_dir()))
}

fn sorted_names(host: &Host, directory: &Path, scope: Scope) -> anyhow::Result<Vec<OsString>> {
    let mut names = Vec::new();
    for child in children(directory, scope)? {
        host.check()?;
        names.push(child?.file_name());
    }
    names.sort_unstable();
    Ok(names)
}

#[cfg(test)]
mod tests {
    use std::os::unix::{fs::symlink, net::UnixListener};

    use super::*;

    #[test]
    fn walk_finishes_a_directory_before_its_siblings() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir_all(root.path().join("a/b")).unwrap();
        fs::write(root.path().join("a.txt"), "").unwrap();
        symlink("a", root.path().join("link")).unwrap();

        let mut visited = Vec::new();
        walk(&Host::for_test("shop"), root.path(), Scope::Data, &mut |entry| {
            visited.push(entry.relative.display().to_string());
            Ok(())
        })
        .unwrap();

        assert_eq!(visited, ["", "a", "a/b", "a.txt", "link"]);
    }

    #[test]
    fn directory_without_data_is_empty() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir_all(root.path().join(".weft-deploy/shop")).unwrap();
        fs::create_dir(root.path().join("lost+found")).unwrap();
        fs::write(root.path().join(".weft-marker-1"), "").unwrap();
        UnixListener::bind(root.path().join("socket")).unwrap();
        assert_eq!(content_of(root.path()).unwrap(), Content::Empty);

        fs::write(root.path().join("lost+found/#12"), "").unwrap();
        assert_eq!(content_of(root.path()).unwrap(), Content::Filled);
    }
}
