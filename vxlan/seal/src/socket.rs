//! The tunnel's UDP sockets, one per queue, over which the workers exchange encrypted packets with
//! peers.

use std::{
    io,
    net::{IpAddr, SocketAddr, UdpSocket},
    os::fd::{AsFd, AsRawFd, BorrowedFd, RawFd},
};

use nix::errno::Errno;
use socket2::{Domain, Protocol, SockAddr, Type};

use crate::{Offload, OffloadState, mmsg, offload::Offloads};

/// The socket buffer size needed for bursts. The kernel's default holds only a few milliseconds of
/// traffic.
pub(crate) const BUFFER_BYTES: usize = 8 << 20;

/// The unconnected UDP socket of one queue, with fragmentation disabled.
#[derive(Debug)]
pub(crate) struct QueueSocket {
    udp: UdpSocket,
    local: SocketAddr,
}

#[derive(Debug, thiserror::Error)]
pub enum SocketError {
    #[error(
        "failed to bind tunnel port {address}/udp: free the port or set a different `sealed_port`"
    )]
    Bind {
        address: SocketAddr,
        #[source]
        source: io::Error,
    },
    #[error("failed to {op} on tunnel socket {address}/udp")]
    Option {
        address: SocketAddr,
        op: &'static str,
        #[source]
        source: io::Error,
    },
}

impl QueueSocket {
    /// Binds a socket, enables its offloads and records their state in `offloads`.
    ///
    /// Also returns a warning for the operator if the kernel granted smaller buffers than
    /// requested.
    pub(crate) fn bind(
        address: SocketAddr,
        offloads: &Offloads,
    ) -> Result<(Self, Option<String>), SocketError> {
        let bound = |source| SocketError::Bind { address, source };
        let failed = |op| move |source| SocketError::Option { address, op, source };

        let socket =
            socket2::Socket::new(Domain::for_address(address), Type::DGRAM, Some(Protocol::UDP))
                .map_err(bound)?;
        socket.set_nonblocking(true).map_err(failed("set O_NONBLOCK"))?;
        if address.is_ipv6() {
            socket.set_only_v6(true).map_err(failed("set IPV6_V6ONLY"))?;
        }
        let fd = socket.as_raw_fd();
        options::never_fragment(fd, address.ip())
            .map_err(|errno| failed("disable fragmentation")(errno.into()))?;
        let warning = raise_buffers(&socket, address);
        socket.bind(&address.into()).map_err(bound)?;

        probe(offloads, Offload::UdpSegment, || options::set_segment(fd, 0));
        probe(offloads, Offload::UdpGro, || options::set_gro(fd, true));
        let udp = UdpSocket::from(socket);
        let local = udp.local_addr().map_err(failed("read the local address"))?;
        Ok((Self { udp, local }, warning))
    }

    pub(crate) fn local(&self) -> SocketAddr {
        self.local
    }

    /// Sends one datagram with underlay fragmentation allowed, for packets that the sender cannot
    /// shrink.
    ///
    /// # Errors
    ///
    /// Returns the error from `setsockopt` or `sendto`.
    pub(crate) fn send_fragmentable(&self, datagram: &[u8], to: &SockAddr) -> io::Result<()> {
        // Concurrent sends on this socket briefly lose DF, which is harmless.
        options::may_fragment(self.udp.as_raw_fd(), self.local.ip())?;
        let sent = mmsg::send_one(self, datagram, to);
        options::never_fragment(self.udp.as_raw_fd(), self.local.ip())?;
        sent
    }
}

impl AsFd for QueueSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.udp.as_fd()
    }
}

fn probe(offloads: &Offloads, offload: Offload, ask: impl Fn() -> Result<(), Errno>) {
    if offloads.state(offload) == OffloadState::Off {
        return;
    }
    let state = match ask() {
        Ok(()) => OffloadState::On,
        Err(errno) => OffloadState::Unsupported(format!("{offload}: {errno}")),
    };
    offloads.probed(offload, state);
}

/// Disables UDP checksums, which makes the kernel reject `UDP_SEGMENT` sends.
#[cfg(test)]
pub(crate) fn forbid_checksums(socket: &QueueSocket) -> Result<(), Errno> {
    options::forbid_checksums(socket.udp.as_raw_fd())
}

#[cfg(test)]
pub(crate) fn enable_gro(socket: &impl AsRawFd) -> Result<(), Errno> {
    options::set_gro(socket.as_raw_fd(), true)
}

