//! A server that returns all that it receives over TCP and UDP, and clients that verify the bytes.

use std::{
    io::{Read as _, Write as _},
    net::{Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket},
    path::Path,
    thread,
    time::Duration,
};

use anyhow::{Context as _, ensure};
use weft_test_support::server::Server;
use weft_testbed::{Container, in_network_namespace};

/// The server, which stops when it is dropped.
pub(super) struct Mirror {
    _tcp: Server,
    _udp: Server,
}

impl Mirror {
    pub(super) fn start(container: &Container, port: u16) -> anyhow::Result<Self> {
        let address = SocketAddr::from((Ipv6Addr::UNSPECIFIED, port));
        let tcp = container.inside(|| Ok(TcpListener::bind(address)?))?;
        let udp = container.inside(|| Ok(UdpSocket::bind(address)?))?;
        Ok(Self { _tcp: Server::tcp_echo(tcp), _udp: Server::udp_echo(udp) })
    }
}

pub(super) fn connect(namespace: &Path, server: SocketAddr) -> anyhow::Result<TcpStream> {
    let stream =
        in_network_namespace(namespace, || Ok(TcpStream::connect_timeout(&server, TCP_TIMEOUT)?))?;
    stream.set_read_timeout(Some(TCP_TIMEOUT))?;
    stream.set_write_timeout(Some(TCP_TIMEOUT))?;
    Ok(stream)
}

/// Sends `len` bytes, and fails unless the same bytes return.
pub(super) fn exchange(mut stream: &TcpStream, len: usize) -> anyhow::Result<()> {
    let sent = &pattern(len);
    let mut received = vec![0; len];
    thread::scope(|scope| {
        // A failed write makes the read fail too.
        scope.spawn(move || stream.write_all(sent));
        stream.read_exact(&mut received).context("the stream has stalled")
    })?;

    ensure!(received == *sent, "the stream is corrupt");
    Ok(())
}

/// Sends one datagram, and fails unless it returns within a second. Linux sets DF if it fits the MTU.
pub(super) fn datagram(namespace: &Path, server: SocketAddr, len: usize) -> anyhow::Result<()> {
    let local = if server.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
    let socket = in_network_namespace(namespace, || Ok(UdpSocket::bind(local)?))?;
    socket.set_read_timeout(Some(Duration::from_secs(1)))?;
    socket.connect(server)?;

    let sent = pattern(len);
    socket.send(&sent)?;

    let mut received = vec![0; 65_536];
    let received_len = socket.recv(&mut received)?;
    assert!(received[..received_len] == sent, "the datagram from {server} is corrupt");
    Ok(())
}

fn pattern(len: usize) -> Vec<u8> {
    (0..len).map(|offset| (offset % 251) as u8).collect()
}

/// Leaves time for TCP's backoff after the 30 s in which a plain network adapts.
const TCP_TIMEOUT: Duration = Duration::from_mins(2);
