//! Takes the locks that keep two commands apart. They are the `flock` locks of earlier releases.

use std::{
    fs::{self, File},
    os::unix::fs::MetadataExt as _,
    path::Path,
    thread,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use nix::{
    errno::Errno,
    fcntl::{Flock, FlockArg},
};

use super::step::Host;

const RETRY_PERIOD: Duration = Duration::from_millis(50);

/// Locks `path`. Returns `None` if another process still holds it at the `deadline`.
pub(crate) fn acquire(
    path: &Path,
    deadline: Option<Instant>,
    host: &Host,
) -> anyhow::Result<Option<Flock<File>>> {
    let failed = || format!("cannot lock {}", path.display());
    let mut file = File::open(path).with_context(failed)?;
    loop {
        file = match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
            Ok(lock) => return Ok(Some(lock)),
            Err((file, Errno::EWOULDBLOCK)) => file,
            Err((_, error)) => return Err(error).with_context(failed),
        };

        if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            return Ok(None);
        }
        host.check()?;
        #[expect(clippy::disallowed_methods, reason = "a blocking flock cannot be cancelled")]
        thread::sleep(RETRY_PERIOD);
    }
}

/// Returns the project of the executor that has locked `path`. Only root could record it in a file,
/// so it comes from the holder's command line. Returns `None` for an earlier release, or if `/proc`
/// hides the processes of other users.
pub(crate) fn holder(path: &Path) -> Option<String> {
    let inode = fs::metadata(path).ok()?.ino();
    let locks = fs::read_to_string("/proc/locks").ok()?;

    locks.lines().filter_map(|line| holding_process(line, inode)).find_map(|pid| {
        let command_line = fs::read_to_string(format!("/proc/{pid}/cmdline")).ok()?;
        let (_, project) = command_line.split_once("\0compose\0executor\0--project=")?;
        Some(project.trim_end_matches('\0').into())
    })
}

/// Parses a line of `/proc/locks`. Ignores the device, whose number differs from `stat`'s on Btrfs.
fn holding_process(line: &str, inode: u64) -> Option<&str> {
    match line.split_whitespace().collect::<Vec<_>>()[..] {
        [_, "FLOCK", _, _, pid, file, ..] if file.ends_with(&format!(":{inode}")) => Some(pid),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_is_exclusive_until_it_is_dropped() {
        let directory = tempfile::tempdir().unwrap();
        let host = Host::for_test("shop");
        let try_lock = || acquire(directory.path(), Some(Instant::now()), &host).unwrap();

        let first = try_lock();
        assert!(first.is_some() && try_lock().is_none());

        drop(first);
        assert!(try_lock().is_some());
    }

    #[test]
    fn waiting_process_is_not_the_holder() {
        assert_eq!(holding_process("1: FLOCK  ADVISORY  WRITE 70 fe:00:12 0 EOF", 12), Some("70"));
        assert_eq!(holding_process("1: FLOCK  ADVISORY  WRITE 70 fe:00:112 0 EOF", 12), None);
        assert_eq!(holding_process("1: -> FLOCK  ADVISORY  WRITE 71 fe:00:12 0 EOF", 12), None);
    }
}
