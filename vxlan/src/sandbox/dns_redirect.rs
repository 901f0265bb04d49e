//! Sends the DNS queries of an engine's sandbox to sockets of ours.
//!
//! Docker does the same by NAT rules of its own, in the same namespace. Of all chains of one hook the
//! first that translates a connection has it, so ours only needs to come before.
//!
//! That table belongs to the netlink socket that made it (`NFT_TABLE_F_OWNER`, Linux 5.12): the kernel
//! removes it when that socket is closed, so when this process is killed as well. With `nft`, it would
//! go with nft's own socket; so the rules, which are few, are written here.

mod message;

use std::{
    fmt, io,
    net::{Ipv4Addr, SocketAddr},
    os::fd::AsFd,
};

use netlink_sys::{Socket, protocols::NETLINK_NETFILTER};
use nix::{
    errno::Errno,
    sys::{
        socket::{setsockopt, sockopt},
        time::TimeVal,
    },
};

use tokio::runtime::Handle;
use weft_model::Chain;

use self::message::{
    Hook, accepted, acknowledged, add_chain, add_owned_table, add_rule, add_table, batch,
    delete_table, destination, drop_packet, of_protocol, source, translate, transport,
};
use crate::{
    services::conntrack,
    sys::{namespace::Namespace, netlink::NetlinkError, nft::Netfilter, reconcile::KernelError},
};

/// A redirection in a sandbox. It ends soon after this is dropped, or with the process.
pub struct DnsRedirect {
    owner: Option<Socket>,
}

impl DnsRedirect {
    /// Ends it now. Blocks for some 15 ms, until no processor uses the rules any more.
    pub fn end(mut self) {
        self.owner = None;
    }
}

impl Drop for DnsRedirect {
    fn drop(&mut self) {
        let Some(owner) = self.owner.take() else { return };
        match Handle::try_current() {
            Ok(runtime) => drop(runtime.spawn_blocking(move || drop(owner))),
            Err(_) => drop(owner),
        }
    }
}

impl fmt::Debug for DnsRedirect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let owner = self.owner.as_ref().map(Socket::as_fd);
        f.debug_struct("DnsRedirect").field("owner", &owner).finish()
    }
}

/// Redirects what a sandbox asks at `resolver`, port 53, to the ports `udp` and `tcp` of the same
/// address.
///
/// # Errors
///
/// The sandbox has gone, or the kernel refuses: where a redirection is held already, too.
pub fn redirect_dns(
    sandbox: &Namespace,
    resolver: Ipv4Addr,
    udp: u16,
    tcp: u16,
) -> Result<DnsRedirect, KernelError> {
    let rules = redirecting(resolver, udp, tcp);
    let (owner, _) = sandbox.run(|| make(REDIRECT, rules))?;
    Ok(DnsRedirect { owner: Some(owner) })
}

/// Has queries that nobody redirects dropped rather than refused, until [`refuse_dns`]: the C library
/// asks again then, and whoever redirects next answers. To be called after [`redirect_dns`].
///
/// # Errors
///
/// The sandbox has gone, or the kernel refuses.
pub fn hold_dns(sandbox: &Namespace, resolver: Ipv4Addr) -> Result<(), KernelError> {
    let (_, was_held) = sandbox.run(|| make(HELD, holding(resolver)))?;
    if was_held && let Err(error) = forget_dropped(sandbox, resolver) {
        let error = Chain(&error);
        tracing::debug!(%error, "queries that were dropped will not be answered when repeated");
    }
    Ok(())
}

/// Sees to it that what was dropped is redirected when it is repeated. Where connections are tracked, the
/// first packet of one decides about all, and a client asks again from the same port.
fn forget_dropped(sandbox: &Namespace, resolver: Ipv4Addr) -> Result<(), KernelError> {
    let mut netfilter = Netfilter::open(sandbox)?;
    let mut connections = conntrack::read(&mut netfilter)?;
    let asked = SocketAddr::from((resolver, DNS_PORT));
    connections.retain(|connection| connection.to == asked && !connection.is_translated());
    conntrack::forget(&mut netfilter, &connections.iter().collect::<Vec<_>>())?;
    Ok(())
}

