//! Atomic and durable operations on single files.

use std::{
    fs::{DirBuilder, File, OpenOptions, Permissions},
    io::{self, Write},
    os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt},
    path::{Path, PathBuf},
};

use tempfile::NamedTempFile;

/// The start of the name of each [`Draft`].
pub const DRAFT_PREFIX: &str = ".weft-";

/// The mode of the files in the state directory.
const PRIVATE: u32 = 0o600;

/// An IO error on a file or directory.
#[derive(Debug, thiserror::Error)]
#[error("failed to {op} {}{}", path.display(), describe_disk(full_disk.as_deref()))]
pub struct FileError {
    op: &'static str,
    path: PathBuf,
    /// The mount point of the file system, if the operation failed for lack of space.
    full_disk: Option<PathBuf>,
    #[source]
    source: io::Error,
}

impl FileError {
    fn new(op: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        move |source| {
            let full_disk = if lacks_space(&source) { mount_point(&path) } else { None };
            Self { op, path, full_disk, source }
        }
    }

    /// Returns the kind of the underlying IO error.
    pub fn kind(&self) -> io::ErrorKind {
        self.source.kind()
    }
}

/// The next content of a file, in a temporary file beside it. Dropping the draft removes that file.
///
/// A crash can leave a draft behind. Its name ends in a dot and twelve hexadecimal digits, by which
/// the agent recognises the leftovers in its state directory.
#[derive(Debug)]
pub struct Draft {
    file: NamedTempFile,
    target: PathBuf,
}

impl Draft {
    /// Durably writes the next content of `target`. It gets `mode` regardless of the umask.
    ///
    /// # Errors
    /// Fails if the parent directory does not exist or a file system operation fails.
    pub fn new(target: &Path, bytes: &[u8], mode: u32) -> Result<Self, FileError> {
        let file = create_temporary(target, bytes, mode)
            .and_then(|file| file.as_file().sync_all().map(|()| file))
            .map_err(FileError::new("write", target))?;
        Ok(Self { file, target: target.to_owned() })
    }

    /// Returns the path of the temporary file.
    pub fn path(&self) -> &Path {
        self.file.path()
    }

    /// Atomically and durably replaces the target.
    pub fn commit(self) -> Result<(), FileError> {
        rename(self.file, &self.target)?;
        sync_directory(parent(&self.target))
    }
}

/// Atomically replaces the content of `path` with `bytes`. The new content is durable on return,
/// and a crash leaves either the old or the new content.
///
/// The file has mode 0600.
///
/// # Errors
/// Fails if the parent directory does not exist or a file system operation fails. The file is never
/// left partially written.
pub fn write_atomic(path: &Path, bytes: &[u8]) -> Result<(), FileError> {
    Draft::new(path, bytes, PRIVATE)?.commit()
}

/// Like [`write_atomic`], but overwrites the file in place if the disk has no room for a new one.
///
/// Use it only for a few bytes. They lie in one sector, which a power cut does not tear.
///
/// # Errors
/// On a full disk, fails unless the file exists, is no longer than `bytes`, and can be overwritten
/// without new blocks. A copy-on-write file system may need those.
pub fn write_or_overwrite(path: &Path, bytes: &[u8]) -> Result<(), FileError> {
    // A longer file would have to be truncated in a second step, which a crash could prevent.
    let is_covered = || path.metadata().is_ok_and(|file| file.len() <= bytes.len() as u64);

    match write_atomic(path, bytes) {
        Err(error) if lacks_space(&error.source) && is_covered() => {
            overwrite(path, bytes).map_err(FileError::new("overwrite", path))?;
            // The failed attempt may have renamed its file, without making the new name durable.
            sync_directory(parent(path))
        }
        outcome => outcome,
    }
}

fn overwrite(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).open(path)?;
    file.write_all(bytes)?;
    file.sync_all()
}

/// Checks that `directory` has room for a new file of `length` bytes.
///
/// The file is deleted without an fsync, so the kernel reserves its blocks but need not write them.
pub fn check_room(directory: &Path, length: usize) -> Result<(), FileError> {
    let created = create_temporary(&directory.join("room"), &vec![0; length], PRIVATE).map(drop);
    created.map_err(FileError::new("write to", directory))
}

/// Like [`write_atomic`], but does not wait for the disk, so a power cut can leave the file
/// outdated, empty or missing. Skips the write if the content is unchanged, to avoid that risk.
pub(crate) fn write_unsynced(path: &Path, bytes: &[u8]) -> Result<(), FileError> {
    if std::fs::read(path).is_ok_and(|content| content == bytes) {
        return Ok(());
    }
    let file = create_temporary(path, bytes, PRIVATE).map_err(FileError::new("write", path))?;
    rename(file, path)
}

