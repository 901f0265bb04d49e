//! Reports a full disk before the agent next has something to store.
//!
//! The file system's counters cost no write, but cannot tell whether the agent's own write would
//! fail. For example, ext4 reserves blocks for root. If the counters are low, a trial decides.
//! A trial that succeeds is not repeated until the room has shrunk.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use nix::sys::statvfs::{FsFlags, Statvfs, statvfs};
use weft_model::Chain;
use weft_storage::{FileError, file::check_room, off_worker};

use super::clock;
use crate::findings::{Reporter, unwritable};

const INTERVAL: Duration = Duration::from_secs(10);
/// The space that a file system may need for its own data when it creates a file.
const MARGIN_BYTES: u64 = 4 << 20;

/// Keeps `findings` current for the disk of `state_dir`. Never returns.
pub(crate) async fn report(state_dir: PathBuf, findings: Reporter) {
    let mut ticks = clock::every(INTERVAL);
    let mut proven = None;
    loop {
        ticks.tick().await;
        let state_dir = state_dir.clone();
        let outcome = off_worker(move || check(&state_dir, proven)).await;
        proven = outcome.as_ref().ok().copied().flatten();
        findings.set(outcome.err().map(|error| unwritable("changes", Chain(&error))));
    }
}

/// Checks that the disk has room for a new copy of the state file. Blocks.
///
/// Takes and returns the counters with which the latest trial succeeded.
fn check(state_dir: &Path, proven: Option<Statvfs>) -> Result<Option<Statvfs>, FileError> {
    let needed_bytes = state_dir.join("state.json").metadata().map_or(1, |file| file.len());
    let disk = statvfs(state_dir).ok();
    if let Some(disk) = disk.filter(|disk| !disk.flags().contains(FsFlags::ST_RDONLY))
        && (has_ample_room(&disk, needed_bytes)
            || proven.is_some_and(|old| has_room_of(&disk, &old)))
    {
        return Ok(proven);
    }

    check_room(state_dir, needed_bytes as usize)?;
    Ok(disk)
}

fn has_room_of(disk: &Statvfs, other: &Statvfs) -> bool {
    disk.blocks_free() >= other.blocks_free() && disk.files_free() >= other.files_free()
}

fn has_ample_room(disk: &Statvfs, needed_bytes: u64) -> bool {
    let available_bytes = disk.blocks_available().saturating_mul(disk.fragment_size());
    // A file system without a fixed number of inodes reports none at all.
    let has_inodes = disk.files() == 0 || disk.files_available() > 0;

    available_bytes >= needed_bytes + MARGIN_BYTES && has_inodes
}
