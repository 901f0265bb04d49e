//! Decides whether a container's mount holds data that exists on only one host.

use std::path::Path;

use crate::text_file;

/// Directories that hold no application's data.
const SYSTEM: [&str; 6] = ["/dev", "/lib/modules", "/proc", "/run", "/sys", "/var/run"];
/// The names of directories whose content an application can lose.
const DISPOSABLE: [&str; 5] = [".cache", "cache", "log", "logs", "tmp"];
/// The file systems that several hosts can mount, besides those of FUSE.
const SHARED: [&str; 12] = [
    "9p", "beegfs", "ceph", "cifs", "gfs2", "gpfs", "lustre", "nfs", "nfs4", "ocfs2", "smb3",
    "virtiofs",
];

/// Returns whether a writable mount at `target` in a container may hold the application's data. A
/// bind mount in `/etc` is configuration, even if it lacks `:ro`.
pub fn may_hold_data(target: &Path, is_bind: bool) -> bool {
    let is_system = SYSTEM.iter().any(|system| target.starts_with(system));
    let is_disposable = target.iter().any(|part| DISPOSABLE.iter().any(|name| part == *name));
    !(is_system || is_disposable || is_bind && target.starts_with("/etc"))
}

/// Returns whether several hosts can mount a file system of this type.
pub fn is_shared_file_system(kind: &str) -> bool {
    SHARED.contains(&kind) || kind.starts_with("fuse.") && kind != "fuse.mergerfs"
}

/// Returns whether `path`, as the process with the directory `process` in `/proc` sees it, is a
/// directory on this host's own storage. A missing path counts, because Docker creates one. Blocks.
pub fn is_local_directory(process: &Path, path: &Path) -> bool {
    let table = text_file::read_lossy(process.join("mountinfo")).unwrap_or_default();
    let inside = process.join("root").join(path.strip_prefix("/").unwrap_or(path));
    // The table comes first, because a request to an unreachable file server would hang.
    !file_system(&table, path).is_some_and(is_shared_file_system)
        && inside.metadata().ok().is_none_or(|found| found.is_dir())
}

/// Returns the type of the file system at `path`, from a table in the format of
/// `proc_pid_mountinfo(5)`.
fn file_system<'a>(table: &'a str, path: &Path) -> Option<&'a str> {
    let mounts = table.lines().filter_map(|line| {
        let point = line.split(' ').nth(4)?.replace("\\040", " ");
        let kind = line.split_once(" - ")?.1.split(' ').next()?;
        path.starts_with(&point).then_some((point.len(), kind))
    });
    mounts.max_by_key(|(length, _)| *length).map(|(_, kind)| kind)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn only_application_directories_hold_data() {
        for (target, of_volume, of_bind) in [
            ("/var/lib/postgresql/data", true, true),
            ("/runner", true, true),
            ("/etc/letsencrypt", true, false),
            ("/var/run/mysqld", false, false),
            ("/root/.cache/models", false, false),
            ("/var/log/nginx", false, false),
        ] {
            let found = [false, true].map(|is_bind| may_hold_data(Path::new(target), is_bind));
            assert_eq!(found, [of_volume, of_bind], "{target}");
        }
    }

    #[test]
    fn files_and_network_storage_are_not_local_directories() {
        let process = tempfile::tempdir().unwrap();
        let table = "1 0 8:1 / / rw - ext4 /dev/sda1 rw\n\
                     2 1 0:9 / /my\\040share rw shared:3 - nfs4 nas:/a rw\n\
                     3 2 8:1 /b /my\\040share/own rw - ext4 /dev/sda1 rw\n";
        fs::write(process.path().join("mountinfo"), table).unwrap();
        fs::create_dir_all(process.path().join("root/data")).unwrap();
        fs::write(process.path().join("root/app.conf"), "").unwrap();
        let paths = ["/data", "/new", "/my share/own", "/app.conf", "/my share/photos"];
        let found = paths.map(|path| is_local_directory(process.path(), Path::new(path)));
        assert_eq!(found, [true, true, true, false, false]);
    }
}
