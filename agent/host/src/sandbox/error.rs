//! The error of a sandbox that `weft run` creates.

use std::io;

use weft_vxlan::{NamespaceError, NetlinkError};

#[derive(Debug, thiserror::Error)]
pub enum SandboxError {
    #[error("cannot create namespaces (`weft run` must run as root)")]
    Unshare(#[source] nix::Error),
    #[error(transparent)]
    Network(#[from] NamespaceError),
    #[error("cannot bring up the loopback interface")]
    Loopback(#[source] NetlinkError),
    #[error("cannot mount the container's own {target}")]
    Cover { target: String, source: io::Error },
    #[error("cannot redirect the background process's output to /dev/null")]
    Output(#[source] io::Error),
}
