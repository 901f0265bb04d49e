//! Finds the process that owns a host port by reading `/proc`, for use in error messages.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    path::Path,
};

use weft_desired::{HostPort, Owner};
use weft_model::{CollectTree as _, Family, Protocol};

use super::own_sockets::OwnSockets;

/// The way in which a busy port is being used.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) enum PortUse {
    /// A listening TCP socket or an unconnected UDP socket, with its process if known.
    Serving(Option<Owner>),
    /// Only open or recently closed connections, or the agent's own sockets. The port will become
    /// free, and no other process serves it.
    Transient,
    /// A socket that is bound but not listening, which does not appear in `/proc/net`.
    BoundOnly,
}

/// Finds out why `ports` are busy in the calling thread's namespace. Reads each socket table and
/// each process's descriptors at most once, because this is slow on a large host.
pub(super) fn find(ports: &BTreeSet<HostPort>, own: &OwnSockets) -> BTreeMap<HostPort, PortUse> {
    let mut tables = SocketTables::default();
    let mut uses = BTreeMap::new();
    let mut serving_inodes = BTreeMap::new();
    for port in ports {
        let listed = tables.occupying(port);
        let agent_sockets = own.on(port.port);
        let foreign_server = listed
            .iter()
            .find(|socket| socket.serves && !agent_sockets.contains_key(&socket.inode));
        let is_bound_by_agent = agent_sockets.values().any(|bound| overlaps(bound, port));

        if let Some(socket) = foreign_server {
            serving_inodes.insert(*port, socket.inode);
        } else if !listed.is_empty() || is_bound_by_agent {
            // Only connections or the agent's own sockets hold the port, so it will become free.
            uses.insert(*port, PortUse::Transient);
        } else {
            // The port is busy, yet no socket is listed. `/proc/net` omits TCP sockets that are
            // bound but not listening, so another process must have one of those.
            uses.insert(*port, PortUse::BoundOnly);
        }
    }

    // Find the processes of all servers in one scan of `/proc`.
    let owners = owners(&serving_inodes.values().copied().collect_tree());
    for (port, inode) in serving_inodes {
        uses.insert(port, PortUse::Serving(owners.get(&inode).cloned()));
    }
    uses
}

/// The socket tables that have been read so far, by file name and then by local port.
#[derive(Default)]
struct SocketTables(BTreeMap<&'static str, BTreeMap<u16, Vec<Socket>>>);

impl SocketTables {
    /// Returns the listed sockets whose local address conflicts with `port`.
    fn occupying(&mut self, port: &HostPort) -> Vec<&Socket> {
        let files = socket_tables(port);
        for file in files {
            self.0.entry(*file).or_insert_with(|| Socket::table(file));
        }

        let tables = &self.0;
        let on_port = files.iter().filter_map(|file| tables[file].get(&port.port)).flatten();
        on_port
            .filter(|socket| socket.ip.is_unspecified() || port.ip.is_none_or(|ip| ip == socket.ip))
            .collect()
    }
}

/// Returns the files in `/proc/net` that may list a socket on `port`. An IPv6 socket can also
/// occupy an IPv4 port.
fn socket_tables(port: &HostPort) -> &'static [&'static str] {
    match (port.protocol, port.family) {
        (Protocol::Tcp, Family::V4) => &["tcp", "tcp6"],
        (Protocol::Tcp, Family::V6) => &["tcp6"],
        (Protocol::Udp, Family::V4) => &["udp", "udp6"],
        (Protocol::Udp, Family::V6) => &["udp6"],
    }
}

/// Returns whether two host ports with the same number conflict. A missing address is a wildcard.
fn overlaps(bound: &HostPort, wanted: &HostPort) -> bool {
    let shares_address = bound.ip.is_none() || wanted.ip.is_none() || bound.ip == wanted.ip;
    bound.family == wanted.family && bound.protocol == wanted.protocol && shares_address
}

/// An entry in `/proc/net/tcp` or a similar table (`proc_net_tcp.txt` in the kernel documentation).
#[derive(Debug, Eq, PartialEq)]
struct Socket {
    ip: IpAddr,
    port: u16,
    serves: bool,
    inode: u64,
}

impl Socket {
    /// Reads one socket table of the calling thread's namespace, grouped by local port.
    fn table(file: &str) -> BTreeMap<u16, Vec<Self>> {
        let text = fs::read_to_string(format!("/proc/thread-self/net/{file}")).unwrap_or_default();
        let mut by_port: BTreeMap<u16, Vec<Self>> = BTreeMap::new();
        for socket in text.lines().filter_map(Self::parse) {
            by_port.entry(socket.port).or_default().push(socket);
        }
        by_port
    }

    fn parse(line: &str) -> Option<Self> {
        let fields: Vec<_> = line.split_whitespace().collect();
        let [_, local, remote, state, _, _, _, _, _, inode, ..] = *fields else { return None };
        let (ip, port) = local.split_once(':')?;
        let unconnected = remote.ends_with(":0000");
        Some(Self {
            ip: address(ip)?,
            port: u16::from_str_radix(port, 16).ok()?,
            // UDP has no listening state. Its unconnected sockets are reported as `CLOSE`.
            serves: state == LISTEN || (state == CLOSE && unconnected),
            inode: inode.parse().ok()?,
        })
    }
}

