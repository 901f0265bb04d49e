use std::{
    fs::{self, File, OpenOptions, Permissions},
    io,
    os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
    time::Duration,
};

use nix::fcntl::{Flock, FlockArg};
use tokio::time::{Instant, sleep};

/// The time that a starting agent waits for its predecessor to exit.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);
const LOCK_RETRY: Duration = Duration::from_millis(20);

/// An exclusive lock on a state directory. It is released when dropped, or when the process
/// crashes.
#[derive(Debug)]
pub struct StateLock {
    _held: Flock<File>,
}

impl StateLock {
    /// Like [`take`](Self::take), but gives an exiting agent a few seconds to release the lock.
    pub(crate) async fn wait(state_dir: &Path) -> Result<Self, StateLockError> {
        let deadline = Instant::now() + LOCK_TIMEOUT;
        loop {
            match Self::take(state_dir) {
                Err(StateLockError::InUse { .. }) if Instant::now() < deadline => {
                    sleep(LOCK_RETRY).await;
                }
                outcome => return outcome,
            }
        }
    }

    /// Locks the state directory, restricts its permissions, and removes leftover temporary files.
    ///
    /// # Errors
    ///
    /// Fails if another agent holds the lock, or the lock file cannot be created.
    pub fn take(state_dir: &Path) -> Result<Self, StateLockError> {
        let path = state_dir.join("lock");
        // The directory holds private keys, so restrict it regardless of how it was created.
        let restricted = fs::set_permissions(state_dir, Permissions::from_mode(0o700));
        let unusable = |source| StateLockError::Unusable { path: path.clone(), source };
        restricted.map_err(unusable)?;

        let file = OpenOptions::new().create(true).append(true).mode(0o600).open(&path);
        let file = file.map_err(unusable)?;
        // Restrict an existing file too, or any user could take the lock and block the agent.
        file.set_permissions(Permissions::from_mode(0o600)).map_err(unusable)?;

        match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
            Ok(held) => {
                remove_temporary(state_dir);
                Ok(Self { _held: held })
            }
            Err((_, nix::errno::Errno::EWOULDBLOCK)) => {
                Err(StateLockError::InUse { state_dir: state_dir.into() })
            }
            Err((_, errno)) => Err(unusable(errno.into())),
        }
    }
}

/// Removes the temporary files of writes that a crash interrupted. Their names are `.NAME.`
/// followed by twelve hexadecimal digits.
fn remove_temporary(state_dir: &Path) {
    let is_temporary = |name: &str| {
        let digits = name.strip_prefix('.').and_then(|name| name.rsplit_once('.'));
        digits.is_some_and(|(_, digits)| {
            digits.len() == 12 && digits.bytes().all(|byte| byte.is_ascii_hexdigit())
        })
    };
    for directory in [state_dir, &state_dir.join("identity")] {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            if entry.file_name().to_str().is_some_and(is_temporary) {
                // Ignore a failure, because a leftover temporary file is harmless.
                let _ = fs::remove_file(entry.path());
            }
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum StateLockError {
    #[error(
        "another agent is using state directory {}; stop that agent, or select another \
         directory with --state-dir",
        state_dir.display()
    )]
    InUse { state_dir: PathBuf },
    #[error("cannot lock {}", path.display())]
    Unusable { path: PathBuf, source: io::Error },
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn state_lock_is_exclusive() {
        let dir = tempfile::tempdir().unwrap();
        let first = StateLock::take(dir.path()).unwrap();
        let second = StateLock::take(dir.path());
        assert!(matches!(second, Err(StateLockError::InUse { .. })), "{second:?}");
        drop(first);
        StateLock::take(dir.path()).unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn new_agent_waits_for_exiting_agent() {
        let dir = tempfile::tempdir().unwrap();
        let first = StateLock::take(dir.path()).unwrap();
        assert_matches!(StateLock::wait(dir.path()).await, Err(StateLockError::InUse { .. }));
        let exit = async {
            sleep(LOCK_TIMEOUT / 2).await;
            drop(first);
        };
        tokio::join!(StateLock::wait(dir.path()), exit).0.unwrap();
    }

    #[test]
    fn lock_removes_an_abandoned_draft() {
        let dir = tempfile::tempdir().unwrap();
        let draft = weft_storage::Draft::new(&dir.path().join("state.json"), b"{", 0o600).unwrap();
        StateLock::take(dir.path()).unwrap();
        assert!(!draft.path().exists());
    }

    #[test]
    fn lock_removes_temporary_files() {
        let dir = tempfile::tempdir().unwrap();
        for name in [".state.json.0123456789ab", "state.json", ".hidden"] {
            fs::write(dir.path().join(name), "").unwrap();
        }
        let _lock = StateLock::take(dir.path()).unwrap();
        let names = fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().file_name());
        let mut left: Vec<_> = names.collect();
        left.sort();
        assert_eq!(left, [".hidden", "lock", "state.json"]);
    }
}
