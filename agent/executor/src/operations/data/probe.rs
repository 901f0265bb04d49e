//! Describes a place: its content, its size, and the store for its copies.

use std::{
    collections::BTreeSet,
    fs, io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use anyhow::Context as _;
use rustix::fs::statvfs;

use super::{
    entries::{STORES, content_of, target_of},
    mounts::{Mounts, resolve},
    records,
};
use crate::{
    ancestors,
    operations::step::Host,
    protocol::data::{Content, Probe},
    tree::{if_present, is_denied, unreadable},
};

/// A project's stores. One is beside its records, and every other file system has one at its top.
pub(super) struct Stores<'a> {
    project: &'a str,
    mounts: Mounts,
    records_top: PathBuf,
}

impl<'a> Stores<'a> {
    pub(super) fn read(project: &'a str) -> anyhow::Result<Self> {
        let mounts = Mounts::read()?;
        let records_top = mounts.top_of(&records::directory(project))?;
        Ok(Self { project, mounts, records_top })
    }

    pub(super) fn store_for(&self, path: &Path) -> anyhow::Result<PathBuf> {
        Ok(self.store_at(&self.mounts.top_of(&resolve(path)?)?))
    }

    /// Describes `path`, for the project whose directory is `directory`.
    pub(super) fn probe(&self, directory: &Path, path: &Path) -> anyhow::Result<Probe> {
        let real = resolve(path)?;
        let top = self.mounts.top_of(&real)?;
        let is_shared = self.mounts.may_be_shared(&real);

        // A link, a mount point or network storage leads to data that others may use.
        let is_fixed = real.as_os_str() != path.as_os_str()
            || top == real
            || top.starts_with(directory)
            || self.mounts.has_mount_below(&real)
            || is_shared;

        let content = match content_of(path) {
            // A file server can deny root a directory that a container's user may read. Nothing is
            // removed on the assumption that it has data.
            Err(error) if is_shared && is_denied(&error) => Content::Filled,
            result => result?,
        };
        let is_file = !is_fixed && target_of(&real)?.is_some_and(|target| target.is_file());

        let parent_modes = match if_present(ancestors::modes(&path.with_file_name(""))) {
            Err(error) if is_shared && error.kind() == io::ErrorKind::PermissionDenied => {
                Vec::new()
            }
            result => result.with_context(|| unreadable(path))?.unwrap_or_default(),
        };

        let space = statvfs(&top).with_context(|| unreadable(&top))?;
        let store = self.store_at(&top);
        let store = store.to_str().with_context(|| {
            format!("{} is not valid UTF-8; mount its file system elsewhere", top.display())
        })?;
        Ok(Probe {
            content,
            is_file,
            is_fixed,
            free_bytes: space.f_bavail.saturating_mul(space.f_frsize),
            store: store.into(),
            parent_modes,
        })
    }

    fn store_at(&self, top: &Path) -> PathBuf {
        if top == self.records_top {
            records::directory(self.project).join("copies")
        } else {
            top.join(STORES).join(self.project)
        }
    }
}

/// Returns the number of bytes that a copy of `root` needs.
pub(super) fn measure(host: &Host, root: &Path) -> anyhow::Result<u64> {
    let metadata = root.metadata().with_context(|| unreadable(root))?;
    let mut bytes = metadata.blocks() * BLOCK_BYTES;
    if !metadata.is_dir() {
        // A small file is shorter than its disk block, and a sparse file is longer than its data.
        return Ok(bytes.min(metadata.len()));
    }

    let mut linked_files = BTreeSet::new();
    let mut pending = vec![root.to_owned()];
    while let Some(directory) = pending.pop() {
        let Some(children) = unless_deleted(fs::read_dir(&directory), &directory)? else {
            continue;
        };
        for child in children {
            host.check()?;
            let Some(child) = unless_deleted(child, &directory)? else { break };
            let Some(metadata) = unless_deleted(child.metadata(), &directory)? else { continue };

            let is_counted = !metadata.is_dir()
                && metadata.nlink() > 1
                && !linked_files.insert((metadata.dev(), metadata.ino()));
            if is_counted || child.file_name() == STORES {
                continue;
            }
            bytes += metadata.blocks() * BLOCK_BYTES;
            if metadata.is_dir() {
                pending.push(child.path());
            }
        }
    }
    Ok(bytes)
}

