//! Keeps files that only save time, in a private directory for each account and project.
//!
//! The caller checks each cached file against the real state. A missing or damaged one therefore
//! costs a full reading and nothing else, so these functions report no errors.

use std::{
    env,
    fs::{self, DirBuilder},
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
};

use nix::unistd::geteuid;
use weft_storage::write_atomic;

pub fn read(project: &str, name: &str) -> Option<String> {
    fs::read_to_string(directory(project)?.join(name)).ok()
}

pub fn write(project: &str, name: &str, text: &str) {
    if let Some(directory) = directory(project)
        && DirBuilder::new().recursive(true).mode(0o700).create(&directory).is_ok()
    {
        let _ = write_atomic(&directory.join(name), text.as_bytes());
    }
}

fn directory(project: &str) -> Option<PathBuf> {
    // Root's home can be the project's directory, or another user's under `sudo`.
    if geteuid().is_root() {
        return Some(Path::new("/var/lib/weft-deploy").join(project).join("cache"));
    }

    let configured = env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
    let caches = configured.or_else(|| Some(env::home_dir()?.join(".cache")))?;
    caches.is_absolute().then(|| caches.join("weft").join(project))
}
