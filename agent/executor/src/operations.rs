//! Carries out each request on this host.

mod compose;
mod data;
mod files;
mod images;
mod system;
mod docker;
pub(crate) mod host_tools;
pub(crate) mod lock;
pub(crate) mod step;
mod tools_image;
pub(crate) mod programs;

use self::step::Step;
use crate::protocol::Call;

/// The implementation of a request.
pub(crate) trait Operation: Call {
    fn perform(self, step: &mut Step<'_>) -> anyhow::Result<Self::Response>;

    /// Returns the account that performs the request.
    fn account(&self) -> Account<'_> {
        Account::Login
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
