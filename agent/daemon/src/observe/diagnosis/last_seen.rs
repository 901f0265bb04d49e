//! Finds where a lost packet was last seen on this host. Sends one probe, and captures it and its
//! reply in the network's and the host's namespace.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    os::fd::AsRawFd as _,
    time::Duration,
};

use nix::{
    libc,
    net::if_::if_indextoname,
    sys::socket::{LinkAddr, recvfrom},
};
use socket2::{Domain, SockFilter, Socket, Type};
use tokio::task::spawn_blocking;
use weft_model::Network;
use weft_vxlan::Namespace;

use super::Diagnosis;
use crate::host::echo::{EchoError, ping_once};

/// The remedy for a loss whose cause no check has found.
pub(super) fn unexplained(to: IpAddr) -> String {
    format!(
        "no check found a cause; inspect the firewall rules and routes where the packet was last \
         seen, and follow it with `tcpdump -ni any host {to}`"
    )
}

impl Diagnosis {
    /// Sends a probe from a container on `network`: a TCP SYN if `port` is given, and a ping
    /// otherwise. Returns a clause for an error message that says where the probe or its reply was
    /// last seen. Returns an empty string if the packets cannot be captured.
    pub(super) async fn last_seen(
        &self,
        sandbox: &Namespace,
        network: &Network,
        to: IpAddr,
        port: Option<u16>,
    ) -> String {
        // Skip macvlan networks, whose packets bypass both of the namespaces where the probe is
        // captured.
        if !network.driver.has_gateway() {
            return String::new();
        }
        let Ok(inside) = self.report.data_plane().namespace(network.id) else {
            return String::new();
        };

        let sandbox = sandbox.clone();
        let host = self.host.clone();
        match spawn_blocking(move || follow(&sandbox, [&inside, &host], to, port)).await {
            Ok(Ok(Some(sighting))) => sighting.describe(network),
            Ok(Ok(None)) => "; the request does not leave the container".into(),
            Ok(Err(_)) | Err(_) => String::new(),
        }
    }
}

/// One capture of the probe or its reply.
#[derive(Debug)]
struct Sighting {
    is_reply: bool,
    /// Whether the interface is in the host's namespace, as opposed to the network's.
    in_host: bool,
    interface: String,
    is_outgoing: bool,
}

impl Sighting {
    /// Returns how far along the round trip this capture is. A request passes the network's
    /// namespace and then the host's, and the reply passes them in reverse.
    fn progress(&self) -> u8 {
        match self {
            Self { is_reply: false, in_host: false, .. } => 0,
            Self { is_reply: false, in_host: true, .. } => 1,
            Self { is_reply: true, in_host: true, .. } => 2,
            Self { is_reply: true, in_host: false, .. } => 3,
        }
    }

    fn describe(&self, network: &Network) -> String {
        let Self { is_reply, in_host, interface, is_outgoing } = self;
        let network = &network.name;
        let place = match (in_host, interface.as_str(), is_outgoing) {
            (true, _, true) => format!("leaving the host on {interface}"),
            (true, _, false) => format!("entering the host on {interface}"),
            (false, "vx0" | "tap0", true) => "entering the tunnel to another host".into(),
            (false, "vx0" | "tap0" | "tr0", false) => "arriving from another host".into(),
            (false, "br0" | "up0", _) => format!("at the gateway of network {network}"),
            (false, _, true) => "entering the container to which it is addressed".into(),
            (false, _, false) => format!("entering network {network} from its container"),
        };
        format!("; the {} was last seen {place}", if *is_reply { "reply" } else { "request" })
    }
}

/// Sends a probe from `sandbox` and returns its last sighting, or `None` if it was never captured.
/// `places` are the network's namespace and the host's, in that order.
fn follow(
    sandbox: &Namespace,
    places: [&Namespace; 2],
    to: IpAddr,
    port: Option<u16>,
) -> Result<Option<Sighting>, EchoError> {
    // The socket's port identifies the probe in the captures, even if the probe is a ping.
    let socket = probe_socket(sandbox, to)?;
    let mark = socket.local_addr()?.as_socket().map_or(0, |address| address.port());

    let captures = places.map(|place| place.run(|| Ok::<_, EchoError>(capture(mark)?)));
    match port {
        // Ignore the result, because only the captures matter.
        Some(port) => drop(socket.connect_timeout(&SocketAddr::new(to, port).into(), WAIT)),
        None => sandbox.run(|| Ok::<_, EchoError>(ping_once(to, mark, WAIT)?))?,
    }

    let mut seen = Vec::new();
    for ((place, capture), in_host) in places.into_iter().zip(captures).zip([false, true]) {
        let capture = capture?;
        seen.extend(place.run(|| Ok::<_, EchoError>(sightings(&capture, mark, in_host)))?);
    }

    // Return the sighting that is furthest along the round trip. On a tie, `max_by_key` picks the
    // last one captured.
    Ok(seen.into_iter().max_by_key(Sighting::progress))
}

/// Opens a TCP socket in `sandbox` for the family of `to`, and binds it to a free port.
fn probe_socket(sandbox: &Namespace, to: IpAddr) -> Result<Socket, EchoError> {
    let unspecified: IpAddr =
        if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let address = SocketAddr::new(unspecified, 0);
    let open =
        || Ok::<_, EchoError>(Socket::new(Domain::for_address(address), Type::STREAM, None)?);
    let socket = sandbox.run(open)?;
    socket.bind(&address.into())?;

    // Set the TTL to 255, which keeps the SYN off the fast path so that the captures see it.
    if to.is_ipv4() {
        socket.set_ttl_v4(255)?;
    } else {
        socket.set_unicast_hops_v6(255)?;
    }
    Ok(socket)
}

