//! The service load balancer of one network, implemented as nftables DNAT.
//!
//! The reconciler passes in the network's desired frontends and backends. This module computes the
//! difference from the kernel, applies it, and cleans up conntrack entries. A frontend is a virtual
//! IP or the target of a published port.
//!
//! The static rules are text loaded by `nft` ([`base`]). Per-service elements and chains are
//! written over netlink, so the cost of an update is proportional to its size.

mod base;
mod dead_backends;
mod growth;
mod retired;
mod stranded;
pub(crate) mod conntrack;
mod installed;
mod kernel;
mod portable;
mod frontend;
mod ranges;
mod slots;
mod jhash;
pub(crate) mod maglev;
mod set;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::{Duration, Instant},
};

use weft_desired::{Counters, Frontend, NetworkBalance};
use weft_model::{CollectTree as _, MacAddr, Protocol};

use self::{
    conntrack::{Connection, Identity},
    dead_backends::Suspects,
    installed::Installed,
    kernel::Kernel,
    set::{Element, Set},
    stranded::{FormerBackends, is_ingress_flow},
};
pub(crate) use self::{dead_backends::AddressesInUse, growth::only_adds_backends};
use crate::{
    OverlayNetwork,
    sys::{
        nft::{Nft, Ruleset, Table},
        reconcile::KernelError,
    },
};

/// The name of the inet and bridge tables that implement services.
pub(crate) const SERVICES_TABLE: &str = "weft-services";
const INET: Table = Table::inet(SERVICES_TABLE);
const BRIDGE: Table = Table::bridge(SERVICES_TABLE);

/// The load balancer state of one network.
#[derive(Debug, Default)]
pub(crate) struct Services {
    /// The cluster-wide hash seed, so that all hosts choose the same backend.
    seed: u32,
    installed: Installed,
    /// The last applied configuration. Other programs may have changed the kernel since.
    known: Option<Arc<NetworkBalance>>,
    /// The count of other programs' nftables transactions when the tables were last read.
    foreign: Option<u32>,
    /// Stale, unreplied TCP entries and when each was first seen. Deletion is delayed because a
    /// reply may be in flight, and the client would then be sent to another backend.
    unreplied: BTreeMap<Identity, Instant>,
    /// Established TCP connections whose backend may be dead.
    suspects: Suspects,
    /// Whether the UDP conntrack entries of removed frontends have been deleted. It is `false` at
    /// startup and after a UDP frontend is removed, until the next sweep.
    orphans_deleted: bool,
    former: FormerBackends,
}

/// The result of a reconcile or conntrack sweep.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) struct Outcome {
    /// The number of nftables transactions applied.
    pub(crate) applied: u64,
    /// Whether all frontend counters restarted from zero.
    pub(crate) counters_reset: bool,
    /// The number of conntrack entries deleted.
    pub(crate) deleted: u64,
    /// The number of TCP connections marked for reset.
    pub(crate) reset: u64,
    /// The delay until the next conntrack sweep, if one is needed soon.
    pub(crate) next_sweep: Option<Duration>,
}

impl Services {
    pub(crate) fn new(seed: u32) -> Self {
        Self { seed, installed: Installed::new(seed), ..Self::default() }
    }

    /// Returns whether `balance` is the last applied configuration. Does not read the kernel.
    pub(crate) fn has(&self, balance: &Arc<NetworkBalance>) -> bool {
        self.known.as_ref().is_some_and(|known| Arc::ptr_eq(known, balance) || known == balance)
    }

    /// Returns the TCP addresses and ports whose replies the rules redirect to the gateway,
    /// including those of removed backends that still have connections. Port 0 stands for all.
    pub(crate) fn tcp_backends(&self) -> BTreeSet<(IpAddr, u16)> {
        self.installed.elements().filter_map(Element::tcp_backend).collect_tree()
    }

