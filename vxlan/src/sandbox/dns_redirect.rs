//! Redirects a container's DNS queries to the agent's sockets.
//!
//! NAT enables conntrack for all of a container's traffic, which costs up to a tenth of its speed.
//! [`rewrite_dns`] therefore rewrites the ports statelessly. Docker's containers use NAT for DNS
//! anyway, and get [`redirect_dns`].
//!
//! The table is owned by the netlink socket that created it (`NFT_TABLE_F_OWNER`, Linux 5.12). It
//! survives `nft flush ruleset` in the container, and the kernel deletes it when the socket closes,
//! even if the agent is killed. A table loaded with `nft` would disappear when `nft` exits, so this
//! module sends the rules over netlink.
//!
//! On older kernels the table has no owner. It is deleted when the redirect ends, and a killed
//! agent leaves it for the next one to replace.

mod rules;

use std::net::{Ipv4Addr, SocketAddr};

use netlink_sys::protocols::NETLINK_NETFILTER;
use nix::errno::Errno;
use weft_model::Chain;

pub(crate) use self::rules::HELD;
use self::rules::{DNS_PORT, HELD_ON_LOOPBACK, QUERIES, REPLIES, Target};
use crate::{
    services::conntrack,
    sys::{
        holder::Holder,
        namespace::Namespace,
        netlink::{Message, NetlinkError, Socket},
        nft::{self, Netfilter, Request, Table, Writer, uapi::*},
        reconcile::KernelError,
    },
};

const ALL_TABLES: [Table; 4] = [QUERIES, REPLIES, HELD, HELD_ON_LOOPBACK];

/// An active DNS redirect in a sandbox. The rules are removed shortly after this value is dropped,
/// or when the process exits.
#[derive(Debug)]
pub struct DnsRedirect {
    holder: Option<Holder>,
    /// Whether the kernel deletes the table when the process exits.
    is_owned: bool,
}

impl DnsRedirect {
    /// Removes the redirect immediately. Blocks for about 15 ms, until no CPU uses the rules.
    pub fn end(mut self) {
        self.holder.take().into_iter().for_each(Holder::release);
    }
}

impl Drop for DnsRedirect {
    fn drop(&mut self) {
        // A dropped holder ends in the background, which an exiting process does not wait for.
        if let Some(holder) = self.holder.take().filter(|_| !self.is_owned) {
            holder.release();
        }
    }
}

/// Redirects a sandbox's queries for `resolver`, port 53, to ports `udp` and `tcp` of the same
/// address, with NAT.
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
    let target = Target { resolver, udp, tcp };
    Ok(translate(sandbox, target, Vec::new())?)
}

/// Has the effect of [`redirect_dns`] and [`hold_dns`], but does not enable conntrack.
///
/// Falls back to NAT if the kernel lacks `netdev` tables or refuses to rewrite headers, as it may in
/// a user namespace.
///
/// # Errors
///
/// See [`redirect_dns`].
pub fn rewrite_dns(
    sandbox: &Namespace,
    resolver: Ipv4Addr,
    udp: u16,
    tcp: u16,
) -> Result<DnsRedirect, KernelError> {
    let target = Target { resolver, udp, tcp };
    let contents = [target.rewrite(), rules::hold(HELD_ON_LOOPBACK, resolver)].concat();
    match install(sandbox, &ALL_TABLES, &[QUERIES, REPLIES], &contents) {
        Err(NetlinkError::Refused { .. }) => {
            Ok(translate(sandbox, target, rules::hold(HELD, resolver))?)
        }
        other => Ok(other?),
    }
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
    sandbox.run(|| replace(rules::hold(HELD, resolver), &[HELD, HELD_ON_LOOPBACK]))?;
    flush_queries(sandbox, resolver, |port| port == DNS_PORT);
    Ok(())
}

/// Removes the rules of [`hold_dns`], so that unredirected queries are refused again.
///
/// # Errors
///
/// Fails if the sandbox no longer exists or the kernel rejects the change.
pub fn refuse_dns(sandbox: &Namespace) -> Result<(), KernelError> {
    Ok(sandbox.run(|| replace(Vec::new(), &[HELD, HELD_ON_LOOPBACK]).map(drop))?)
}

/// The socket that created a redirect's tables.
struct Owner {
    socket: Socket,
    /// The tables that the kernel does not delete when the socket closes.
    unowned: &'static [Table],
}

