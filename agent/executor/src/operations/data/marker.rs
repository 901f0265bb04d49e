//! Lets hosts recognise that their paths lead to the same storage.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::MetadataExt as _,
    path::Path,
    thread,
};

use anyhow::Context as _;
use nix::unistd::{Gid, Uid, setfsgid, setfsuid};

use super::{
    directories::{parent_of, unremovable},
    entries::is_directory,
    mounts::resolve,
};
use crate::{
    operations::join,
    protocol::data::MarkerVerb,
    tree::{if_present, unreadable},
};

/// Returns the number of the path's inode, and the time of its last change.
pub(super) fn inode(path: &Path) -> anyhow::Result<String> {
    let metadata = path.metadata().with_context(|| unreadable(path))?;
    Ok(format!("{} {}.{:09}", metadata.ino(), metadata.ctime(), metadata.ctime_nsec()))
}

/// Acts on the marker in a directory, or beside a file. Returns whether it exists afterwards.
pub(super) fn apply(verb: MarkerVerb, place: &Path, name: &str) -> anyhow::Result<bool> {
    let place = resolve(place)?;
    let directory = if is_directory(&place)? { &place } else { parent_of(&place)? };
    let marker = directory.join(name);

    match verb {
        MarkerVerb::Create => as_root_or_owner(directory, || File::create_new(&marker).map(drop))
            .map(|()| true)
            .with_context(|| format!("cannot create {}", marker.display())),
        MarkerVerb::Remove => as_root_or_owner(directory, || fs::remove_file(&marker))
            .map(|()| false)
            .with_context(|| unremovable(&marker)),
        MarkerVerb::Find => if_present(as_root_or_owner(directory, || marker.metadata().map(drop)))
            .map(|marker| marker.is_some())
            .with_context(|| unreadable(&marker)),
    }
}

/// Repeats a denied action as the directory's owner, because an NFS server can deny root access.
fn as_root_or_owner(
    directory: &Path,
    action: impl Fn() -> io::Result<()> + Send,
) -> io::Result<()> {
    match action() {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {}
        result => return result,
    }

    // These IDs belong to one thread, so the rest of the process stays root.
    let owner = directory.metadata()?;
    let as_owner = move || {
        setfsgid(Gid::from_raw(owner.gid()));
        setfsuid(Uid::from_raw(owner.uid()));
        action()
    };
    thread::scope(|scope| join(scope.spawn(as_owner)))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn marker_is_found_only_on_the_same_storage() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        fs::create_dir(root.join("nas")).unwrap();
        fs::write(root.join("nas/file"), "").unwrap();
        symlink("nas", root.join("link")).unwrap();
        let marker = |verb, place| apply(verb, &root.join(place), ".weft-marker-1").unwrap();

        assert!(marker(MarkerVerb::Create, "nas/file"));
        assert!(marker(MarkerVerb::Find, "link"));
        assert!(!marker(MarkerVerb::Find, "."));

        assert!(!marker(MarkerVerb::Remove, "nas/file"));
        assert!(!marker(MarkerVerb::Find, "link"));
        assert_eq!(inode(&root.join("link")).unwrap(), inode(&root.join("nas")).unwrap());
    }
}
