//! Carries out each request on this host.

mod compose;
mod files;
mod data;
mod images;
mod system;
mod docker;
pub(crate) mod host_tools;
pub(crate) mod lock;
pub(crate) mod step;
mod tools_image;
pub(crate) mod programs;

use std::{panic, path::Path, thread::ScopedJoinHandle};

use anyhow::Context as _;
use nix::sys::statfs::statfs;

use self::step::Step;
use crate::protocol::Call;

/// The implementation of a request.
pub(crate) trait Operation: Call {
    fn perform(self, step: &mut Step<'_>) -> anyhow::Result<Self::Response>;

    /// The account that performs every request of this type.
    const ACCOUNT: Account<'static> = Account::Login;

    /// Returns the account that performs the request. Override it if that depends on a field.
    fn account(&self) -> Account<'_> {
        Self::ACCOUNT
    }

    /// Whether the request can take minutes, and is safe to abort. After a signal or a lost
    /// connection, any other request finishes first.
    const IS_CANCELLABLE: bool = false;
}

pub(crate) enum Account<'a> {
    /// The SSH user.
    Login,
    /// Root, which cannot use Docker.
    Root,
    /// Root, for a request that need not wait for the steps of another login.
    ConcurrentRoot,
    /// Root, unless this directory is on a file server, which can deny root access.
    WriterOf(&'a str),
}

pub(crate) fn is_on_file_server(path: &Path) -> anyhow::Result<bool> {
    let existing = path.ancestors().find(|path| path.exists()).unwrap_or(path);
    let file_system =
        statfs(existing).with_context(|| format!("cannot inspect {}", existing.display()))?;
    Ok(FILE_SERVERS.contains(&(file_system.filesystem_type().0 as u32)))
}

/// Waits for a thread, and passes its panic on.
fn join<T>(thread: ScopedJoinHandle<'_, T>) -> T {
    thread.join().unwrap_or_else(|payload| panic::resume_unwind(payload))
}

/// The values of `statfs` for NFS, SMB, CIFS, SMB2 and FUSE.
const FILE_SERVERS: [u32; 5] = [0x6969, 0x517b, 0xff53_4d42, 0xfe53_4d42, 0x6573_5546];