    /// Returns whether no other program has changed the namespace's nftables since the last read.
    pub(crate) fn is_untouched(&self, nft: &mut Nft) -> bool {
        self.foreign.is_some() && nft.foreign_transactions().ok() == self.foreign
    }

    /// Applies `desired` incrementally. With `full_resync`, reads the kernel first and repairs any
    /// drift. `macs` are the MAC addresses of the local endpoints.
    pub(crate) fn reconcile(
        &mut self,
        nft: &mut Nft,
        desired: &Arc<NetworkBalance>,
        macs: &BTreeSet<MacAddr>,
        full_resync: bool,
    ) -> Result<Outcome, KernelError> {
        let known = self.known.take();
        let keeps_udp_frontends = known.as_ref().is_some_and(|known| {
            let mut udp =
                known.frontends.keys().filter(|frontend| frontend.protocol == Protocol::Udp);
            udp.all(|frontend| desired.frontends.contains_key(frontend))
        });
        if !keeps_udp_frontends {
            // The next sweep must delete the flows of the removed frontends.
            self.orphans_deleted = false;
        }
        match &known {
            Some(known) => self.former.note(known, desired, Instant::now()),
            None => self.former = FormerBackends::default(),
        }

        let changes = self.installed.update(desired);
        let has_same_base_rules = known.as_ref().is_some_and(|known| {
            known.gateway_mac == desired.gateway_mac && known.gateways == desired.gateways
        });
        if has_same_base_rules && !full_resync {
            let applied = u64::from(!changes.is_empty());
            let mut kernel = Kernel { nft, seed: self.seed };
            if changes.is_empty() || kernel.apply(changes).is_ok() {
                self.known = Some(Arc::clone(desired));
                return Ok(Outcome { applied, ..Outcome::default() });
            }
            tracing::debug!("incremental update of service tables failed; rereading them");
        }

        let base = base::rules(desired.gateway_mac, &desired.gateways, self.seed);
        let outcome = self.repair(nft, &base, macs)?;
        self.known = Some(Arc::clone(desired));
        Ok(outcome)
    }

    /// Reads the tables, and makes them match the `base` rules and the tracked state.
    ///
    /// Each attempt starts with a new read, because another program may change the tables at any
    /// time. The first attempt works on the existing tables, so that open connections are not
    /// disturbed. If a later one fails too, the tables are recreated.
    fn repair(
        &mut self,
        nft: &mut Nft,
        base: &Ruleset,
        macs: &BTreeSet<MacAddr>,
    ) -> Result<Outcome, KernelError> {
        let mut kernel = Kernel { nft, seed: self.seed };
        let mut outcome = Outcome::default();

        for attempt in 0..=MAX_RETRIES {
            self.foreign = Some(kernel.nft.foreign_transactions()?);
            let actual = kernel.read()?;
            let Some(mut change) = self.installed.compare(&actual, base) else {
                // The base rules are missing or outdated. Load them, and read the tables again.
                match attempt {
                    0 => kernel.install(base)?,
                    _ => kernel.reinstall(base)?,
                }
                outcome.applied += 1;
                continue;
            };

            // If the kernel has no counter at all, every frontend starts counting from zero.
            let has_elements = |set: Set| actual.keys(set).next().is_some();
            outcome.counters_reset = !Set::all().filter(|set| set.is_counted()).any(has_elements);

            // Also add the local endpoints to the set of known clients. An idle endpoint is
            // normally absent from that set, so only the other differences count as a repair.
            let differs = !change.is_empty();
            change.add_clients(macs, &actual);
            if change.is_empty() {
                return Ok(outcome);
            }

            match kernel.apply(change) {
                Ok(()) => {
                    outcome.applied += u64::from(differs);
                    return Ok(outcome);
                }
                Err(error) if attempt == MAX_RETRIES => return Err(error),
                Err(error) => {
                    tracing::debug!(%error, "failed to repair service tables");
                    if attempt > 0 {
                        kernel.reinstall(base)?;
                    }
                }
            }
        }

        let reason = "the service tables differ from their rules after every reload".to_owned();
        Err(KernelError::Unplanned { reason })
    }

