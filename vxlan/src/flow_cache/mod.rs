//! The eBPF flow cache, which lets packets of busy flows bypass a network's bridge, nftables,
//! routing and conntrack.
//!
//! ```text
//!                          ┌─ bridge, nftables, routes, conntrack ─┐   the slow path
//!   link ── weft_forward ──┤                                       ├── weft_learn ── link
//!                          └─ the same headers, the same link ─────┘   a hit
//! ```
//!
//! The cache has no knowledge of endpoints, services or policies. `program.c` observes how the slow
//! path rewrites and forwards a packet, and repeats that for the flow's packets for 100 ms. The
//! next packet then takes the slow path again. Changes to the rules therefore need no invalidation,
//! and a network without the cache behaves the same but is slower.

mod bpf;
mod counters;
mod tc;

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    io,
    net::IpAddr,
    os::fd::AsRawFd as _,
};

use aya_obj::Object;
use weft_desired::{Counters, Frontend, NetworkBalance};
use weft_model::{Chain, NetworkId};

use self::{
    bpf::{LoadError, Map, MapSpec, Program},
    counters::FrontendCounters,
    tc::Block,
};
use crate::{
    sandbox::dns_redirect,
    services::SERVICES_TABLE,
    sys::{
        netlink::{Netlink, NetlinkError},
        nft::{NetfilterError, Nft, address_of},
    },
};

/// The flow cache of one network's namespace.
#[derive(Debug)]
pub(crate) struct FlowCache {
    network: NetworkId,
    /// The ELF object that contains the programs.
    object: &'static [u8],
    loaded: Option<Loaded>,
    /// The indexes of the links that are known to have the cache's filter blocks.
    links: BTreeSet<u32>,
    /// The count of other programs' nftables transactions at the last check, and a table in which
    /// they had rules.
    foreign: Option<(u32, Option<String>)>,
    off: Option<DisabledReason>,
}

#[derive(Debug)]
struct Loaded {
    forward: Program,
    learn: Program,
    flows: Map,
    counters: FrontendCounters,
}