/// Disables local and in-transit fragmentation on `socket`, and makes it ignore the kernel's cached
/// path MTU. `own` selects the address family.
///
/// # Errors
///
/// Returns the error from `setsockopt`.
pub fn never_fragment(socket: &impl AsRawFd, own: IpAddr) -> io::Result<()> {
    Ok(options::never_fragment(socket.as_raw_fd(), own)?)
}

/// Requests send and receive buffers of [`BUFFER_BYTES`], exceeding the system limit if the process
/// has `CAP_NET_ADMIN`. Returns a warning if the kernel grants less.
fn raise_buffers(socket: &socket2::Socket, address: SocketAddr) -> Option<String> {
    let fd = socket.as_raw_fd();
    if options::force_buffers(fd, BUFFER_BYTES).is_err() {
        // Without `CAP_NET_ADMIN`, the kernel silently clamps the sizes to the system limit.
        let _ = socket.set_recv_buffer_size(BUFFER_BYTES);
        let _ = socket.set_send_buffer_size(BUFFER_BYTES);
    }
    // The kernel reports twice the requested size, to account for its own overhead.
    let granted = |size: io::Result<usize>| size.unwrap_or_default() / 2;
    let receive = granted(socket.recv_buffer_size());
    let send = granted(socket.send_buffer_size());
    (receive.min(send) < BUFFER_BYTES).then(|| {
        format!(
            "socket {address}/udp has buffers of {} KiB (receive) and {} KiB (send) instead \
             of {} KiB, so bursts will be dropped: give the agent CAP_NET_ADMIN or raise \
             net.core.rmem_max and net.core.wmem_max",
            receive >> 10,
            send >> 10,
            BUFFER_BYTES >> 10,
        )
    })
}

#[expect(unsafe_code, reason = "these socket options have no safe wrapper")]
mod options {
    use super::{Errno, IpAddr, RawFd};

    pub(super) fn never_fragment(fd: RawFd, own: IpAddr) -> Result<(), Errno> {
        // `IP_PMTUDISC_PROBE` sets DF and leaves path MTU discovery to the tunnel, so one peer's
        // path MTU does not latch an error on the shared socket (ip(7)).
        match own {
            IpAddr::V4(_) => {
                set(fd, libc::IPPROTO_IP, libc::IP_MTU_DISCOVER, libc::IP_PMTUDISC_PROBE)
            }
            IpAddr::V6(_) => {
                set(fd, libc::IPPROTO_IPV6, libc::IPV6_MTU_DISCOVER, libc::IPV6_PMTUDISC_PROBE)
            }
        }
    }

    pub(super) fn may_fragment(fd: RawFd, own: IpAddr) -> Result<(), Errno> {
        match own {
            IpAddr::V4(_) => {
                set(fd, libc::IPPROTO_IP, libc::IP_MTU_DISCOVER, libc::IP_PMTUDISC_DONT)
            }
            IpAddr::V6(_) => {
                set(fd, libc::IPPROTO_IPV6, libc::IPV6_MTU_DISCOVER, libc::IPV6_PMTUDISC_DONT)
            }
        }
    }

    pub(super) fn force_buffers(fd: RawFd, bytes: usize) -> Result<(), Errno> {
        let bytes = libc::c_int::try_from(bytes).map_err(|_| Errno::EINVAL)?;
        set(fd, libc::SOL_SOCKET, libc::SO_RCVBUFFORCE, bytes)?;
        set(fd, libc::SOL_SOCKET, libc::SO_SNDBUFFORCE, bytes)
    }

    /// Sets the default `UDP_SEGMENT` size, where 0 disables segmentation. Fails if the kernel
    /// lacks the option.
    pub(super) fn set_segment(fd: RawFd, bytes: libc::c_int) -> Result<(), Errno> {
        set(fd, libc::SOL_UDP, libc::UDP_SEGMENT, bytes)
    }

    pub(super) fn set_gro(fd: RawFd, on: bool) -> Result<(), Errno> {
        set(fd, libc::SOL_UDP, libc::UDP_GRO, on.into())
    }

    #[cfg(test)]
    pub(super) fn forbid_checksums(fd: RawFd) -> Result<(), Errno> {
        set(fd, libc::SOL_SOCKET, libc::SO_NO_CHECK, 1)
    }

    fn set(fd: RawFd, level: i32, name: i32, value: libc::c_int) -> Result<(), Errno> {
        let size = size_of::<libc::c_int>() as libc::socklen_t;
        // SAFETY: `value` is a C int of `size` bytes that outlives the call.
        let result = unsafe { libc::setsockopt(fd, level, name, (&raw const value).cast(), size) };
        Errno::result(result).map(drop)
    }
}
