//! A single query and reply exchange with one upstream server.
//!
//! Each attempt uses a new socket, so it has a random source port in addition to a random message
//! id (RFC 5452 §9.2). The socket is connected, so the kernel drops packets from other addresses.
//!
//! Sockets are created on the runtime's threads. Those threads must be in the host's network
//! namespace to reach resolvers on the host's loopback address.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
};

use domain::base::{Message, iana::Rcode};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpStream, UdpSocket},
};
use weft_zone::Transport;

use crate::{counters::UpstreamCounters, fallback::Fallback, message::frame};

/// An upstream server to query.
#[derive(Clone, Debug)]
pub(crate) enum Target {
    Host(SocketAddr),
    /// A resolver that is reached from inside a sandbox's network namespace.
    Sandbox(Fallback),
}

/// One query to one upstream server, over a connected socket.
pub(crate) struct Exchange<'a> {
    /// The query as the client sent it.
    original: &'a [u8],
    /// The query with a new random message id.
    sent: Vec<u8>,
}

impl<'a> Exchange<'a> {
    pub(crate) fn new(original: &'a [u8]) -> Self {
        let mut sent = original.to_vec();
        sent[..ID_LEN].copy_from_slice(&rand::random::<[u8; ID_LEN]>());
        Self { original, sent }
    }

    /// Sends the query and returns the server's reply, rewritten to match the client's query.
    pub(crate) async fn run(
        &self,
        target: &Target,
        transport: Transport,
        counters: &UpstreamCounters,
    ) -> io::Result<Vec<u8>> {
        match transport {
            Transport::Udp => self.over_udp(&udp_to(target).await?, counters).await,
            Transport::Tcp => self.over_tcp(tcp_to(target).await?).await,
        }
    }

    async fn over_udp(
        &self,
        socket: &UdpSocket,
        counters: &UpstreamCounters,
    ) -> io::Result<Vec<u8>> {
        socket.send(&self.sent).await?;

        let mut buffer = vec![0; MAX_UDP_REPLY];
        loop {
            let len = socket.recv(&mut buffer).await?;
            match self.accept(&buffer[..len]) {
                Some(reply) => return Ok(reply),
                None => counters.mismatches.increment(),
            }
        }
    }

    async fn over_tcp(&self, mut stream: TcpStream) -> io::Result<Vec<u8>> {
        stream.write_all(&frame(&self.sent)).await?;

        let mut reply = vec![0; stream.read_u16().await?.into()];
        stream.read_exact(&mut reply).await?;
        self.accept(&reply)
            .ok_or_else(|| io::Error::other("upstream reply does not match the query"))
    }

    /// Returns `reply`, rewritten for the client, if its id and question match the query.
    ///
    /// Only error replies may omit the question section, as some servers do.
    fn accept(&self, reply: &[u8]) -> Option<Vec<u8>> {
        let message = Message::from_slice(reply).ok()?;
        let is_response = message.header().qr();
        if !is_response || reply[..ID_LEN] != self.sent[..ID_LEN] {
            return None;
        }

        let question = question_bytes(&self.sent)?;
        let matches_question = match message.header_counts().qdcount() {
            0 => message.header().rcode() != Rcode::NOERROR,
            1 => question_bytes(message.as_slice())?.eq_ignore_ascii_case(question),
            _ => false,
        };
        if !matches_question {
            return None;
        }
        Some(rewrite_for_client(reply.to_vec(), self.original))
    }
}

/// Rewrites `reply` to carry the message id of `query` and the same letter case in the name.
pub(crate) fn rewrite_for_client(mut reply: Vec<u8>, query: &[u8]) -> Vec<u8> {
    reply[..ID_LEN].copy_from_slice(&query[..ID_LEN]);
    let has_question = question_bytes(&reply).is_some_and(|question| !question.is_empty());
    if has_question && let Some(question) = question_bytes(query) {
        reply[HEADER_LEN..HEADER_LEN + question.len()].copy_from_slice(question);
    }
    reply
}

async fn udp_to(target: &Target) -> io::Result<UdpSocket> {
    match target {
        Target::Host(server) => {
            let any: IpAddr = match server {
                SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
                SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
            };
            let socket = UdpSocket::bind((any, 0)).await?;
            socket.connect(server).await?;
            Ok(socket)
        }
        Target::Sandbox(inside) => {
            let socket = (inside.udp)().await?;
            socket.set_nonblocking(true)?;
            UdpSocket::from_std(socket)
        }
    }
}

async fn tcp_to(target: &Target) -> io::Result<TcpStream> {
    match target {
        Target::Host(server) => TcpStream::connect(server).await,
        Target::Sandbox(inside) => {
            let stream = (inside.tcp)().await?;
            stream.set_nonblocking(true)?;
            TcpStream::from_std(stream)
        }
    }
}

/// Returns the question section of `message`.
fn question_bytes(message: &[u8]) -> Option<&[u8]> {
    let end = Message::from_slice(message).ok()?.answer().ok()?.pos();
    message.get(HEADER_LEN..end)
}

const ID_LEN: usize = 2;
const HEADER_LEN: usize = 12;
/// Receive buffer size, larger than the advertised EDNS payload. A reply that exceeds it is cut
/// off, and the client gets an answer with the TC bit set.
const MAX_UDP_REPLY: usize = 4096;
