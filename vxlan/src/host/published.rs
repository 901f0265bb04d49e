//! Published host ports. Each port is reserved with a socket and forwarded to its service's network
//! by DNAT or by a proxy.

mod proxy;
mod reservation;
mod claims;
mod owner;
mod own_sockets;
mod table;
mod allow_from;

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Instant,
};

use weft_desired::{HostPort, HostPublish};
use weft_model::{Chain, CollectTree as _, Protocol};

pub use self::reservation::HostPorts;
pub(crate) use self::{
    allow_from::Containers, claims::Claims, proxy::Proxies, reservation::Reservations,
    table::Ranges,
};
use self::{allow_from::Restrictions, reservation::Reserver};
use crate::{
    Namespace,
    services::{
        REPLY_TIMEOUT,
        conntrack::{self, Connection},
    },
    sys::{
        netlink::Netlink,
        nft::{self, ActualRules, Elements, KernelRules, Nft, RulesCache, Ruleset, Table},
        reconcile::{KernelError, Pass, reconcile},
    },
};

/// The state of the published ports in the host's namespace.
#[derive(Debug)]
pub(crate) struct PublishedPorts {
    namespace: Namespace,
    holder: Reserver,
    containers: Arc<Containers>,
    /// The restrictions of the ports that weft serves. Ports of other processes are not filtered.
    restrictions: Restrictions,
    /// The ports on which a proxy listens.
    proxied: BTreeSet<HostPort>,
    rules: Ruleset,
    known: RulesCache,
    /// The port mappings that the last pass applied, unless it failed or `rules` has since changed.
    applied: Option<Ports>,
    /// Previous port mappings whose conntrack entries have not been flushed yet.
    gone: Ports,
    /// The TCP conntrack entries that still point at a port's previous target, in the order of
    /// their deadlines. A reply may be in flight, so an entry is deleted only if it has seen no
    /// reply by its deadline.
    unreplied: Vec<(Instant, Connection)>,
    /// Whether a conntrack flush is pending.
    flush_pending: bool,
    /// Whether this agent has flushed once. The first flush is never skipped, because the previous
    /// agent may have closed ports without flushing.
    has_flushed: bool,
}

/// The result of reconciling the published ports.
pub(crate) struct Outcome {
    pub(crate) held: Reservations,
    /// The ports that are being forwarded.
    pub(crate) open: BTreeSet<HostPort>,
    /// Whether the pass reverted another program's change to the nftables table.
    pub(crate) repaired: bool,
    pub(crate) error: Option<String>,
    /// Whether unfinished work should be retried soon.
    pub(crate) pending: bool,
}

impl PublishedPorts {
    pub(crate) fn new(namespace: Namespace, claims: Claims) -> Self {
        Self {
            namespace,
            holder: Reserver::new(claims),
            containers: Arc::default(),
            restrictions: Restrictions::new(),
            proxied: BTreeSet::new(),
            rules: Ruleset::new(Vec::new(), Vec::new()),
            known: RulesCache::default(),
            applied: None,
            gone: Ports::new(),
            unreplied: Vec::new(),
            flush_pending: false,
            has_flushed: false,
        }
    }

