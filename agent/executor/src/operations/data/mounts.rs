//! Finds where a path really is, and how far a rename can take it.

use std::{
    collections::BTreeMap,
    ffi::OsString,
    fs,
    os::unix::{ffi::OsStringExt as _, fs::MetadataExt as _},
    path::{Component, Path, PathBuf},
};

use anyhow::Context as _;
use weft_host::container::volumes::is_shared_file_system;

use super::entries::{is_placeholder, link_at, target_of};
use crate::tree::unreadable;

/// The type of the topmost file system at each mount point.
pub(super) struct Mounts(BTreeMap<PathBuf, String>);

impl Mounts {
    pub(super) fn read() -> anyhow::Result<Self> {
        let path = Path::new("/proc/self/mountinfo");
        let table = fs::read(path).with_context(|| unreadable(path))?;
        Self::parse(&table).with_context(|| unreadable(path))
    }

    /// Parses the format of `proc_pid_mountinfo(5)`.
    pub(super) fn parse(table: &[u8]) -> anyhow::Result<Self> {
        let mut mounts = BTreeMap::new();
        for line in table.split(|&byte| byte == b'\n').filter(|line| !line.is_empty()) {
            let mut fields = line.split(|&byte| byte == b' ');
            let point = fields.nth(4).context("a line has no mount point")?;
            let kind =
                fields.skip_while(|&field| field != b"-").nth(1).context("a line has no type")?;
            mounts.insert(unescape(point), String::from_utf8_lossy(kind).into_owned());
        }
        Ok(Self(mounts))
    }

    /// Returns the highest directory to which `path` can be renamed. That is the path itself for a
    /// mount point.
    pub(super) fn top_of(&self, path: &Path) -> anyhow::Result<PathBuf> {
        let mut top = path;
        let device = loop {
            match target_of(top)? {
                Some(target) => break target.dev(),
                None => top = top.parent().with_context(|| unreadable(path))?,
            }
        };

        let real = follow_links(top)?;
        let mount_point = real.ancestors().find(|ancestor| self.0.contains_key(*ancestor));
        while let Some(parent) = top.parent() {
            // Compare the devices too, because a Btrfs subvolume has its own, but no mount.
            let parent_device = parent.metadata().with_context(|| unreadable(parent))?.dev();
            if Some(top) == mount_point || parent_device != device {
                break;
            }
            top = parent;
        }
        Ok(top.to_owned())
    }

    pub(super) fn has_mount_below(&self, path: &Path) -> bool {
        self.0.keys().any(|point| point != path && point.starts_with(path))
    }

    /// Returns whether other hosts may use the file system of a path without symbolic links.
    pub(super) fn may_be_shared(&self, path: &Path) -> bool {
        let kind = path.ancestors().find_map(|ancestor| self.0.get(ancestor));
        // With autofs, the table was read before the first access mounted the real file system.
        kind.is_some_and(|kind| {
            is_shared_file_system(kind) || kind.starts_with("fuse") || kind == "autofs"
        })
    }
}

/// Follows symbolic links, unless the path is a placeholder. The result does not have to exist.
pub(super) fn resolve(path: &Path) -> anyhow::Result<PathBuf> {
    if is_placeholder(path)? { Ok(path.to_owned()) } else { follow_links(path) }
}

fn follow_links(path: &Path) -> anyhow::Result<PathBuf> {
    let mut real = PathBuf::new();
    let mut rest = std::path::absolute(path).with_context(|| unreadable(path))?;
    let mut followed_links = 0;
    loop {
        let mut components = rest.components();
        let Some(first) = components.next() else { return Ok(real) };
        let mut remainder = components.as_path().to_owned();

        match first {
            Component::CurDir => {}
            Component::ParentDir => drop(real.pop()),
            Component::RootDir | Component::Prefix(_) => real = "/".into(),
            Component::Normal(name) => match link_at(&real.join(name))? {
                Some(target) if followed_links < MAX_LINKS => {
                    followed_links += 1;
                    remainder = Path::new(&target).join(remainder);
                }
                _ => real.push(name),
            },
        }
        rest = remainder;
    }
}

/// Decodes the octal escapes in a mount point, such as `\040` for a space.
fn unescape(mut field: &[u8]) -> PathBuf {
    let mut bytes = Vec::new();
    loop {
        field = match field {
            [b'\\', high @ b'0'..=b'3', middle @ b'0'..=b'7', low @ b'0'..=b'7', rest @ ..] => {
                bytes.push((high - b'0') * 64 + (middle - b'0') * 8 + (low - b'0'));
                rest
            }
            [byte, rest @ ..] => {
                bytes.push(*byte);
                rest
            }
            [] => return OsString::from_vec(bytes).into(),
        };
    }
}

/// The kernel's limit for the symbolic links in one path.
const MAX_LINKS: u32 = 40;

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;
    use crate::protocol::data::PLACEHOLDER;

    #[test]
    fn topmost_mount_decides_whether_storage_is_shared() {
        let mounts = Mounts::parse(
            b"1 0 8:1 / / rw shared:1 - ext4 /dev/sda1 rw\n\
              2 1 8:2 / /mnt/my\\040nas rw - ext4 /dev/sda2 rw\n\
              3 2 0:9 / /mnt/my\\040nas rw shared:2 master:1 - nfs4 nas:/ rw\n",
        )
        .unwrap();

        assert!(mounts.may_be_shared(Path::new("/mnt/my nas/photos")));
        assert!(!mounts.may_be_shared(Path::new("/mnt/my nas2")));
        assert!(mounts.has_mount_below(Path::new("/mnt")));
        assert!(!mounts.has_mount_below(Path::new("/mnt/my nas")));
    }

    #[test]
    fn links_are_followed_up_to_missing_files() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().canonicalize().unwrap();
        fs::create_dir_all(root.join("disk/a")).unwrap();
        symlink("disk/a", root.join("link")).unwrap();
        symlink("loop", root.join("loop")).unwrap();
        symlink(PLACEHOLDER, root.join("moved")).unwrap();

        assert_eq!(resolve(&root.join("link/../new/file")).unwrap(), root.join("disk/new/file"));
        assert_eq!(resolve(&root.join("loop")).unwrap(), root.join("loop"));
        assert_eq!(resolve(&root.join("moved")).unwrap(), root.join("moved"));
        assert_eq!(resolve(&root.join("moved/a")).unwrap(), Path::new(PLACEHOLDER).join("a"));
    }
}
