//! The failures of health probes.

use std::{io, mem, net::SocketAddr, path::PathBuf};

use weft_model::Chain;
use weft_vxlan::NamespaceError;

/// The reason why a health probe failed. The message is shown to users.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub(super) enum Failure {
    #[error("the health check timed out after {milliseconds} ms")]
    TimedOut { milliseconds: u32 },
    #[error("cannot connect to {address}: {why}")]
    Connect { address: SocketAddr, why: String },
    #[error("HTTP request to {address} failed: {why}")]
    NotHttp { address: SocketAddr, why: String },
    #[error("TLS handshake with {address} failed: {why}")]
    NotTls { address: SocketAddr, why: String },
    #[error("cannot build the request GET {path}: {why}")]
    Request { path: String, why: String },
    #[error("GET {path} returned status {status}, expected {wanted}")]
    Status { path: String, status: u16, wanted: String },
    #[error("the response to GET {path} does not contain {text:?} in its first {limit} bytes")]
    Body { path: String, text: String, limit: usize },
    #[error("the health check failed with {status}{}{output}", if output.is_empty() { "" } else { ": " })]
    Exit { status: String, output: String },
    #[error(
        "check program {name} not found in {} on the backend's host; install it in that directory",
        directory.display()
    )]
    NoProgram { name: String, directory: PathBuf },
    #[error("cannot run {}: {why}", program.display())]
    NotRun { program: PathBuf, why: String },
    #[error(
        "engine health checks need a Docker or Podman container; use a tcp, http or exec \
         check instead"
    )]
    NoEngine,
    #[error(
        "the container has no Docker health check; add one, or give the service a tcp, http \
         or exec check"
    )]
    NoEngineCheck,
    #[error("Docker reports the container as unhealthy")]
    Engine,
    #[error("cannot enter the network namespace: {why}")]
    Namespace { why: String },
}

impl Failure {
    pub(super) fn connect(address: SocketAddr, error: &io::Error) -> Self {
        Self::Connect { address, why: error.to_string() }
    }

    pub(super) fn namespace(error: &NamespaceError) -> Self {
        Self::Namespace { why: Chain(error).to_string() }
    }

    /// Returns whether two failures have the same cause, ignoring details that vary between probes.
    pub(super) fn has_same_cause(&self, other: &Self) -> bool {
        match (self, other) {
            // A program's output may differ on every run, so compare only the exit status.
            (Self::Exit { status, .. }, Self::Exit { status: other, .. }) => status == other,
            (Self::Status { status, .. }, Self::Status { status: other, .. }) => status == other,
            _ => mem::discriminant(self) == mem::discriminant(other),
        }
    }
}

impl From<NamespaceError> for Failure {
    fn from(error: NamespaceError) -> Self {
        Self::namespace(&error)
    }
}
