//! Reads a container's listening sockets and inbound TCP connections from `/proc/net`.

use std::{
    collections::BTreeSet,
    fs, io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
};

use weft_model::{CollectTree as _, Protocol};
use weft_vxlan::{Namespace, NamespaceError};

/// A container's open inbound TCP connections, and the ports on which it accepts more.
#[derive(Debug, Default)]
pub(crate) struct Inbound {
    /// The client's address and the local address of each connection.
    pub(crate) open: BTreeSet<(SocketAddr, SocketAddr)>,
    /// The ports that have a listener which other containers can reach.
    pub(crate) listening: BTreeSet<u16>,
}

/// Reads the inbound TCP connections to `ips` in `namespace`. A connection is inbound if its local
/// port has a listener or is in `ports`.
///
/// # Errors
///
/// Fails if the namespace cannot be entered or its tables cannot be read.
pub(crate) async fn open(
    namespace: &Namespace,
    ips: BTreeSet<IpAddr>,
    ports: BTreeSet<u16>,
) -> io::Result<Inbound> {
    read_inside(namespace, move || Ok(open_in(&read_tables(TCP)?, &ips, &ports))).await
}

/// Returns the local and remote address of each TCP socket in `namespace`, including closing ones.
///
/// # Errors
///
/// Fails if the namespace cannot be entered or its tables cannot be read.
pub(crate) async fn all(namespace: &Namespace) -> io::Result<BTreeSet<(SocketAddr, SocketAddr)>> {
    read_inside(namespace, || {
        let tables = read_tables(TCP)?;
        Ok(rows(&tables).map(|socket| (socket.local, socket.remote)).collect_tree())
    })
    .await
}

/// Returns the client's address and the local address of each established TCP connection that a
/// listener in `namespace` has accepted on one of `ips`.
///
/// # Errors
///
/// Fails if the namespace cannot be entered or its tables cannot be read.
pub(crate) async fn accepted(
    namespace: &Namespace,
    ips: BTreeSet<IpAddr>,
) -> io::Result<Vec<(IpAddr, SocketAddr)>> {
    read_inside(namespace, move || Ok(accepted_in(&read_tables(TCP)?, &ips))).await
}

/// A container's listening ports and outbound connections on a given set of addresses.
pub(crate) struct Sockets {
    pub(crate) listening: BTreeSet<(Protocol, u16)>,
    /// The destination of each established outbound TCP connection, before any translation.
    pub(crate) outbound: Vec<SocketAddr>,
}

/// Reads the sockets on `ips` in `namespace`.
///
/// # Errors
///
/// Fails if the namespace cannot be entered or its tables cannot be read.
pub(crate) async fn sockets(namespace: &Namespace, ips: BTreeSet<IpAddr>) -> io::Result<Sockets> {
    read_inside(namespace, move || read_sockets(&ips)).await
}

/// Runs `read` on a thread in `namespace`.
async fn read_inside<T: Send + 'static>(
    namespace: &Namespace,
    read: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    namespace.run_async(move || Ok(read())).await.map_err(io::Error::other::<NamespaceError>)?
}

fn read_sockets(ips: &BTreeSet<IpAddr>) -> io::Result<Sockets> {
    let mut ports = BTreeSet::new();
    for protocol in [Protocol::Tcp, Protocol::Udp] {
        for address in listening(protocol)? {
            if is_bound_to(address, ips) {
                ports.insert((protocol, address.port()));
            }
        }
    }

    let mut outbound = Vec::new();
    for socket in rows(&read_tables(TCP)?) {
        let is_inbound = ports.contains(&(Protocol::Tcp, socket.local.port()));
        if socket.state == ESTABLISHED && is_bound_to(socket.local, ips) && !is_inbound {
            outbound.push(canonical(socket.remote));
        }
    }
    Ok(Sockets { listening: ports, outbound })
}

/// Returns whether a socket with this `local` address receives packets for one of `ips`.
fn is_bound_to(local: SocketAddr, ips: &BTreeSet<IpAddr>) -> bool {
    local.ip().is_unspecified() || ips.contains(&local.ip().to_canonical())
}

fn rows(tables: &str) -> impl Iterator<Item = Socket> {
    tables.lines().filter_map(Socket::parse)
}

// Use the thread's own tables, because `/proc/net` shows the namespace of the main thread.
const TCP: &str = "/proc/thread-self/net/tcp";
const UDP: &str = "/proc/thread-self/net/udp";

