use std::{
    collections::BTreeSet,
    fs::{self, File, Metadata, OpenOptions},
    io,
    os::{
        fd::{AsFd, AsRawFd},
        unix::fs::{MetadataExt, OpenOptionsExt},
    },
    path::{Path, PathBuf},
    sync::Arc,
    thread,
};

use nix::{
    mount::{MntFlags, MsFlags, mount, umount2},
    sched::{CloneFlags, setns, unshare},
    sys::statfs::{FsType, fstatfs, statfs},
};
use tokio::sync::oneshot;
use weft_model::NetworkId;

use crate::sys::{cookie, engine_mounts};

/// An open handle to a network namespace, which keeps the namespace alive.
#[derive(Clone, Debug)]
pub struct Namespace {
    file: Arc<File>,
    path: PathBuf,
}

impl Namespace {
    /// Opens the calling thread's network namespace.
    ///
    /// # Errors
    ///
    /// Fails if `/proc` is not mounted.
    pub fn current() -> Result<Self, NamespaceError> {
        Self::open(CURRENT)
    }

    /// Opens the network namespace of this process's main thread.
    pub(crate) fn of_main_thread() -> Result<Self, NamespaceError> {
        Self::open("/proc/self/ns/net")
    }

    /// Opens the network namespace of process `pid`.
    ///
    /// # Errors
    ///
    /// Fails if the process does not exist or has exited.
    pub fn of_process(pid: u32) -> Result<Self, NamespaceError> {
        Self::open(format!("/proc/{pid}/ns/net"))
    }

    /// Opens the network namespace mounted at `path`, either here or in the mount namespace of a
    /// container engine.
    ///
    /// # Errors
    ///
    /// Fails if `path` does not exist or is not a namespace, such as the file left behind after an
    /// unmount.
    pub fn open(path: impl Into<PathBuf>) -> Result<Self, NamespaceError> {
        match Self::open_here(path.into()) {
            Err(NamespaceError::NotANamespace { path }) => {
                let found = engine_mounts::find(&path, |inside| open_nsfs(inside).ok().flatten());
                match found {
                    Some(file) => Ok(Self { file: Arc::new(file), path }),
                    None => Err(NamespaceError::NotANamespace { path }),
                }
            }
            outcome => outcome,
        }
    }

    fn open_here(path: PathBuf) -> Result<Self, NamespaceError> {
        match open_nsfs(&path) {
            Ok(Some(file)) => Ok(Self { file: Arc::new(file), path }),
            Ok(None) => Err(NamespaceError::NotANamespace { path }),
            Err(source) if source.kind() == io::ErrorKind::NotFound => {
                Err(NamespaceError::Missing { path })
            }
            Err(source) => Err(NamespaceError::Open { path, source }),
        }
    }

    /// Creates an empty namespace that is destroyed with its last handle or socket.
    pub(crate) fn temporary() -> Result<Self, NamespaceError> {
        let create = || {
            unshare(CloneFlags::CLONE_NEWNET).map_err(|errno| NamespaceError::Create {
                path: CURRENT.into(),
                source: errno.into(),
            })?;
            Self::current()
        };
        on_new_thread(create)
    }

    /// Runs `f` inside the namespace and waits for the result. `f` must not leave the namespace.
    ///
    /// Unless the calling thread is already in the namespace, this spawns a thread, which costs
    /// about 80 µs. Sockets and processes that `f` creates stay in the namespace.
    ///
    /// # Errors
    ///
    /// Returns the error of `f`, or fails if the caller lacks `CAP_SYS_ADMIN` to enter the
    /// namespace.
    pub fn run<T, E>(&self, f: impl FnOnce() -> Result<T, E> + Send) -> Result<T, E>
    where
        T: Send,
        E: Send + From<NamespaceError>,
    {
        if self.is_current() {
            return f();
        }
        // Use a dedicated thread. A pooled thread would run unrelated work in this namespace.
        on_new_thread(|| {
            self.enter()?;
            f()
        })
    }

    /// Like [`run`](Self::run), but does not block the async runtime.
    ///
    /// # Errors
    ///
    /// See [`run`](Self::run).
    pub async fn run_async<T, E>(
        &self,
        f: impl FnOnce() -> Result<T, E> + Send + 'static,
    ) -> Result<T, E>
    where
        T: Send + 'static,
        E: Send + From<NamespaceError> + 'static,
    {
        let (response, result) = oneshot::channel();
        let namespace = self.clone();
        thread::spawn(move || {
            let _ = response.send(namespace.enter().map_err(E::from).and_then(|()| f()));
        });
        match result.await {
            Ok(result) => result,
            Err(_) => Err(NamespaceError::Panicked { path: self.path.clone() }.into()),
        }
    }

