//! Redirects a container's DNS queries to the agent's sockets.
//!
//! NAT enables conntrack for all of a container's traffic, which costs up to a tenth of its speed.
//! [`rewrite_dns`] therefore rewrites the ports statelessly. Docker's containers use NAT for DNS
//! anyway, and get [`redirect_dns`]. In both, the container's own NAT rules apply first.
//!
//! The rules are sent over netlink, so that starting a container spawns no process. A killed agent
//! leaves them for the next one to replace.

mod keeper;
mod withheld;
mod rules;

use std::{
    collections::BTreeSet,
    net::{Ipv4Addr, SocketAddr},
};

use netlink_sys::protocols::NETLINK_NETFILTER;
use weft_model::{Chain, DnsName};

pub(crate) use self::rules::HELD;
use self::{
    keeper::{Keeper, Tables},
    rules::{
        AFTER_CONTAINER, BEFORE_DOCKER, DNS_PORT, HELD_ON_LOOPBACK, REDIRECT, REDIRECT_ON_LOOPBACK,
        Target,
    },
    withheld::Withheld,
};
use crate::{
    services::conntrack,
    sys::{
        namespace::Namespace,
        netlink::{Message, NetlinkError, Socket},
        nft::{self, Netfilter, Request, Table, uapi::*},
        reconcile::KernelError,
    },
};

const ALL_TABLES: [Table; 4] = [REDIRECT, REDIRECT_ON_LOOPBACK, HELD, HELD_ON_LOOPBACK];

/// An active DNS redirect in a sandbox. The rules are restored if the container deletes them, and
/// removed shortly after this value is dropped.
#[derive(Debug)]
pub struct DnsRedirect {
    keeper: Option<Keeper>,
    /// Whether the rules would keep queries from Docker's DNS server after the process has exited.
    blocks_docker: bool,
}

impl DnsRedirect {
    /// Sets the names that Docker's DNS server must not answer while the agent is down. Their queries
    /// are dropped then, even after this value is.
    #[doc(hidden)]
    pub fn withhold(&self, resolver: Ipv4Addr, names: BTreeSet<DnsName>) {
        self.keeper
            .iter()
            .for_each(|it| it.withhold(Some(Withheld { resolver, names: names.clone() })));
    }

    /// Removes the redirect immediately. Blocks for about 15 ms, until no CPU uses the rules.
    pub fn end(mut self) {
        if let Some(keeper) = self.keeper.take() {
            keeper.withhold(None);
            keeper.join();
        }
    }
}

impl Drop for DnsRedirect {
    fn drop(&mut self) {
        // A dropped keeper ends in the background, which an exiting process does not wait for.
        if let Some(keeper) = self.keeper.take().filter(|_| self.blocks_docker) {
            keeper.join();
        }
    }
}

/// Redirects a sandbox's queries for `resolver`, port 53, to ports `udp` and `tcp` of the same
/// address. While no socket listens there, the queries go to Docker's DNS server.
///
/// Falls back to NAT if the kernel lacks `nft_socket` or refuses to rewrite headers, as it may in a
/// user namespace. The redirect then precedes the container's own NAT rules, and needs no socket.
///
/// # Errors
///
/// Fails if the sandbox no longer exists, another redirect is active or the kernel rejects the
/// rules.
pub fn redirect_dns(
    sandbox: &Namespace,
    resolver: Ipv4Addr,
    udp: u16,
    tcp: u16,
) -> Result<DnsRedirect, KernelError> {
    intercept(sandbox, Target { resolver, udp, tcp }, &[])
}

/// Like [`redirect_dns`], but only sockets with `mark` can reach Docker's DNS server on its own
/// ports. The container could otherwise send it the names that the agent refuses.
#[doc(hidden)]
pub fn redirect_all_dns(
    sandbox: &Namespace,
    resolver: Ipv4Addr,
    (udp, tcp): (u16, u16),
    mark: u32,
) -> Result<DnsRedirect, KernelError> {
    let target = Target { resolver, udp, tcp };
    intercept(sandbox, target, &target.guard(mark))
}

