//! Sandboxes on this host: making one for `weft run`, and telling which one a reference names.

use std::{
    fs,
    io::{self, Write as _},
    path::{Path, PathBuf},
};

use nix::{
    mount::{MsFlags, mount},
    sched::{CloneFlags, unshare},
};
use weft_control::{HOST_SANDBOX, request::Sandbox};
use weft_model::SandboxId;
use weft_vxlan::{Namespace, NamespaceError, NetlinkError};

/// Finds the namespace behind a reference.
pub trait Locate {
    /// Identifies the namespace: two references to one namespace agree, and a namespace that is made
    /// later, until the host reboots, never has the same identity.
    ///
    /// # Errors
    ///
    /// There is no such process or file, or it is no network namespace.
    fn identify(&self) -> Result<SandboxId, NamespaceError>;

    /// Opens the namespace, if it is still the one called `id`.
    ///
    /// # Errors
    ///
    /// There is no such process or file, or it is no network namespace.
    fn open_if(&self, id: &SandboxId) -> Result<Option<Namespace>, NamespaceError>;

    /// The file that stands for it.
    fn path(&self) -> PathBuf;
}

impl Locate for Sandbox {
    fn identify(&self) -> Result<SandboxId, NamespaceError> {
        identity_of(self, || Namespace::open(self.path()))
    }

    fn open_if(&self, id: &SandboxId) -> Result<Option<Namespace>, NamespaceError> {
        let namespace = Namespace::open(self.path())?;
        let found = identity_of(self, || Ok(namespace.clone()))?;
        Ok((found == *id).then_some(namespace))
    }

    fn path(&self) -> PathBuf {
        match self {
            Self::Pid(pid) => format!("/proc/{pid}/ns/net").into(),
            Self::Path(path) | Self::Engine(path) => path.clone(),
            Self::Host => "/proc/thread-self/ns/net".into(),
        }
    }
}

fn identity_of(
    sandbox: &Sandbox,
    namespace: impl FnOnce() -> Result<Namespace, NamespaceError>,
) -> Result<SandboxId, NamespaceError> {
    match sandbox {
        Sandbox::Pid(_) | Sandbox::Path(_) => Ok(namespace()?.cookie()?.to_string()),
        // It may not be there yet; engines never give out a path twice.
        Sandbox::Engine(path) => Ok(path.display().to_string()),
        Sandbox::Host => Ok(HOST_SANDBOX.to_owned()),
    }
}

/// Moves this process into new network, mount and UTS namespaces; of the network there is the
/// loopback interface only. The process must have one thread.
pub fn enter_new(hostname: &str) -> Result<(), SandboxError> {
    unshare(CloneFlags::CLONE_NEWNET).map_err(SandboxError::Unshare)?;
    leave_host(hostname)?;
    Namespace::current()?.take_up_loopback().map_err(SandboxError::Loopback)
}

/// Moves this process into `network`, which others are in too, and new mount and UTS namespaces. The
/// process must have one thread.
pub fn enter_shared(network: &Namespace, hostname: &str) -> Result<(), SandboxError> {
    network.enter()?;
    leave_host(hostname)
}

/// Moves this process into new mount and UTS namespaces. The process must have one thread.
pub fn leave_host(hostname: &str) -> Result<(), SandboxError> {
    let flags = CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWUTS;
    unshare(flags).map_err(SandboxError::Unshare)?;
    // What is mounted here must not show on the host; what the host mounts still shows here.
    let none = None::<&str>;
    mount(none, "/", none, MsFlags::MS_SLAVE | MsFlags::MS_REC, none)
        .map_err(SandboxError::Unshare)?;
    nix::unistd::sethostname(hostname).map_err(SandboxError::Unshare)
}

/// Puts a file with `text` over `target`, in this process's mount namespace only.
///
/// # Errors
///
/// There is no such file, or it cannot be covered.
pub fn cover(target: &str, text: &str) -> Result<(), SandboxError> {
    let failed = |source| SandboxError::Cover { target: target.to_owned(), source };
    // Others write in that directory, too: the file must not be one that they have put there.
    let name = format!("weft-{:032x}", rand::random::<u128>());
    let file = std::env::temp_dir().join(name);
    fs::File::create_new(&file)
        .and_then(|mut new| new.write_all(text.as_bytes()))
        .map_err(failed)?;
    let none = None::<&str>;
    let mounted = mount(Some(&file), target, none, MsFlags::MS_BIND, none);
    // A bind mount keeps the file; its name is no longer needed.
    fs::remove_file(&file).map_err(failed)?;
    mounted.map_err(|errno| failed(errno.into()))
}

/// Hides the host's own name services, in this process's mount namespace only: the C library asks them
/// by sockets in these directories, and they know no container.
///
/// # Errors
///
/// A directory cannot be covered.
pub fn hide_name_services() -> Result<(), SandboxError> {
    // With systemd-resolved, that is a link into such a directory.
    let resolv_conf = fs::canonicalize("/etc/resolv.conf").ok();
    for directory in ["/run/systemd/resolve", "/run/nscd"] {
        if !Path::new(directory).is_dir() {
            continue;
        }
        let failed = |source| SandboxError::Cover { target: directory.to_owned(), source };
        let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
        let options = Some("size=64k,mode=755");
        mount(Some("weft"), directory, Some("tmpfs"), flags, options)
            .map_err(|errno| failed(errno.into()))?;
        if let Some(file) = resolv_conf.as_ref().filter(|file| file.starts_with(directory)) {
            fs::write(file, "").map_err(failed)?;
        }
    }
    Ok(())
}

/// Points standard output and standard error to `/dev/null`.
pub fn silence_output() -> Result<(), SandboxError> {
    let null =
        fs::OpenOptions::new().write(true).open("/dev/null").map_err(SandboxError::Output)?;
    nix::unistd::dup2_stdout(&null).map_err(|e| SandboxError::Output(e.into()))?;
    nix::unistd::dup2_stderr(&null).map_err(|e| SandboxError::Output(e.into()))
}

#[derive(Debug, thiserror::Error)]
pub enum SandboxError {
    #[error("cannot make new namespaces; weft run needs root")]
    Unshare(#[source] nix::Error),
    #[error(transparent)]
    Network(#[from] NamespaceError),
    #[error("cannot take up the loopback interface")]
    Loopback(#[source] NetlinkError),
    #[error("cannot cover {target}, which must exist, by one for the container")]
    Cover { target: String, source: io::Error },
    #[error("cannot silence the background process")]
    Output(#[source] io::Error),
}
