//! Computes the two checksums of a service's data.
//!
//! The *outline* detects a write on one host, and the *digest* compares two hosts' copies.

use std::{
    ffi::{OsStr, OsString},
    fs::{File, Metadata},
    io::Read as _,
    os::unix::{
        ffi::{OsStrExt as _, OsStringExt as _},
        fs::{FileTypeExt as _, MetadataExt as _},
    },
    path::{Path, PathBuf},
};

use anyhow::Context as _;
use sha2::{Digest as _, Sha256};

use super::entries::{self, Entry, Scope};
use crate::{operations::step::Host, tree::unreadable};

/// Returns the SHA-256 of one line for each file, or nothing for a missing path.
///
/// Records store the result, so the format must not change. A directory's line is its relative
/// path, and devices have none. Any other line is `PATH SIZE TIME`. The lines are sorted as bytes,
/// and each ends with a null byte.
///
/// All lines below a directory `a` start with `a/`, so they are adjacent. Sorting that prefix among
/// the lines of the directory's siblings gives the whole order, without holding all lines.
pub(super) fn outline(host: &Host, root: &Path) -> anyhow::Result<String> {
    let Some(metadata) = entries::target_of(root)? else { return Ok(String::new()) };

    // The next line is last. One that ends with a slash stands for the lines below a directory.
    let mut pending = Vec::new();
    if entries::is_data(root, metadata.file_type())? {
        if metadata.is_dir() {
            pending = lines_below(host, root, Path::new(""))?;
        }
        pending.extend(line_of(PathBuf::new(), &metadata));
    }

    let mut hasher = Sha256::new();
    while let Some(line) = pending.pop() {
        if let Some(directory) = line.strip_suffix(b"/") {
            pending.extend(lines_below(host, root, Path::new(OsStr::from_bytes(directory)))?);
        } else {
            hasher.update(line);
            hasher.update([0]);
        }
    }
    Ok(hex::encode(hasher.finalize()))
}

/// Returns a checksum of the names, owners, modes, device numbers and contents.
pub(super) fn digest(host: &Host, root: &Path) -> anyhow::Result<String> {
    let mut hasher = Sha256::new();
    let mut buffer = vec![0; 256 * 1024];
    entries::walk(host, root, Scope::Data, &mut |entry| {
        hasher.update(header_of(&entry)?);
        if !entry.metadata.is_file() {
            return Ok(());
        }

        let mut file = File::open(entry.path).with_context(|| unreadable(entry.path))?;
        loop {
            host.check()?;
            match file.read(&mut buffer).with_context(|| unreadable(entry.path))? {
                0 => return Ok(()),
                length => hasher.update(&buffer[..length]),
            }
        }
    })?;
    Ok(hex::encode(hasher.finalize()))
}

/// Returns the outline's lines for the children of a directory, in descending order.
fn lines_below(host: &Host, root: &Path, directory: &Path) -> anyhow::Result<Vec<Box<[u8]>>> {
    let mut lines = Vec::new();
    for child in entries::children(&root.join(directory), Scope::Data)? {
        host.check()?;
        let child = child?;
        let metadata = child.metadata().with_context(|| unreadable(&child.path()))?;

        let relative = directory.join(child.file_name());
        if metadata.is_dir() {
            lines.push([relative.as_os_str().as_bytes(), b"/"].concat().into());
        }
        lines.extend(line_of(relative, &metadata));
    }
    lines.sort_unstable_by(|first, second| second.cmp(first));
    Ok(lines)
}

fn line_of(relative: PathBuf, metadata: &Metadata) -> Option<Box<[u8]>> {
    if is_device(metadata) {
        return None;
    }

    let mut line = OsString::from(relative);
    if !metadata.is_dir() {
        // The time has ten decimal places, like `%T@` in GNU find.
        line.push(format!(
            " {} {}.{:09}0",
            metadata.len(),
            metadata.mtime(),
            metadata.mtime_nsec()
        ));
    }
    Some(line.into_vec().into())
}

/// Describes a file for the digest. The mode includes the file's type.
fn header_of(entry: &Entry<'_>) -> anyhow::Result<Vec<u8>> {
    let metadata = entry.metadata;
    let mut header = OsString::from(entry.relative);
    header.push(format!("\0{:o} {} {} ", metadata.mode(), metadata.uid(), metadata.gid()));

    if metadata.is_file() {
        header.push(metadata.len().to_string());
    } else if metadata.is_symlink() {
        header.push(entry.path.read_link().with_context(|| unreadable(entry.path))?);
    } else if is_device(metadata) {
        header.push(metadata.rdev().to_string());
    }
    header.push("\0");
    Ok(header.into_vec())
}

