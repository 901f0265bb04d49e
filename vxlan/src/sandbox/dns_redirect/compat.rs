//! Public functions that are kept only for compatibility with earlier releases.

use std::net::Ipv4Addr;

use super::{
    flush_queries, replace_hold,
    rules::{self, DNS_PORT, HELD},
};
use crate::sys::{namespace::Namespace, reconcile::KernelError};

/// Drops DNS queries that arrive while no redirect is active, until
/// [`refuse_dns`](super::refuse_dns) is called.
///
/// Without this, such queries are refused. The C library retries a dropped query, so the next agent
/// can answer it. Call this after [`redirect_dns`](super::redirect_dns).
///
/// # Errors
///
/// Fails if the sandbox no longer exists or the kernel rejects the rules.
pub fn hold_dns(sandbox: &Namespace, resolver: Ipv4Addr) -> Result<(), KernelError> {
    replace_hold(sandbox, &rules::hold(HELD, resolver))?;
    flush_queries(sandbox, resolver, |port| port == DNS_PORT);
    Ok(())
}
