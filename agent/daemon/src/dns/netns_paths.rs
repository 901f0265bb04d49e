//! Finds the processes and bind mounts that refer to a network namespace.

use std::{
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use weft_api::types::Sandbox;
use weft_host::{sandbox::Locate as _, text_file};

/// The device and inode numbers of a namespace. The kernel reuses them after the namespace is
/// deleted.
pub(super) type Inode = (u64, u64);

/// Returns the inode of the namespace that `path` currently refers to.
pub(super) fn inode(path: &Path) -> Option<Inode> {
    let metadata = fs::metadata(path).ok()?;
    Some((metadata.dev(), metadata.ino()))
}

/// Returns the path of any bind mount or process that refers to the namespace `wanted`.
pub(super) fn find_reference(wanted: Inode) -> Option<PathBuf> {
    let table = text_file::read_lossy("/proc/self/mountinfo").unwrap_or_default();
    let mounts: Vec<_> = table.lines().filter_map(namespace_mount).collect();
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(|entry| {
        let pid: u32 = entry.file_name().to_str()?.parse().ok()?;
        Some(Sandbox::Pid(pid).path())
    });
    mounts.into_iter().chain(processes).find(|path| inode(path) == Some(wanted))
}

/// Returns the mount point if a line of `proc_pid_mountinfo(5)` describes a network namespace.
fn namespace_mount(line: &str) -> Option<PathBuf> {
    let mut fields = line.split(' ').skip(3);
    let root = fields.next()?;
    let path = fields.next()?;
    // Decode spaces in the path, which the kernel escapes as octal.
    root.starts_with("net:[").then(|| path.replace("\\040", " ").into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn namespace_is_found_by_process_or_mount() {
        let own = inode(Path::new("/proc/self/ns/net")).unwrap();
        let path = find_reference(own).unwrap();
        assert_eq!(inode(&path), Some(own));
        assert_eq!(find_reference((own.0, 1)), None);
        let line = "36 35 0:4 net:[4026532281] /run/netns/a\\040b rw shared:9 - nsfs nsfs rw";
        assert_eq!(namespace_mount(line), Some("/run/netns/a b".into()));
        assert_eq!(namespace_mount("36 35 0:4 / /proc rw - proc proc rw"), None);
    }
}
