//! Redirects a container's DNS queries to the agent's sockets.
//!
//! NAT enables conntrack for all of a container's traffic, which costs up to a tenth of its speed.
//! [`rewrite_dns`] therefore rewrites the ports statelessly. Docker's containers use NAT for DNS
//! anyway, and get [`redirect_dns`]. With either function, the container's own NAT rules apply
//! first.
//!
//! The rules are sent over netlink, so that starting a container spawns no process. An agent leaves
//! them for the next one to replace.

mod table_guard;
mod tables;
mod waiting;
mod withheld;
mod rules;
mod keepalive;

use std::{
    collections::BTreeSet,
    net::{Ipv4Addr, SocketAddr},
    thread,
    time::Duration,
};

use libc::NETLINK_NETFILTER;
use weft_model::{Chain, DnsName};

pub use self::keepalive::DNS_HEARTBEAT_PORT;
pub(crate) use self::rules::HELD;
use self::{
    rules::{
        AFTER_CONTAINER, BEFORE_DOCKER, DNS_PORT, HELD_ON_LOOPBACK, REDIRECT, REDIRECT_ON_LOOPBACK,
        Target,
    },
    table_guard::TableGuard,
    tables::{Tables, existing, replace},
    waiting::WaitingClients,
    withheld::Withheld,
};
use crate::{
    services::conntrack,
    sys::{
        namespace::Namespace,
        netlink::{NetlinkError, Socket},
        nft::{Netfilter, Request, Table},
        reconcile::KernelError,
    },
};

const ALL_TABLES: [Table; 4] = [REDIRECT, REDIRECT_ON_LOOPBACK, HELD, HELD_ON_LOOPBACK];

/// An active DNS redirect in a sandbox. The rules are restored if the container deletes them, and
/// removed shortly after this value is dropped.
#[derive(Debug)]
pub struct DnsRedirect {
    table_guard: Option<TableGuard>,
}

impl DnsRedirect {
    /// Replaces the withheld names of [`redirect_dns`]. Blocks.
    pub fn withhold(&self, resolver: Ipv4Addr, names: BTreeSet<DnsName>) {
        if let Some(table_guard) = &self.table_guard {
            table_guard.withhold(Withheld { resolver, names });
        }
    }

    /// Removes the redirect immediately. Blocks for about 15 ms, until no CPU uses the rules.
    pub fn end(mut self) {
        self.table_guard.take().into_iter().for_each(TableGuard::end);
    }

    /// Leaves the rules in the sandbox for the next agent.
    pub fn leave(mut self) {
        self.table_guard = None;
    }
}

impl Drop for DnsRedirect {
    fn drop(&mut self) {
        // Removal blocks, so use a thread. If none can be spawned, the rules stay until the next
        // redirect replaces them.
        if let Some(table_guard) = self.table_guard.take() {
            drop(thread::Builder::new().spawn(move || table_guard.end()));
        }
    }
}

/// Redirects a Docker sandbox's queries for `resolver`, port 53, to ports `udp` and `tcp` of the
/// same address. Docker's DNS server remains as a fallback, with three restrictions:
///
/// - It gets queries only once the socket on port `udp` has sent nothing to [`DNS_HEARTBEAT_PORT`]
///   for 10 s. Until then, queries that no socket takes are dropped.
/// - It never gets the queries for the `withheld` names.
/// - Only sockets with `mark` can reach its own ports. The container could otherwise send it the
///   names that the agent refuses.
///
/// Falls back to NAT if the kernel lacks `nft_socket` or refuses to rewrite headers, as it may in a
/// user namespace. The redirect then precedes the container's own NAT rules.
///
/// # Errors
///
/// Fails if the sandbox no longer exists, another redirect is active or the kernel rejects the
/// rules.
pub fn redirect_dns(
    sandbox: &Namespace,
    resolver: Ipv4Addr,
    (udp, tcp): (u16, u16),
    mark: u32,
    withheld: BTreeSet<DnsName>,
) -> Result<DnsRedirect, KernelError> {
    let target = Target { resolver, udp, tcp, has_keepalive: true };
    let mut tables = Tables::open(sandbox, &[REDIRECT, HELD], target)?;
    tables.withheld = Some(Withheld { resolver, names: withheld });
    let table_guard = install(sandbox, tables, keepalive_rules(target, mark))?;
    Ok(DnsRedirect { table_guard: Some(table_guard) })
}