/// Parses a hexadecimal address made of 32-bit words in host byte order.
fn address(text: &str) -> Option<IpAddr> {
    let words = text.as_bytes().chunks(8).map(|word| {
        let word = std::str::from_utf8(word).ok()?;
        u32::from_str_radix(word, 16).ok().map(u32::to_ne_bytes)
    });
    let bytes = words.collect::<Option<Vec<_>>>()?.concat();
    match bytes.len() {
        4 => <[u8; 4]>::try_from(bytes).ok().map(|bytes| Ipv4Addr::from(bytes).into()),
        16 => <[u8; 16]>::try_from(bytes).ok().map(|bytes| Ipv6Addr::from(bytes).to_canonical()),
        _ => None,
    }
}

/// Maps socket inodes to the processes that have them open.
fn owners(inodes: &BTreeSet<u64>) -> BTreeMap<u64, Owner> {
    let mut holders: BTreeMap<u64, Vec<u32>> = BTreeMap::new();
    if inodes.is_empty() {
        return BTreeMap::new();
    }

    for entry in fs::read_dir("/proc").into_iter().flatten().flatten() {
        let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else {
            continue;
        };
        let open = fs::read_dir(entry.path().join("fd")).into_iter().flatten().flatten();
        let sockets = open.filter_map(|entry| inode(&fs::read_link(entry.path()).ok()?));
        let wanted: BTreeSet<u64> = sockets.filter(|inode| inodes.contains(inode)).collect_tree();
        for inode in wanted {
            holders.entry(inode).or_default().push(pid);
        }
    }

    let owned = holders.into_iter();
    owned.filter_map(|(inode, holders)| Some((inode, original_owner(&holders)?))).collect_tree()
}

/// Parses the inode from a `socket:[INODE]` link target.
fn inode(link: &Path) -> Option<u64> {
    link.to_str()?.strip_circumfix("socket:[", ']')?.parse().ok()
}

/// Returns the process from which the other holders of a socket inherited it.
fn original_owner(holders: &[u32]) -> Option<Owner> {
    let read = |pid: u32, file: &str| {
        let bytes = fs::read(format!("/proc/{pid}/{file}")).unwrap_or_default();
        String::from_utf8_lossy_owned(bytes)
    };
    let is_child =
        |pid: &u32| parent(&read(*pid, "stat")).is_some_and(|parent| holders.contains(&parent));
    let pid =
        holders.iter().copied().find(|pid| !is_child(pid)).or_else(|| holders.first().copied())?;

    Some(Owner {
        process: read(pid, "comm").trim().to_owned(),
        pid,
        container: container(&read(pid, "cgroup")),
    })
}

/// Parses the parent PID from `/proc/PID/stat`. It is the second field after the process name,
/// which may contain any character.
fn parent(stat: &str) -> Option<u32> {
    stat.rsplit_once(')')?.1.split_whitespace().nth(1)?.parse().ok()
}

/// Extracts the short container id from a cgroup path that contains a 64-digit hexadecimal id.
fn container(cgroup: &str) -> Option<String> {
    let words = cgroup.split(|c: char| !c.is_ascii_alphanumeric());
    let mut ids = words.filter(|word| {
        word.len() == 64 && word.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'))
    });
    ids.next_back().map(|id| id[..12].to_owned())
}

/// From `include/net/tcp_states.h`.
const LISTEN: &str = "0A";
const CLOSE: &str = "07";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_proc_net_tcp_line() {
        let line = "   0: 0100007F:1F90 00000000:0000 0A 00000000:00000000 00:00000000 00000000     \
                    0        0 23456 1 0000000000000000 100 0 0 10 0";
        let socket = Socket::parse(line).unwrap();
        let ip = if cfg!(target_endian = "little") { "127.0.0.1" } else { "1.0.0.127" };
        let expected = Socket { ip: ip.parse().unwrap(), port: 8080, serves: true, inode: 23456 };
        assert_eq!(socket, expected);
        let connected = line.replace("00000000:0000 0A", "0100007F:A000 01");
        assert!(!Socket::parse(&connected).unwrap().serves);
        assert_eq!(Socket::parse("  sl  local_address rem_address   st"), None);
    }

    #[test]
    fn parses_parent_pid_after_odd_name() {
        assert_eq!(parent("77 (a) b) S 42 77 77 0"), Some(42));
    }

    #[test]
    fn parses_container_id_from_cgroup() {
        let id = "4f".repeat(32);
        for cgroup in [
            format!("0::/system.slice/docker-{id}.scope\n"),
            format!("0::/machine.slice/libpod-{id}.scope/container\n"),
            format!("1:name=systemd:/docker/{id}\n"),
        ] {
            assert_eq!(container(&cgroup).as_deref(), Some("4f4f4f4f4f4f"), "{cgroup}");
        }
        assert_eq!(container("0::/system.slice/nginx.service\n"), None);
    }
}
