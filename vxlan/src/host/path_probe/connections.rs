//! The sockets of the TCP probes.
//!
//! A probe connects to a closed port, and the remote kernel responds with a reset. Both kernels
//! leave the checksum to the network card (`CHECKSUM_PARTIAL`), as they do for containers' TCP and
//! UDP packets. The checksum of a ping is always computed in software.

use std::{
    collections::BTreeMap,
    io,
    net::{Ipv6Addr, SocketAddr},
    os::fd::AsFd as _,
};

use nix::{
    poll::{PollFd, PollFlags, PollTimeout, poll},
    sys::socket::{setsockopt, sockopt},
};
use socket2::{Domain, Socket, Type};
use weft_desired::PROBE_PORT;

use crate::{Namespace, NamespaceError, fast_path::SHORTCUT_PROBE};

/// The outstanding connection attempts, by peer.
#[derive(Debug, Default)]
pub(super) struct Connections(BTreeMap<Ipv6Addr, Socket>);

impl Connections {
    /// Starts a connection from `namespace` to each of `peers`. Returns the peers for which no
    /// attempt could be started. `takes_shortcut` selects the peers whose probe must be sent like
    /// the packets of the fast path's tunnel shortcut, without a UDP checksum.
    pub(super) async fn start(
        &mut self,
        namespace: &Namespace,
        mut peers: Vec<Ipv6Addr>,
        takes_shortcut: impl Fn(Ipv6Addr) -> bool,
    ) -> Vec<Ipv6Addr> {
        if peers.is_empty() {
            return peers;
        }

        let probes: Vec<_> = peers.iter().map(|to| (*to, takes_shortcut(*to))).collect();
        let started = namespace.run_async(move || {
            let mut sockets = BTreeMap::new();
            for (to, takes_shortcut) in probes {
                match connect(to, takes_shortcut) {
                    Ok(socket) => drop(sockets.insert(to, socket)),
                    Err(error) => tracing::debug!(%to, %error, "failed to send TCP probe"),
                }
            }
            Ok::<_, NamespaceError>(sockets)
        });

        let started = started.await.unwrap_or_default();
        peers.retain(|peer| !started.contains_key(peer));
        self.0.extend(started);
        peers
    }

    /// Removes the attempts that have ended, and returns whether each peer responded. Does not
    /// block.
    pub(super) fn ended(&mut self) -> Vec<(Ipv6Addr, bool)> {
        let sockets = self.0.values();
        let mut polled: Vec<_> =
            sockets.map(|socket| PollFd::new(socket.as_fd(), PollFlags::POLLOUT)).collect();
        if polled.is_empty() || poll(&mut polled, PollTimeout::ZERO).is_err() {
            return Vec::new();
        }

        let ready = self.0.iter().zip(polled).filter(|(_, polled)| polled.any() == Some(true));
        // A refused connection counts as a response, because the peer's kernel sent the reset.
        let has_responded = |socket: &Socket| match socket.take_error() {
            Ok(error) => error.is_none_or(|error| error.kind() == io::ErrorKind::ConnectionRefused),
            Err(_) => false,
        };
        let ended: Vec<_> =
            ready.map(|((peer, socket), _)| (*peer, has_responded(socket))).collect();

        for (peer, _) in &ended {
            self.0.remove(peer);
        }
        ended
    }

    /// Abandons the attempts that are no longer `wanted`.
    pub(super) fn retain(&mut self, wanted: impl Fn(Ipv6Addr) -> bool) {
        self.0.retain(|peer, _| wanted(*peer));
    }
}

fn connect(to: Ipv6Addr, takes_shortcut: bool) -> io::Result<Socket> {
    let socket = Socket::new(Domain::IPV6, Type::STREAM.nonblocking(), None)?;
    if takes_shortcut {
        setsockopt(&socket, sockopt::Priority, &SHORTCUT_PROBE.cast_signed())?;
    }
    match socket.connect(&SocketAddr::new(to.into(), PROBE_PORT).into()) {
        Err(error) if error.raw_os_error() != Some(libc::EINPROGRESS) => Err(error),
        _ => Ok(socket),
    }
}