impl Drop for Owner {
    fn drop(&mut self) {
        let deletions: Vec<_> = self.unowned.iter().copied().map(nft::delete_table).collect();
        // If this fails, the next redirect replaces the tables.
        let _ = commit(&mut self.socket, &deletions);
    }
}

/// Installs a redirect that uses NAT, together with the table in `hold`.
fn translate(
    sandbox: &Namespace,
    target: Target,
    hold: Vec<Request>,
) -> Result<DnsRedirect, NetlinkError> {
    let left = sandbox.run(|| existing(&mut Socket::open(NETLINK_NETFILTER)?, &ALL_TABLES))?;
    let replaced: &[Table] = if hold.is_empty() { &[QUERIES] } else { &ALL_TABLES };
    let redirect = install(sandbox, replaced, &[QUERIES], &[target.nat(), hold].concat())?;
    if !left.is_empty() {
        flush_queries(sandbox, target.resolver, |port| port != target.udp && port != target.tcp);
    }
    Ok(redirect)
}

/// Deletes the tables in `replaced`, creates `tables` for the lifetime of the redirect, and applies
/// `contents`, atomically.
fn install(
    sandbox: &Namespace,
    replaced: &'static [Table],
    tables: &'static [Table],
    contents: &[Request],
) -> Result<DnsRedirect, NetlinkError> {
    let create = |flags| {
        let new = tables.iter().map(|table| nft::new_table(*table, flags));
        let changes = new.chain(contents.iter().cloned()).collect();
        let is_owned = flags == NFT_TABLE_F_OWNER;
        let unowned = if is_owned { &[] } else { tables };
        let open = move || Ok(Owner { socket: replace(changes, replaced)?, unowned });
        Ok(DnsRedirect { holder: Some(Holder::spawn(sandbox, open)?), is_owned })
    };
    match create(NFT_TABLE_F_OWNER) {
        Err(NetlinkError::Refused { errno: Errno::EINVAL | Errno::EOPNOTSUPP, .. }) => create(0),
        other => other,
    }
}

/// Deletes `tables` and applies `changes`, atomically. The returned socket owns any table created
/// with the owner flag.
///
/// Only existing tables are deleted, because a failed transaction blocks for about 15 ms.
fn replace(changes: Vec<Request>, tables: &[Table]) -> Result<Socket, NetlinkError> {
    let mut socket = Socket::open(NETLINK_NETFILTER)?;
    let deletions = existing(&mut socket, tables)?.into_iter().map(nft::delete_table);
    commit(&mut socket, &deletions.chain(changes).collect::<Vec<_>>())?;
    Ok(socket)
}

/// Returns those of `tables` that exist.
fn existing(socket: &mut Socket, tables: &[Table]) -> Result<Vec<Table>, NetlinkError> {
    let all = nft::request(NFT_MSG_GETTABLE, None, Writer::default());
    socket.dump(&all, |found: &mut Vec<Table>, message: Message<'_>| {
        let (family, name) = (message.payload().first(), nft::changed_table(&message));
        let is_named = |table: &&Table| Some(table.name) == name.as_deref();
        found
            .extend(tables.iter().filter(is_named).filter(|table| Some(&table.number()) == family));
    })
}

