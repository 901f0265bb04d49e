//! Sends many connection attempts at once, and serves them, from one thread.

use std::{
    collections::BTreeSet,
    io::{ErrorKind, Read as _, Write as _},
    net::{IpAddr, SocketAddr, TcpListener, UdpSocket},
    path::Path,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use socket2::{Domain, Socket, Type};
use weft_testbed::{in_network_namespace, pace};

/// How long to keep listening for attempts that should be dropped. A packet crosses the lab within
/// the system call that sends it, so this only has to cover deferred work in the kernel.
const GRACE: Duration = Duration::from_millis(20);

#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum Protocol {
    Tcp,
    Udp,
}

impl Protocol {
    pub(super) const ALL: [Self; 2] = [Self::Tcp, Self::Udp];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Attempt {
    pub(super) protocol: Protocol,
    pub(super) from: SocketAddr,
    pub(super) to: SocketAddr,
    pub(super) expected: Outcome,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Outcome {
    /// The server with this id responded.
    Answered(u8),
    /// A server received the datagram, but the client received no response.
    OneWay,
    Failed(ErrorKind),
    Dropped,
}

/// Non-blocking servers that respond with their id.
#[derive(Debug, Default)]
pub(super) struct Servers(Vec<(u8, TcpListener, UdpSocket)>);

impl Servers {
    /// Binds each address separately, so that UDP responses come from the right one.
    pub(super) fn add(
        &mut self,
        id: u8,
        namespace: &Path,
        ips: &[IpAddr],
        ports: &[u16],
    ) -> anyhow::Result<()> {
        in_network_namespace(namespace, || {
            for at in ips.iter().flat_map(|ip| ports.iter().map(|port| (*ip, *port))) {
                let (tcp, udp) = (TcpListener::bind(at)?, UdpSocket::bind(at)?);
                tcp.set_nonblocking(true)?;
                udp.set_nonblocking(true)?;
                self.0.push((id, tcp, udp));
            }
            Ok(())
        })
    }

    /// Sends all `attempts` from `namespace`, and returns their outcomes. Waits up to `timeout` for
    /// those that are expected to succeed.
    pub(super) fn probe(
        &self,
        namespace: &Path,
        attempts: &[Attempt],
        timeout: Duration,
    ) -> anyhow::Result<Vec<Outcome>> {
        let sockets: Vec<Socket> = in_network_namespace(namespace, || {
            let start = |attempt| start(attempt).with_context(|| format!("{attempt:?}"));
            attempts.iter().map(start).collect()
        })?;
        let mut outcomes = vec![Outcome::Dropped; attempts.len()];
        let mut received = BTreeSet::new();
        let sent = Instant::now();
        loop {
            let elapsed = sent.elapsed();
            self.serve(&mut received);
            let mut is_waiting = false;
            for ((attempt, mut socket), outcome) in attempts.iter().zip(&sockets).zip(&mut outcomes)
            {
                if !matches!(outcome, Outcome::Dropped | Outcome::OneWay) {
                    continue;
                }
                let mut id = [0];
                match socket.read_exact(&mut id).map_err(|error| error.kind()) {
                    Ok(()) => *outcome = Outcome::Answered(id[0]),
                    Err(ErrorKind::WouldBlock) => {
                        is_waiting |= attempt.expected != Outcome::Dropped;
                        if received.contains(attempt.from.to_string().as_bytes()) {
                            *outcome = Outcome::OneWay;
                        }
                    }
                    Err(kind) => *outcome = Outcome::Failed(kind),
                }
            }
            if elapsed > if is_waiting { timeout } else { GRACE } {
                return Ok(outcomes);
            }
            pace(Duration::from_millis(5));
        }
    }

    /// Responds to all pending requests, and adds the payloads of datagrams to `received`.
    fn serve(&self, received: &mut BTreeSet<Vec<u8>>) {
        let mut payload = [0; 64];
        // A response that cannot be sent shows as a wrong outcome at the client.
        for (id, tcp, udp) in &self.0 {
            while let Ok((mut stream, _)) = tcp.accept() {
                let _ = stream.write_all(&[*id]);
            }
            while let Ok((length, client)) = udp.recv_from(&mut payload) {
                received.insert(payload[..length].to_vec());
                let _ = udp.send_to(&[*id], client);
            }
        }
    }
}

/// Sends the first packet. A datagram carries its original source address, which NAT may change.
fn start(attempt: &Attempt) -> anyhow::Result<Socket> {
    let kind = if attempt.protocol == Protocol::Tcp { Type::STREAM } else { Type::DGRAM };
    let socket = Socket::new(Domain::for_address(attempt.to), kind.nonblocking(), None)?;
    socket.bind(&attempt.from.into())?;
    match socket.connect(&attempt.to.into()) {
        Err(error) if error.raw_os_error() == Some(nix::libc::EINPROGRESS) => {}
        connected => connected?,
    }
    if attempt.protocol == Protocol::Udp {
        socket.send(attempt.from.to_string().as_bytes())?;
    }
    Ok(socket)
}
