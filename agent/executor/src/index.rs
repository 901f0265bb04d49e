//! Remembers what reading a file has shown, so that an unchanged file is not read again.
//!
//! As in Git's index, a result holds while the file's inode, size and two times stay the same. Every
//! write sets the change time, which no program can set back. But the kernel's clock for files
//! advances in ticks, so a second write in the same tick leaves the times as they are. A result is
//! therefore remembered only if the file's last change was over before the reading began.
//!
//! The index never changes a result, so one serves the whole process. [`load`] and [`save`] carry it
//! from one deployment to the next.

use std::{
    collections::BTreeMap,
    fs::Metadata,
    io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::{Mutex, MutexGuard, PoisonError},
    time::{SystemTime, UNIX_EPOCH},
};

use serde::{Deserialize, Serialize};

use crate::{
    cache,
    paths::{self, text},
};

/// A regular file, as it was before a reading.
pub struct Sighting {
    name: String,
    status: Status,
    /// Whether any later write changes `status`.
    is_settled: bool,
}

/// The attributes that a write changes. Times are Unix times in nanoseconds.
#[derive(Clone, Copy, Deserialize, Eq, PartialEq, Serialize)]
struct Status {
    inode: u64,
    bytes: u64,
    modified: i64,
    changed: i64,
}

struct Index {
    /// The files by their encoded absolute paths.
    files: BTreeMap<String, Known>,
    is_loaded: bool,
    has_news: bool,
}

#[derive(Deserialize, Serialize)]
struct Known {
    status: Status,
    /// The result of each kind of reading.
    results: BTreeMap<String, String>,
}

/// Returns the SHA-256 checksum of the regular file at the absolute `path`.
pub fn checksum(path: &Path) -> io::Result<String> {
    let sighting = Sighting::new(path, &path.metadata()?);
    if let Some(checksum) = sighting.recall(CHECKSUM) {
        return Ok(checksum);
    }

    let checksum = paths::checksum(path)?;
    sighting.remember(CHECKSUM, &checksum);
    Ok(checksum)
}

/// Remembers the checksum of a file that was just installed with its sender's modification time.
pub(crate) fn remember_installed(path: &Path, metadata: &Metadata, checksum: &str) {
    let mut sighting = Sighting::new(path, metadata);

    // The file has only just changed, but a write would also replace that modification time.
    let Status { modified, changed, .. } = sighting.status;
    sighting.is_settled = changed.abs_diff(modified) > tick(changed).unsigned_abs();
    sighting.remember(CHECKSUM, checksum);
}

/// Adds the results that earlier deployments of `project` have saved. Only the first call reads them.
pub fn load(project: &str) {
    let mut index = lock();
    if !index.is_loaded {
        index.add_saved(project);
        index.is_loaded = true;
    }
}

/// Saves the results for the next deployment of `project`, if there are new ones.
pub fn save(project: &str) {
    let mut index = lock();
    if !index.has_news {
        return;
    }

    // The command and its own host's executor can share the file.
    index.add_saved(project);
    index.files.retain(|name, known| known.is_current(name));
    if let Ok(json) = serde_json::to_string(&index.files) {
        cache::write(project, FILE, &json);
    }
    index.has_news = false;
}

impl Sighting {
    /// Call this before the reading. `metadata` must be that of the absolute `path`.
    pub fn new(path: &Path, metadata: &Metadata) -> Self {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Self::at(path, Status::of(metadata), now.as_nanos().try_into().unwrap_or(0))
    }

    /// Returns the result of an earlier `reading` of the unchanged file.
    pub fn recall(&self, reading: &str) -> Option<String> {
        let index = lock();
        let known = index.files.get(&self.name).filter(|known| known.status == self.status)?;
        known.results.get(reading).cloned()
    }

    pub fn remember(self, reading: &str, result: &str) {
        if !self.is_settled {
            return;
        }

        let mut index = lock();
        let earlier = index.files.remove(&self.name).filter(|known| known.status == self.status);
        let mut results = earlier.map_or_default(|known| known.results);
        results.insert(reading.into(), result.into());

        index.files.insert(self.name, Known { status: self.status, results });
        index.has_news = true;
    }

