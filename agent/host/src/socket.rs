//! Binds the Unix sockets of the API and the Docker plugin.

use std::{
    error::Error,
    fs, io,
    os::unix::fs::{PermissionsExt, chown},
    path::{Path, PathBuf},
};

use tokio::net::{UnixListener, UnixStream};

use crate::accounts::Database;

/// Listens on the Unix socket at `path`, with mode 0660 and owned by `group` if one is given.
///
/// A stale socket left by a killed agent is replaced.
///
/// # Errors
///
/// Fails if another agent is listening there, the group does not exist, or the socket cannot be
/// created.
pub async fn bind(path: &Path, group: Option<&str>) -> Result<UnixListener, SocketError> {
    let failed = |source| SocketError::Unusable { path: path.into(), source };
    if UnixStream::connect(path).await.is_ok() {
        return Err(SocketError::InUse { path: path.into() });
    }

    if let Some(parent) = path.parent() {
        fs::create_dir_all(parent).map_err(failed)?;
    }
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(failed(error)),
        _ => {}
    }

    let listener = UnixListener::bind(path).map_err(failed)?;
    if let Some(name) = group {
        let group = Database::Groups.find(name).map_err(|error| SocketError::GroupLookup {
            name: name.into(),
            source: error.into(),
        })?;
        let group = group.ok_or_else(|| SocketError::NoGroup { name: name.into() })?;
        chown(path, None, Some(group.id)).map_err(failed)?;
    }
    fs::set_permissions(path, fs::Permissions::from_mode(0o660)).map_err(failed)?;
    Ok(listener)
}

#[derive(Debug, thiserror::Error)]
pub enum SocketError {
    #[error("another agent is listening on {}; stop that agent, or select another path with --socket", path.display())]
    InUse { path: PathBuf },
    #[error("group {name} does not exist; create it, or change socket_group in the configuration")]
    NoGroup { name: String },
    #[error("cannot look up the group {name}")]
    GroupLookup { name: String, source: Box<dyn Error + Send + Sync> },
    #[error("cannot listen on {}", path.display())]
    Unusable { path: PathBuf, source: io::Error },
}