/// Reads the IPv4 table at `path`, and its IPv6 counterpart.
fn read_tables(path: &str) -> io::Result<String> {
    let v4 = fs::read_to_string(path)?;
    match fs::read_to_string(format!("{path}6")) {
        // The table is absent if IPv6 is disabled.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(v4),
        v6 => Ok(v4 + &v6?),
    }
}

/// Returns the addresses of the listening TCP or unconnected UDP sockets in the calling thread's
/// namespace.
pub(crate) fn listening(protocol: Protocol) -> io::Result<Vec<SocketAddr>> {
    let (text, state) = match protocol {
        Protocol::Tcp => (read_tables(TCP)?, LISTEN),
        Protocol::Udp => (read_tables(UDP)?, UNCONNECTED),
    };
    let sockets = rows(&text);
    Ok(sockets.filter(|socket| socket.state == state).map(|socket| socket.local).collect())
}

/// Finds the inbound connections in the text of `/proc/net/tcp` (see Linux
/// `Documentation/networking/proc_net_tcp.rst`).
fn open_in(tables: &str, ips: &BTreeSet<IpAddr>, ports: &BTreeSet<u16>) -> Inbound {
    let open =
        inbound(tables, ips, ports).into_iter().filter(|socket| OPEN.contains(&socket.state));
    let listening =
        rows(tables).filter(|socket| socket.state == LISTEN && is_bound_to(socket.local, ips));
    Inbound {
        open: open.map(|socket| (canonical(socket.remote), canonical(socket.local))).collect_tree(),
        listening: listening.map(|socket| socket.local.port()).collect_tree(),
    }
}

fn accepted_in(tables: &str, ips: &BTreeSet<IpAddr>) -> Vec<(IpAddr, SocketAddr)> {
    let sockets = inbound(tables, ips, &BTreeSet::new()).into_iter();
    let ends = |Socket { local, remote, .. }| (remote.ip().to_canonical(), canonical(local));
    sockets.filter(|socket| socket.state == ESTABLISHED).map(ends).collect()
}

fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

/// Returns the sockets on `ips` whose port has a listener or is in `ports`.
fn inbound(tables: &str, ips: &BTreeSet<IpAddr>, ports: &BTreeSet<u16>) -> Vec<Socket> {
    let mut sockets: Vec<Socket> = rows(tables).collect();
    let mut served = ports.clone();
    let listening = sockets.iter().filter(|socket| socket.state == LISTEN);
    served.extend(listening.map(|socket| socket.local.port()));
    sockets.retain(|socket| {
        ips.contains(&socket.local.ip().to_canonical()) && served.contains(&socket.local.port())
    });
    sockets
}

/// One row of a `/proc/net` socket table.
struct Socket {
    local: SocketAddr,
    remote: SocketAddr,
    /// The TCP state, numbered as in the kernel's `include/net/tcp_states.h`.
    state: u8,
}

impl Socket {
    /// Parses a table row. Returns `None` for the header line.
    fn parse(line: &str) -> Option<Self> {
        let mut fields = line.split_whitespace().skip(1);
        Some(Self {
            local: socket_address(fields.next()?)?,
            remote: socket_address(fields.next()?)?,
            state: u8::from_str_radix(fields.next()?, 16).ok()?,
        })
    }
}

fn socket_address(text: &str) -> Option<SocketAddr> {
    let (ip, port) = text.split_once(':')?;
    Some(SocketAddr::new(address(ip)?, u16::from_str_radix(port, 16).ok()?))
}

/// Parses an IP address that the kernel printed as hexadecimal 32-bit words in host byte order.
fn address(text: &str) -> Option<IpAddr> {
    let word = |at: usize| {
        let word = u32::from_str_radix(text.get(at * 8..at * 8 + 8)?, 16).ok()?;
        Some(word.to_ne_bytes())
    };
    match text.len() {
        8 => Some(Ipv4Addr::from(word(0)?).into()),
        32 => {
            let mut bytes = [0; 16];
            for (at, part) in bytes.as_chunks_mut().0.iter_mut().enumerate() {
                *part = word(at)?;
            }
            Some(Ipv6Addr::from(bytes).into())
        }
        _ => None,
    }
}

