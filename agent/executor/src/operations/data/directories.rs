//! Changes directories durably, with errors that name the path.

use std::{
    fs::{self, DirBuilder, File, Permissions},
    io,
    os::unix::fs::{DirBuilderExt as _, PermissionsExt as _},
    path::Path,
};

use anyhow::{Context as _, ensure};

use super::{
    entries::STORES,
    mounts::{Mounts, resolve},
};

pub(super) fn create(path: &Path) -> anyhow::Result<()> {
    fs::create_dir_all(path).with_context(|| format!("cannot create {}", path.display()))
}

/// Creates a directory that only its owner can enter, or restricts the existing one.
pub(super) fn create_private(path: &Path) -> anyhow::Result<()> {
    refuse_linked_store(path)?;
    create(parent_of(path)?)?;
    let created = DirBuilder::new().recursive(true).mode(0o700).create(path);
    created
        .and_then(|()| fs::set_permissions(path, Permissions::from_mode(0o700)))
        .with_context(|| format!("cannot create {}", path.display()))
}

/// Fails if a link leads to a store at the top of a file system. A service that mounts the whole file
/// system can create one, and would then choose where root writes.
pub(super) fn refuse_linked_store(store: &Path) -> anyhow::Result<()> {
    let parent = parent_of(store)?;
    if parent.ends_with(STORES) {
        for path in [parent, store] {
            ensure!(!path.is_symlink(), "{} is a symbolic link; remove it", path.display());
        }
    }
    Ok(())
}

pub(super) fn rename(from: &Path, to: &Path) -> anyhow::Result<()> {
    fs::rename(from, to)
        .with_context(|| format!("cannot rename {} to {}", from.display(), to.display()))
}

/// Removes a directory of a store with its contents, if it exists. Refuses to enter a mount.
pub(super) fn remove_tree(path: &Path) -> anyhow::Result<()> {
    let has_mount = Mounts::read()?.has_mount_below(&resolve(path)?);
    ensure!(!has_mount, "cannot remove {}; unmount the file system in it", path.display());

    match fs::remove_dir_all(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result.with_context(|| unremovable(path)),
    }
}

/// Writes a file or a directory to disk.
pub(super) fn sync(path: &Path) -> anyhow::Result<()> {
    File::open(path).and_then(|file| file.sync_all()).with_context(|| unsynced(path))
}

/// Writes everything on the path's file system to disk.
pub(super) fn sync_file_system(path: &Path) -> anyhow::Result<()> {
    let file = File::open(path).with_context(|| unsynced(path))?;
    nix::unistd::syncfs(&file).with_context(|| unsynced(path))
}

pub(super) fn parent_of(path: &Path) -> anyhow::Result<&Path> {
    path.parent().with_context(|| format!("{} has no parent directory", path.display()))
}

pub(super) fn unremovable(path: &Path) -> String {
    format!("cannot remove {}", path.display())
}

fn unsynced(path: &Path) -> String {
    format!("cannot write {} to disk", path.display())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn store_is_not_created_through_a_link() {
        for link in [".weft-deploy", ".weft-deploy/shop"] {
            let disk = tempfile::tempdir().unwrap();
            let elsewhere = tempfile::tempdir().unwrap();
            let store = disk.path().join(".weft-deploy/shop");
            let link = disk.path().join(link);
            create(link.parent().unwrap()).unwrap();
            symlink(elsewhere.path(), &link).unwrap();

            create_private(&store).unwrap_err();
            assert_eq!(fs::read_dir(elsewhere.path()).unwrap().count(), 0);

            fs::remove_file(&link).unwrap();
            create_private(&store).unwrap();
        }
    }
}
