//! The fast path: tc programs that forward packets past a network's bridge, nftables, routes and
//! conntrack, and past the host's IP stack.
//!
//! ```text
//!                          ┌─ bridge, nftables, routes, conntrack ─┐   the slow path
//!   link ── weft_forward ──┤                                       ├── weft_learn ── link
//!             ▲    │       └─ a table, a connection or the cache ──┘
//!             │    ▼                                                   the network's namespace
//!   ───────── transit link ───────────────────────────────────────────────────────────────────
//!             ▲    │                                                   the host's namespace
//!   weft_received  weft_transit ── weft_sent ── underlay
//! ```
//!
//! The slow path defines the behaviour, and a network works without the programs. They leave any
//! unusual packet to the slow path.
//!
//! | Source in `programs` | Shortcut | Steered by |
//! |---|---|---|
//! | `network.h` | TCP between endpoints, from a table | [`endpoints`], [`settings`] |
//! | `cache.h` | Repeats the slow path's last decision for a busy flow | |
//! | `connections.h` | Does the same for a client's new connections | [`handover`], [`origins`] |
//! | `tunnel.h` | Adds and removes VXLAN headers, under a lease | [`host`], [`links`] |

mod programs;
mod counters;
mod endpoints;
mod handover;
mod host;
mod object;
mod origins;
mod settings;
mod links;
mod tc;
mod bpf;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::IpAddr,
    num::NonZeroU32,
    sync::Arc,
};

use weft_desired::{Counters, Frontend, NetworkBalance};
use weft_model::{Chain, NetworkId};

use self::{
    bpf::LoadError,
    handover::Handover,
    links::Links,
    programs::Programs,
    settings::Settings,
    tc::{Block, Hook},
};
pub(crate) use self::{
    endpoints::Backends,
    host::SharedPrograms,
    links::{delete_transit, has_tunnel_shortcut},
};
use crate::{
    sandbox::dns_redirect,
    services::{SERVICES_TABLE, tcp_backends},
    sys::{
        namespace::Namespace,
        netlink::{Netlink, NetlinkError, ignore_existing},
        nft::{NetfilterError, Nft},
    },
    tables::scope::{Part, Scope},
};

/// The fast path of one network.
///
/// A pass calls [`reconcile`](Self::reconcile) after the network's rules, and surrounds the update
/// of the service tables with [`before_services`](Self::before_services) and
/// [`after_services`](Self::after_services).
#[derive(Debug)]
pub(crate) struct FastPath {
    network: NetworkId,
    shared: SharedPrograms,
    /// The ELF object that contains the programs.
    object: &'static [u8],
    seed: u32,
    programs: Option<Programs>,
    /// The links that are not ports. `None` if they must be read again.
    links: Option<Links>,
    /// The indexes of the links that are known to have the filter blocks.
    attached: BTreeSet<u32>,
    /// The count of other programs' nftables transactions at the last check, and a table in which
    /// they had rules.
    foreign: Option<(u32, Option<String>)>,
    /// The services that the maps describe, unless the maps are new.
    services: Option<Option<Arc<NetworkBalance>>>,
    /// The backends in the map. `None` until the service tables have been read.
    backends: Option<Backends>,
    /// The number of egress connections that may go without being counted towards the limit.
    allowance: usize,
    off: Option<Failure>,
}

/// The sockets and namespace of a network.
pub(crate) struct Kernel<'a> {
    pub(crate) namespace: &'a Namespace,
    pub(crate) inside: &'a mut Netlink,
    pub(crate) host: &'a mut Netlink,
    pub(crate) nft: &'a mut Nft,
}