const ESTABLISHED: u8 = 1;
const LISTEN: u8 = 10;
/// `TCP_CLOSE`, the state that the kernel reports for an unconnected UDP socket.
const UNCONNECTED: u8 = 7;
/// The TCP states that count as open: `ESTABLISHED`, `SYN_RECV`, `CLOSE_WAIT`, and the states in
/// which the client may not have received all data yet (`FIN_WAIT1`, `LAST_ACK`, `CLOSING`).
const OPEN: [u8; 6] = [1, 3, 4, 8, 9, 11];

#[cfg(all(test, target_endian = "little"))]
mod tests {
    use super::*;

    const TABLES: &str = "\
  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode
   0: 00000000:0050 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 1 1
   1: 0800010A:0050 0900010A:C001 01 00000000:00000000 00:00000000 00000000     0        0 2 1
   2: 0800010A:0050 0900010A:C002 06 00000000:00000000 03:00000000 00000000     0        0 0 3
   3: 0800010A:C350 0900010A:0050 01 00000000:00000000 00:00000000 00000000     0        0 4 1
   4: 0100007F:0050 0100007F:C003 01 00000000:00000000 00:00000000 00000000     0        0 5 1
   5: 0800010A:0051 0900010A:C004 08 00000000:00000000 00:00000000 00000000     0        0 6 1
  sl  local_address                         remote_address                        st tx_queue
   0: 00000000000000000000000000000000:1F90 00000000000000000000000000000000:0000 0A 00000000:00000000
   1: 0000000000000000FFFF00000800010A:1F90 0000000000000000FFFF00000900010A:C005 04 00000000:00000000
   2: 000000FD000000000000000008000000:1F90 000000FD000000000000000009000000:C006 01 00000000:00000000
";

    #[test]
    fn only_the_ipv6_table_may_be_missing() {
        let dir = tempfile::tempdir().unwrap();
        let read = || read_tables(dir.path().join("tcp").to_str().unwrap());
        read().unwrap_err();
        fs::write(dir.path().join("tcp"), "row").unwrap();
        assert_eq!(read().unwrap(), "row");
        fs::create_dir(dir.path().join("tcp6")).unwrap();
        read().unwrap_err();
    }

    #[test]
    fn open_inbound_connections_are_counted() {
        let ip: IpAddr = "10.1.0.8".parse().unwrap();
        let v6: IpAddr = "fd00::8".parse().unwrap();
        let none = BTreeSet::new();
        assert_eq!(open_in(TABLES, &BTreeSet::from([ip]), &none).listening, [80, 8080].into());
        // One connection to the IPv4 listener, and one to the dual-stack listener.
        assert_eq!(open_in(TABLES, &BTreeSet::from([ip]), &none).open.len(), 2);
        // The listener on port 0x51 has already closed.
        assert_eq!(open_in(TABLES, &BTreeSet::from([ip]), &BTreeSet::from([0x51])).open.len(), 3);
        assert_eq!(open_in(TABLES, &BTreeSet::from([v6]), &none).open.len(), 1);
        assert_eq!(open_in(TABLES, &BTreeSet::new(), &none).open.len(), 0);
    }

    #[test]
    fn accepted_connections_have_their_client() {
        let ips = ["10.1.0.8", "fd00::8"].map(|ip| ip.parse().unwrap()).into();
        let found = accepted_in(TABLES, &ips);
        let found: Vec<_> = found.iter().map(|(from, to)| format!("{from} {to}")).collect();
        assert_eq!(found, ["10.1.0.9 10.1.0.8:80", "fd00::9 [fd00::8]:8080"]);
    }

    #[test]
    #[ignore = "needs root: run `make test`"]
    fn real_proc_table_is_parsed() {
        // Use an address unique to this process. On 127.0.0.1, connections of other programs would
        // be counted.
        let own = Ipv4Addr::from_bits(Ipv4Addr::new(127, 128, 0, 0).to_bits() | std::process::id());
        let listener = std::net::TcpListener::bind((own, 0)).unwrap();
        let address = listener.local_addr().unwrap();
        let namespace = Namespace::current().unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let ips = BTreeSet::from([address.ip()]);
        let ports = BTreeSet::from([address.port()]);
        let count =
            || runtime.block_on(open(&namespace, ips.clone(), ports.clone())).unwrap().open.len();
        let before = count();
        let _client = std::net::TcpStream::connect(address).unwrap();
        let _server = listener.accept().unwrap();
        assert_eq!((before, count()), (0, 1));
    }
}
