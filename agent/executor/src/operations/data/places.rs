//! Moves data between a place and its store. No step deletes data, and an interruption leaves one
//! whole copy.

use std::{
    fs, io,
    os::unix::fs::{DirBuilderExt as _, FileTypeExt as _, MetadataExt as _, symlink},
    path::Path,
};

use anyhow::{Context as _, ensure};

use super::{
    attributes::{copy_attributes, copy_label},
    directories::{self, parent_of, unremovable},
    entries::{self, Scope, content_of, is_directory, is_placeholder, target_of},
    mounts::{Mounts, resolve},
};
use crate::{
    operations::step::Host,
    protocol::data::{Content, PLACEHOLDER},
    tree::unreadable,
};

/// Moves the place's data, if it has any, to the path `copy`.
pub(super) fn retire(place: &Path, copy: &Path) -> anyhow::Result<()> {
    if content_of(place)? != Content::Filled {
        return Ok(());
    }
    ensure!(target_of(copy)?.is_none(), "{} already exists", copy.display());

    let store = parent_of(copy)?;
    directories::create_private(store)?;
    directories::rename(place, copy)?;
    directories::sync(store)
}

/// Replaces a directory that is missing or has no data, unless its parent is missing too.
pub(super) fn put_placeholder(host: &Host, place: &Path) -> anyhow::Result<()> {
    let parent = parent_of(place)?;
    if is_placeholder(place)? || !is_directory(parent)? {
        return Ok(());
    }

    if is_directory(place)? && !place.is_symlink() {
        remove_without_data(host, place)?;
    }
    symlink(PLACEHOLDER, place).with_context(|| format!("cannot create {}", place.display()))?;
    directories::sync(parent)
}

pub(super) fn remove_placeholder(place: &Path) -> anyhow::Result<()> {
    if is_placeholder(place)? {
        fs::remove_file(place).with_context(|| unremovable(place))?;
    }
    Ok(())
}

/// Creates the directory of a volume, if Docker still has the volume.
pub(super) fn repair_volume(place: &Path) -> anyhow::Result<()> {
    if is_directory(parent_of(place)?)? {
        directories::create(place)?;
    }
    Ok(())
}

/// Attaches a copy to a new volume. The files that its image has put there go to `aside`.
pub(super) fn attach_volume(
    host: &Host,
    place: &Path,
    copy: &Path,
    aside: &Path,
) -> anyhow::Result<()> {
    copy_label(host, place, copy)?;
    retire(place, aside)?;
    attach(host, place, copy)
}

/// Moves a copy to a place that has no data, or only the links of an interrupted attempt.
pub(super) fn attach(host: &Host, place: &Path, copy: &Path) -> anyhow::Result<()> {
    let place = &resolve(place)?;
    let is_tree = copy.metadata().with_context(|| unreadable(copy))?.is_dir();
    let is_vacant = content_of(place)? != Content::Filled || is_linked_from(host, place, copy)?;
    ensure!(is_vacant, "{} is not empty", place.display());

    let parent = parent_of(place)?;
    copy_label(host, place, copy)?;

    if is_irreplaceable(place)? {
        ensure!(is_tree, "{} is a directory", place.display());
        attach_by_links(host, place, copy)?;
    } else {
        // Docker creates a directory in place of a missing file.
        if !is_tree && is_directory(place)? {
            fs::remove_dir(place).with_context(|| unremovable(place))?;
        }
        directories::rename(copy, place)?;
    }
    directories::sync(place)?;
    directories::sync(parent)
}

/// Returns whether a rename cannot replace the place: a mount point, or a directory with a socket.
fn is_irreplaceable(place: &Path) -> anyhow::Result<bool> {
    if !is_directory(place)? {
        return Ok(false);
    }
    let has_entries = entries::children(place, Scope::Everything)?.next().is_some();
    Ok(has_entries || Mounts::read()?.top_of(place)? == place)
}

