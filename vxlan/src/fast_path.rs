//! The fast path: tc programs that forward packets past a network's bridge, nftables, routes and
//! conntrack, and past the host's IP stack.
//!
//! ```text
//!                          ┌─ bridge, nftables, routes, conntrack ─┐   the slow path
//!   link ── weft_forward ──┤                                       ├── weft_learn ── link
//!             ▲    │       └───── the endpoint table or cache ─────┘
//!             │    ▼                                                   the network's namespace
//!   ───────── transit link ───────────────────────────────────────────────────────────────────
//!             ▲    │                                                   the host's namespace
//!   weft_received  weft_transit ── weft_sent ── underlay
//! ```
//!
//! The slow path defines the behaviour, and a network works without the programs. The programs
//! leave any unusual packet to the slow path.
//!
//! All links of a network share two tc filter *blocks*, one for ingress and one for egress, so each
//! program is installed only once per network. The *transit link* is a veth pair that carries VXLAN
//! packets between the network's programs and the host's. A *permit* lets the packets to or from
//! one peer bypass the host's firewall for 100 ms, after one of them has passed it.
//!
//! | Source in `programs` | Shortcut | Steered by |
//! |---|---|---|
//! | `network.h` | TCP between endpoints, from a table | [`tables`] |
//! | `cache.h` | Repeats the slow path's last decision for a flow | The epoch in [`tables`] |
//! | `copies.h` | Shows conntrack a cached connection's handshake and close | [`links`] |
//! | `tunnel.h` | Adds and removes VXLAN headers, under a permit | [`host`], [`links`] |

mod host;
mod tables;
mod links;
mod object;
mod tc;
mod bpf;
mod layout;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::IpAddr,
    sync::Arc,
};

use weft_desired::{Counters, Frontend, NetworkBalance};
use weft_model::{Chain, CollectTree as _, NetworkId};

use self::{
    bpf::LoadError,
    links::Links,
    tables::Tables,
    tc::{Block, Hook},
};
pub(crate) use self::{
    host::SharedPrograms,
    layout::SHORTCUT_PROBE,
    links::{delete_transit, has_tunnel_shortcut},
    tables::Backends,
};
use crate::{
    services::tcp_backends,
    sys::{
        namespace::Namespace,
        netlink::{AnyNetlink, InHost, InNetwork, Netlink, NetlinkError, ignore_existing},
        nft::{NetfilterError, Nft},
    },
    tables::scope::Part,
};

/// The fast path of one network.
///
/// The network's reconciler calls [`reconcile`](Self::reconcile) after it has updated the nftables
/// rules. It calls [`before_services`](Self::before_services) before it updates the load balancer's
/// nftables tables, and [`after_services`](Self::after_services) afterwards.
#[derive(Debug)]
pub(crate) struct FastPath {
    network: NetworkId,
    shared: SharedPrograms,
    tables: Option<Tables>,
    /// The links that are not ports. `None` if they must be read again.
    links: Option<Links>,
    /// The indexes of the links that are known to have the filter blocks.
    attached: BTreeSet<u32>,
    /// The result of the last check for other programs' nftables rules: the number of their
    /// transactions at that time, and the name of a table in which they had rules, if any.
    foreign: Option<(u32, Option<String>)>,
    services: MappedServices,
    /// The backends in the map. `None` until the service tables have been read.
    backends: Option<Backends>,
    /// The addresses to which the nftables rules refuse connections. They are left out of the eBPF
    /// endpoint table, so that SYNs to them take the slow path and meet those rules. After this set
    /// changes, [`reconcile`](Self::reconcile) must be given the whole network as changed.
    pub(crate) refused: Option<Arc<BTreeSet<IpAddr>>>,
    off: Option<Failure>,
}

/// The services that the eBPF maps describe.
#[derive(Debug)]
enum MappedServices {
    /// The maps have not been written since the fast path was turned on.
    Unknown,
    /// The network has no services.
    Empty,
    Written(Arc<NetworkBalance>),
}

