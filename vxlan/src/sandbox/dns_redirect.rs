//! Redirects a container's DNS queries to the agent's sockets.
//!
//! Docker installs its own DNAT rules for DNS in the same namespace. The first chain on a hook that
//! translates a connection wins, so weft's chain only needs an earlier priority.
//!
//! The table is owned by the netlink socket that created it (`NFT_TABLE_F_OWNER`, Linux 5.12). The
//! kernel deletes the table when the socket closes, even if the agent is killed. A table loaded
//! with `nft` would disappear when `nft` exits, so this module sends the rules over netlink.
//!
//! On older kernels the table has no owner. It is deleted when the redirect ends, and a killed
//! agent leaves it for the next one to replace.

use std::{
    fmt,
    net::{Ipv4Addr, SocketAddr},
};

use netlink_sys::protocols::NETLINK_NETFILTER;
use nix::errno::Errno;
use tokio::runtime::Handle;
use weft_model::{Chain, Family, Protocol};

use crate::{
    services::conntrack,
    sys::{
        namespace::Namespace,
        netlink::{NetlinkError, Socket},
        nft::{self, Expressions, Netfilter, Register, Request, Table, protocol_number, uapi::*},
        reconcile::KernelError,
    },
};

/// An active DNS redirect in a sandbox. The rules are removed shortly after this value is dropped,
/// or when the process exits.
pub struct DnsRedirect {
    owner: Option<Socket>,
    /// Whether the kernel deletes the table when the socket closes.
    is_owned: bool,
}

impl DnsRedirect {
    /// Removes the redirect immediately. Blocks for about 15 ms, until no CPU uses the rules.
    pub fn end(mut self) {
        self.release();
    }

    /// Returns the socket, after deleting the table if closing the socket would not.
    fn release(&mut self) -> Option<Socket> {
        let mut owner = self.owner.take()?;
        let deletion = [nft::delete_table(REDIRECT)];
        if !self.is_owned
            && let Err((_, error)) = owner.execute_unacknowledged(nft::transaction(&deletion))
        {
            tracing::debug!(error = %Chain(&error), "failed to delete the DNS redirect");
        }
        Some(owner)
    }
}

impl Drop for DnsRedirect {
    fn drop(&mut self) {
        let Some(owner) = self.release() else { return };
        match Handle::try_current() {
            Ok(runtime) => drop(runtime.spawn_blocking(move || drop(owner))),
            Err(_) => drop(owner),
        }
    }
}

impl fmt::Debug for DnsRedirect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let owner = self.owner.as_ref().map(Socket::port);
        f.debug_struct("DnsRedirect").field("owner", &owner).finish()
    }
}

/// Redirects a sandbox's queries for `resolver`, port 53, to ports `udp` and `tcp` of the same
/// address.
///
/// # Errors
///
/// Fails if the sandbox no longer exists or the kernel rejects the rules, for example because
/// another redirect is active.
pub fn redirect_dns(
    sandbox: &Namespace,
    resolver: Ipv4Addr,
    udp: u16,
    tcp: u16,
) -> Result<DnsRedirect, KernelError> {
    let ports = (resolver, udp, tcp);
    match redirect(sandbox, ports, NFT_TABLE_F_OWNER) {
        Err(NetlinkError::Refused { errno: Errno::EINVAL | Errno::EOPNOTSUPP, .. }) => {
            Ok(redirect(sandbox, ports, 0)?)
        }
        other => Ok(other?),
    }
}

/// Installs the redirect in a table with the `NFT_TABLE_F_*` value `flags`.
fn redirect(
    sandbox: &Namespace,
    (resolver, udp, tcp): (Ipv4Addr, u16, u16),
    flags: u32,
) -> Result<DnsRedirect, NetlinkError> {
    let rules = redirect_rules(resolver, udp, tcp, flags);
    let (owner, was_left) = sandbox.run(|| replace_table(REDIRECT, rules))?;
    if was_left {
        flush_queries(sandbox, resolver, |port| port != udp && port != tcp);
    }
    Ok(DnsRedirect { owner: Some(owner), is_owned: flags == NFT_TABLE_F_OWNER })
}

/// Drops DNS queries that arrive while no redirect is active, until [`refuse_dns`] is called.
///
/// Without this, such queries are refused. The C library retries a dropped query, so the next agent
/// can answer it. Call this after [`redirect_dns`].
///
/// # Errors
///
/// Fails if the sandbox no longer exists or the kernel rejects the rules.
pub fn hold_dns(sandbox: &Namespace, resolver: Ipv4Addr) -> Result<(), KernelError> {
    let (_, was_held) = sandbox.run(|| replace_table(HELD, hold_rules(resolver)))?;
    if was_held {
        flush_queries(sandbox, resolver, |port| port == DNS_PORT);
    }
    Ok(())
}

