//! Sets aside the state of a previous node, so that a host can rejoin after only `identity/` was
//! removed.

use std::{fs, io, path::Path};

use weft_gossip::identity::Identity;
use weft_storage::create_directory;

const DIRECTORY: &str = "former-node";
/// The files that are valid only for the node that wrote them.
const NODE_FILES: [&str; 7] = [
    "state.json",
    "book.json",
    "docker.json",
    "peer-cache",
    "peers.json",
    "peer-addresses.json",
    "peer-names",
];

/// Moves the state files to `former-node/` if no agent has run with `identity` yet. They must then
/// have been written under the host's previous identity.
///
/// # Errors
///
/// Fails if a file cannot be moved.
pub fn set_aside(state_dir: &Path, identity: &Identity) -> anyhow::Result<()> {
    if identity.last_generation()?.is_some() || state_dir.join("identity/has-state").exists() {
        return Ok(());
    }

    let former = state_dir.join(DIRECTORY);
    for name in NODE_FILES.into_iter().filter(|name| state_dir.join(name).exists()) {
        create_directory(&former)?;
        replace(&state_dir.join(name), &former.join(name)).map_err(|error| {
            anyhow::anyhow!("cannot move {name} to {}: {error}", former.display())
        })?;
        tracing::warn!(file = name, to = %former.display(), "moved the state of a previous node");
    }
    Ok(())
}

fn replace(from: &Path, to: &Path) -> io::Result<()> {
    if to.is_dir() {
        fs::remove_dir_all(to)?;
    }
    fs::rename(from, to)
}