    /// Returns the namespace's cookie. Cookies are unique until the host reboots, whereas the
    /// inode numbers of namespaces are reused immediately.
    ///
    /// # Errors
    ///
    /// Fails if the namespace cannot be entered.
    pub fn cookie(&self) -> Result<u64, NamespaceError> {
        self.run(|| {
            cookie::of_current()
                .map_err(|source| NamespaceError::Cookie { path: self.path.clone(), source })
        })
    }

    /// Finds the namespace with `cookie` among those reachable through mounts and processes.
    pub fn find(cookie: u64) -> Option<Self> {
        visible().find(|namespace| namespace.cookie().ok() == Some(cookie))
    }

    /// Returns the path from which the namespace was opened.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns whether both handles refer to the same namespace, regardless of their paths.
    pub fn is(&self, other: &Self) -> bool {
        self.identity().is_some_and(|this| Some(this) == other.identity())
    }

    fn is_current(&self) -> bool {
        let here = fs::metadata(CURRENT).ok().as_ref().map(identity);
        here.is_some() && here == self.identity()
    }

    fn identity(&self) -> Option<(u64, u64)> {
        self.file.metadata().ok().as_ref().map(identity)
    }

    pub(crate) fn file(&self) -> &File {
        &self.file
    }

    /// Moves the calling thread into the namespace permanently.
    ///
    /// # Errors
    ///
    /// Fails if the caller lacks `CAP_SYS_ADMIN`.
    pub fn enter(&self) -> Result<(), NamespaceError> {
        setns(self.file.as_fd(), CloneFlags::CLONE_NEWNET).map_err(|errno| NamespaceError::Enter {
            path: self.path.clone(),
            source: errno.into(),
        })
    }
}

/// Opens `path`, or returns `None` if it is not a namespace file.
fn open_nsfs(path: &Path) -> io::Result<Option<File>> {
    const NSFS: FsType = FsType(libc::NSFS_MAGIC);
    // Check before opening: opening a FIFO blocks, and opening a device can have side effects.
    if statfs(path)?.filesystem_type() != NSFS {
        return Ok(None);
    }
    // The path may have been replaced since, so do not block, and check again.
    let flags = libc::O_NONBLOCK | libc::O_NOCTTY;
    let file = OpenOptions::new().read(true).custom_flags(flags).open(path)?;
    Ok((fstatfs(&file)?.filesystem_type() == NSFS).then_some(file))
}

fn on_new_thread<T: Send>(f: impl FnOnce() -> T + Send) -> T {
    let mut result = None;
    // Pass the closure as a trait object, so that the code that starts a thread is compiled only
    // once instead of for each closure type.
    run_thread(Box::new(|| result = Some(f())));
    result.expect("the thread has finished")
}

fn run_thread(work: Box<dyn FnOnce() + Send + '_>) {
    thread::scope(|scope| scope.spawn(work).join())
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic));
}

fn identity(metadata: &Metadata) -> (u64, u64) {
    (metadata.dev(), metadata.ino())
}

/// The calling thread's namespace. `/proc/self` would refer to the main thread's.
const CURRENT: &str = "/proc/thread-self/ns/net";

/// The directory where network namespaces are mounted. The default is `/run/netns`, so that `ip
/// netns exec weft-…` works.
#[derive(Clone, Debug)]
pub(crate) struct Directory(PathBuf);

impl Directory {
    pub(crate) fn new(path: PathBuf) -> Self {
        Self(path)
    }

    /// Opens or creates the namespace called `name`, and returns whether it was created.
    pub(crate) fn ensure(&self, name: &str) -> Result<(Namespace, bool), NamespaceError> {
        match self.open(name) {
            Ok(namespace) => return Ok((namespace, false)),
            Err(NamespaceError::Missing { .. } | NamespaceError::NotANamespace { .. }) => {}
            Err(error) => return Err(error),
        }
        // The bind mount keeps the namespace alive after its handle is dropped.
        self.mount(name, &Namespace::temporary()?)?;
        Ok((self.open(name)?, true))
    }

    pub(crate) fn open(&self, name: &str) -> Result<Namespace, NamespaceError> {
        Namespace::open_here(self.0.join(name))
    }

    /// Mounts an open namespace that is new, or whose mount was removed.
    pub(crate) fn mount(&self, name: &str, namespace: &Namespace) -> Result<(), NamespaceError> {
        self.share()?;
        let path = self.0.join(name);
        let failed = |source| NamespaceError::Create { path: path.clone(), source };
        OpenOptions::new().create(true).append(true).open(&path).map_err(failed)?;
        let open = format!("/proc/self/fd/{}", namespace.file().as_raw_fd());
        mount(Some(open.as_str()), &path, None::<&str>, MsFlags::MS_BIND, None::<&str>)
            .map_err(|errno| failed(errno.into()))
    }

