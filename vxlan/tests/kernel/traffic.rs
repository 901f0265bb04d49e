//! Echo servers and clients for the policy tests.

use std::{
    io::{Read, Write},
    net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket},
    time::Duration,
};

use weft_test_support::server::Server;
use weft_vxlan::{Namespace, NetlinkError};

/// How long to wait for a reply that should arrive, and for one that should not.
const TIMEOUT: Duration = Duration::from_secs(20);
const SILENCE: Duration = Duration::from_millis(100);

/// Starts echo servers on TCP ports 80 and 81 and UDP port 53.
pub(crate) fn serve(namespace: &Namespace) {
    for port in [80, 81] {
        let listener = namespace.run(|| Ok::<_, NetlinkError>(TcpListener::bind(("::", port))?));
        Server::tcp_echo(listener.unwrap()).detach();
    }
    let socket = namespace.run(|| Ok::<_, NetlinkError>(UdpSocket::bind(("::", 53))?)).unwrap();
    Server::udp_echo(socket).detach();
}

/// Opens a TCP connection that must succeed.
#[track_caller]
pub(crate) fn connect(from: &Namespace, to: IpAddr, port: u16) -> TcpStream {
    let stream = try_connect(from, (to, port).into(), TIMEOUT).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream
}

/// Returns whether a TCP connection's first SYN gets no reply.
pub(crate) fn is_blocked(from: &Namespace, to: impl Into<SocketAddr>) -> bool {
    let error = try_connect(from, to.into(), SILENCE).err();
    matches!(error, Some(NetlinkError::Socket(error)) if error.kind() == std::io::ErrorKind::TimedOut)
}

fn try_connect(
    from: &Namespace,
    to: SocketAddr,
    timeout: Duration,
) -> Result<TcpStream, NetlinkError> {
    from.run(|| Ok(TcpStream::connect_timeout(&to, timeout)?))
}

#[track_caller]
pub(crate) fn echo(mut stream: &TcpStream) {
    stream.write_all(&[1]).unwrap();
    stream.read_exact(&mut [0]).unwrap();
}

/// One end of a UDP flow.
pub(crate) struct Udp(pub(crate) UdpSocket);

impl Udp {
    /// Creates a client of the echo server at `to`.
    pub(crate) fn to(from: &Namespace, to: IpAddr) -> Self {
        Self::between(from, 0, (to, 53).into())
    }

    pub(crate) fn between(from: &Namespace, port: u16, to: SocketAddr) -> Self {
        let any = if to.is_ipv4() { "0.0.0.0" } else { "::" };
        let socket = from.run(|| Ok::<_, NetlinkError>(UdpSocket::bind((any, port))?)).unwrap();
        socket.connect(to).unwrap();
        Self(socket)
    }

    pub(crate) fn send(&self) {
        self.0.send(&[7]).unwrap();
    }

    #[track_caller]
    pub(crate) fn receive(&self) {
        self.0.set_read_timeout(Some(TIMEOUT)).unwrap();
        self.0.recv(&mut [0]).unwrap();
    }

    /// Sends one datagram that must be answered.
    #[track_caller]
    pub(crate) fn echo(&self) {
        self.send();
        self.receive();
    }

    /// Sends one datagram and returns whether it gets no reply.
    pub(crate) fn is_blocked(&self) -> bool {
        self.send();
        self.0.set_read_timeout(Some(SILENCE)).unwrap();
        self.0.recv(&mut [0]).is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock)
    }
}