/// Links the files instead of moving them, so that the copy stays whole until the place is.
fn attach_by_links(host: &Host, place: &Path, copy: &Path) -> anyhow::Result<()> {
    entries::walk(host, copy, Scope::Everything, &mut |entry| {
        let target = place.join(entry.relative);
        let created = if entry.metadata.is_dir() {
            ensure_directory(&target)
        } else {
            replace_with_link(entry.path, &target)
        };
        created.with_context(|| format!("cannot create {}", target.display()))
    })?;

    // Do this last, because each new entry changes its directory's time.
    entries::walk(host, copy, Scope::Everything, &mut |entry| {
        if !entry.metadata.is_dir() {
            return Ok(());
        }
        let target = place.join(entry.relative);
        copy_attributes(entry.path, &target)
            .with_context(|| format!("cannot set the attributes of {}", target.display()))
    })?;
    directories::sync_file_system(place)?;

    // Rename the copy first, so that a half-removed one never has the recorded name.
    let mut linked = copy.as_os_str().to_owned();
    linked.push(".linked");
    directories::rename(copy, Path::new(&linked))?;
    directories::remove_tree(Path::new(&linked))
}

fn ensure_directory(path: &Path) -> io::Result<()> {
    if path.symlink_metadata().is_ok_and(|existing| existing.is_dir()) {
        return Ok(());
    }
    fs::DirBuilder::new().mode(0o700).create(path)
}

fn replace_with_link(original: &Path, link: &Path) -> io::Result<()> {
    match fs::hard_link(original, link) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            fs::remove_file(link)?;
            fs::hard_link(original, link)
        }
        result => result,
    }
}

/// Returns whether every file in the place is a hard link to one in the copy.
fn is_linked_from(host: &Host, place: &Path, copy: &Path) -> anyhow::Result<bool> {
    let copied = sorted_inodes(host, copy)?;
    Ok(sorted_inodes(host, place)?.iter().all(|inode| copied.binary_search(inode).is_ok()))
}

fn sorted_inodes(host: &Host, root: &Path) -> anyhow::Result<Vec<u64>> {
    let mut inodes = Vec::new();
    entries::walk(host, root, Scope::Data, &mut |entry| {
        if !entry.metadata.is_dir() {
            inodes.push(entry.metadata.ino());
        }
        Ok(())
    })?;
    inodes.sort_unstable();
    Ok(inodes)
}