    /// Unmounts a namespace and deletes its file. Succeeds if neither exists.
    pub(crate) fn remove(&self, name: &str) -> Result<(), NamespaceError> {
        let path = self.0.join(name);
        // Ignore a failed unmount, because nothing may be mounted. Any real problem also makes the
        // unlink below fail.
        let _ = umount2(&path, MntFlags::MNT_DETACH);
        match fs::remove_file(&path) {
            Err(source) if source.kind() != io::ErrorKind::NotFound => {
                Err(NamespaceError::Remove { path, source })
            }
            _ => Ok(()),
        }
    }

    /// Lists the namespace names that start with weft's prefix.
    pub(crate) fn names(&self) -> Result<BTreeSet<String>, NamespaceError> {
        let failed = |source| NamespaceError::List { path: self.0.clone(), source };
        let entries = match fs::read_dir(&self.0) {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(BTreeSet::new()),
            Err(error) => return Err(failed(error)),
        };

        let mut names = BTreeSet::new();
        for entry in entries {
            let name = entry.map_err(failed)?.file_name().to_string_lossy().into_owned();
            if name.starts_with(PREFIX) {
                names.insert(name);
            }
        }
        Ok(names)
    }

    /// Makes the directory a shared mount, as `ip netns add` does. Mounts and unmounts then
    /// propagate to other mount namespaces, which would otherwise keep deleted networks alive.
    fn share(&self) -> Result<(), NamespaceError> {
        let failed = |source| NamespaceError::Create { path: self.0.clone(), source };
        fs::create_dir_all(&self.0).map_err(failed)?;

        let shared = || {
            let flags = MsFlags::MS_SHARED | MsFlags::MS_REC;
            mount(None::<&str>, &self.0, None::<&str>, flags, None::<&str>)
        };
        if shared().is_ok() {
            return Ok(());
        }

        // Only a mount point can be shared, so bind-mount the directory onto itself and try again.
        let flags = MsFlags::MS_BIND | MsFlags::MS_REC;
        mount(Some(&self.0), &self.0, None::<&str>, flags, None::<&str>)
            .and_then(|()| shared())
            .map_err(|errno| failed(errno.into()))
    }
}

/// Lazily opens each network namespace that is reachable through a visible mount or process.
pub(crate) fn visible() -> impl Iterator<Item = Namespace> {
    // See `proc_pid_mountinfo(5)` for the format.
    let table = fs::read("/proc/thread-self/mountinfo").unwrap_or_default();
    let table = String::from_utf8_lossy(&table);
    let mounts: Vec<_> = table.lines().filter_map(namespace_mount).collect();
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(|entry| {
        let pid: u32 = entry.file_name().to_str()?.parse().ok()?;
        Some(PathBuf::from(format!("/proc/{pid}/ns/net")))
    });

    let mut seen = BTreeSet::new();
    mounts.into_iter().chain(processes).filter_map(move |path| {
        let namespace = Namespace::open(path).ok()?;
        seen.insert(namespace.identity()?).then_some(namespace)
    })
}

/// Returns the mount point in a `mountinfo` line, if the line describes a network namespace.
fn namespace_mount(line: &str) -> Option<PathBuf> {
    let mut fields = line.split(' ').skip(3);
    let root = fields.next()?;
    let path = fields.next()?;
    // `mountinfo` escapes spaces in octal.
    let path = path.replace("\\040", " ");
    root.starts_with("net:[").then(|| path.into())
}

/// Returns the name of `network`'s namespace.
pub fn namespace_name(network: NetworkId) -> String {
    format!("{PREFIX}{}", network.short())
}

#[derive(Debug, thiserror::Error)]
pub enum NamespaceError {
    #[error("network namespace {path} no longer exists")]
    Missing { path: PathBuf },
    #[error("{path} is not a network namespace: it may have been unmounted")]
    NotANamespace { path: PathBuf },
    #[error("failed to open the network namespace {path}")]
    Open { path: PathBuf, source: io::Error },
    #[error("failed to read the cookie of network namespace {path}")]
    Cookie { path: PathBuf, source: io::Error },
    #[error("failed to enter the network namespace {path} (requires CAP_SYS_ADMIN)")]
    Enter { path: PathBuf, source: io::Error },
    #[error("failed to create the network namespace {path} (requires CAP_SYS_ADMIN)")]
    Create { path: PathBuf, source: io::Error },
    #[error("failed to remove the network namespace {path}")]
    Remove { path: PathBuf, source: io::Error },
    #[error("failed to list the network namespaces in {path}")]
    List { path: PathBuf, source: io::Error },
    #[error("a task inside the network namespace {path} panicked")]
    Panicked { path: PathBuf },
}

const PREFIX: &str = "weft-";