    /// Reserves the desired ports with sockets, writes their nftables rules, and flushes stale
    /// conntrack entries. `ranges` holds the subnets of the networks that the ports forward to.
    pub(crate) fn reconcile(
        &mut self,
        nft: &mut Nft,
        desired: &HostPublish,
        ranges: &Ranges,
        containers: Containers,
    ) -> Outcome {
        self.containers = Arc::new(containers);
        self.delete_unreplied(nft);

        let held = match self.holder.follow(&self.namespace, desired) {
            Ok(held) => held,
            Err(error) => {
                let error = Some(Chain(&error).to_string());
                let held = Reservations::default();
                let open = BTreeSet::new();
                return Outcome { held, open, repaired: false, error, pending: true };
            }
        };

        // Forward only the ports that no other process has taken.
        let free = desired.ports.iter().filter(|(port, _)| !held.taken.contains_key(port));
        let open: Ports = free.map(|(port, to)| (*port, *to)).collect_tree();
        self.rebuild_rules(desired, ranges, &open);

        // Write the table. If it needed a write although the inputs are unchanged, another program
        // had modified it, so report a repair.
        let Pass { applied: writes, errors } = self.reconcile_table(nft, &open);
        let are_inputs_unchanged = self.applied.as_ref() == Some(&open);
        let repaired = writes > 0 && are_inputs_unchanged;
        self.applied = errors.is_empty().then(|| open.clone());

        // Flush stale conntrack entries after any change. The first pass counts as a change even
        // without a write, because the previous agent may have exited before its flush.
        self.flush_pending |= writes > 0 || !are_inputs_unchanged;
        if self.flush_pending && errors.is_empty() {
            self.flush(nft, &open);
        }

        let error = errors.first().map(|error| Chain(error).to_string());
        let pending = self.flush_pending || held.is_incomplete() || error.is_some();
        Outcome { held, open: open.into_keys().collect_tree(), repaired, error, pending }
    }

    /// Rebuilds the client restrictions and the desired rules for the `open` and proxied ports. If
    /// the rules differ from the previous ones, marks them as not applied.
    fn rebuild_rules(&mut self, desired: &HostPublish, ranges: &Ranges, open: &Ports) {
        let mut restrictions = desired.allow_from.clone();
        restrictions.retain(|port, _| open.contains_key(port) || self.proxied.contains(port));
        let rules = table::rules(open, ranges, &restrictions, &self.containers);
        self.restrictions = restrictions;
        if self.rules != rules {
            self.rules = rules;
            self.applied = None;
        }
    }