fn create_temporary(target: &Path, bytes: &[u8], mode: u32) -> io::Result<NamedTempFile> {
    let target_name = target.file_name().unwrap_or_default().to_string_lossy();
    let name = format!("{DRAFT_PREFIX}{target_name}.{}", hex::encode(rand::random::<[u8; 6]>()));

    // Open and write the file directly, because `tempfile` would add its random name to the errors.
    let mut temporary =
        tempfile::Builder::new().prefix(&name).rand_bytes(0).make_in(parent(target), create_new)?;
    temporary.as_file_mut().write_all(bytes)?;
    temporary.as_file().set_permissions(Permissions::from_mode(mode))?;
    Ok(temporary)
}

fn rename(temporary: NamedTempFile, target: &Path) -> Result<(), FileError> {
    let renamed = temporary.persist(target).map(drop).map_err(io::Error::from);
    renamed.map_err(FileError::new("replace", target))
}

/// Creates `path` with `bytes` and fsyncs the file, but not the parent directory.
pub fn write_new(path: &Path, bytes: &[u8]) -> Result<(), FileError> {
    create_new(path)
        .and_then(|mut file| file.write_all(bytes).and_then(|()| file.sync_all()))
        .map_err(FileError::new("write", path))
}

fn create_new(path: &Path) -> io::Result<File> {
    OpenOptions::new().write(true).create_new(true).mode(PRIVATE).open(path)
}

/// Creates `path` and its missing parents with mode 0700. Succeeds if the directory exists.
pub fn create_directory(path: &Path) -> Result<(), FileError> {
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
        .map_err(FileError::new("create", path))
}

/// Durably renames the directory `from` to `to`. The files in `from` must already be fsynced.
///
/// # Errors
/// Fails with kind `DirectoryNotEmpty` if `to` is a non-empty directory.
pub fn publish_directory(from: &Path, to: &Path) -> Result<(), FileError> {
    sync_directory(from)?;
    std::fs::rename(from, to).map_err(FileError::new("create", to))?;
    sync_directory(parent(to))
}

/// Reads the file at `path`. Returns `None` if the file does not exist.
pub fn read(path: &Path) -> Result<Option<Vec<u8>>, FileError> {
    match std::fs::read(path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(FileError::new("read", path)(error)),
    }
}

/// Deletes the file at `path`. Succeeds if the file does not exist.
pub fn remove(path: &Path) -> Result<(), FileError> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(FileError::new("remove", path)(error))
        }
        Ok(()) | Err(_) => Ok(()),
    }
}

fn sync_directory(path: &Path) -> Result<(), FileError> {
    match File::open(path).and_then(|directory| directory.sync_all()) {
        // Some network file systems cannot synchronise a directory, and return `EINVAL`.
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(()),
        outcome => outcome.map_err(FileError::new("synchronise", path)),
    }
}

fn parent(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        Some(_) | None => Path::new("."),
    }
}

fn lacks_space(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Returns the topmost directory above `path` that is on the same device.
fn mount_point(path: &Path) -> Option<PathBuf> {
    let directory = path.ancestors().find(|ancestor| ancestor.is_dir())?.canonicalize().ok()?;
    let device = directory.metadata().ok()?.dev();
    let is_on_device = |ancestor: &&Path| ancestor.metadata().is_ok_and(|dir| dir.dev() == device);
    directory.ancestors().take_while(is_on_device).last().map(Path::to_owned)
}

fn describe_disk(mount_point: Option<&Path>) -> String {
    mount_point.map_or_default(|path| format!(" on the disk mounted at {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_replace_file_with_mode_0600() {
        for write in [write_atomic, write_unsynced, write_or_overwrite] {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("state");
            write(&path, b"old and long").unwrap();
            write(&path, b"new").unwrap();

            assert_eq!(read(&path).unwrap().unwrap(), b"new");
            assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
            assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
        }
    }

    #[test]
    fn draft_replaces_its_target_only_when_committed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("weft");
        write_atomic(&path, b"old").unwrap();

        drop(Draft::new(&path, b"abandoned", 0o755).unwrap());
        assert_eq!(read(&path).unwrap().unwrap(), b"old");

        Draft::new(&path, b"new", 0o777).unwrap().commit().unwrap();
        assert_eq!(read(&path).unwrap().unwrap(), b"new");
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o777);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn check_for_room_leaves_no_file() {
        let dir = tempfile::tempdir().unwrap();
        check_room(dir.path(), 10_000).unwrap();
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn only_lack_of_space_names_the_disk() {
        let message = |kind: io::ErrorKind| {
            FileError::new("write", Path::new("/proc/self/state"))(kind.into()).to_string()
        };
        assert_eq!(
            message(io::ErrorKind::StorageFull),
            "failed to write /proc/self/state on the disk mounted at /proc"
        );
        assert_eq!(message(io::ErrorKind::PermissionDenied), "failed to write /proc/self/state");
    }

    #[test]
    fn file_error_names_operation_and_path() {
        let error = write_atomic(Path::new("/nonexistent/state"), b"").unwrap_err();
        assert_eq!(error.to_string(), "failed to write /nonexistent/state");
    }
}