/// The reason that the fast path is off on a network.
#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error("the configuration has fast_path = false")]
    Disabled,
    #[error("nftables table {table} has custom rules, which must see every packet")]
    ForeignRules { table: String },
    #[error(
        "failed to load the eBPF program (requires Linux 5.11, CONFIG_BPF_SYSCALL and root on the host)"
    )]
    Load { source: io::Error, log: Option<String> },
    #[error(
        "failed to attach the eBPF program (requires cls_bpf, sch_ingress and interfaces \
         without an ingress qdisc)"
    )]
    Attach(#[from] NetlinkError),
    #[error("failed to update an eBPF map")]
    Map(#[from] io::Error),
    #[error("failed to access nftables or conntrack")]
    Netfilter(#[from] NetfilterError),
}

impl FastPath {
    pub(crate) fn new(network: NetworkId, shared: SharedPrograms, seed: u32) -> Self {
        Self {
            network,
            shared,
            object: object::OBJECT,
            seed,
            programs: None,
            links: None,
            attached: BTreeSet::new(),
            foreign: None,
            services: None,
            backends: None,
            allowance: 0,
            off: None,
        }
    }

    /// Makes the next [`reconcile`](Self::reconcile) read the links that are not ports.
    pub(crate) fn forget_links(&mut self) {
        self.links = None;
    }

    /// Applies the `whole` network, of which a part has `changed` since the last call. After a
    /// failure, turns the fast path off and records the reason. With `full_resync`, also rereads the
    /// kernel state and retries.
    pub(crate) fn reconcile(
        &mut self,
        mut kernel: Kernel<'_>,
        [whole, changed]: [Part<'_>; 2],
        connection_limit: NonZeroU32,
        full_resync: bool,
    ) {
        // A network without ports or an uplink, such as the probe network, forwards nothing.
        if whole.ports.is_empty() && whole.network.uplink.is_none() && self.programs.is_none() {
            return;
        }
        let has_failed = !matches!(self.off, None | Some(Failure::ForeignRules { .. }));
        if has_failed && !full_resync {
            return;
        }
        if full_resync {
            self.attached.clear();
        }
        self.allowance = (connection_limit.get() / 4) as usize;
        let is_current = self.off.is_none() && self.links.is_some();
        let outcome = self.turn_on(&mut kernel, whole, if is_current { changed } else { whole });
        self.conclude(outcome, kernel);
    }

    /// Prepares for a change of the service tables to `services`.
    pub(crate) fn before_services(
        &mut self,
        kernel: Kernel<'_>,
        services: Option<&Arc<NetworkBalance>>,
    ) {
        let is_same =
            |known: &Option<Arc<_>>| known.as_ref().map(Arc::as_ptr) == services.map(Arc::as_ptr);
        let Some(programs) = self.programs.as_mut().filter(|_| self.off.is_none()) else { return };
        if self.services.as_ref().is_some_and(is_same) {
            return;
        }
        self.services = Some(services.cloned());
        let services = services.map(|services| &**services);
        let mut prepare = || {
            programs.settings.has_services |= services.is_some();
            programs.hand_over(&mut kernel.nft.socket)?;
            programs.frontends.reconcile(services)?;
            // Replies must stop bypassing the gateway before it translates the first request.
            if let Some((backends, services)) = self.backends.as_mut().zip(services) {
                backends.extend(tcp_backends(services));
                programs.backends.set(&Scope::All, endpoints::backends(backends))?;
            }
            Ok::<_, Failure>(())
        };
        let outcome = prepare();
        self.conclude(outcome, kernel);
    }

    /// Returns whether [`after_services`](Self::after_services) needs the backends although they have
    /// not changed.
    pub(crate) fn lacks_backends(&self) -> bool {
        self.programs.is_some() && self.off.is_none() && self.backends.is_none()
    }

    /// Ends a pass, and lets the programs open connections again. `backends` are those of the service
    /// tables, if they may have changed. `full_resync` frees the slots of long connections.
    pub(crate) fn after_services(
        &mut self,
        kernel: Kernel<'_>,
        backends: Option<Backends>,
        full_resync: bool,
    ) {
        let Some(programs) = self.programs.as_mut().filter(|_| self.off.is_none()) else { return };
        let resume = || {
            if let Some(backends) = backends {
                programs.backends.set(&Scope::All, endpoints::backends(&backends))?;
                programs.settings.has_services = matches!(self.services, Some(Some(_)));
                programs.end_epoch();
                self.backends = Some(backends);
            }
            let has_policies = programs.settings.has_policies;
            if has_policies && full_resync {
                programs.hand_over(&mut kernel.nft.socket)?;
                programs.forget_survey();
            } else if !has_policies && (full_resync || !programs.is_surveyed()) {
                programs.survey(&mut kernel.nft.socket)?;
            }
            programs.settings.may_bridge = self.backends.is_some();
            // Policies must see every connection, because they record and count them.
            programs.settings.may_open = self.backends.is_some() && !has_policies;
            programs.settings.may_open_egress = programs.uncounted + CONNECTIONS <= self.allowance;
            programs.write_settings().map_err(Failure::Map)
        };
        let outcome = resume();
        self.conclude(outcome, kernel);
    }

    /// Moves all connections into conntrack. The programs open no more until the pass ends, and then
    /// wait for new precedents.
    pub(crate) fn hand_over(&mut self, kernel: Kernel<'_>) {
        let Some(programs) = self.programs.as_mut().filter(|_| self.off.is_none()) else { return };
        programs.end_epoch();
        let outcome = programs.hand_over(&mut kernel.nft.socket);
        self.conclude(outcome, kernel);
    }

    /// Deletes the cached flows from or to the addresses that `is_stale` selects.
    pub(crate) fn evict(&self, is_stale: impl Fn(IpAddr) -> bool) {
        self.programs.iter().for_each(|programs| programs.evict(&is_stale));
    }

    /// Returns the reason that the fast path is off, or `None` if it is not.
    pub(crate) fn off(&self) -> Option<String> {
        self.off.as_ref().map(|off| Chain(off).to_string())
    }

    /// Adds the fast path's traffic to each frontend's counters.
    pub(crate) fn add_to(&self, frontends: &mut BTreeMap<Frontend, Counters>) {
        let Some(programs) = &self.programs else { return };
        for (frontend, counters) in frontends {
            programs.frontends.add_to(frontend, counters);
        }
    }

    /// Resets the counters. They must reset together with the nftables counters, because a partial
    /// drop in the sum would be mistaken for new traffic.
    pub(crate) fn reset_counters(&self) {
        self.programs.iter().for_each(|programs| programs.frontends.reset());
    }

    fn turn_on(
        &mut self,
        kernel: &mut Kernel<'_>,
        Part { network, ports, .. }: Part<'_>,
        changed: Part<'_>,
    ) -> Result<(), Failure> {
        let Kernel { namespace, inside, host, nft } = kernel;
        if !self.shared.is_enabled {
            // The previous agent's leases still lead to the link during the first pass.
            if self.off.is_some() {
                delete_transit(inside)?;
            }
            return Err(Failure::Disabled);
        }
        let programs = match &mut self.programs {
            Some(programs) => programs,
            none => {
                let predecessor = inside.filter(INGRESS)?.and_then(|filter| filter.program);
                let load = || Programs::load(self.object, self.shared.load()?, predecessor);
                none.insert(
                    load().map_err(|LoadError { source, log }| Failure::Load { source, log })?,
                )
            }
        };
        let (links, is_read) = match self.links {
            Some(links) => (links, false),
            None => (Links::ensure(network, namespace, inside, host)?, true),
        };

        // The kernel deletes a shared block and its filters together with the block's last link.
        let wanted = ports.values().map(|port| port.index).chain(links.trunk).chain(links.uplink);
        let wanted: BTreeSet<_> = wanted.collect();
        let is_unknown = self.attached.is_disjoint(&wanted);
        if is_unknown {
            let qdiscs = inside.ingress_qdiscs()?.into_iter();
            self.attached = qdiscs.filter_map(|(link, it)| it.has_blocks.then_some(link)).collect();
        }
        // Add the blocks even if the programs stay off. Adding them later would interrupt live
        // traffic.
        for link in wanted.difference(&self.attached) {
            inside.add_qdisc(*link, &[Block::Ingress, Block::Egress])?;
        }
        self.attached = wanted;

        let transactions = nft.foreign_transactions()?;
        if self.foreign.as_ref().is_none_or(|(seen, _)| *seen != transactions) {
            let own = ["weft", dns_redirect::HELD.name, SERVICES_TABLE];
            self.foreign = Some((transactions, nft.table_with_foreign_rules(&own)?));
        }
        if let Some((_, Some(table))) = &self.foreign {
            return Err(Failure::ForeignRules { table: table.clone() });
        }

        if programs.endpoints.set(changed.scope, endpoints::endpoints(changed, links.trunk))? {
            programs.end_epoch();
        }
        let before = programs.settings;
        programs.settings = Settings { links, seed: self.seed, ..before }.of(network);
        if programs.settings != before {
            // The retransmitted SYN of a tracked connection would bypass a first policy.
            programs.end_epoch();
            programs.hand_over(&mut nft.socket)?;
        }
        programs.write_settings()?;
        // The transit link has its own filter. After a rollback, that one still delivers the packets
        // that the host's programs decapsulate until their leases expire.
        if let Some(transit) = links.transit.filter(|_| is_read || is_unknown) {
            for (netlink, link, program) in [
                (&mut *host, transit.host, &programs.host.transit),
                (&mut *inside, transit.inside, &programs.forward),
            ] {
                if netlink.filter(Hook::Ingress(link))?.is_none() {
                    ignore_existing(netlink.add_qdisc(link, &[]))?;
                }
                netlink.set_filter(Hook::Ingress(link), program)?;
            }
        }
        if is_unknown && !self.attached.is_empty() {
            inside.set_filter(Hook::Block(Block::Egress), &programs.learn)?;
            inside.set_filter(INGRESS, &programs.forward)?;
        }
        self.links = Some(links);
        Ok(())
    }

    /// Detaches the programs, and moves their connections into conntrack. After a crash, those may be
    /// the previous agent's.
    fn turn_off(&mut self, Kernel { inside, nft, .. }: Kernel<'_>) -> Result<(), Failure> {
        let attached = inside.filter(INGRESS)?.and_then(|filter| filter.program);
        let inherited =
            attached.filter(|id| self.programs.as_ref().is_none_or(|own| own.forward.id != *id));
        let mut inherited = inherited.and_then(Handover::of_predecessor);
        let own = self.programs.as_mut().map(|programs| {
            programs.settings.may_bridge = false;
            programs.forget_survey();
            programs.hand_over(&mut nft.socket)
        });
        let early = inherited.as_mut().map(|handover| handover.run(&mut nft.socket, 0));
        inside.remove_filter(INGRESS)?;
        inside.remove_filter(Hook::Block(Block::Egress))?;
        // The previous agent's programs have opened connections until now.
        inherited.map(|mut handover| handover.run(&mut nft.socket, 1)).transpose()?;
        early.transpose()?;
        own.unwrap_or(Ok(()))
    }

    /// Records the outcome of a step. After a failure, leaves all packets to the slow path.
    fn conclude(&mut self, outcome: Result<(), Failure>, kernel: Kernel<'_>) {
        let before = self.off();
        self.off = outcome.err();
        let network = self.network;
        if self.off.is_some() {
            self.attached.clear();
            (self.services, self.backends) = (None, None);
            if let Err(error) = self.turn_off(kernel) {
                self.off = Some(error);
            }
        }
        let verifier_log = match &self.off {
            Some(Failure::Load { log, .. }) => log.as_deref(),
            _ => None,
        };
        match self.off() {
            after if after == before => {}
            Some(reason) => tracing::info!(%network, reason, verifier_log, "fast path disabled"),
            None => tracing::info!(%network, "fast path enabled again"),
        }
    }
}

const INGRESS: Hook = Hook::Block(Block::Ingress);
/// The number of connections that the programs can track.
const CONNECTIONS: usize = 1024;

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::{limits::DEFAULT_CONNECTION_LIMIT, rules::tests::network, tables::ports::Ports};

    #[test]
    fn verifier_log_is_logged_once() {
        // The first instruction follows the ELF header. Replace it with `r0 = r9`.
        let mut object = object::OBJECT.to_vec();
        object[64..72].copy_from_slice(&[0xbf, 0x90, 0, 0, 0, 0, 0, 0]);
        let fast_path = FastPath::new([1; 16].into(), SharedPrograms::new(true), 0);
        let mut fast_path = FastPath { object: object.leak(), ..fast_path };
        let namespace = &Namespace::temporary().unwrap();
        let [inside, host] = &mut [(); 2].map(|()| Netlink::open(namespace).unwrap());
        let nft = &mut Nft::open(namespace).unwrap();

        let file = tempfile::NamedTempFile::new().unwrap();
        let subscriber = tracing_subscriber::fmt().with_writer(Arc::new(file.reopen().unwrap()));
        tracing::subscriber::with_default(subscriber.finish(), || {
            for _ in 0..2 {
                let whole =
                    Part { scope: &Scope::All, network: &network(false), ports: &Ports::new() };
                let kernel = Kernel { namespace, inside, host, nft };
                fast_path.reconcile(kernel, [whole; 2], DEFAULT_CONNECTION_LIMIT, true);
            }
        });

        let log = fs::read_to_string(file.path()).unwrap();
        assert_eq!(log.matches("R9 !read_ok").count(), 1, "{log}");
        let reason = fast_path.off().unwrap();
        assert!(reason.starts_with("failed to load") && !reason.contains("R9"), "{reason}");
    }
}