    fn at(path: &Path, status: Status, now: i64) -> Self {
        let name = text::encode(&path.components().collect::<PathBuf>());
        Self { name, status, is_settled: now.saturating_sub(status.changed) > tick(status.changed) }
    }
}

impl Status {
    fn of(metadata: &Metadata) -> Self {
        let join = |seconds: i64, rest| seconds.saturating_mul(SECOND).saturating_add(rest);
        Self {
            inode: metadata.ino(),
            bytes: metadata.len(),
            modified: join(metadata.mtime(), metadata.mtime_nsec()),
            changed: join(metadata.ctime(), metadata.ctime_nsec()),
        }
    }
}

impl Index {
    fn add_saved(&mut self, project: &str) {
        let saved = cache::read(project, FILE).and_then(|json| serde_json::from_str(&json).ok());
        let mut files: BTreeMap<String, Known> = saved.unwrap_or_default();
        files.append(&mut self.files);
        self.files = files;
    }
}

impl Known {
    fn is_current(&self, name: &str) -> bool {
        let metadata = text::decode(name).and_then(|path| path.metadata().ok());
        metadata.is_some_and(|metadata| Status::of(&metadata) == self.status)
    }
}

/// Returns an upper bound for the tick of the clock that produced `time`. A file system without
/// fractions may count in steps of two seconds.
fn tick(time: i64) -> i64 {
    if time % SECOND == 0 { 3 * SECOND } else { SECOND / 20 }
}

fn lock() -> MutexGuard<'static, Index> {
    static INDEX: Mutex<Index> =
        Mutex::new(Index { files: BTreeMap::new(), is_loaded: false, has_news: false });
    INDEX.lock().unwrap_or_else(PoisonError::into_inner)
}

const FILE: &str = "index.json";
const CHECKSUM: &str = "sha256";
const SECOND: i64 = 1_000_000_000;

#[cfg(test)]
mod tests {
    use std::fs::{self, File};

    use super::*;

    const STATUS: Status = Status { inode: 7, bytes: 3, modified: 5, changed: 100 * SECOND + 1 };

    #[test]
    fn result_holds_until_the_status_changes() {
        let sighting = |status| Sighting::at(Path::new("/shop/./held"), status, 101 * SECOND);
        sighting(STATUS).remember(CHECKSUM, "a");

        assert_eq!(sighting(STATUS).recall(CHECKSUM).unwrap(), "a");
        assert_eq!(sighting(STATUS).recall("git"), None);
        for other in [
            Status { inode: 8, ..STATUS },
            Status { bytes: 4, ..STATUS },
            Status { modified: 6, ..STATUS },
            Status { changed: STATUS.changed + 1, ..STATUS },
        ] {
            assert_eq!(sighting(other).recall(CHECKSUM), None);
        }
    }

    #[test]
    fn reading_in_the_tick_of_a_change_is_not_remembered() {
        let coarse = Status { changed: 100 * SECOND, ..STATUS };
        for (status, age) in [(STATUS, SECOND / 100), (STATUS, -SECOND), (coarse, 2 * SECOND)] {
            let sighting = || Sighting::at(Path::new("/shop/racy"), status, status.changed + age);

            sighting().remember(CHECKSUM, "a");

            assert_eq!(sighting().recall(CHECKSUM), None, "{age}");
        }
    }

    #[test]
    fn installed_file_is_read_only_after_a_write() {
        let scratch = tempfile::tempdir().unwrap();
        let path = scratch.path().join("file");
        fs::write(&path, "old").unwrap();
        File::open(&path).unwrap().set_modified(UNIX_EPOCH).unwrap();

        remember_installed(&path, &path.metadata().unwrap(), "as received");
        assert_eq!(checksum(&path).unwrap(), "as received");

        fs::write(&path, "new").unwrap();
        assert_eq!(checksum(&path).unwrap(), paths::checksum(&path).unwrap());
    }
}
