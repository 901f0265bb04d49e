//! Creates the socket of a network at `ROOT/NETWORK/docker.sock`.
//!
//! Only root can enter `ROOT`. The socket itself admits every user, so a container that mounts the
//! network's directory can connect without running as root. That directory is never removed, which
//! keeps bind mounts valid.

use std::{
    fs::{self, Permissions},
    io,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
};

use tokio::net::UnixListener;
use weft_model::Label;

pub(super) fn path(root: &Path, network: &Label) -> PathBuf {
    root.join(network.as_str()).join("docker.sock")
}

/// Listens on the socket of `network`, replacing the one from the previous agent run.
pub(super) fn bind(root: &Path, network: &Label) -> io::Result<UnixListener> {
    for (directory, mode) in [(root, 0o700), (&root.join(network.as_str()), 0o755)] {
        fs::create_dir_all(directory)?;
        fs::set_permissions(directory, Permissions::from_mode(mode))?;
    }
    // Create the socket and set its mode under a temporary name outside the network's directory,
    // then move it in. A container can write to that directory, and could replace the socket with a
    // symlink to make the agent change the mode of another file.
    let temporary = root.join(".new");
    let _ = fs::remove_file(&temporary);
    let listener = UnixListener::bind(&temporary)?;
    fs::set_permissions(&temporary, Permissions::from_mode(0o666))?;
    fs::rename(&temporary, path(root, network))?;
    Ok(listener)
}

pub(super) fn remove(root: &Path, network: &Label) {
    if let Err(error) = fs::remove_file(path(root, network)) {
        tracing::debug!(%network, %error, "failed to remove a Docker API socket");
    }
}
