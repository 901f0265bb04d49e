//! Avoids starting Docker through socket activation.
//!
//! systemd keeps listening on `docker.socket` after the Docker daemon has stopped, and starts the
//! daemon again for any connection. This happens even if the connection arrives while the daemon is
//! shutting down, when its process and its event stream still exist.
//!
//! The daemon inherits a copy of the listening socket from systemd, and closes that copy as the
//! first step of its shutdown. The agent therefore connects only while `/proc` shows that the
//! daemon holds its copy.

use std::{
    collections::BTreeSet,
    fs::{self, Metadata},
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::{Mutex, MutexGuard, PoisonError},
};

use tokio::task::spawn_blocking;

/// The `Flags` column of a listening socket in `/proc/net/unix` (`__SO_ACCEPTCON`).
const LISTENING: &str = "00010000";

/// Checks whether a connection to a socket would start a daemon.
#[derive(Debug)]
pub(super) struct Activation {
    /// The process ID of the service manager.
    manager: u32,
    /// The result of the last search, cached because a search reads much of `/proc`.
    known: Mutex<Option<Listener>>,
}

#[derive(Debug)]
enum Listener {
    /// This socket file is not socket-activated, so connecting to it cannot start the daemon.
    Direct(FileId),
    /// The daemon has the listener open as `descriptor`, which links to `target`.
    Inherited { descriptor: PathBuf, target: PathBuf },
    /// Only the service manager listens, so a connection would start the daemon.
    Idle,
}

/// A file's device, inode and change time. The time is needed because inode numbers are reused.
type FileId = (u64, u64, i64, i64);

impl Activation {
    pub(super) fn new(manager: u32) -> Self {
        Self { manager, known: Mutex::default() }
    }

    /// Returns whether a connection to `socket` would start the daemon. Assumes that it would not if
    /// `/proc` does not show the socket's listener.
    pub(super) async fn would_start(&self, socket: &Path) -> bool {
        let Ok(file) = fs::metadata(socket).map(|metadata| file_id(&metadata)) else {
            return false;
        };
        // Skip the search through `/proc` if the last result still holds: the socket file is the
        // one that the daemon created, or the daemon still has the descriptor that it inherited.
        let is_still_safe = match &*self.known() {
            Some(Listener::Direct(known)) => *known == file,
            Some(Listener::Inherited { descriptor, target }) => {
                fs::read_link(descriptor).is_ok_and(|current| current == *target)
            }
            Some(Listener::Idle) | None => false,
        };
        if is_still_safe {
            return false;
        }

        let socket = socket.to_owned();
        let manager = self.manager;
        let listener = spawn_blocking(move || search(&socket, file, manager)).await.ok().flatten();
        let is_idle = matches!(listener, Some(Listener::Idle));
        *self.known() = listener;
        is_idle
    }

    fn known(&self) -> MutexGuard<'_, Option<Listener>> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Finds out which process listens on `socket`. Returns `None` if `/proc` does not show the
/// listener.
fn search(socket: &Path, file: FileId, manager: u32) -> Option<Listener> {
    let listeners = listeners(socket, file).filter(|listeners| !listeners.is_empty())?;
    if held_by(Path::new(&format!("/proc/{manager}")), &listeners).is_none() {
        return Some(Listener::Direct(file));
    }

    let processes = fs::read_dir("/proc").ok()?.flatten().map(|entry| entry.path());
    let mut daemons = processes.filter(|process| {
        fs::read(process.join("comm")).is_ok_and(|name| name.starts_with(b"dockerd"))
    });
    Some(daemons.find_map(|daemon| held_by(&daemon, &listeners)).unwrap_or(Listener::Idle))
}

/// Finds the descriptor through which `process`, a directory in `/proc`, holds one of `listeners`.
fn held_by(process: &Path, listeners: &BTreeSet<PathBuf>) -> Option<Listener> {
    fs::read_dir(process.join("fd")).ok()?.flatten().find_map(|entry| {
        let target =
            fs::read_link(entry.path()).ok().filter(|target| listeners.contains(target))?;
        Some(Listener::Inherited { descriptor: entry.path(), target })
    })
}

/// Returns the link targets, such as `socket:[123]`, of the listeners that were bound to `socket`.
/// There are two if the daemon has replaced systemd's socket with its own.
fn listeners(socket: &Path, file: FileId) -> Option<BTreeSet<PathBuf>> {
    let socket = fs::canonicalize(socket).ok()?;
    let table = fs::read("/proc/net/unix").ok()?;

    // A listed path matches if it is the same file as `socket`. It also matches if it has the same
    // file name but does not exist here, because an agent in a container may not see the host's
    // directory.
    let is_same = |path: &Path| {
        path.file_name() == socket.file_name()
            && fs::metadata(path).ok().is_none_or(|metadata| file_id(&metadata) == file)
    };

    let mut targets = BTreeSet::new();
    for line in String::from_utf8_lossy(&table).lines() {
        let columns: Vec<&str> = line.split_whitespace().collect();
        // The columns are Num, RefCount, Protocol, Flags, Type, St, Inode and Path.
        if let [_, _, _, LISTENING, _, _, inode, path] = columns[..]
            && is_same(Path::new(path))
        {
            targets.insert(PathBuf::from(format!("socket:[{inode}]")));
        }
    }
    Some(targets)
}

fn file_id(file: &Metadata) -> FileId {
    (file.dev(), file.ino(), file.ctime(), file.ctime_nsec())
}

#[cfg(test)]
mod tests {
    use std::{
        os::{
            fd::OwnedFd,
            unix::{fs::symlink, net::UnixListener},
        },
        process::{self, Stdio},
    };

    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        process::Command,
    };

    use super::*;

    #[tokio::test]
    async fn socket_is_safe_only_while_the_daemon_has_the_listener() {
        let directory = tempfile::tempdir().unwrap();
        let [socket, program] = ["activated.sock", "dockerd"].map(|it| directory.path().join(it));
        let activation = Activation::new(process::id());
        assert!(!activation.would_start(&socket).await);
        let listener = UnixListener::bind(&socket).unwrap();
        assert!(activation.would_start(&socket).await);
        assert!(!Activation::new(u32::MAX).would_start(&socket).await);

        symlink("/bin/sh", &program).unwrap();
        let mut daemon = Command::new(program)
            .args(["-c", "echo; read line; exec 2>&-; echo; read line"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(OwnedFd::from(listener.try_clone().unwrap()))
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        daemon.stdout.as_mut().unwrap().read_u8().await.unwrap();
        assert!(!activation.would_start(&socket).await);

        // The daemon begins to shut down.
        daemon.stdin.as_mut().unwrap().write_all(b"\n").await.unwrap();
        daemon.stdout.as_mut().unwrap().read_u8().await.unwrap();
        assert!(activation.would_start(&socket).await);
    }
}