/// Opens a packet socket for all interfaces of the calling thread's namespace. It receives the IP
/// packets that have `mark` as a port or as an echo identifier.
fn capture(mark: u16) -> io::Result<Socket> {
    use libc::{
        BPF_ABS, BPF_ALU, BPF_B, BPF_H, BPF_IMM, BPF_IND, BPF_JA, BPF_JEQ, BPF_JMP, BPF_LD,
        BPF_LDX, BPF_MSH, BPF_RET, BPF_RSH,
    };
    let all_protocols = i32::from((libc::ETH_P_ALL as u16).to_be());
    let socket =
        Socket::new(Domain::PACKET, Type::DGRAM.nonblocking(), Some(all_protocols.into()))?;

    // `if_true` and `if_false` are the numbers of instructions that a jump skips. `k` is the
    // operand.
    let op = |code: u32, if_true, if_false, k| SockFilter::new(code as u16, if_true, if_false, k);
    socket.attach_filter(&[
        // Load the length of the IP header into X. The first four bits are the IP version. For
        // version 4, `BPF_MSH` reads the length from the header. An IPv6 header has 40 bytes.
        op(BPF_LD | BPF_B | BPF_ABS, 0, 0, 0),
        op(BPF_ALU | BPF_RSH, 0, 0, 4),
        op(BPF_JMP | BPF_JEQ, 0, 2, 4),
        op(BPF_LDX | BPF_B | BPF_MSH, 0, 0, 0),
        op(BPF_JMP | BPF_JA, 0, 0, 1),
        op(BPF_LDX | BPF_IMM, 0, 0, 40),
        // Compare the next three 16-bit words with `mark`: the two ports and the echo identifier.
        op(BPF_LD | BPF_H | BPF_IND, 0, 0, 0),
        op(BPF_JMP | BPF_JEQ, 5, 0, mark.into()),
        op(BPF_LD | BPF_H | BPF_IND, 0, 0, 2),
        op(BPF_JMP | BPF_JEQ, 3, 0, mark.into()),
        op(BPF_LD | BPF_H | BPF_IND, 0, 0, 4),
        op(BPF_JMP | BPF_JEQ, 1, 0, mark.into()),
        // Without a match, drop the packet. A match jumps past this and captures the headers.
        op(BPF_RET, 0, 0, 0),
        op(BPF_RET, 0, 0, HEADERS as u32),
    ])?;

    // Discard the packets that arrived before the filter, which could fill the buffer.
    while recvfrom::<LinkAddr>(socket.as_raw_fd(), &mut [0]).is_ok() {}
    Ok(socket)
}

/// Reads the queued captures in order. Must be called in the socket's namespace.
fn sightings(capture: &Socket, mark: u16, in_host: bool) -> Vec<Sighting> {
    let mut seen = Vec::new();
    let mut packet = [0; HEADERS];
    for _ in 0..MAX_CAPTURES {
        let Ok((length, Some(link))) = recvfrom::<LinkAddr>(capture.as_raw_fd(), &mut packet)
        else {
            break;
        };
        let Some(is_reply) = is_reply(&packet[..length], mark) else { continue };
        let Ok(name) = if_indextoname(link.ifindex() as u32) else { continue };
        let interface = name.to_string_lossy().into_owned();
        let is_outgoing = link.pkttype() == libc::PACKET_OUTGOING;
        seen.push(Sighting { is_reply, in_host, interface, is_outgoing });
    }
    seen
}

/// Classifies an IP packet: `Some(true)` for the probe's reply, `Some(false)` for the probe itself,
/// and `None` for any other packet.
fn is_reply(packet: &[u8], mark: u16) -> Option<bool> {
    let (protocol, payload) = match packet.first()? {
        first @ 0x40..=0x4f => (packet.get(9)?, packet.get(usize::from(first & 0x0f) * 4..)?),
        0x60..=0x6f => (packet.get(6)?, packet.get(40..)?),
        _ => return None,
    };
    let has_mark = |at: usize| payload.get(at..at + 2) == Some(&mark.to_be_bytes()[..]);
    match (i32::from(*protocol), payload.first()?) {
        (libc::IPPROTO_TCP, _) if payload.get(13)? & SYN_OR_RST == 0 => None,
        // The mark is the probe's source port, and the reply's destination port.
        (libc::IPPROTO_TCP, _) if has_mark(0) => Some(false),
        (libc::IPPROTO_TCP, _) if has_mark(2) => Some(true),
        // The mark is the identifier of both the echo request and the echo reply.
        (libc::IPPROTO_ICMP, 8) | (libc::IPPROTO_ICMPV6, 128) if has_mark(4) => Some(false),
        (libc::IPPROTO_ICMP, 0) | (libc::IPPROTO_ICMPV6, 129) if has_mark(4) => Some(true),
        _ => None,
    }
}

/// The time for which the probe's reply is awaited.
const WAIT: Duration = Duration::from_millis(500);
/// The number of bytes captured of each packet.
const HEADERS: usize = 128;
const MAX_CAPTURES: usize = 1024;
const SYN_OR_RST: u8 = 0x02 | 0x04;
