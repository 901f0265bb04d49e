//! Opens many connections at once from the lab's network namespaces.

use std::{
    io::{self, ErrorKind, Read as _},
    net::{IpAddr, Ipv4Addr, SocketAddr},
    os::fd::AsFd as _,
    time::{Duration, Instant},
};

use nix::{
    errno::Errno,
    poll::{PollFd, PollFlags, PollTimeout, poll},
};
use serde::{Deserialize, Serialize};
use socket2::{Domain, Socket, Type};
use weft_testbed::CONGESTION_CONTROL;

use super::netns::Netns;

#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Protocol {
    Tcp,
    Udp,
}

/// A connection to try.
#[derive(Clone, Debug)]
pub(crate) struct Dial {
    pub(crate) from: Netns,
    pub(crate) bind: Option<SocketAddr>,
    pub(crate) to: SocketAddr,
    pub(crate) protocol: Protocol,
}

impl Dial {
    /// Returns a non-blocking socket that has started to connect.
    pub(crate) fn connect(&self) -> io::Result<Socket> {
        let kind = match self.protocol {
            Protocol::Tcp => Type::STREAM,
            Protocol::Udp => Type::DGRAM,
        };
        let open = || Socket::new(Domain::for_address(self.to), kind.nonblocking(), None);
        let socket = self.from.enter(open)?;
        // A socket that lingers would keep its namespace alive.
        socket.set_linger(Some(Duration::ZERO))?;
        if self.protocol == Protocol::Tcp {
            socket.set_tcp_congestion(CONGESTION_CONTROL.as_bytes())?;
        }
        if let Some(address) = self.bind {
            socket.set_reuse_address(true)?;
            socket.bind(&address.into())?;
        }
        match socket.connect(&self.to.into()) {
            Err(error) if error.raw_os_error() != Some(Errno::EINPROGRESS as i32) => Err(error),
            _ => Ok(socket),
        }
    }

    fn start(&self) -> io::Result<Socket> {
        let socket = self.connect()?;
        if self.protocol == Protocol::Udp {
            socket.send(b"?")?;
        }
        Ok(socket)
    }
}

/// The first line from a [`Server`](super::server::Server).
#[derive(Clone, Debug)]
pub(crate) struct Greeting {
    pub(crate) server: String,
    /// The source address that the server saw.
    pub(crate) client: IpAddr,
}

impl Greeting {
    fn read(mut socket: &Socket) -> io::Result<Self> {
        let mut buffer = [0; 512];
        let length = socket.read(&mut buffer)?;
        let text = String::from_utf8_lossy(&buffer[..length]);
        let words = text.lines().next().and_then(|line| line.split_once(' '));
        let (server, client) = words.ok_or(ErrorKind::UnexpectedEof)?;
        Ok(Self { server: server.to_owned(), client: client.parse().map_err(io::Error::other)? })
    }
}

/// Opens all connections at once, and returns each with its greeting.
pub(crate) fn exchange<'a>(
    dials: impl IntoIterator<Item = &'a Dial>,
    timeout: Duration,
) -> Vec<io::Result<(Greeting, Socket)>> {
    let (mut results, mut waiting) = (Vec::new(), Vec::new());
    for (index, dial) in dials.into_iter().enumerate() {
        results.push(Err(match dial.start() {
            Ok(socket) => {
                waiting.push((index, socket));
                ErrorKind::TimedOut.into()
            }
            Err(error) => error,
        }));
    }
    let end = Instant::now() + timeout;
    while !waiting.is_empty() {
        let left = end.saturating_duration_since(Instant::now());
        let left = PollTimeout::try_from(left).expect("the timeout is short");
        let ready = readable(waiting.iter().map(|(_, socket)| socket), left);
        if ready.is_empty() {
            break;
        }
        for at in ready.into_iter().rev() {
            let (index, socket) = waiting.swap_remove(at);
            results[index] = Greeting::read(&socket).map(|greeting| (greeting, socket));
        }
    }
    results
}

/// Waits until sockets have data or an error, and returns their positions in ascending order.
pub(crate) fn readable<'a>(
    sockets: impl Iterator<Item = &'a Socket>,
    timeout: PollTimeout,
) -> Vec<usize> {
    let mut fds: Vec<_> = sockets.map(|it| PollFd::new(it.as_fd(), PollFlags::POLLIN)).collect();
    while poll(&mut fds, timeout) == Err(Errno::EINTR) {}
    (0..fds.len()).filter(|&at| fds[at].any().unwrap_or(true)).collect()
}

/// The time for which a TCP connection survives an outage.
pub(crate) const TCP_TIMEOUT: Duration = Duration::from_mins(15);

/// The addresses of two clients outside the cluster. The first also has a server, for egress and DNS.
pub(crate) const OUTSIDE: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::new(10, 99, 0, 1)), IpAddr::V4(Ipv4Addr::new(10, 99, 0, 2))];
