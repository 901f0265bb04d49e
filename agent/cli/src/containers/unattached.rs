//! Tracks `weft run` commands that have no endpoint, which are those started with `--network host`,
//! `none` or `container:NAME`.
//!
//! The agent is unaware of these commands. Each writes a record file next to the agent's socket,
//! and the record is valid while its process is running.

use std::{
    fs::{self, Permissions},
    io,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};
use weft_host::text_file;
use weft_model::Label;

/// The record of a running command without an endpoint.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Unattached {
    pub(crate) name: Label,
    /// The value of `--network`.
    pub(crate) network: String,
    pub(crate) pid: u32,
    /// The process start time in clock ticks since boot, used to detect PID reuse.
    started: u64,
}

/// An error from recording an unattached command.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RecordError {
    #[error(
        "container name {} is already in use on this host (--network {}, process {}); choose \
         another name",
        other.name, other.network, other.pid
    )]
    Taken { other: Box<Unattached> },
    #[error("cannot record the running command in {}", path.display())]
    Unwritable { path: PathBuf, source: io::Error },
}

impl Unattached {
    /// Records this process as the command named `name`.
    ///
    /// # Errors
    ///
    /// Fails if a running command has the same name, or if the record cannot be written.
    pub(crate) fn record(dir: &Path, name: Label, network: String) -> Result<Self, RecordError> {
        let pid = std::process::id();
        let unwritable = |source| RecordError::Unwritable { path: dir.into(), source };
        let started = started(pid).ok_or_else(|| unwritable(io::ErrorKind::NotFound.into()))?;
        let record = Self { name, network, pid, started };

        // Write the record to a temporary file first, so that no reader sees it half written.
        let path = record.path(dir);
        let json = serde_json::to_vec(&record).expect("the record is serialisable");
        let draft = dir.join(format!(".{pid}"));
        fs::create_dir_all(dir).map_err(unwritable)?;
        // Set the modes explicitly, because `weft run` keeps the caller's umask.
        fs::set_permissions(dir, Permissions::from_mode(0o755)).map_err(unwritable)?;
        fs::write(&draft, json).map_err(unwritable)?;
        fs::set_permissions(&draft, Permissions::from_mode(0o644)).map_err(unwritable)?;

        let recorded = loop {
            // Linking fails if the record exists, which makes claiming the name atomic.
            match fs::hard_link(&draft, &path) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                other => break other.map_err(unwritable),
            }
            match read(&path).filter(Self::is_running) {
                Some(other) => break Err(RecordError::Taken { other: Box::new(other) }),
                // The record is stale, so delete it and try again.
                None => remove(&path).map_err(unwritable)?,
            }
        };
        remove(&draft).map_err(unwritable)?;
        recorded.map(|()| record)
    }

    /// Deletes the record file.
    pub(crate) fn delete(&self, dir: &Path) -> Result<(), RecordError> {
        let path = self.path(dir);
        remove(&path).map_err(|source| RecordError::Unwritable { path, source })
    }

    /// Returns the running commands, sorted by name. Deletes stale records if permissions allow.
    pub(crate) fn all(dir: &Path) -> Vec<Self> {
        let entries = fs::read_dir(dir).into_iter().flatten().flatten();
        // Skip the drafts, whose names start with a dot.
        let paths = entries.map(|entry| entry.path()).filter(|path| {
            path.file_name().is_some_and(|name| !name.as_encoded_bytes().starts_with(b"."))
        });

        let mut running = Vec::new();
        for path in paths {
            match read(&path).filter(Self::is_running) {
                Some(record) => running.push(record),
                None => {
                    let _ = remove(&path);
                }
            }
        }
        running.sort_by(|one, other| one.name.cmp(&other.name));
        running
    }

    fn is_running(&self) -> bool {
        started(self.pid) == Some(self.started)
    }

    fn path(&self, dir: &Path) -> PathBuf {
        dir.join(self.name.as_str())
    }
}

fn read(path: &Path) -> Option<Unattached> {
    serde_json::from_slice(&fs::read(path).ok()?).ok()
}

fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Returns the start time of a process (proc_pid_stat(5), field 22), or `None` if it has exited.
fn started(pid: u32) -> Option<u64> {
    let stat = text_file::read_lossy(format!("/proc/{pid}/stat")).ok()?;
    // Split at the last parenthesis, because the command name may contain any character.
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace();
    let state = fields.next()?;
    // A zombie process counts as exited.
    if matches!(state, "Z" | "X") {
        return None;
    }
    // The state was field 3, so skip fields 4 to 21.
    fields.nth(18)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(dir: &Path, name: &str, network: &str) -> Result<Unattached, RecordError> {
        Unattached::record(dir, name.parse().unwrap(), network.into())
    }

    #[test]
    fn command_is_listed_while_running() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().join("run");
        assert_eq!(Unattached::all(&dir), []);
        let tool = record(&dir, "tool", "host").unwrap();
        let batch = record(&dir, "batch", "none").unwrap();
        assert_eq!(Unattached::all(&dir), [batch.clone(), tool.clone()]);
        let taken = record(&dir, "tool", "none").unwrap_err().to_string();
        assert!(taken.contains("tool") && taken.contains("--network host"), "{taken}");

        // Simulate PID reuse.
        let ended = Unattached { started: batch.started - 1, ..batch };
        fs::write(ended.path(&dir), serde_json::to_vec(&ended).unwrap()).unwrap();
        assert_eq!(Unattached::all(&dir), std::slice::from_ref(&tool));
        record(&dir, "batch", "host").unwrap().delete(&dir).unwrap();
        fs::write(dir.join("broken"), "{").unwrap();
        assert_eq!(Unattached::all(&dir), [tool]);
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);
    }

    #[test]
    fn missing_process_has_no_start_time() {
        assert!(started(std::process::id()).is_some());
        assert_eq!(started(u32::MAX), None);
    }
}
