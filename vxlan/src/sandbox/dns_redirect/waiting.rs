//! Makes a sandbox's DNS clients repeat the queries that were lost while the agent restarted.
//!
//! glibc and Go wait 5 s before they repeat a query, but do so at once after an ICMP error. musl
//! does not connect its socket, so it gets no error and repeats the query after 2.5 s.

use std::{
    fs, io,
    net::{Ipv4Addr, SocketAddrV4},
};

use socket2::{Domain, Protocol, Socket, Type};

use super::rules::{DNS_PORT, ICMP_DEST_UNREACH};

const ICMP_PORT_UNREACH: u8 = 3;
/// The version and header length of an IPv4 packet without options.
const IPV4_WITHOUT_OPTIONS: u8 = 0x45;

/// The UDP sockets that were connected to a sandbox's DNS server at one moment.
pub(super) struct WaitingClients {
    resolver: Ipv4Addr,
    clients: Vec<SocketAddrV4>,
}

impl WaitingClients {
    /// Finds the clients of `resolver` in the calling thread's namespace.
    pub(super) fn find(resolver: Ipv4Addr) -> io::Result<Self> {
        let table = fs::read_to_string("/proc/thread-self/net/udp")?;
        let clients = table.lines().filter_map(|line| {
            let mut addresses = line.split_whitespace().skip(1).map(socket_address);
            let local = addresses.next()??;
            let remote = addresses.next()??;
            (remote == SocketAddrV4::new(resolver, DNS_PORT)).then_some(local)
        });
        Ok(Self { resolver, clients: clients.collect() })
    }

    /// Reports to each client that its query was not delivered. Must run in their namespace.
    pub(super) fn wake(self) -> io::Result<()> {
        if self.clients.is_empty() {
            return Ok(());
        }

        let socket = Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::ICMPV4))?;
        self.clients.iter().try_for_each(|client| {
            let to = SocketAddrV4::new(*client.ip(), 0).into();
            socket.send_to(&port_unreachable(*client, self.resolver), &to).map(drop)
        })
    }
}

/// Parses an address in `/proc/net/udp`, where the IP address is an integer in host byte order.
fn socket_address(text: &str) -> Option<SocketAddrV4> {
    let (ip, port) = text.split_once(':')?;
    let ip = u32::from_str_radix(ip, 16).ok()?.to_ne_bytes();
    Some(SocketAddrV4::new(ip.into(), u16::from_str_radix(port, 16).ok()?))
}

/// Builds the ICMP error for an empty datagram from `client` to the DNS server (RFC 792).
fn port_unreachable(client: SocketAddrV4, resolver: Ipv4Addr) -> Vec<u8> {
    let mut message = vec![ICMP_DEST_UNREACH, ICMP_PORT_UNREACH, 0, 0, 0, 0, 0, 0];
    // Quote the datagram's IP and UDP headers, by which the kernel finds the socket.
    message.extend([IPV4_WITHOUT_OPTIONS, 0, 0, 28, 0, 0, 0, 0, 64, libc::IPPROTO_UDP as u8, 0, 0]);
    message.extend([client.ip().octets(), resolver.octets()].concat());
    message.extend([client.port(), DNS_PORT, 8, 0].map(u16::to_be_bytes).concat());

    // Compute the Internet checksum (RFC 1071).
    let words = message.chunks(2).map(|word| u16::from_be_bytes([word[0], word[1]]));
    let sum = words.fold(0_u16, |sum, word| {
        let (sum, carry) = sum.overflowing_add(word);
        sum + u16::from(carry)
    });
    message[2..4].copy_from_slice(&(!sum).to_be_bytes());
    message
}