/// Deletes the conntrack entries of queries that went to a port that `is_closed`, so that retries
/// are redirected. NAT is decided by a connection's first packet, and clients retry from the same
/// source port.
fn flush_queries(sandbox: &Namespace, resolver: Ipv4Addr, is_closed: impl Fn(u16) -> bool) {
    let dns_server = SocketAddr::from((resolver, DNS_PORT));
    let flushed = Netfilter::open(sandbox).and_then(|mut netfilter| {
        let mut queries = conntrack::read(&mut netfilter)?;
        queries.retain(|query| query.to == dns_server && is_closed(query.from.port()));
        conntrack::delete(&mut netfilter, &queries.iter().collect::<Vec<_>>())
    });
    if let Err(error) = flushed {
        let error = Chain(&error);
        tracing::debug!(%error, "failed to flush conntrack entries of dropped DNS queries; their retries will time out");
    }
}

/// Removes the rules of [`hold_dns`], so that unredirected queries are refused again.
///
/// # Errors
///
/// Fails if the sandbox no longer exists or the kernel rejects the change.
pub fn refuse_dns(sandbox: &Namespace) -> Result<(), KernelError> {
    match sandbox.run(|| transact(&[nft::delete_table(HELD)])) {
        // `ENOENT` means that the table was never created.
        Ok(_) | Err(NetlinkError::Refused { errno: Errno::ENOENT, .. }) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Creates a table from `changes`, replacing any existing table, and returns whether one existed.
/// The first change must add the table.
///
/// The old table is deleted only after `EEXIST`. After a deletion, closing the socket blocks for
/// about 15 ms until no CPU uses the old rules, and new sandboxes should not pay that cost.
fn replace_table(table: Table, changes: Vec<Request>) -> Result<(Socket, bool), NetlinkError> {
    match transact(&changes) {
        Err(NetlinkError::Refused { errno: Errno::EEXIST, .. }) => {
            Ok((transact(&[vec![nft::delete_table(table)], changes].concat())?, true))
        }
        other => Ok((other?, false)),
    }
}

/// Applies `changes` atomically. The returned socket owns any table created with the owner flag.
fn transact(changes: &[Request]) -> Result<Socket, NetlinkError> {
    let mut socket = Socket::open(NETLINK_NETFILTER)?;
    socket.execute_unacknowledged(nft::transaction(changes)).map_err(|(_, error)| error)?;
    Ok(socket)
}

/// Builds `ip daddr RESOLVER udp dport 53 dnat to RESOLVER:PORT` and the same rule for TCP.
fn redirect_rules(resolver: Ipv4Addr, udp: u16, tcp: u16, flags: u32) -> Vec<Request> {
    let rule = |protocol, port: u16| {
        let mut rule = dns_query(resolver, protocol);
        rule.value(Register::ONE, &resolver.octets()).value(Register::TWO, &port.to_be_bytes());
        rule.destination(Family::V4, Register::ONE, Some(Register::TWO));
        nft::new_rule(REDIRECT, "output", &rule.0)
    };
    vec![
        nft::new_table(REDIRECT, flags),
        nft::new_base_chain(REDIRECT, "output", "nat", NF_INET_LOCAL_OUT, PRIORITY),
        rule(Protocol::Udp, udp),
        rule(Protocol::Tcp, tcp),
    ]
}

/// Builds rules that drop DNS queries and the ICMP port-unreachable errors they would cause.
fn hold_rules(resolver: Ipv4Addr) -> Vec<Request> {
    let rule =
        |protocol| nft::new_rule(HELD, "input", &dns_query(resolver, protocol).drop_packet().0);
    let mut unreachable = Expressions::default();
    unreachable
        .field(NFT_PAYLOAD_NETWORK_HEADER, IPV4_SADDR_OFFSET, &resolver.octets())
        .l4proto(libc::IPPROTO_ICMP as u8)
        .field(NFT_PAYLOAD_TRANSPORT_HEADER, ICMP_TYPE_OFFSET, &[ICMP_DEST_UNREACH])
        .drop_packet();
    vec![
        nft::new_table(HELD, 0),
        nft::new_base_chain(HELD, "input", "filter", NF_INET_LOCAL_IN, 0),
        rule(Protocol::Udp),
        rule(Protocol::Tcp),
        nft::new_base_chain(HELD, "output", "filter", NF_INET_LOCAL_OUT, 0),
        nft::new_rule(HELD, "output", &unreachable.0),
    ]
}

/// Matches `ip daddr RESOLVER PROTOCOL dport 53`.
fn dns_query(resolver: Ipv4Addr, protocol: Protocol) -> Expressions {
    let mut rule = Expressions::default();
    rule.field(NFT_PAYLOAD_NETWORK_HEADER, IPV4_DADDR_OFFSET, &resolver.octets())
        .l4proto(protocol_number(protocol))
        .field(NFT_PAYLOAD_TRANSPORT_HEADER, DPORT_OFFSET, &DNS_PORT.to_be_bytes());
    rule
}

const REDIRECT: Table = Table::ip("weft_dns");
pub(crate) const HELD: Table = Table::ip("weft_dns_pause");
/// Chain priority. Runs before Docker's DNAT chain, which uses `NF_IP_PRI_NAT_DST` (-100) with
/// every firewall backend.
const PRIORITY: i32 = -110;
const DNS_PORT: u16 = 53;
const IPV4_SADDR_OFFSET: u32 = 12;
const IPV4_DADDR_OFFSET: u32 = 16;
const DPORT_OFFSET: u32 = 2;
const ICMP_TYPE_OFFSET: u32 = 0;
const ICMP_DEST_UNREACH: u8 = 3;

#[cfg(test)]
mod tests {
    use std::{net::UdpSocket, process::Command, time::Duration};

    use super::*;

    const RESOLVER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);

    fn fresh() -> Namespace {
        Namespace::temporary().unwrap()
    }

    fn listed(namespace: &Namespace, table: Table) -> Option<String> {
        let list = || Command::new("nft").args(["list", "table", "ip", table.name]).output();
        let output = namespace.run(|| Ok::<_, NetlinkError>(list()?)).unwrap();
        output.status.success().then(|| String::from_utf8(output.stdout).unwrap())
    }

    #[test]
    fn redirect_table_is_removed_with_owner() {
        let namespace = fresh();
        nft::load(&namespace, "table ip weft_dns {\nchain stale {\n}\n}\n").unwrap();
        let redirect = redirect_dns(&namespace, RESOLVER, 5353, 5354).unwrap();
        let table = listed(&namespace, REDIRECT).unwrap();
        for line in [
            "type nat hook output priority -110; policy accept;",
            "ip daddr 127.0.0.11 udp dport 53 dnat to 127.0.0.11:5353",
            "ip daddr 127.0.0.11 tcp dport 53 dnat to 127.0.0.11:5354",
        ] {
            assert!(table.contains(line), "no {line:?} in {table}");
        }
        assert!(!table.contains("stale"), "{table}");
        // Only one redirect can be active, so a second agent changes nothing.
        let second = redirect_dns(&namespace, RESOLVER, 1, 2).unwrap_err();
        assert!(matches!(second, KernelError::Netlink(NetlinkError::Refused { .. })), "{second}");
        assert_eq!(listed(&namespace, REDIRECT), Some(table));
        drop(redirect);
        assert_eq!(listed(&namespace, REDIRECT), None);
        drop(redirect_dns(&namespace, RESOLVER, 1, 2).unwrap());
    }

    #[test]
    fn dropped_query_is_redirected_on_retry() {
        let namespace = fresh();
        // Another table has already enabled connection tracking.
        let tracking = "table ip own {\nchain out {\ntype filter hook output priority 0\nct state new accept\n}\n}\n";
        nft::load(&namespace, tracking).unwrap();
        namespace.take_up_loopback().unwrap();
        hold_dns(&namespace, RESOLVER).unwrap();
        let sockets = || -> Result<_, NetlinkError> {
            let (server, client) =
                (UdpSocket::bind((RESOLVER, 0))?, UdpSocket::bind("127.0.0.1:0")?);
            client.send_to(b"lost", (RESOLVER, 53))?;
            Ok((server, client))
        };
        let (server, client) = namespace.run(sockets).unwrap();
        let port = server.local_addr().unwrap().port();
        let _redirect = redirect_dns(&namespace, RESOLVER, port, port).unwrap();
        hold_dns(&namespace, RESOLVER).unwrap();
        client.send_to(b"again", (RESOLVER, 53)).unwrap();
        server.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
        let mut query = [0; 9];
        assert_eq!(
            server.recv(&mut query).map(|length| query[..length].to_vec()).unwrap(),
            b"again"
        );
    }

    #[test]
    fn unowned_redirect_is_replaced_after_crash_and_removed_on_drop() {
        let namespace = fresh();
        namespace.take_up_loopback().unwrap();
        let bind = || namespace.run(|| Ok::<_, NetlinkError>(UdpSocket::bind((RESOLVER, 0))?));
        let (server, client) = (bind().unwrap(), bind().unwrap());
        // A killed agent only closes its socket.
        redirect(&namespace, (RESOLVER, 1, 1), 0).unwrap().owner = None;
        client.send_to(b"lost", (RESOLVER, 53)).unwrap();
        let port = server.local_addr().unwrap().port();
        let second = redirect(&namespace, (RESOLVER, port, port), 0).unwrap();
        client.send_to(b"again", (RESOLVER, 53)).unwrap();
        server.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
        assert_eq!(server.recv(&mut [0; 9]).unwrap(), b"again".len());
        drop(second);
        assert_eq!(listed(&namespace, REDIRECT), None);
    }

    #[test]
    fn refuse_dns_removes_hold_rules() {
        let namespace = fresh();
        hold_dns(&namespace, RESOLVER).unwrap();
        let table = listed(&namespace, HELD).unwrap();
        for line in [
            "type filter hook input priority filter; policy accept;",
            "ip daddr 127.0.0.11 udp dport 53 drop",
            "ip daddr 127.0.0.11 tcp dport 53 drop",
            "type filter hook output priority filter; policy accept;",
            "ip saddr 127.0.0.11 icmp type destination-unreachable drop",
        ] {
            assert!(table.contains(line), "no {line:?} in {table}");
        }
        for _ in 0..2 {
            refuse_dns(&namespace).unwrap();
            assert_eq!(listed(&namespace, HELD), None);
        }
    }
}
