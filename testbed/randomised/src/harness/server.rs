//! The server in each container. It runs as a thread of the test, with sockets in the container's
//! network namespace.

use std::{
    fs::{self, File},
    io::{self, ErrorKind, Read as _},
    net::{Ipv6Addr, Shutdown, SocketAddr, UdpSocket},
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use anyhow::Context as _;
use nix::{
    poll::PollTimeout,
    sys::socket::{setsockopt, sockopt::SndBufForce},
};
use socket2::{Domain, SockAddr, Socket, Type};
use weft_testbed::{CONGESTION_CONTROL, dns_response};

use super::{
    netns::Netns,
    sockets::{OUTSIDE, TCP_TIMEOUT, readable},
};

/// Serves a namespace, and keeps it alive until the value is dropped.
///
/// TCP ports 80 and 81 send a [greeting](super::sockets::Greeting) and then echo, until they
/// receive [`HALF_CLOSE`]. UDP port 80 replies with the greeting. TCP port 90 answers HTTP health
/// checks.
#[derive(Debug)]
pub(crate) struct Server {
    namespace: Arc<File>,
    sick: Arc<AtomicBool>,
    stop: Socket,
    thread: Option<JoinHandle<()>>,
}

impl Server {
    pub(crate) fn start(namespace: &Path, name: &str) -> anyhow::Result<Self> {
        Self::start_on(namespace, name, &PORTS)
    }

    /// Starts a server that also answers DNS queries, unless it is sick. Only [`DOMAIN`] and the
    /// names below it exist.
    pub(crate) fn start_with_dns(namespace: &Path, name: &str) -> anyhow::Result<Self> {
        Self::start_on(namespace, name, &[&PORTS[..], &[(Role::Dns, 53)]].concat())
    }

    fn start_on(namespace: &Path, name: &str, ports: &[(Role, u16)]) -> anyhow::Result<Self> {
        let context = || format!("cannot start the server of {name}");
        let namespace = Arc::new(File::open(namespace).with_context(context)?);
        let (stop, stopped) = Socket::pair(Domain::UNIX, Type::STREAM, None)?;
        let mut sockets = Netns::of(&namespace).enter(|| listen(ports)).with_context(context)?;
        sockets.push((Role::Stop, stopped));
        let sick = Arc::<AtomicBool>::default();
        let task = Task { name: name.to_owned(), sick: Arc::clone(&sick), sockets };
        Ok(Self { namespace, sick, stop, thread: Some(thread::spawn(|| task.run())) })
    }

    pub(crate) fn netns(&self) -> Netns {
        Netns::of(&self.namespace)
    }

    /// Makes the health check fail or pass.
    pub(crate) fn set_sick(&self, sick: bool) {
        self.sick.store(sick, Ordering::Relaxed);
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.stop.shutdown(Shutdown::Both);
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Role {
    Stop,
    Datagrams,
    Dns,
    EchoListener,
    HealthListener,
    Echo,
    Health,
}

struct Task {
    name: String,
    sick: Arc<AtomicBool>,
    sockets: Vec<(Role, Socket)>,
}

impl Task {
    fn run(mut self) {
        loop {
            let ready = readable(self.sockets.iter().map(|it| &it.1), PollTimeout::NONE);
            for at in ready.into_iter().rev() {
                let (role, socket) = &self.sockets[at];
                match (*role, self.serve(*role, socket)) {
                    (Role::Stop, _) => return,
                    (_, Ok(accepted)) => self.sockets.extend(accepted),
                    (_, Err(error)) if error.kind() == ErrorKind::WouldBlock => {}
                    (Role::Echo | Role::Health, Err(_)) => drop(self.sockets.swap_remove(at)),
                    (
                        Role::Datagrams | Role::Dns | Role::EchoListener | Role::HealthListener,
                        Err(_),
                    ) => {}
                }
            }
        }
    }

    /// Handles a readable socket, and returns the connection that it accepted.
    fn serve(&self, role: Role, mut socket: &Socket) -> io::Result<Option<(Role, Socket)>> {
        let mut buffer = [0; 4096];
        match role {
            Role::Stop => {}
            Role::Datagrams => {
                let client = UdpSocket::from(socket.try_clone()?).recv_from(&mut buffer)?.1.into();
                socket.send_to(self.greeting(&client).as_bytes(), &client)?;
            }
            Role::Dns => {
                let (length, client) =
                    UdpSocket::from(socket.try_clone()?).recv_from(&mut buffer)?;
                let zone = |name: &str| {
                    name.ends_with(DOMAIN).then_some(OUTSIDE[0]).into_iter().collect::<Vec<_>>()
                };
                if !self.sick.load(Ordering::Relaxed)
                    && let Some(response) = dns_response(&buffer[..length], zone)
                {
                    socket.send_to(&response, &client.into())?;
                }
            }
            Role::EchoListener => {
                let (connection, client) = socket.accept()?;
                connection.set_nonblocking(true)?;
                connection.send(self.greeting(&client).as_bytes())?;
                return Ok(Some((Role::Echo, connection)));
            }
            Role::HealthListener => return Ok(Some((Role::Health, socket.accept()?.0))),
            Role::Echo | Role::Health => {
                let reply: &[u8] = match socket.read(&mut buffer)? {
                    0 => return Err(ErrorKind::UnexpectedEof.into()),
                    _ if role == Role::Echo && buffer[0] == HALF_CLOSE => {
                        return socket.shutdown(Shutdown::Write).map(|()| None);
                    }
                    length if role == Role::Echo => &buffer[..length],
                    _ if self.sick.load(Ordering::Relaxed) => SICK,
                    _ => HEALTHY,
                };
                socket.send(reply)?;
            }
        }
        Ok(None)
    }

    fn greeting(&self, client: &SockAddr) -> String {
        let client = client.as_socket().expect("the server has only IP sockets");
        format!("{} {}\n", self.name, client.ip().to_canonical())
    }
}

fn listen(ports: &[(Role, u16)]) -> io::Result<Vec<(Role, Socket)>> {
    // From Linux 6.15, this shortens the wait for a retransmission after an outage.
    let _ = fs::write("/proc/sys/net/ipv4/tcp_rto_max_ms", "1000");
    // Keep both ends of a handshake alive for a minute despite that.
    fs::write("/proc/sys/net/ipv4/tcp_syn_retries", "60")?;
    fs::write("/proc/sys/net/ipv4/tcp_synack_retries", "60")?;
    let open = |(role, port)| {
        let kind =
            if matches!(role, Role::Datagrams | Role::Dns) { Type::DGRAM } else { Type::STREAM };
        let socket = Socket::new(Domain::IPV6, kind.nonblocking(), None)?;
        socket.bind(&SocketAddr::from((Ipv6Addr::UNSPECIFIED, port)).into())?;
        if kind == Type::STREAM {
            socket.set_tcp_user_timeout(Some(TCP_TIMEOUT))?;
            // A closed connection that lingered for that long would keep the namespace alive.
            socket.set_linger(Some(Duration::ZERO))?;
            socket.set_tcp_congestion(CONGESTION_CONTROL.as_bytes())?;
            // Make room for a whole large response, because the server never waits to send.
            setsockopt(&socket, SndBufForce, &(1 << 20))?;
            socket.listen(512)?;
        }
        Ok((role, socket))
    };
    ports.iter().copied().map(open).collect()
}

/// The only external domain that has addresses.
pub(crate) const DOMAIN: &str = "api.outside.test";
/// The byte that makes an echo server close its side of the connection, and keep reading.
pub(crate) const HALF_CLOSE: u8 = b'!';
const PORTS: [(Role, u16); 4] = [
    (Role::Datagrams, 80),
    (Role::EchoListener, 80),
    (Role::EchoListener, 81),
    (Role::HealthListener, 90),
];
const HEALTHY: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n";
const SICK: &[u8] = b"HTTP/1.1 503 Service Unavailable\r\nContent-Length: 0\r\n\r\n";
