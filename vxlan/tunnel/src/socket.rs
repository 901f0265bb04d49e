//! The tunnel's UDP sockets, one per queue, over which the workers exchange encrypted packets with
//! peers.

use std::{
    io,
    net::{IpAddr, SocketAddr, UdpSocket},
    os::fd::{AsFd, AsRawFd as _, BorrowedFd},
};

use nix::{
    errno::Errno,
    sys::socket::{setsockopt, sockopt},
};
use rustix::net::sockopt::{
    Ipv4PathMtuDiscovery, Ipv6PathMtuDiscovery, set_ip_mtu_discover, set_ipv6_mtu_discover,
};
use socket2::{Domain, Protocol, Type};

use crate::{Offload, OffloadState, offload::Offloads};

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
        forbid_fragments(&socket, address.ip()).map_err(failed("disable fragmentation"))?;
        let warning = raise_buffers(&socket, address);
        // Allow binding to an address that the host does not have at present, for example while a
        // VPN is down.
        let freebind = match address {
            SocketAddr::V4(_) => socket.set_freebind_v4(true),
            SocketAddr::V6(_) => socket.set_freebind_v6(true),
        };
        freebind.map_err(failed("set IP_FREEBIND"))?;
        socket.bind(&address.into()).map_err(bound)?;

        // Test for UDP GSO by setting a segment size of 0, which changes nothing but fails if the
        // kernel lacks the option.
        probe(offloads, Offload::UdpSegment, || setsockopt(&socket, sockopt::UdpGsoSegment, &0));
        probe(offloads, Offload::UdpGro, || enable_gro(&socket));
        let udp = UdpSocket::from(socket);
        let local = udp.local_addr().map_err(failed("read the local address"))?;
        Ok((Self { udp, local }, warning))
    }

    pub(crate) fn local(&self) -> SocketAddr {
        self.local
    }

    /// Returns the memory of the packets that the socket has sent and that are still in the host.
    #[expect(unsafe_code, reason = "no library wraps SIOCOUTQ")]
    pub(crate) fn unsent_bytes(&self) -> io::Result<usize> {
        let mut bytes: libc::c_int = 0;
        // SAFETY: the socket is open, and `SIOCOUTQ`, which udp(7) also names `TIOCOUTQ`, writes one
        // C int.
        Errno::result(unsafe {
            libc::ioctl(self.udp.as_raw_fd(), libc::TIOCOUTQ, &raw mut bytes)
        })?;
        usize::try_from(bytes).map_err(io::Error::other)
    }
}

impl AsFd for QueueSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.udp.as_fd()
    }
}

/// Tries to enable `offload` with `ask`, and records the result, unless it is disabled in the
/// configuration.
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
    use nix::{setsockopt_impl, sockopt_impl};
    sockopt_impl!(NoCheck, SetOnly, libc::SOL_SOCKET, libc::SO_NO_CHECK, bool);
    setsockopt(socket, NoCheck, &true)
}

pub(crate) fn enable_gro(socket: &impl AsFd) -> Result<(), Errno> {
    setsockopt(socket, sockopt::UdpGroSegment, &true)
}

/// Disables local and in-transit fragmentation on `socket`, and makes it ignore the kernel's cached
/// path MTU. `own` selects the address family.
///
/// # Errors
///
/// Returns the error from `setsockopt`.
pub fn forbid_fragments(socket: &impl AsFd, own: IpAddr) -> io::Result<()> {
    // `IP_PMTUDISC_PROBE` sets DF but ignores the kernel's cached path MTU (ip(7)). The tunnel
    // discovers each path's MTU itself, so an ICMP error about one peer must not make sends on the
    // shared socket fail.
    match own {
        IpAddr::V4(_) => Ok(set_ip_mtu_discover(socket, Ipv4PathMtuDiscovery::PROBE)?),
        IpAddr::V6(_) => Ok(set_ipv6_mtu_discover(socket, Ipv6PathMtuDiscovery::PROBE)?),
    }
}

/// Requests send and receive buffers of [`BUFFER_BYTES`], exceeding the system limit if the process
/// has `CAP_NET_ADMIN`. Returns a warning if the kernel grants less.
fn raise_buffers(socket: &socket2::Socket, address: SocketAddr) -> Option<String> {
    let forced = setsockopt(socket, sockopt::RcvBufForce, &BUFFER_BYTES)
        .and_then(|()| setsockopt(socket, sockopt::SndBufForce, &BUFFER_BYTES));
    if forced.is_err() {
        // Fall back to the unprivileged options, which the kernel silently clamps to the system
        // limit.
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