/// Builds the preferred rules of [`redirect_dns`], and those that use NAT.
fn keepalive_rules(target: Target, mark: u32) -> [Vec<Request>; 2] {
    let stateless = [target.intercept(), rules::drop_while_alive(target.resolver)];
    let nat = [target.nat(BEFORE_DOCKER), target.hold_translated()];
    let common = [vec![target.heartbeat()], target.guard(mark), Withheld::hook(target.resolver)];
    [stateless, nat].map(|specific| [specific.concat(), common.concat()].concat())
}

/// Redirects a sandbox's queries for `resolver`, port 53, to ports `udp` and `tcp` of the same
/// address, without enabling conntrack. While no socket listens there, queries are dropped, so that
/// the client repeats them for the next agent.
///
/// Falls back to NAT if the kernel lacks `netdev` tables or refuses to rewrite headers, as it may
/// in a user namespace.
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
    let target = Target { resolver, udp, tcp, has_keepalive: false };
    let stateless = [target.rewrite(), rules::hold(HELD_ON_LOOPBACK, resolver)].concat();
    let nat = [target.nat(AFTER_CONTAINER), rules::hold(HELD, resolver)].concat();
    let tables = Tables::open(sandbox, &ALL_TABLES, target)?;
    let table_guard = install(sandbox, tables, [stateless, nat])?;
    Ok(DnsRedirect { table_guard: Some(table_guard) })
}

/// Removes the rules with which [`rewrite_dns`] drops queries, so that they are refused again.
///
/// # Errors
///
/// Fails if the sandbox no longer exists or the kernel rejects the change.
pub fn refuse_dns(sandbox: &Namespace) -> Result<(), KernelError> {
    let mut socket = sandbox.run(|| Socket::open(NETLINK_NETFILTER))?;
    Ok(replace(&mut socket, &[HELD, HELD_ON_LOOPBACK], &[])?)
}

/// Installs the `preferred` rules, or the `nat` rules if the kernel refuses the preferred ones.
/// Returns the guard that keeps the rules in place.
///
/// After a restart, the previous agent's rules may have dropped queries to hold them. Their clients
/// are made to repeat them as soon as the new rules exist.
fn install(
    sandbox: &Namespace,
    mut tables: Tables,
    [preferred, nat]: [Vec<Request>; 2],
) -> Result<TableGuard, NetlinkError> {
    let target = tables.target;
    sandbox.run(move || {
        let is_restart = !existing(&mut tables.requests, &ALL_TABLES)?.is_empty();
        // Find the clients whose queries were dropped, before the new rules let other queries
        // through. If the previous agent's keepalive has expired, Docker's DNS server has taken
        // over. Its clients are waiting for real answers, and must not be interrupted.
        let is_held = is_restart && tables.remaining_keepalive()? != Some(Duration::ZERO);
        let waiting = is_held.then(|| WaitingClients::find(target.resolver));

        let is_refused = match tables.install(preferred) {
            Err(NetlinkError::Refused { .. }) => true,
            Err(error) => return Err(error),
            Ok(()) => false,
        };
        if is_refused {
            tables.install(nat)?;
            // Conntrack would keep translating retries to the previous agent's ports.
            if is_restart {
                let is_closed = |port| port != target.udp && port != target.tcp;
                flush_queries(sandbox, target.resolver, is_closed);
            }
        }

        if let Some(clients) = waiting
            && let Err(error) = clients.and_then(WaitingClients::wake)
        {
            tracing::debug!(%error, "failed to wake DNS clients; they retry after their timeout");
        }
        Ok(TableGuard::start(tables)?)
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