/// Removes a tree of directories, sockets and markers. Any other file stays, and causes an error.
fn remove_without_data(host: &Host, root: &Path) -> anyhow::Result<()> {
    let mut directories = Vec::new();
    entries::walk(host, root, Scope::Everything, &mut |entry| {
        if entry.metadata.is_dir() {
            directories.push(entry.path.to_owned());
        } else if entry.metadata.file_type().is_socket() || entries::is_marker(entry.path) {
            fs::remove_file(entry.path).with_context(|| unremovable(entry.path))?;
        }
        Ok(())
    })?;

    for directory in directories.iter().rev() {
        fs::remove_dir(directory).with_context(|| unremovable(directory))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::{
        fs::Permissions,
        os::unix::{fs::PermissionsExt as _, net::UnixListener},
        path::PathBuf,
    };

    use tempfile::TempDir;

    use super::{super::checksums::digest, *};

    #[test]
    fn retired_data_returns_in_place_of_its_placeholder() {
        let Disk { host, place, copy, root: _root } = Disk::new();
        fill(&place);
        let original = digest(&host, &place).unwrap();

        for _ in 0..2 {
            retire(&place, &copy).unwrap();
            put_placeholder(&host, &place).unwrap();
        }
        assert_eq!(content_of(&place).unwrap(), Content::Placeholder);

        remove_placeholder(&place).unwrap();
        attach(&host, &place, &copy).unwrap();
        remove_placeholder(&place).unwrap();
        assert_eq!(digest(&host, &place).unwrap(), original);
        assert!(!copy.exists());
    }

    #[test]
    fn no_step_replaces_data() {
        let Disk { host, place, copy, root: _root } = Disk::new();
        fill(&place);
        fill(&copy);

        assert!(retire(&place, &copy).unwrap_err().to_string().ends_with("already exists"));
        assert!(attach(&host, &place, &copy).unwrap_err().to_string().ends_with("is not empty"));
        assert!(put_placeholder(&host, &place).is_err());
        assert_eq!(digest(&host, &place).unwrap(), digest(&host, &copy).unwrap());
    }

    #[test]
    fn placeholder_replaces_sockets_and_markers() {
        let Disk { host, place, copy, root: _root } = Disk::new();
        fs::create_dir_all(place.join("lost+found")).unwrap();
        fs::write(place.join(".weft-marker-1"), "").unwrap();
        UnixListener::bind(place.join("socket")).unwrap();

        retire(&place, &copy).unwrap();
        put_placeholder(&host, &place).unwrap();

        assert_eq!(content_of(&place).unwrap(), Content::Placeholder);
        assert!(!copy.exists());
    }

    #[test]
    fn interrupted_linking_continues_beside_a_socket() {
        let Disk { host, place, copy, root: _root } = Disk::new();
        fill(&copy);
        let original = digest(&host, &copy).unwrap();
        let modified = copy.join("base").metadata().unwrap().modified().unwrap();
        fs::create_dir_all(place.join("base")).unwrap();
        fs::hard_link(copy.join("base/table"), place.join("base/table")).unwrap();
        UnixListener::bind(place.join("socket")).unwrap();

        attach(&host, &place, &copy).unwrap();

        assert_eq!(digest(&host, &place).unwrap(), original);
        assert_eq!(place.join("base").metadata().unwrap().modified().unwrap(), modified);
        assert!(place.join("socket").exists());
        assert_eq!(fs::read_dir(copy.parent().unwrap()).unwrap().count(), 0);
    }

    #[test]
    fn file_replaces_the_directory_that_docker_created() {
        let Disk { host, place, copy, root: _root } = Disk::new();
        fs::create_dir(&place).unwrap();
        fs::create_dir(copy.parent().unwrap()).unwrap();
        assert!(attach(&host, &place, &copy).is_err());
        assert!(place.is_dir());

        fs::write(&copy, "rows").unwrap();
        attach(&host, &place, &copy).unwrap();

        assert_eq!(fs::read_to_string(&place).unwrap(), "rows");
    }

    #[test]
    fn files_of_an_image_are_set_aside() {
        let Disk { host, place, copy, root } = Disk::new();
        let aside = root.path().join("store/aside");
        fill(&copy);
        fs::create_dir(&place).unwrap();
        fs::write(place.join("seed"), "").unwrap();

        attach_volume(&host, &place, &copy, &aside).unwrap();

        assert!(place.join("base/table").exists() && !place.join("seed").exists());
        assert!(aside.join("seed").exists());
    }

    #[test]
    fn only_an_existing_volume_is_repaired() {
        let Disk { place, copy, root: _root, .. } = Disk::new();

        repair_volume(&place).unwrap();
        repair_volume(&copy).unwrap();

        assert!(place.is_dir());
        assert!(!copy.exists());
    }

    struct Disk {
        host: Host,
        root: TempDir,
        place: PathBuf,
        copy: PathBuf,
    }

    impl Disk {
        fn new() -> Self {
            let root = tempfile::tempdir().unwrap();
            Self {
                host: Host::for_test("shop"),
                place: root.path().join("db"),
                copy: root.path().join("store/db-1"),
                root,
            }
        }
    }

    fn fill(directory: &Path) {
        fs::create_dir_all(directory.join("base")).unwrap();
        fs::write(directory.join("base/table"), "rows").unwrap();
        symlink("base/table", directory.join("current")).unwrap();
        fs::set_permissions(directory.join("base"), Permissions::from_mode(0o2750)).unwrap();
        fs::set_permissions(directory, Permissions::from_mode(0o710)).unwrap();
    }
}