/// The reason that the flow cache is disabled on a network.
#[derive(Debug, thiserror::Error)]
enum DisabledReason {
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
    #[error("failed to create eBPF traffic counters for all service frontends")]
    Count(#[source] io::Error),
    #[error("failed to check for custom nftables rules")]
    Rules(#[from] NetfilterError),
}

impl FlowCache {
    pub(crate) fn new(network: NetworkId) -> Self {
        let links = BTreeSet::new();
        Self { network, object: OBJECT, loaded: None, links, foreign: None, off: None }
    }

    /// Enables the cache on `links` (interface indexes), or disables it and records the reason.
    /// With `full_resync`, also rereads the kernel state and retries after an earlier failure.
    pub(crate) fn reconcile(
        &mut self,
        (netlink, nft): (&mut Netlink, &mut Nft),
        links: BTreeSet<u32>,
        services: Option<&NetworkBalance>,
        full_resync: bool,
    ) {
        let has_failed = !matches!(self.off, None | Some(DisabledReason::ForeignRules { .. }));
        if links.is_empty() || (has_failed && !full_resync) {
            return;
        }
        if full_resync {
            self.links.clear();
        }
        let before = self.off();
        self.off = self.turn_on(netlink, nft, links, services).err();
        if self.off.is_some() {
            self.links.clear();
            if let Err(error) = netlink.remove_filter(Block::Ingress) {
                self.off = Some(error.into());
            }
        }
        let verifier_log = match &self.off {
            Some(DisabledReason::Load { log, .. }) => log.as_deref(),
            _ => None,
        };
        let network = self.network;
        match self.off() {
            after if after == before => {}
            Some(reason) => tracing::info!(%network, reason, verifier_log, "flow cache disabled"),
            None => tracing::info!(%network, "flow cache enabled again"),
        }
    }

    /// Deletes the cached flows from or to the addresses that `is_stale` selects. Errors are
    /// ignored, because the entries also expire.
    pub(crate) fn evict(&self, is_stale: impl Fn(IpAddr) -> bool) {
        let Some(Loaded { flows, .. }) = &self.loaded else { return };
        for key in flows.keys().unwrap_or_default() {
            // `struct flow` starts with two addresses of 16 bytes, and ends with `is_v6`.
            let width = if key.ends_with(&[0; 4]) { 4 } else { 16 };
            if key.chunks(16).take(2).filter_map(|ip| address_of(&ip[..width])).any(&is_stale) {
                let _ = flows.remove(&key);
            }
        }
    }

    /// Returns the reason that the cache is disabled, or `None` if it is not.
    pub(crate) fn off(&self) -> Option<String> {
        self.off.as_ref().map(|off| Chain(off).to_string())
    }

    /// Adds the traffic forwarded by the cache to each frontend's counters.
    pub(crate) fn add_to(&self, frontends: &mut BTreeMap<Frontend, Counters>) {
        let Some(loaded) = &self.loaded else { return };
        for (frontend, counters) in frontends {
            loaded.counters.add_to(frontend, counters);
        }
    }

    /// Resets the cache's counters. They must reset together with the nftables counters, because a
    /// partial drop in the sum would be mistaken for new traffic.
    pub(crate) fn reset_counters(&self) {
        self.loaded.iter().for_each(|loaded| loaded.counters.reset());
    }

    fn turn_on(
        &mut self,
        netlink: &mut Netlink,
        nft: &mut Nft,
        links: BTreeSet<u32>,
        services: Option<&NetworkBalance>,
    ) -> Result<(), DisabledReason> {
        let loaded = match &mut self.loaded {
            Some(loaded) => loaded,
            none => none.insert(
                Loaded::new(self.object, netlink.filter(Block::Ingress)?)
                    .map_err(|LoadError { source, log }| DisabledReason::Load { source, log })?,
            ),
        };
        let frontends = services.iter().flat_map(|services| services.frontends.keys());
        loaded.counters.reconcile(frontends).map_err(DisabledReason::Count)?;

        // The kernel deletes a shared block and its filters together with the block's last link.
        let is_unknown = self.links.is_disjoint(&links);
        if is_unknown {
            self.links = netlink.links_with_blocks()?;
        }
        // Add the blocks even if the cache stays off. Adding them later would interrupt live
        // traffic.
        links.difference(&self.links).try_for_each(|link| netlink.add_blocks(*link))?;
        self.links = links;

        let transactions = nft.foreign_transactions()?;
        if self.foreign.as_ref().is_none_or(|(seen, _)| *seen != transactions) {
            let own = ["weft", dns_redirect::HELD.name, SERVICES_TABLE];
            self.foreign = Some((transactions, nft.table_with_foreign_rules(&own)?));
        }
        if let Some((_, Some(table))) = &self.foreign {
            return Err(DisabledReason::ForeignRules { table: table.clone() });
        }
        if is_unknown {
            netlink.set_filter(Block::Egress, &loaded.learn)?;
            netlink.set_filter(Block::Ingress, &loaded.forward)?;
        }
        Ok(())
    }
}

impl Loaded {
    /// Loads the programs with new maps. The counter map is adopted from the program with id
    /// `predecessor`, so that counters survive an agent restart.
    fn new(object: &[u8], predecessor: Option<u32>) -> Result<Self, LoadError> {
        // Copy to the heap, because the ELF parser needs aligned data.
        let mut object = Object::parse(&Vec::from(object)).map_err(io::Error::other)?;
        let definitions: BTreeMap<_, _> = object.maps.drain().collect();
        let mut maps = BTreeMap::new();
        for (name, definition) in &definitions {
            let spec = MapSpec::of(name, definition);
            let adopted =
                predecessor.filter(|_| name == COUNTERS).and_then(|id| Map::of_program(id, spec));
            maps.insert(name.as_str(), adopted.map_or_else(|| Map::create(spec), Ok)?);
        }
        let opened = maps.iter().map(|(name, map)| (*name, map.as_raw_fd(), &definitions[*name]));
        object.relocate_maps(opened, &HashSet::new()).map_err(io::Error::other)?;
        let load = |block: Block| {
            let function = &object.functions[&object.programs[block.program()].function_key()];
            Program::load(block.program(), &function.instructions)
        };
        Ok(Self {
            forward: load(Block::Ingress)?,
            learn: load(Block::Egress)?,
            flows: maps.remove("flows").expect("program.c defines the flows map"),
            counters: FrontendCounters::new(
                maps.remove(COUNTERS).expect("program.c defines the frontends map"),
            ),
        })
    }
}

/// `program.c`, compiled for little-endian machines. The object is committed so that building weft
/// does not require clang.
const OBJECT: &[u8] = include_bytes!("program.o");
const COUNTERS: &str = "frontends";

#[cfg(test)]
mod tests {
    use std::{fs, sync::Arc};

    use sha2::{Digest as _, Sha256};

    use super::*;
    use crate::Namespace;

    #[test]
    fn verifier_log_is_logged_once() {
        // The first instruction follows the ELF header. Replace it with `r0 = r9`.
        let mut object = OBJECT.to_vec();
        object[64..72].copy_from_slice(&[0xbf, 0x90, 0, 0, 0, 0, 0, 0]);
        let mut cache = FlowCache { object: object.leak(), ..FlowCache::new([1; 16].into()) };
        let namespace = Namespace::temporary().unwrap();
        let mut netlink = Netlink::open(&namespace).unwrap();
        let mut nft = Nft::open(&namespace).unwrap();

        let file = tempfile::NamedTempFile::new().unwrap();
        let subscriber = tracing_subscriber::fmt().with_writer(Arc::new(file.reopen().unwrap()));
        tracing::subscriber::with_default(subscriber.finish(), || {
            (0..2).for_each(|_| cache.reconcile((&mut netlink, &mut nft), [1].into(), None, true));
        });

        let log = fs::read_to_string(file.path()).unwrap();
        assert_eq!(log.matches("R9 !read_ok").count(), 1, "{log}");
        let reason = cache.off().unwrap();
        assert!(reason.starts_with("failed to load") && !reason.contains("R9"), "{reason}");
    }

    #[test]
    fn object_matches_source_digest() {
        let digest = Sha256::digest(include_bytes!("program.c"));
        let digest: String = digest.iter().map(|byte| format!("{byte:02x}")).collect();
        assert!(String::from_utf8_lossy(OBJECT).contains(&digest), "run `make bpf`");
    }
}