/// Ends what [`hold_dns`] began.
///
/// # Errors
///
/// The sandbox has gone, or the kernel refuses.
pub fn refuse_dns(sandbox: &Namespace) -> Result<(), KernelError> {
    match sandbox.run(|| transact(vec![delete_table(HELD)])) {
        // The second: nothing has been held.
        Ok(_) | Err(NetlinkError::Refused { errno: Errno::ENOENT, .. }) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Makes a table by changes of which the first adds it, in the place of one that is there already; tells
/// whether there was one.
///
/// A new sandbox has none, and nothing is deleted there: closing a socket waits until what was deleted is
/// out of use on all processors, which takes some 15 ms.
fn make(table: &str, changes: Vec<Vec<u8>>) -> Result<(Socket, bool), NetlinkError> {
    match transact(changes.clone()) {
        Err(NetlinkError::Refused { errno: Errno::EEXIST, .. }) => {
            Ok((transact([vec![delete_table(table)], changes].concat())?, true))
        }
        other => Ok((other?, false)),
    }
}

/// Makes all of the changes or none. What they make for an owner belongs to the socket.
fn transact(mut changes: Vec<Vec<u8>>) -> Result<Socket, NetlinkError> {
    let mut socket = Socket::new(NETLINK_NETFILTER)?;
    socket.bind_auto()?;
    let timeout = TimeVal::new(TIMEOUT_SECONDS, 0);
    setsockopt(&socket.as_fd(), sockopt::ReceiveTimeout, &timeout).map_err(io::Error::from)?;
    // The answer to the last one is the answer to all.
    let last = changes.pop().map(acknowledged);
    changes.extend(last);
    socket.send_to(&batch(&changes), &netlink_sys::SocketAddr::new(0, 0), 0)?;
    let mut answer = Vec::with_capacity(4096);
    socket.recv_from(&mut answer, 0)?;
    accepted(&answer)?;
    Ok(socket)
}

/// `ip daddr RESOLVER udp dport 53 dnat to RESOLVER:PORT`, and the same for TCP.
fn redirecting(resolver: Ipv4Addr, udp: u16, tcp: u16) -> Vec<Vec<u8>> {
    let rule = |protocol, port| {
        add_rule(REDIRECT, "output", &[asks(resolver, protocol), translate(resolver, port)])
    };
    vec![
        add_owned_table(REDIRECT),
        add_chain(REDIRECT, "output", "nat", Hook::Output, PRIORITY),
        rule(IPPROTO_UDP, udp),
        rule(IPPROTO_TCP, tcp),
    ]
}

/// Drops the queries, and what the kernel says about ports that nobody listens at.
fn holding(resolver: Ipv4Addr) -> Vec<Vec<u8>> {
    let rule = |protocol| add_rule(HELD, "input", &[asks(resolver, protocol), drop_packet()]);
    let unreachable = [
        source(resolver),
        of_protocol(IPPROTO_ICMP),
        transport(0, &[ICMP_DESTINATION_UNREACHABLE]),
        drop_packet(),
    ];
    vec![
        add_table(HELD),
        add_chain(HELD, "input", "filter", Hook::Input, 0),
        rule(IPPROTO_UDP),
        rule(IPPROTO_TCP),
        add_chain(HELD, "output", "filter", Hook::Output, 0),
        add_rule(HELD, "output", &unreachable),
    ]
}

/// `ip daddr RESOLVER PROTOCOL dport 53`.
fn asks(resolver: Ipv4Addr, protocol: u8) -> Vec<u8> {
    [destination(resolver), of_protocol(protocol), transport(2, &DNS_PORT.to_be_bytes())].concat()
}

const REDIRECT: &str = "weft_dns";
const HELD: &str = "weft_dns_pause";
/// Before Docker's, which has that of iptables (`NF_IP_PRI_NAT_DST`, -100) in all its flavours.
const PRIORITY: i32 = -110;
const DNS_PORT: u16 = 53;
const TIMEOUT_SECONDS: i64 = 10;
const IPPROTO_ICMP: u8 = 1;
const IPPROTO_TCP: u8 = 6;
const IPPROTO_UDP: u8 = 17;
const ICMP_DESTINATION_UNREACHABLE: u8 = 3;

#[cfg(test)]
mod tests {
    use std::{net::UdpSocket, process::Command, time::Duration};

    use nix::sched::{CloneFlags, unshare};

    use super::*;
    use crate::sys::nft;

    const RESOLVER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);

    /// A namespace that nobody else has.
    fn fresh() -> Namespace {
        let made = std::thread::spawn(|| {
            unshare(CloneFlags::CLONE_NEWNET).unwrap();
            Namespace::current().unwrap()
        });
        made.join().unwrap()
    }

    fn listed(namespace: &Namespace, table: &str) -> Option<String> {
        let list = || Command::new("nft").args(["list", "table", "ip", table]).output();
        let output = namespace.run(|| Ok::<_, NetlinkError>(list()?)).unwrap();
        output.status.success().then(|| String::from_utf8(output.stdout).unwrap())
    }

    #[test]
    fn the_table_is_what_nft_would_make_and_goes_with_its_owner() {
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
        // One at a time: a second agent changes nothing.
        let second = redirect_dns(&namespace, RESOLVER, 1, 2).unwrap_err();
        assert!(matches!(second, KernelError::Netlink(NetlinkError::Refused { .. })), "{second}");
        assert_eq!(listed(&namespace, REDIRECT), Some(table));
        drop(redirect);
        assert_eq!(listed(&namespace, REDIRECT), None);
        drop(redirect_dns(&namespace, RESOLVER, 1, 2).unwrap());
    }

    #[test]
    fn a_query_that_was_dropped_arrives_when_it_is_repeated() {
        let namespace = fresh();
        // Connections are tracked without us, too.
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
    fn queries_are_held_until_they_are_to_be_refused() {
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
