//! Access to a sandbox's original resolver, to which its queries for external names are forwarded.

use std::{fmt, io, pin::Pin, sync::Arc};

/// A factory for sockets connected to a sandbox's own resolver. The sockets must be created in the
/// sandbox's network namespace.
pub type Open<T> =
    Arc<dyn Fn() -> Pin<Box<dyn Future<Output = io::Result<T>> + Send>> + Send + Sync>;

/// A sandbox's original resolver, such as Docker's at 127.0.0.11.
///
/// The sandbox's queries for non-cluster names go to this resolver instead of the host's resolvers.
#[derive(Clone)]
pub struct Fallback {
    /// Opens a UDP socket connected to the resolver.
    pub udp: Open<std::net::UdpSocket>,
    pub tcp: Open<std::net::TcpStream>,
}

impl fmt::Debug for Fallback {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Fallback")
    }
}
