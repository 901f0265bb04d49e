//! A private directory for the inputs of one build, which can include secrets.
//!
//! It is outside the project, where a build, `git add` or a full disk could not ignore it. Its owner
//! removes it, and holds a lock on it until then. An unlocked one has therefore survived a kill or
//! a power cut, and the next build removes it.

use std::{
    fs::{self, File, Permissions},
    io,
    os::unix::fs::{MetadataExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
};

use anyhow::Context as _;
use nix::{
    fcntl::{Flock, FlockArg},
    unistd::geteuid,
};

/// Unlike `/tmp`, this is on a disk, so a large context takes no memory.
const PARENT: &str = "/var/tmp";
const PREFIX: &str = "weft-build-";

pub(super) struct Scratch {
    pub(super) path: PathBuf,
    _lock: Flock<File>,
}

impl Scratch {
    pub(super) fn new() -> anyhow::Result<Self> {
        remove_abandoned();
        Self::new_in(Path::new(PARENT))
            .with_context(|| format!("cannot create a directory in {PARENT}"))
    }

    fn new_in(parent: &Path) -> io::Result<Self> {
        let directory = tempfile::Builder::new()
            .prefix(PREFIX)
            .permissions(Permissions::from_mode(0o700))
            .tempdir_in(parent)?;
        let lock = lock(directory.path())?;
        Ok(Self { path: directory.keep(), _lock: lock })
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        // After an error, the next build tries again.
        let _ = remove(&self.path);
    }
}

/// Removes the directories of this user's killed builds.
pub(super) fn remove_abandoned() {
    remove_abandoned_in(Path::new(PARENT));
}

fn remove_abandoned_in(parent: &Path) {
    for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
        if entry.file_name().to_string_lossy().starts_with(PREFIX) {
            // Another build may be removing the same directory.
            let _ = remove_if_abandoned(&entry.path());
        }
    }
}

fn remove_if_abandoned(path: &Path) -> io::Result<()> {
    let metadata = path.symlink_metadata()?;
    let is_own = metadata.is_dir() && metadata.uid() == geteuid().as_raw();

    // An empty directory may be so new that its owner has yet to lock it.
    if is_own && fs::read_dir(path)?.next().is_some() && lock(path).is_ok() {
        remove(path)?;
    }
    Ok(())
}

fn lock(directory: &Path) -> io::Result<Flock<File>> {
    Flock::lock(File::open(directory)?, FlockArg::LockExclusiveNonblock)
        .map_err(|(_, errno)| errno.into())
}

/// Removes a directory, even if a context has made parts of it read-only.
fn remove(root: &Path) -> io::Result<()> {
    let mut pending = vec![root.to_owned()];
    while let Some(directory) = pending.pop() {
        fs::set_permissions(&directory, Permissions::from_mode(0o700))?;
        for entry in fs::read_dir(&directory)? {
            let entry = entry?;
            if entry.file_type()?.is_dir() {
                pending.push(entry.path());
            }
        }
    }
    fs::remove_dir_all(root)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_is_private_and_goes_with_its_read_only_parts() {
        let parent = tempfile::tempdir().unwrap();
        let scratch = Scratch::new_in(parent.path()).unwrap();
        let context = scratch.path.join("context");
        fs::create_dir(&context).unwrap();
        fs::write(context.join("secret"), "token").unwrap();
        fs::set_permissions(&context, Permissions::from_mode(0o500)).unwrap();
        assert_eq!(scratch.path.metadata().unwrap().mode() & 0o777, 0o700);

        drop(scratch);

        assert_eq!(fs::read_dir(parent.path()).unwrap().count(), 0);
    }

    #[test]
    fn only_the_directory_of_a_killed_build_is_abandoned() {
        let parent = tempfile::tempdir().unwrap();
        let running = Scratch::new_in(parent.path()).unwrap();
        let killed = parent.path().join(format!("{PREFIX}killed"));
        let unrelated = parent.path().join("unrelated");
        for directory in [&running.path, &killed, &unrelated] {
            fs::create_dir_all(directory.join("context")).unwrap();
        }

        remove_abandoned_in(parent.path());

        assert!(running.path.exists() && unrelated.exists());
        assert!(!killed.exists());
    }
}