    /// Deletes or retires stale conntrack entries, resets connections to dead backends, and removes
    /// lingering set elements that no connection needs.
    pub(crate) fn sweep(
        &mut self,
        nft: &mut Nft,
        network: Option<&OverlayNetwork>,
    ) -> Result<Outcome, KernelError> {
        let Some(balance) = self.known.clone() else { return Ok(Outcome::default()) };
        let connections = conntrack::read(&mut nft.socket)?;
        let now = Instant::now();

        // Delete the entries that lead to a wrong backend, and those of UDP flows that another host
        // no longer forwards.
        let mut deletable = self.due_stale_entries(&connections, &balance, now);
        if let Some(network) = network.filter(|network| !network.provisional) {
            deletable.extend(self.former.pick(&connections, network, &balance, now));
        }
        let mut outcome = Outcome::default();
        if !deletable.is_empty() {
            outcome.deleted = conntrack::delete(&mut nft.socket, &deletable)?;
        }
        self.orphans_deleted = true;

        // Keep the other TCP connections, but let no new one follow them to a former backend.
        let due: Vec<_> =
            connections.iter().filter(|entry| retired::is_due(entry, &balance)).collect();
        conntrack::retire(&mut nft.socket, &due)?;
        let survivors: Vec<_> =
            connections.iter().filter(|entry| entry.has_survived_rst()).collect();
        conntrack::prolong(&mut nft.socket, &survivors)?;

        // Reset the established TCP connections whose backend is dead.
        let members = network.and_then(AddressesInUse::of);
        let lost = self.suspects.pick(&connections, members.as_ref(), &balance.silent, now);
        if !lost.reset.is_empty() {
            outcome.reset = conntrack::reset(&mut nft.socket, &lost.reset)?;
        }

        let needs_recheck = lost.needs_recheck || self.former.needs_recheck(now);
        outcome.next_sweep = if !self.unreplied.is_empty() {
            Some(REPLY_TIMEOUT)
        } else if needs_recheck {
            Some(RECHECK_INTERVAL)
        } else {
            None
        };

        // Delete the elements of removed backends once their last connection has ended. After a
        // failure, forget the applied state, so that the next pass reads the tables again.
        if !self.installed.lingering.is_empty() {
            let gone = self.installed.release_lingering(&conntrack::used(&connections));
            let mut kernel = Kernel { nft, seed: self.seed };
            if !gone.is_empty() && kernel.apply(gone).is_err() {
                self.known = None;
            }
        }
        Ok(outcome)
    }

