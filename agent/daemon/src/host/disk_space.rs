//! Reports a full disk before the agent next has something to store.
//!
//! The file system's counters cost no write, but cannot tell whether the agent's own write would
//! fail. For example, ext4 reserves blocks for root. If the counters are low, a trial decides.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use nix::sys::statvfs::{FsFlags, statvfs};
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
    loop {
        ticks.tick().await;
        let state_dir = state_dir.clone();
        let outcome = off_worker(move || check(&state_dir)).await;
        findings.set(outcome.err().map(|error| unwritable("changes", Chain(&error))));
    }
}

/// Checks that the disk has room for a new copy of the state file. Blocks.
fn check(state_dir: &Path) -> Result<(), FileError> {
    let needed_bytes = state_dir.join("state.json").metadata().map_or(1, |file| file.len());
    if has_ample_room(state_dir, needed_bytes) {
        return Ok(());
    }
    check_room(state_dir, needed_bytes as usize)
}

fn has_ample_room(directory: &Path, needed_bytes: u64) -> bool {
    let Ok(disk) = statvfs(directory) else { return false };
    let available_bytes = disk.blocks_available().saturating_mul(disk.fragment_size());
    // A file system without a fixed number of inodes reports none at all.
    let has_inodes = disk.files() == 0 || disk.files_available() > 0;

    available_bytes >= needed_bytes + MARGIN_BYTES
        && has_inodes
        && !disk.flags().contains(FsFlags::ST_RDONLY)
}