/// Tolerates a file that the running service deletes while its data is measured.
fn unless_deleted<T>(result: io::Result<T>, directory: &Path) -> anyhow::Result<Option<T>> {
    if_present(result).with_context(|| unreadable(directory))
}

/// The unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;

#[cfg(test)]
mod tests {
    use std::os::unix::{fs::symlink, net::UnixListener};

    use super::*;
    use crate::protocol::data::PLACEHOLDER;

    #[test]
    fn probe_describes_every_kind_of_path() {
        let directory = tempfile::tempdir().unwrap();
        let disk = directory.path().canonicalize().unwrap();
        let project = disk.join("shop");
        for name in ["empty", "outer/mounted", "nas/photos"] {
            fs::create_dir_all(project.join(name)).unwrap();
        }
        fs::write(project.join("file"), "data").unwrap();
        symlink("empty", project.join("link")).unwrap();
        symlink(PLACEHOLDER, project.join("moved")).unwrap();
        UnixListener::bind(project.join("socket")).unwrap();
        let table = format!(
            "1 0 8:1 / {disk} rw - ext4 a rw\n\
             2 1 8:1 / {disk}/shop/outer/mounted rw - ext4 a rw\n\
             3 1 0:9 / {disk}/shop/nas rw - nfs b rw\n",
            disk = disk.display()
        );
        let mounts = Mounts::parse(table.as_bytes()).unwrap();
        let stores = Stores { project: "shop", mounts, records_top: "/var".into() };
        let probe = |name| stores.probe(&project, &project.join(name)).unwrap();

        for (name, content) in [
            ("empty", Content::Empty),
            ("file", Content::Filled),
            ("file/below", Content::Missing),
            ("missing/below", Content::Missing),
            ("moved", Content::Placeholder),
            ("socket", Content::Missing),
        ] {
            assert_eq!(probe(name).content, content, "{name}");
            assert_eq!(probe(name).is_file, name == "file", "{name}");
            assert!(!probe(name).is_fixed, "{name}");
            assert_eq!(Path::new(&probe(name).store), disk.join(".weft-deploy/shop"));
        }
        for name in
            ["link", "moved/below", "outer", "outer/mounted", "outer/mounted/a", "nas/photos"]
        {
            assert!(probe(name).is_fixed, "{name}");
        }
        assert_eq!(Path::new(&probe("nas/photos").store), project.join("nas/.weft-deploy/shop"));
    }

    #[test]
    fn system_paths_can_be_probed() {
        let stores =
            Stores { project: "shop", mounts: Mounts::read().unwrap(), records_top: "/".into() };
        let probe = |path| stores.probe(Path::new("/srv/shop"), Path::new(path)).unwrap();

        assert!(probe("/").is_fixed);
        assert_eq!(probe("/").store, "/var/lib/weft-deploy/shop/copies");
        assert!(probe("/proc").is_fixed);
        assert_eq!(probe("/proc").content, Content::Filled);
        assert_eq!(probe("/dev/null").content, Content::Missing);
    }

    #[test]
    fn size_counts_hard_links_once_and_omits_stores() {
        let host = Host::for_test("shop");
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        fs::write(root.join("small"), "data").unwrap();
        fs::write(root.join("large"), vec![1; 100_000]).unwrap();
        let size = measure(&host, root).unwrap();

        fs::hard_link(root.join("large"), root.join("link")).unwrap();
        fs::create_dir(root.join(STORES)).unwrap();
        fs::write(root.join(STORES).join("copy"), vec![1; 100_000]).unwrap();

        assert!(size > 0);
        assert_eq!(measure(&host, root).unwrap(), size);
        assert_eq!(measure(&host, &root.join("small")).unwrap(), 4);
        assert!(measure(&host, &root.join("missing")).is_err());
    }
}