/// The sockets and namespace of a network.
pub(crate) struct Kernel<'a> {
    pub(crate) namespace: &'a Namespace,
    pub(crate) inside: &'a mut Netlink<InNetwork>,
    pub(crate) host: &'a mut Netlink<InHost>,
    pub(crate) nft: &'a mut Nft,
    /// The names of weft's nftables tables. A rule in any other table turns the fast path off,
    /// because the fast path's packets would bypass that rule.
    pub(crate) own_tables: &'a [&'a str],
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
    #[error("failed to read the nftables rules")]
    Netfilter(#[from] NetfilterError),
}

impl FastPath {
    pub(crate) fn new(network: NetworkId, shared: SharedPrograms) -> Self {
        Self {
            network,
            tables: shared.unpark(network),
            shared,
            links: None,
            attached: BTreeSet::new(),
            foreign: None,
            services: MappedServices::Unknown,
            backends: None,
            refused: None,
            off: None,
        }
    }

    /// Makes the next [`reconcile`](Self::reconcile) read the links that are not ports.
    pub(crate) fn forget_links(&mut self) {
        self.links = None;
    }

    /// Updates the fast path for a network. `whole` is the complete network, and `changed` is the
    /// part that differs from the last call. After a failure, the fast path stays off until a
    /// `full_resync` rereads the kernel state and retries.
    pub(crate) fn reconcile(
        &mut self,
        mut kernel: Kernel<'_>,
        [whole, changed]: [Part<'_>; 2],
        full_resync: bool,
    ) {
        // Skip a network without ports or an uplink, such as the probe network, because it forwards
        // nothing.
        if whole.ports.is_empty() && whole.network.uplink.is_none() && self.tables.is_none() {
            return;
        }
        let has_failed = !matches!(self.off, None | Some(Failure::ForeignRules { .. }));
        if has_failed && !full_resync {
            return;
        }

        if full_resync {
            self.attached.clear();
        }
        let is_current = self.off.is_none() && self.links.is_some();
        let outcome = self.turn_on(&mut kernel, whole, if is_current { changed } else { whole });
        self.conclude(outcome, kernel);
    }

    /// Updates the eBPF maps before the load balancer's nftables tables change to `services`, so
    /// that the fast path never bypasses the NAT of a new service.
    pub(crate) fn before_services(
        &mut self,
        kernel: Kernel<'_>,
        services: Option<&Arc<NetworkBalance>>,
    ) {
        let is_unchanged = match (&self.services, services) {
            (MappedServices::Empty, None) => true,
            (MappedServices::Written(written), Some(services)) => Arc::ptr_eq(written, services),
            _ => false,
        };
        if is_unchanged {
            return;
        }
        if self.off.is_some() {
            return;
        }
        let Some(tables) = &mut self.tables else { return };
        self.services = services.cloned().map_or(MappedServices::Empty, MappedServices::Written);
        let services = services.map(|services| &**services);

        let mut prepare = || {
            tables.set_frontends(services)?;
            // Register the new backends in advance, so that their replies go through the gateway's
            // NAT from the first request on.
            if let Some((backends, services)) = self.backends.as_mut().zip(services) {
                backends.extend(tcp_backends(services));
                tables.set_backends(backends)?;
            }
            tables.settings.has_services |= u8::from(services.is_some());
            tables.write_settings()
        };
        let outcome = prepare();
        self.conclude(outcome.map_err(Failure::Map), kernel);
    }

    /// Returns whether [`after_services`](Self::after_services) needs the backends although they have
    /// not changed.
    pub(crate) fn lacks_backends(&self) -> bool {
        self.tables.is_some() && self.off.is_none() && self.backends.is_none()
    }

    /// Writes the `backends` that the load balancer's nftables tables now have to the eBPF map, and
    /// [invalidates](Self::invalidate) the flow cache.
    pub(crate) fn after_services(&mut self, kernel: Kernel<'_>, backends: Backends) {
        if self.off.is_some() {
            return;
        }
        let Some(tables) = &mut self.tables else { return };
        tables.settings.has_services = matches!(self.services, MappedServices::Written(_)).into();
        tables.settings.may_bridge = true.into();
        let outcome = tables.set_backends(&backends).and_then(|()| tables.write_settings());
        self.backends = Some(backends);
        self.conclude(outcome.map_err(Failure::Map), kernel);
    }

    /// Makes the next packet of each cached flow take the slow path. Call this after changing
    /// anything that the slow path's decision depends on, such as a conntrack entry.
    pub(crate) fn invalidate(&mut self, kernel: Kernel<'_>) {
        if self.off.is_some() {
            return;
        }
        let Some(tables) = &mut self.tables else { return };
        let outcome = tables.write_settings();
        self.conclude(outcome.map_err(Failure::Map), kernel);
    }

    /// Detaches the programs from a namespace that is being deleted, and frees its part of their maps.
    pub(crate) fn release(&mut self, inside: &mut Netlink<InNetwork>) {
        let Some(tables) = self.tables.take() else { return };
        let release = || {
            delete_transit(inside)?;
            detach(inside)?;
            Ok::<_, Failure>(tables.release()?)
        };
        if let Err(error) = release() {
            tracing::warn!(network = %self.network, error = %Chain(&error), "failed to remove the fast path");
        }
    }

    /// Returns the reason that the fast path is off, or `None` if it is not.
    pub(crate) fn off(&self) -> Option<String> {
        self.off.as_ref().map(|off| Chain(off).to_string())
    }

    /// Adds the fast path's traffic to each frontend's counters.
    pub(crate) fn add_to(&self, frontends: &mut BTreeMap<Frontend, Counters>) {
        let Some(tables) = &self.tables else { return };
        for (frontend, counters) in frontends {
            tables.add_to(frontend, counters);
        }
    }

    /// Resets the fast path's traffic counters. Call this whenever the nftables counters are reset.
    /// Readers see the sum of both, and if only one part were reset, they would count the other
    /// part again as new traffic.
    pub(crate) fn reset_counters(&self) {
        self.tables.iter().for_each(Tables::reset_counters);
    }

    /// Loads the programs, updates their maps and attaches them to the network's links. An error is
    /// the reason that the fast path must be off.
    fn turn_on(
        &mut self,
        kernel: &mut Kernel<'_>,
        Part { network, ports, .. }: Part<'_>,
        changed: Part<'_>,
    ) -> Result<(), Failure> {
        let Kernel { namespace, inside, host, nft, own_tables } = kernel;
        self.check_enabled(inside)?;

        let tables = match &mut self.tables {
            Some(tables) => tables,
            empty_slot => empty_slot.insert(new_tables(&self.shared, inside)?),
        };
        let are_links_fresh = self.links.is_none();
        let links = match self.links {
            Some(links) => links,
            None => Links::ensure(network, namespace, inside, host)?,
        };

        // Add the filter blocks to all links now, even if the next check keeps the programs off.
        // Adding a block briefly stops a link's traffic, so it is best done while the link is new.
        let wanted = ports.values().map(|port| port.index).chain(links.trunk).chain(links.uplink);
        let may_lack_filters = add_blocks(inside, &mut self.attached, wanted.collect_tree())?;

        check_foreign_rules(nft, own_tables, &mut self.foreign)?;

        tables.set_network(network, changed, links, self.refused.as_deref())?;

        // Install the programs, now that their maps are filled.
        if are_links_fresh || may_lack_filters {
            install_on_transit(tables, links, host, inside)?;
        }
        let are_blocks_in_use = !self.attached.is_empty();
        if may_lack_filters && are_blocks_in_use {
            install_in_blocks(tables, inside)?;
        }

        self.links = Some(links);
        Ok(())
    }

    /// Fails if the fast path is disabled on this host, and then also deletes the transit link.
    fn check_enabled(&self, inside: &mut Netlink<InNetwork>) -> Result<(), Failure> {
        if self.shared.is_enabled {
            return Ok(());
        }

        // Keep the transit link during the first pass, because the previous agent's programs on the
        // underlay may still be redirecting packets to it.
        let is_first_pass = self.off.is_none();
        if !is_first_pass {
            delete_transit(inside)?;
        }
        Err(Failure::Disabled)
    }

    fn turn_off(&mut self, inside: &mut Netlink<InNetwork>) -> Result<(), Failure> {
        // Turn off forwarding in the settings too, because the transit link's filter stays
        // attached.
        let written = self.tables.as_mut().map(|tables| {
            tables.settings.may_bridge = false.into();
            tables.write_settings()
        });
        detach(inside)?;
        Ok(written.unwrap_or(Ok(()))?)
    }

    /// Records the outcome of a step. After a failure, leaves all packets to the slow path.
    fn conclude(&mut self, outcome: Result<(), Failure>, kernel: Kernel<'_>) {
        let before = self.off();
        self.off = outcome.err();
        let network = self.network;
        if self.off.is_some() {
            self.attached.clear();
            self.services = MappedServices::Unknown;
            self.backends = None;
            if let Err(error) = self.turn_off(kernel.inside) {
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

/// Stores the tables for the network's next `FastPath` to take over. If a reconcile pass panics,
/// the network's state is dropped, but the attached programs keep using the network's entries in
/// the maps.
impl Drop for FastPath {
    fn drop(&mut self) {
        if let Some(mut tables) = self.tables.take() {
            // Turn off direct forwarding between endpoints until the next `FastPath` has read the
            // backends from the service tables.
            tables.settings.may_bridge = false.into();
            self.shared.park(self.network, tables);
        }
    }
}

/// Loads the programs if no other network has, and allocates the network's part of their maps. The
/// traffic counters carry over from the previous agent's program, if that is still attached.
fn new_tables(shared: &SharedPrograms, inside: &mut Netlink<InNetwork>) -> Result<Tables, Failure> {
    let predecessor = inside.filter(INGRESS)?.map(|filter| (filter.program, filter.network));
    let loaded =
        shared.load().map_err(|LoadError { source, log }| Failure::Load { source, log })?;
    Ok(Tables::new(loaded, predecessor)?)
}

/// Fails if a table other than `own_tables` has rules. Reuses the result in `last_check` unless
/// another program has committed a transaction since then.
fn check_foreign_rules(
    nft: &mut Nft,
    own_tables: &[&str],
    last_check: &mut Option<(u32, Option<String>)>,
) -> Result<(), Failure> {
    let transactions = nft.foreign_transactions()?;
    let is_current = last_check.as_ref().is_some_and(|(seen, _)| *seen == transactions);
    if !is_current {
        *last_check = Some((transactions, nft.table_with_foreign_rules(own_tables)?));
    }

    match last_check {
        Some((_, Some(table))) => Err(Failure::ForeignRules { table: table.clone() }),
        _ => Ok(()),
    }
}

/// Adds the shared filter blocks to the `wanted` links, and records those as `attached`.
///
/// Returns whether the blocks may have no filters. That is the case if none of the `wanted` links
/// was `attached` before, because the kernel deletes a block and its filters together with the
/// block's last link.
fn add_blocks(
    inside: &mut Netlink<InNetwork>,
    attached: &mut BTreeSet<u32>,
    wanted: BTreeSet<u32>,
) -> Result<bool, NetlinkError> {
    let may_lack_filters = attached.is_disjoint(&wanted);
    if may_lack_filters {
        let qdiscs = inside.ingress_qdiscs()?.into_iter();
        *attached =
            qdiscs.filter_map(|(link, qdisc)| qdisc.has_blocks.then_some(link)).collect_tree();
    }

    for link in wanted.difference(attached) {
        inside.add_qdisc(*link, &[Block::Ingress, Block::Egress])?;
    }
    *attached = wanted;
    Ok(may_lack_filters)
}

/// Installs the network's programs in the shared filter blocks.
fn install_in_blocks(tables: &Tables, inside: &mut Netlink<InNetwork>) -> Result<(), NetlinkError> {
    let programs = &tables.loaded;
    inside.set_filter(Hook::Block(Block::Egress), &programs.learn, tables.number)?;
    inside.set_filter(INGRESS, &programs.forward, tables.number)
}

/// Installs the network's programs on both ends of its transit link, if it has one.
///
/// The transit link gets its own filters instead of the shared blocks. It must keep delivering the
/// packets that the host's programs still decapsulate, even while another agent's programs are in
/// the blocks.
fn install_on_transit(
    tables: &Tables,
    links: Links,
    host: &mut Netlink<InHost>,
    inside: &mut Netlink<InNetwork>,
) -> Result<(), NetlinkError> {
    let Some(transit) = links.transit else { return Ok(()) };
    let programs = &tables.loaded;
    set_ingress_filter(host, transit.host, &programs.transit, tables.number)?;
    set_ingress_filter(inside, transit.inside, &programs.forward, tables.number)
}

/// Installs `program` on a link that does not use the shared blocks.
fn set_ingress_filter(
    netlink: &mut AnyNetlink,
    link: u32,
    program: &bpf::Program,
    network: u16,
) -> Result<(), NetlinkError> {
    if netlink.filter(Hook::Ingress(link))?.is_none() {
        ignore_existing(netlink.add_qdisc(link, &[]))?;
    }
    netlink.set_filter(Hook::Ingress(link), program, network)
}

fn detach(inside: &mut Netlink<InNetwork>) -> Result<(), NetlinkError> {
    inside.remove_filter(INGRESS)?;
    inside.remove_filter(Hook::Block(Block::Egress))
}

const INGRESS: Hook = Hook::Block(Block::Ingress);

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::{
        rules::tests::network,
        tables::{ports::Ports, scope::Scope},
    };

    #[test]
    #[ignore = "needs root: run `make test`"]
    fn successor_of_a_panicked_pass_frees_its_tables() {
        let shared = SharedPrograms::new(true);
        let loaded = shared.load().unwrap();
        let namespace = &Namespace::temporary().unwrap();
        let inside = &mut Netlink::in_network(namespace).unwrap();
        let host = &mut Netlink::in_host(namespace).unwrap();
        let nft = &mut Nft::open(namespace).unwrap();
        let open = || FastPath::new([1; 16].into(), shared.clone());
        let has_backend = |last: u8| {
            let key = layout::Address { ip: [u32::from(last).to_be(), 0, 0, 0], network: 1 };
            loaded.backends.get(&key).is_ok()
        };

        for last in [1, 2] {
            let mut dropped = open();
            let whole = Part { scope: &Scope::All, network: &network(false), ports: &Ports::new() };
            let kernel = Kernel { namespace, inside, host, nft, own_tables: &[] };
            dropped.reconcile(kernel, [whole; 2], true);
            assert!(dropped.lacks_backends(), "{:?}", dropped.off());
            let kernel = Kernel { namespace, inside, host, nft, own_tables: &[] };
            dropped.after_services(kernel, [([0, 0, 0, last].into(), 80)].into());
        }
        assert_eq!([1, 2].map(has_backend), [false, true]);

        open().release(inside);
        assert!(!has_backend(2));
        assert_eq!(loaded.allocate(), Some(1));
    }

    #[test]
    #[ignore = "needs root: run `make test`"]
    fn verifier_log_is_logged_once() {
        // The first instruction follows the ELF header. Replace it with `r0 = r9`.
        let mut object = object::OBJECT.to_vec();
        object[64..72].copy_from_slice(&[0xbf, 0x90, 0, 0, 0, 0, 0, 0]);
        let mut shared = SharedPrograms::new(true);
        shared.object = object.leak();
        let mut fast_path = FastPath::new([1; 16].into(), shared);
        let namespace = &Namespace::temporary().unwrap();
        let inside = &mut Netlink::in_network(namespace).unwrap();
        let host = &mut Netlink::in_host(namespace).unwrap();
        let nft = &mut Nft::open(namespace).unwrap();

        let file = tempfile::NamedTempFile::new().unwrap();
        let subscriber = tracing_subscriber::fmt().with_writer(Arc::new(file.reopen().unwrap()));
        tracing::subscriber::with_default(subscriber.finish(), || {
            for _ in 0..2 {
                let whole =
                    Part { scope: &Scope::All, network: &network(false), ports: &Ports::new() };
                let kernel = Kernel { namespace, inside, host, nft, own_tables: &[] };
                fast_path.reconcile(kernel, [whole; 2], true);
            }
        });

        let log = fs::read_to_string(file.path()).unwrap();
        assert_eq!(log.matches("R9 !read_ok").count(), 1, "{log}");
        let reason = fast_path.off().unwrap();
        assert!(reason.starts_with("failed to load") && !reason.contains("R9"), "{reason}");
    }
}