    /// Returns the stale entries to delete now. A TCP entry first waits in `unreplied` for a reply
    /// that may be in flight.
    fn due_stale_entries<'a>(
        &mut self,
        connections: &'a [Connection],
        balance: &NetworkBalance,
        now: Instant,
    ) -> Vec<&'a Connection> {
        let waiting = std::mem::take(&mut self.unreplied);
        let mut due = Vec::new();
        for connection in connections {
            let is_stale = conntrack::is_stale(connection, balance)
                || (!self.orphans_deleted
                    && conntrack::is_orphaned(connection, &balance.frontends));
            if !is_stale {
                continue;
            }

            let since = waiting.get(&connection.identity).copied().unwrap_or(now);
            // Do not wait for a host that has already been unreachable for longer than the timeout.
            let is_silent = balance.silent.contains_key(&connection.from.ip());
            if connection.protocol == Protocol::Udp || is_silent || now - since >= REPLY_TIMEOUT {
                due.push(connection);
            } else {
                self.unreplied.insert(connection.identity.clone(), since);
            }
        }
        due
    }

    /// Reads each frontend's traffic counters, which start when the frontend is installed.
    pub(crate) fn counters(
        &self,
        nft: &mut Nft,
    ) -> Result<BTreeMap<Frontend, Counters>, KernelError> {
        let Some(balance) = self.known.clone() else { return Ok(BTreeMap::new()) };
        let mut sets = BTreeMap::new();
        for set in Set::all().filter(|set| set.is_counted()) {
            sets.insert(
                set,
                nft.by_key((set.table(), &set.to_string()), |element| element.counter())?,
            );
        }

        let traffic = |Element { set, key }| sets[&set].get(&key).copied().unwrap_or_default();
        let counters = |frontend: &Frontend| {
            let [connections, requests, answers] = frontend::counters(*frontend).map(traffic);
            (*frontend, Counters { connections: connections.packets, requests, answers })
        };
        Ok(balance.frontends.keys().map(counters).collect_tree())
    }

    /// Counts established connections by frontend and backend.
    pub(crate) fn connections(
        &self,
        nft: &mut Nft,
    ) -> Result<BTreeMap<Frontend, BTreeMap<SocketAddr, u64>>, KernelError> {
        let Some(balance) = self.known.clone() else { return Ok(BTreeMap::new()) };
        let connections = conntrack::read(&mut nft.socket)?;
        Ok(conntrack::counts(&connections, &balance))
    }

    /// Deletes the service tables and the UDP conntrack entries of their frontends.
    pub(crate) fn clear(&mut self, nft: &mut Nft) -> Result<(), KernelError> {
        self.known = None;
        self.installed = Installed::new(self.seed);
        Kernel { nft, seed: self.seed }.clear()?;

        let connections = conntrack::read(&mut nft.socket)?;
        let orphaned = connections.iter().filter(|entry| {
            is_ingress_flow(entry) || conntrack::is_orphaned(entry, &BTreeMap::new())
        });
        conntrack::delete(&mut nft.socket, &orphaned.into_iter().collect::<Vec<_>>())?;
        Ok(())
    }
}

/// Returns the TCP addresses and ports of the backends in `balance`. Port 0 stands for all.
pub(crate) fn tcp_backends(balance: &NetworkBalance) -> impl Iterator<Item = (IpAddr, u16)> {
    let frontends =
        balance.frontends.iter().filter(|(frontend, _)| frontend.protocol == Protocol::Tcp);
    let targets = frontends.flat_map(|(frontend, pool)| {
        slots::family_backends(*frontend, pool)
            .map(|(_, backend)| slots::target(*frontend, backend))
    });
    targets.map(|target| (target.ip, target.port.unwrap_or(0)))
}

/// The number of times that a repair starts again before it fails.
const MAX_RETRIES: u32 = 3;
/// Time to wait for a reply before deleting a stale TCP entry. Shorter than the client's
/// initial SYN retransmission timeout of one second (RFC 6298 §2.1).
pub(crate) const REPLY_TIMEOUT: Duration = Duration::from_millis(400);
/// Interval between checks of connections to unreachable hosts and to former UDP backends.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use weft_model::NetworkId;

    use super::*;
    use crate::sys::{namespace::Namespace, nft::Chain};

    #[test]
    #[ignore = "needs root: run `make test`"]
    fn repair_fails_if_loaded_rules_never_appear() {
        let namespace = Namespace::temporary().unwrap();
        let mut nft = Nft::open(&namespace).unwrap();
        let gateways = base::test_gateways(&["10.1.0.254/24"]);
        let base = base::rules(MacAddr::for_gateway(NetworkId::from([1; 16])), &gateways, 7);
        Services::new(7).repair(&mut nft, &base, &BTreeSet::new()).unwrap();

        // The repair reads only the service tables, so this chain seems to vanish after each load.
        let table = Table::inet("other");
        let chain = Chain { table, name: "unread".into(), hook: None, rules: Vec::new() };
        let base = base.extended(Vec::new(), vec![chain]);
        let result = Services::new(7).repair(&mut nft, &base, &BTreeSet::new());

        assert!(matches!(result, Err(KernelError::Unplanned { .. })), "{result:?}");
    }
}