fn commit(socket: &mut Socket, changes: &[Request]) -> Result<(), NetlinkError> {
    if changes.is_empty() {
        return Ok(());
    }
    socket.execute_unacknowledged(nft::transaction(changes)).map_err(|(_, error)| error)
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

#[cfg(test)]
mod tests {
    use std::{
        io::{ErrorKind, Read as _, Write as _},
        net::{TcpListener, TcpStream, UdpSocket},
        process::Command,
        time::Duration,
    };

    use super::*;

    const RESOLVER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);

    fn fresh() -> Namespace {
        Namespace::temporary().unwrap()
    }

    fn listed(namespace: &Namespace, table: Table) -> Option<String> {
        let list = || Command::new("nft").args([format!("list table {table}")]).output();
        let output = namespace.run(|| Ok::<_, NetlinkError>(list()?)).unwrap();
        output.status.success().then(|| String::from_utf8(output.stdout).unwrap())
    }

    #[test]
    fn redirect_table_is_removed_with_owner() {
        let namespace = fresh();
        nft::load(&namespace, "table ip weft_dns {\nchain stale {\n}\n}\n").unwrap();
        let redirect = redirect_dns(&namespace, RESOLVER, 5353, 5354).unwrap();
        let table = listed(&namespace, QUERIES).unwrap();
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
        assert_eq!(listed(&namespace, QUERIES), Some(table));
        redirect.end();
        assert_eq!(listed(&namespace, QUERIES), None);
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
        let unowned = || {
            let rules = Target { resolver: RESOLVER, udp: 1, tcp: 1 }.nat();
            let table = [vec![nft::new_table(QUERIES, 0)], rules].concat();
            namespace.run(|| replace(table, &[QUERIES])).unwrap()
        };
        // A killed agent only closes its socket.
        drop(unowned());
        client.send_to(b"lost", (RESOLVER, 53)).unwrap();
        let port = server.local_addr().unwrap().port();
        let second = redirect_dns(&namespace, RESOLVER, port, port).unwrap();
        client.send_to(b"again", (RESOLVER, 53)).unwrap();
        server.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
        assert_eq!(server.recv(&mut [0; 9]).unwrap(), b"again".len());
        second.end();
        drop(Owner { socket: unowned(), unowned: &[QUERIES] });
        assert_eq!(listed(&namespace, QUERIES), None);
    }

    /// Exchanges a query and a reply over UDP and TCP with a server on port 5311.
    fn exchange(namespace: &Namespace) {
        let timeout = Duration::from_secs(5);
        let run = || -> Result<_, NetlinkError> {
            let (server, client) =
                (UdpSocket::bind((RESOLVER, 5311))?, UdpSocket::bind("0.0.0.0:0")?);
            server.set_read_timeout(Some(timeout))?;
            client.set_read_timeout(Some(timeout))?;
            // A connected socket accepts only replies from port 53.
            client.connect((RESOLVER, 53))?;
            client.send(b"query")?;
            server.send_to(b"reply", server.recv_from(&mut [0; 9])?.1)?;
            client.recv(&mut [0; 9])?;
            let listener = TcpListener::bind((RESOLVER, 5311))?;
            let mut client = TcpStream::connect_timeout(&(RESOLVER, 53).into(), timeout)?;
            listener.accept()?.0.write_all(b"reply")?;
            Ok(client.read_exact(&mut [0; 5])?)
        };
        namespace.run(run).unwrap();
    }

    #[test]
    fn rewrite_needs_no_conntrack_and_leaves_port_53_free() {
        let namespace = fresh();
        namespace.take_up_loopback().unwrap();
        let own = || Ok::<_, NetlinkError>(UdpSocket::bind("0.0.0.0:53")?);
        let own = namespace.run(own).unwrap();
        // An earlier release leaves this table behind.
        hold_dns(&namespace, RESOLVER).unwrap();
        let _redirect = rewrite_dns(&namespace, RESOLVER, 5311, 5311).unwrap();
        assert_eq!(listed(&namespace, HELD), None);
        exchange(&namespace);
        own.send_to(b"local", "127.0.0.1:53").unwrap();
        assert_eq!(own.recv(&mut [0; 9]).unwrap(), b"local".len());
        assert_eq!(conntrack::read(&mut Netfilter::open(&namespace).unwrap()).unwrap(), []);
    }

    #[test]
    fn rewrite_passes_stateful_firewall_that_flushes_ruleset() {
        let namespace = fresh();
        namespace.take_up_loopback().unwrap();
        let _redirect = rewrite_dns(&namespace, RESOLVER, 5311, 5311).unwrap();
        let chain = |hook| {
            format!(
                "chain {hook} {{\ntype filter hook {hook} priority 0; policy drop\n\
                 ct state established accept\nct state new ip daddr {RESOLVER} accept\n}}\n"
            )
        };
        let intercept = "chain dns {\ntype nat hook output priority -100\n\
                         meta l4proto { tcp, udp } th dport 53 redirect to 5353\n}\n";
        let (input, output) = (chain("input"), chain("output"));
        let firewall = format!("flush ruleset\ntable ip own {{\n{input}{output}{intercept}}}\n");
        nft::load(&namespace, &firewall).unwrap();
        exchange(&namespace);
    }

    #[test]
    fn queries_are_held_after_rewrite_ends() {
        let namespace = fresh();
        namespace.take_up_loopback().unwrap();
        rewrite_dns(&namespace, RESOLVER, 5311, 5311).unwrap().end();
        let connect = || {
            let (server, timeout) = ((RESOLVER, 53).into(), Duration::from_millis(200));
            let result = || Ok::<_, NetlinkError>(TcpStream::connect_timeout(&server, timeout));
            namespace.run(result).unwrap().unwrap_err().kind()
        };
        assert_eq!(connect(), ErrorKind::TimedOut);
        refuse_dns(&namespace).unwrap();
        assert_eq!(connect(), ErrorKind::ConnectionRefused);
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