fn intercept(
    sandbox: &Namespace,
    target: Target,
    guard: &[Request],
) -> Result<DnsRedirect, KernelError> {
    let tables = Tables::open(sandbox, &[REDIRECT])?;
    let choices =
        [[target.intercept(), Withheld::hook(target.resolver)].concat(), target.nat(BEFORE_DOCKER)];
    let choices = choices.map(|rules| [&rules[..], guard].concat());
    let (keeper, uses_nat) = install(sandbox, tables, target, choices)?;
    Ok(DnsRedirect { keeper: Some(keeper), blocks_docker: uses_nat })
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
    let stateless = [target.rewrite(), rules::hold(HELD_ON_LOOPBACK, resolver)].concat();
    let nat = [target.nat(AFTER_CONTAINER), rules::hold(HELD, resolver)].concat();
    let tables = Tables::open(sandbox, &ALL_TABLES)?;
    let (keeper, _) = install(sandbox, tables, target, [stateless, nat])?;
    Ok(DnsRedirect { keeper: Some(keeper), blocks_docker: false })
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
    replace_hold(sandbox, &rules::hold(HELD, resolver))?;
    flush_queries(sandbox, resolver, |port| port == DNS_PORT);
    Ok(())
}

/// Removes the rules of [`hold_dns`], so that unredirected queries are refused again.
///
/// # Errors
///
/// Fails if the sandbox no longer exists or the kernel rejects the change.
pub fn refuse_dns(sandbox: &Namespace) -> Result<(), KernelError> {
    Ok(replace_hold(sandbox, &[])?)
}

fn replace_hold(sandbox: &Namespace, contents: &[Request]) -> Result<(), NetlinkError> {
    let mut socket = sandbox.run(|| Socket::open(NETLINK_NETFILTER))?;
    replace(&mut socket, &[HELD, HELD_ON_LOOPBACK], contents)
}

/// Installs the `preferred` rules, or those that use `nat` if the kernel refuses them. Also returns
/// whether it used NAT.
fn install(
    sandbox: &Namespace,
    mut tables: Tables,
    target: Target,
    [preferred, nat]: [Vec<Request>; 2],
) -> Result<(Keeper, bool), NetlinkError> {
    let uses_nat = match tables.install(preferred) {
        Err(NetlinkError::Refused { .. }) => true,
        other => other.map(|()| false)?,
    };
    if uses_nat {
        let left = existing(&mut tables.requests, &ALL_TABLES)?;
        tables.install(nat)?;
        if !left.is_empty() {
            let is_closed = |port| port != target.udp && port != target.tcp;
            flush_queries(sandbox, target.resolver, is_closed);
        }
    }
    Ok((tables.keep()?, uses_nat))
}

/// Deletes `tables` and applies `contents`, atomically.
///
/// Only existing tables are deleted, because a failed transaction blocks for about 15 ms.
fn replace(
    socket: &mut Socket,
    tables: &[Table],
    contents: &[Request],
) -> Result<(), NetlinkError> {
    let deletions = existing(socket, tables)?.into_iter().map(nft::delete_table);
    let changes: Vec<_> = deletions.chain(contents.iter().cloned()).collect();
    if changes.is_empty() {
        return Ok(());
    }
    socket.execute_unacknowledged(nft::transaction(&changes)).map_err(|(_, error)| error)
}

/// Returns those of `tables` that exist.
fn existing(socket: &mut Socket, tables: &[Table]) -> Result<Vec<Table>, NetlinkError> {
    let all = nft::request(NFT_MSG_GETTABLE, NFPROTO_UNSPEC);
    socket.dump(&all, |found: &mut Vec<Table>, message: Message<'_>| {
        let (family, name) = (message.payload().first(), nft::changed_table(&message));
        let is_named = |table: &&Table| Some(table.name) == name.as_deref();
        found
            .extend(tables.iter().filter(is_named).filter(|table| Some(&table.number()) == family));
    })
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
mod tests;
