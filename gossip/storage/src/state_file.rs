//! Loads and writes the JSON files of the state directory.
//!
//! The agent has one async worker, and an fsync on it would stop the API, DNS and failure detection.
//! A task therefore writes in one of three ways:
//!
//! | Need | Method |
//! |---|---|
//! | Continue at once, without waiting for the write | [`StateFile::write_later`] |
//! | Let other tasks see a change only once it is on disk | [`Persisted::change`] |
//! | Wait for any other kind of write | [`off_worker`] |

use std::{
    mem,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::{sync::watch, task::spawn_blocking};
use weft_model::{Chain, indent_json};

use super::{FileError, add_checksum, file::write_unsynced, read, verify_checksum, write_atomic};
use crate::off_worker;

/// A file that holds one `T` as JSON, and is replaced atomically. Clones share one write queue.
#[derive(Clone, Debug)]
pub struct StateFile<T> {
    path: PathBuf,
    format: Format,
    /// Whether a write waits for the disk.
    is_synced: bool,
    queue: Arc<Mutex<Queue<T>>>,
    /// Held during a queued write, so that an older value never replaces a newer one.
    writing: Arc<Mutex<()>>,
}

#[derive(Clone, Copy, Debug)]
enum Format {
    Compact,
    Indented,
    /// An object with a `version` field first and a `checksum` field last.
    Versioned(u32),
}

impl Format {
    /// Converts compact JSON to this format.
    fn apply(self, json: String) -> Vec<u8> {
        match self {
            Self::Compact => json.into(),
            Self::Indented => indent_json(&json).into(),
            Self::Versioned(version) => {
                let fields = json.strip_prefix('{').expect("a versioned value is an object");
                let comma = if fields == "}" { "" } else { "," };
                add_checksum(format!(r#"{{"version":{version}{comma}{fields}"#).into())
            }
        }
    }
}

#[derive(Debug)]
struct Queue<T> {
    /// The last value that was queued, unless its write failed.
    latest: Option<Arc<T>>,
    /// Whether `latest` is still waiting to be written.
    is_due: bool,
}

impl<T> StateFile<T> {
    pub fn new(path: PathBuf) -> Self {
        let queue = Arc::new(Mutex::new(Queue { latest: None, is_due: false }));
        Self { path, format: Format::Compact, is_synced: true, queue, writing: Arc::default() }
    }

    /// Adds a format version and a checksum to the file. `T` must serialise to an object, and ignore
    /// unknown fields.
    pub fn versioned(self, version: u32) -> Self {
        Self { format: Format::Versioned(version), ..self }
    }

    /// Skips the fsync after each write, so that the kernel flushes writes in batches. The file
    /// survives a crash of the agent, but a power cut can leave it outdated, empty or missing.
    pub fn unsynced(self) -> Self {
        Self { is_synced: false, ..self }
    }

    pub fn indented(self) -> Self {
        Self { format: Format::Indented, ..self }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl<T: DeserializeOwned + Serialize> StateFile<T> {
    /// Loads a file that the agent cannot safely rebuild, such as one with access rules or address
    /// allocations. Returns `None` if the file does not exist.
    ///
    /// # Errors
    /// Fails if the file is unreadable or corrupt. The agent must not start without it.
    pub fn load(&self) -> Result<Option<T>, LoadError> {
        let Some(bytes) = read(&self.path)? else { return Ok(None) };
        let corrupt = |source| LoadError::Corrupt { path: self.path.clone(), source };
        let Format::Versioned(supported) = self.format else {
            return serde_json::from_slice(&bytes).map(Some).map_err(corrupt);
        };

        verify_checksum(&bytes).map_err(corrupt)?;
        let Header { version } = serde_json::from_slice(&bytes).map_err(corrupt)?;
        if version != supported {
            return Err(LoadError::Version { path: self.path.clone(), version });
        }
        serde_json::from_slice(&bytes).map(Some).map_err(corrupt)
    }

    /// Loads a file whose content the agent can rebuild. Logs a warning and returns `None` if the
    /// file is unreadable or corrupt.
    pub fn load_or_relearn(&self) -> Option<T> {
        self.load().unwrap_or_else(|error| {
            tracing::warn!(error = %Chain(&error), "ignoring a state file; the agent will rebuild it");
            None
        })
    }

    /// Replaces the file's content, as [`write_atomic`] does unless the file is
    /// [`unsynced`](Self::unsynced). Blocks on disk I/O.
    pub fn write(&self, value: &T) -> Result<(), FileError> {
        let json = serde_json::to_string(value).expect("stored values serialise to JSON");
        let write = if self.is_synced { write_atomic } else { write_unsynced };
        write(&self.path, &self.format.apply(json))
    }
}

impl<T: Storable> StateFile<T> {
    /// Queues a write of `value`, unless it equals the value that was last queued. It replaces any
    /// value that is still waiting to be written. A failed write is logged, and is tried again only
    /// at the next call.
    pub fn write_later(&self, value: T) {
        let mut queue = lock(&self.queue);
        if queue.latest.as_deref() == Some(&value) {
            return;
        }

        queue.latest = Some(Arc::new(value));
        if !mem::replace(&mut queue.is_due, true) {
            let file = self.clone();
            spawn_blocking(move || file.write_queued());
        }
    }

    /// Waits for the queued writes.
    pub async fn flush(self) {
        off_worker(move || self.write_queued()).await;
    }

    /// Writes the latest queued value, unless another call has already taken it.
    fn write_queued(&self) {
        let _writing = lock(&self.writing);
        let value = {
            let mut queue = lock(&self.queue);
            let Some(value) = queue.latest.clone() else { return };
            if !mem::take(&mut queue.is_due) {
                return;
            }
            value
        };

        if let Err(error) = self.write(&value) {
            tracing::warn!(error = %Chain(&error), "failed to write a state file");

            // Clear the failed value, so that `write_later` does not skip it as a repetition.
            let mut queue = lock(&self.queue);
            if !queue.is_due {
                queue.latest = None;
            }
        }
    }
}

/// A value whose changes become visible only after they are on disk. Clones share the value.
#[derive(Clone, Debug)]
pub struct Persisted<T> {
    value: watch::Sender<Arc<T>>,
    /// Locked from the start of a change until its write has ended.
    file: Arc<tokio::sync::Mutex<StateFile<T>>>,
}

impl<T: Storable> Persisted<T> {
    /// Wraps `value`, which must be the content that was loaded from `file`.
    pub fn new(file: StateFile<T>, value: T) -> Self {
        Self { value: watch::Sender::new(Arc::new(value)), file: Arc::new(file.into()) }
    }

    /// Returns the value that is on disk, without waiting for changes in progress.
    pub fn current(&self) -> Arc<T> {
        Arc::clone(&self.value.borrow())
    }

    /// Calls `read` once the changes in progress have ended.
    pub async fn read<R>(&self, read: impl FnOnce(&T) -> R) -> R {
        let _file = self.file.lock().await;
        read(&self.current())
    }

    /// Applies `edit` and persists the result. A write that has begun takes effect even if the
    /// caller is cancelled.
    ///
    /// # Errors
    /// Fails, and keeps the previous value, if the file cannot be written.
    pub async fn change<R>(&self, edit: impl FnOnce(&mut T) -> R) -> Result<R, FileError> {
        let file = Arc::clone(&self.file).lock_owned().await;
        let mut next = T::clone(&self.current());
        let result = edit(&mut next);

        if next != *self.current() {
            let value = self.value.clone();
            off_worker(move || file.write(&next).map(|()| drop(value.send_replace(next.into()))))
                .await?;
        }
        Ok(result)
    }
}

/// The trait bounds that a value needs to be written to a state file on another thread.
pub trait Storable:
    Clone + DeserializeOwned + PartialEq + Send + Serialize + Sync + 'static
{
}

impl<T: Clone + DeserializeOwned + PartialEq + Send + Serialize + Sync + 'static> Storable for T {}

/// The reason why a state file that exists cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    #[error(transparent)]
    Unreadable(#[from] FileError),
    #[error("{} is corrupt", path.display())]
    Corrupt { path: PathBuf, source: serde_json::Error },
    #[error("{} has the unsupported format version {version}", path.display())]
    Version { path: PathBuf, version: u32 },
}

#[derive(Deserialize)]
struct Header {
    version: u32,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use std::{assert_matches, collections::BTreeMap, fs, time::Duration};

    use tokio::task::JoinSet;

    use super::*;

    #[test]
    fn formats_are_stable() {
        let dir = tempfile::tempdir().unwrap();
        let file = StateFile::new(dir.path().join("file"));
        let value = BTreeMap::from([("ip".to_owned(), "10.0.0.2".to_owned())]);
        let text = |file: StateFile<_>| {
            file.write(&value).unwrap();
            fs::read(file.path()).unwrap()
        };
        assert_eq!(text(file.clone()), br#"{"ip":"10.0.0.2"}"#);
        assert_eq!(text(file.clone().indented()), b"{\n  \"ip\": \"10.0.0.2\"\n}");
        let versioned = add_checksum(br#"{"version":1,"ip":"10.0.0.2"}"#.into());
        assert_eq!(text(file.versioned(1)), versioned);
    }

    #[test]
    fn only_a_missing_file_loads_as_none() {
        let dir = tempfile::tempdir().unwrap();
        let file = StateFile::<Vec<u8>>::new(dir.path().join("file"));
        assert_eq!(file.load().unwrap(), None);
        for damaged in ["", "[1,", "null", "{}"] {
            fs::write(file.path(), damaged).unwrap();
            assert!(matches!(file.load(), Err(LoadError::Corrupt { .. })), "{damaged:?}");
            assert_eq!(file.load_or_relearn(), None);
        }
        let directory = StateFile::<Vec<u8>>::new(dir.path().into());
        assert_matches!(directory.load(), Err(LoadError::Unreadable(_)));
    }

    #[tokio::test]
    async fn last_queued_value_wins_and_a_failed_one_is_repeated() {
        let dir = tempfile::tempdir().unwrap();
        let file = StateFile::new(dir.path().join("later/file"));
        file.write_later(0);
        file.clone().flush().await;
        fs::create_dir(dir.path().join("later")).unwrap();
        for last in [0, 100] {
            (0..=last).for_each(|value| file.write_later(value));
            file.clone().flush().await;
            assert_eq!(file.load().unwrap(), Some(last));
        }
    }

    #[tokio::test]
    async fn concurrent_and_cancelled_changes_keep_disk_and_memory_equal() {
        let dir = tempfile::tempdir().unwrap();
        let file = StateFile::new(dir.path().join("file"));
        let count = Persisted::new(file.clone(), 0);
        // The timeout polls the change, which starts its write, before it drops it.
        let _ = tokio::time::timeout(Duration::ZERO, count.change(|count| *count += 1)).await;
        let mut changes = JoinSet::new();
        for _ in 0..10 {
            let count = count.clone();
            changes.spawn(async move { count.change(|count| *count += 1).await.unwrap() });
        }
        changes.join_all().await;
        assert_eq!((*count.current(), file.load().unwrap()), (11, Some(11)));

        drop(dir);
        assert!(count.change(|count| *count += 1).await.is_err());
        assert_eq!(count.read(|count| *count).await, 11);
    }
}