    /// Returns the time at which a pass must delete the next unreplied TCP entry.
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.unreplied.first().map(|(deadline, _)| *deadline)
    }

    /// Returns the addresses of local containers, as of the last pass.
    pub(crate) fn containers(&self) -> Arc<Containers> {
        Arc::clone(&self.containers)
    }

    /// Records the ports on which a proxy listens. Returns whether their restrictions need another
    /// pass. The proxy checks its clients too, so they are restricted in the meantime.
    pub(crate) fn follow_proxies(&mut self, desired: &HostPublish, proxies: &Proxies) -> bool {
        let before = mem::replace(&mut self.proxied, proxies.open().collect_tree());
        before.symmetric_difference(&self.proxied).any(|port| desired.allow_from.contains_key(port))
    }

    /// Writes the nftables table for the `open` ports, and adds the mappings that it replaced to
    /// `gone`.
    fn reconcile_table(&mut self, nft: &mut Nft, open: &Ports) -> Pass {
        let elements: Elements = table::elements(open);
        let wanted = Some((&self.rules, &elements));
        let is_needed = !open.is_empty() || !self.restrictions.is_empty();
        let mut kernel =
            KernelRules { nft, known: &mut self.known, tables: [TABLE].into(), desired: wanted };

        let mut before = Ports::new();
        let pass = reconcile(&mut kernel, |held| {
            before = table::ports(held);
            if held.tables.is_empty() && !is_needed {
                // Do not create the table until the host publishes a port.
                Vec::new()
            } else {
                nft::plan(wanted, held, &[])
            }
        });

        if pass.applied > 0 {
            self.gone.extend(before.into_iter().filter(|(port, to)| open.get(port) != Some(to)));
        }
        pass
    }

    /// Runs the pending flush. After a failure, it stays pending.
    fn flush(&mut self, nft: &mut Nft, open: &Ports) {
        if let Err(error) = self.flush_misdirected(nft, open) {
            tracing::warn!(error = %Chain(&error), "failed to flush stale conntrack entries of published ports");
            return;
        }
        self.flush_pending = false;
        self.has_flushed = true;
        self.gone.clear();
    }

    /// Deletes UDP conntrack entries that disagree with `ports` or their restrictions. An entry
    /// keeps its original NAT mapping for as long as the client keeps sending. Misdirected TCP
    /// entries are added to `unreplied`.
    fn flush_misdirected(&mut self, nft: &mut Nft, ports: &Ports) -> Result<(), KernelError> {
        let udp = |port: &HostPort| port.protocol == Protocol::Udp;
        // Only a removed mapping or a UDP port can have stale entries, so avoid the conntrack dump.
        if self.has_flushed && self.gone.is_empty() && !ports.keys().any(udp) {
            return Ok(());
        }

        let host_addresses = Netlink::in_host(&self.namespace)?.all_addresses()?;
        let host_addresses: BTreeSet<_> =
            host_addresses.iter().map(|(_, prefix)| prefix.ip).collect_tree();
        let is_local = |ip: IpAddr| ip.is_loopback() || host_addresses.contains(&ip);
        let former_targets: BTreeSet<_> = self.gone.values().collect_tree();

        let connections = conntrack::read(&mut nft.socket)?;
        let (tcp, udp_flows): (Vec<&Connection>, _) = connections
            .iter()
            .filter(|connection| self.is_stale(connection, ports, &former_targets, is_local))
            .partition(|connection| connection.protocol == Protocol::Tcp);

        let deadline = Instant::now() + REPLY_TIMEOUT;
        self.unreplied.extend(tcp.into_iter().map(|entry| (deadline, entry.clone())));
        Ok(conntrack::delete(&mut nft.socket, &udp_flows).map(drop)?)
    }

    /// Returns whether a conntrack entry conflicts with the published `ports`. `is_local`
    /// recognises the host's own addresses.
    fn is_stale(
        &self,
        connection: &Connection,
        ports: &Ports,
        former_targets: &BTreeSet<&SocketAddr>,
        is_local: impl Fn(IpAddr) -> bool + Copy,
    ) -> bool {
        let Containers { nat_ranges, pools, .. } = &*self.containers;

        // The entry leads somewhere other than the port's current target.
        let is_weft_target = |to: SocketAddr| {
            former_targets.contains(&to) || pools.iter().any(|pool| pool.contains(&to.ip()))
        };
        if conntrack::is_misdirected(connection, ports, is_weft_target, is_local) {
            return true;
        }

        // A container's outbound flow occupies a published port.
        let is_from_container =
            nat_ranges.iter().any(|range| range.contains(&connection.client.ip()));
        if is_from_container && conntrack::captures_port(connection, ports) {
            return true;
        }

        // The port's `--allow-from` ranges no longer admit the client.
        is_local(connection.to.ip()) && self.containers.is_revoked(connection, &self.restrictions)
    }

    /// Deletes the entries in `unreplied` that are due. After an error, a flush finds them again.
    fn delete_unreplied(&mut self, nft: &mut Nft) {
        let now = Instant::now();
        let count = self.unreplied.partition_point(|(deadline, _)| *deadline <= now);
        let due: Vec<_> = self.unreplied.drain(..count).map(|(_, entry)| entry).collect();
        if let Err(error) = conntrack::delete(&mut nft.socket, &due.iter().collect::<Vec<_>>()) {
            tracing::warn!(error = %Chain(&error), "failed to delete unreplied conntrack entries of published ports");
            self.flush_pending = true;
            self.has_flushed = false;
        }
    }
}

/// Returns the target of each published port in the rules of `host`. It is empty if there are no
/// such rules, or they cannot be read.
pub fn published_targets(host: &Namespace) -> BTreeMap<HostPort, SocketAddr> {
    let read = |mut nft| ActualRules::read(&mut nft, &[TABLE].into(), |_| true);
    Nft::open(host).and_then(read).map_or_default(|held| table::ports(&held))
}

/// The DNAT target of each published host port.
pub(crate) type Ports = BTreeMap<HostPort, SocketAddr>;

pub(crate) const TABLE: Table = Table::inet("weft-publish");
