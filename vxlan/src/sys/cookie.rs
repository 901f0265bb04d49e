//! Network namespace cookies: numbers that identify a namespace until the host reboots.

#![expect(unsafe_code, reason = "libc has no wrappers for fsopen(2), fsconfig(2) and fsmount(2)")]

use std::{
    io,
    os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd, RawFd},
    ptr,
};

use nix::{
    errno::Errno,
    fcntl::AtFlags,
    getsockopt_impl, sockopt_impl,
    sys::{
        socket::{AddressFamily, SockFlag, SockType, getsockopt, socket},
        stat::fstatat,
    },
};

/// Returns the cookie of the calling thread's network namespace.
pub(crate) fn of_current() -> io::Result<u64> {
    let socket = socket(AddressFamily::Unix, SockType::Datagram, SockFlag::SOCK_CLOEXEC, None)?;
    match getsockopt(&socket, NetnsCookie) {
        // Kernels before Linux 5.14 lack `SO_NETNS_COOKIE`, so use another unique number there.
        Err(Errno::ENOPROTOOPT) => Ok(loopback_inode()?),
        cookie => Ok(cookie?),
    }
}

/// Returns the sysfs inode number of the calling thread's loopback interface.
///
/// This number replaces the cookie on older kernels: the interface lives as long as its namespace,
/// and sysfs does not reuse inode numbers. A sysfs mount shows the interfaces of the namespace in
/// which it was created. This function therefore creates its own mount, without attaching it to any
/// directory.
fn loopback_inode() -> nix::Result<u64> {
    let owned = |fd: libc::c_long| {
        // SAFETY: the system call returned a new descriptor, which nothing else owns.
        Errno::result(fd).map(|fd| unsafe { OwnedFd::from_raw_fd(fd as RawFd) })
    };

    // SAFETY: the name is a NUL-terminated string.
    let context =
        owned(unsafe { libc::syscall(libc::SYS_fsopen, c"sysfs".as_ptr(), FSOPEN_CLOEXEC) })?;
    let fd = context.as_raw_fd();
    let none = ptr::null::<libc::c_char>();
    // SAFETY: this command takes neither a key nor a value.
    Errno::result(unsafe {
        libc::syscall(libc::SYS_fsconfig, fd, FSCONFIG_CMD_CREATE, none, none, 0)
    })?;

    // SAFETY: all arguments are integers.
    let sysfs = owned(unsafe { libc::syscall(libc::SYS_fsmount, fd, FSMOUNT_CLOEXEC, 0) })?;
    Ok(fstatat(&sysfs, "class/net/lo", AtFlags::empty())?.st_ino)
}

sockopt_impl!(NetnsCookie, GetOnly, libc::SOL_SOCKET, libc::SO_NETNS_COOKIE, u64);

// From `include/uapi/linux/mount.h`.
const FSOPEN_CLOEXEC: libc::c_uint = 1;
const FSCONFIG_CMD_CREATE: libc::c_uint = 6;
const FSMOUNT_CLOEXEC: libc::c_uint = 1;

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::sys::namespace::{Namespace, NamespaceError};

    #[test]
    #[ignore = "needs root: run `make test`"]
    fn loopback_inode_is_stable_and_not_reused() {
        let mut seen = BTreeSet::new();
        for _ in 0..20 {
            let namespace = Namespace::temporary().unwrap();
            let read = || namespace.run(|| Ok::<_, NamespaceError>(loopback_inode().unwrap()));
            let inode = read().unwrap();
            assert_eq!(read().unwrap(), inode);
            assert!(seen.insert(inode), "{inode} is in {seen:?}");
        }
    }
}