fn is_device(metadata: &Metadata) -> bool {
    metadata.file_type().is_block_device() || metadata.file_type().is_char_device()
}

#[cfg(test)]
mod tests {
    use std::{
        fs::{self, Permissions},
        os::unix::{
            fs::{PermissionsExt as _, symlink},
            net::UnixListener,
        },
    };

    use nix::{
        fcntl::AT_FDCWD,
        sys::{
            stat::{Mode, UtimensatFlags, utimensat},
            time::TimeSpec,
        },
        unistd::mkfifo,
    };

    use super::*;

    /// The expected values come from weft 0.8.0, which ran GNU find and sort on the same tree.
    #[test]
    fn outline_matches_stored_records() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        create_awkward_tree(root);
        let outline_of = |name| outline(&Host::for_test("shop"), &root.join(name)).unwrap();

        assert_eq!(
            outline_of("."),
            "d03b070e4c2c761a58ece4e09bab30d30fa9fe7409d930d7c052488d318fae55"
        );
        assert_eq!(
            outline_of("a.txt"),
            "86690e48089273da1406b6fd525b229bc86e28851bbb69eca1991c16cd8fa389"
        );
        assert_eq!(
            outline_of("link"),
            "97ae34484de8122cba81fbd22b4de1bc8b181db11061beaaecddb6c6e564be48"
        );
        assert_eq!(
            outline_of("empty"),
            "6e340b9cffb37a989ca544e6bb780a2c78901d3fb33738768511a30617afa01d"
        );
        assert_eq!(outline_of("dangling"), "");
        assert_eq!(outline_of("a.txt/below"), "");
    }

    #[test]
    fn digest_covers_everything_but_times_and_location() {
        let changes: [fn(&Path); 5] = [
            |root| fs::write(root.join("a/b"), "DATA").unwrap(),
            |root| fs::rename(root.join("a/b"), root.join("a/c")).unwrap(),
            |root| fs::set_permissions(root.join("a"), Permissions::from_mode(0o711)).unwrap(),
            |root| fs::remove_dir(root.join("empty")).unwrap(),
            |root| {
                fs::remove_file(root.join("link")).unwrap();
                symlink("b", root.join("link")).unwrap();
            },
        ];
        let original = digest_after(|_| {});

        assert_eq!(digest_after(|root| fs::write(root.join("a/b"), "data").unwrap()), original);
        for change in changes {
            assert_ne!(digest_after(change), original);
        }
    }

    fn digest_after(change: fn(&Path)) -> String {
        let directory = tempfile::tempdir().unwrap();
        create_awkward_tree(directory.path());
        change(directory.path());
        digest(&Host::for_test("shop"), directory.path()).unwrap()
    }

    /// Creates names whose lines sort differently from the names, and every omitted kind of file.
    fn create_awkward_tree(root: &Path) {
        for directory in ["a/lost+found", "a b", "a-", "b 4", "empty", "lost+found", ".weft-deploy"]
        {
            fs::create_dir_all(root.join(directory)).unwrap();
        }
        let files: [&[u8]; 11] = [
            b"a/b",
            b"a/lost+found/#1",
            b"a b/c",
            b"a.txt",
            b"a0",
            b"b",
            b"b 3",
            b"b\nc",
            b"caf\xe9",
            b".weft-deploy/copy",
            b".weft-marker-1",
        ];
        for file in files {
            let path = root.join(OsStr::from_bytes(file));
            fs::write(&path, "data").unwrap();
            set_time(&path, TimeSpec::new(1_700_000_000, 1_234_500));
        }

        symlink("a", root.join("link")).unwrap();
        set_time(&root.join("link"), TimeSpec::new(0, 0));
        symlink("nowhere", root.join("dangling")).unwrap();
        set_time(&root.join("dangling"), TimeSpec::new(-2, 250_000_000));
        mkfifo(&root.join("pipe"), Mode::S_IRWXU).unwrap();
        set_time(&root.join("pipe"), TimeSpec::new(1, 999_999_999));
        UnixListener::bind(root.join("socket")).unwrap();
    }

    fn set_time(path: &Path, time: TimeSpec) {
        utimensat(AT_FDCWD, path, &time, &time, UtimensatFlags::NoFollowSymlink).unwrap();
    }
}
