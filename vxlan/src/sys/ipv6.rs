//! Detects kernels that run without IPv6.

use std::{fs, sync::LazyLock};

use nix::{
    errno::Errno,
    sys::socket::{AddressFamily, SockFlag, SockType, socket},
};

use crate::sys::namespace::{Namespace, NamespaceError};

/// Returns whether the kernel supports IPv6. It does not if it was booted with `ipv6.disable=1`.
pub fn has_ipv6() -> bool {
    static SUPPORTED: LazyLock<bool> = LazyLock::new(|| {
        let opened = socket(AddressFamily::Inet6, SockType::Datagram, SockFlag::SOCK_CLOEXEC, None);
        !matches!(opened, Err(Errno::EAFNOSUPPORT))
    });
    *SUPPORTED
}

/// Enables IPv6 on the future interfaces of a namespace that weft created. New namespaces have it
/// disabled if the kernel was booted with `ipv6.disable_ipv6=1`.
pub(crate) fn enable(namespace: &Namespace) -> Result<(), NamespaceError> {
    namespace.run(|| {
        // Ignore a failure. A network that needs IPv6 reports an error later, when it cannot add
        // its address.
        let _ = fs::write("/proc/sys/net/ipv6/conf/default/disable_ipv6", "0");
        Ok(())
    })
}
