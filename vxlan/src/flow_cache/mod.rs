//! The flow cache: packets of busy flows skip a network's bridge, rules, routes and connection tracking.
//!
//! ```text
//!                          ┌─ bridge, nftables, routes, conntrack ─┐   the slow path
//!   link ── weft_forward ──┤                                       ├── weft_learn ── link
//!                          └─ the same headers, the same link ─────┘   a hit
//! ```
//!
//! It knows nothing of endpoints, services or policies, and decides nothing. `program.c` sees how a packet
//! comes in and how the slow path sends it out, and does the same to the flow's next packets for 100 ms.
//! Then one takes the slow path again. So nobody has to tell it of a change, and a network without it
//! does the same, more slowly.

mod bpf;
mod counters;
mod tc;

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    io,
    os::fd::AsRawFd as _,
};

use aya_obj::Object;
use weft_desired::{Counters, Frontend, NetworkBalance};
use weft_model::Chain;

use self::{
    bpf::{Map, Program, Shape},
    counters::FrontendCounters,
    tc::Block,
};
use crate::sys::{
    netlink::{Netlink, NetlinkError},
    nft::{NetfilterError, Nft},
};

/// The flow cache of one network's namespace.
#[derive(Debug, Default)]
pub(crate) struct FlowCache {
    loaded: Option<Loaded>,
    /// The indexes of the links on which it is known to run.
    links: BTreeSet<u32>,
    /// How many transactions others had made in nftables when it was last looked at, and a table in which
    /// they had rules.
    foreign: Option<(u32, Option<String>)>,
    off: Option<Off>,
}

#[derive(Debug)]
struct Loaded {
    forward: Program,
    learn: Program,
    counters: FrontendCounters,
}

/// Why all packets of a network take the slow path.
#[derive(Debug, thiserror::Error)]
enum Off {
    #[error("the rules in table {table} shall see every packet")]
    ForeignRules { table: String },
    #[error("cannot load it, which takes Linux 5.11 with CONFIG_BPF_SYSCALL, and the host's root")]
    Load(#[source] io::Error),
    #[error(
        "cannot attach it, which takes cls_bpf, sch_ingress, and links without an ingress qdisc"
    )]
    Attach(#[from] NetlinkError),
    #[error("cannot count the traffic of so many frontends")]
    Count(#[source] io::Error),
    #[error("cannot look for the rules of others")]
    Rules(#[from] NetfilterError),
}

impl FlowCache {
    /// Runs the cache between `links`, by their indexes, or turns it off and notes why. A `thorough` pass
    /// reads what is known, too, and tries again what has failed.
    pub(crate) fn reconcile(
        &mut self,
        (netlink, nft): (&mut Netlink, &mut Nft),
        links: BTreeSet<u32>,
        services: Option<&NetworkBalance>,
        thorough: bool,
    ) {
        let has_failed = !matches!(self.off, None | Some(Off::ForeignRules { .. }));
        if links.is_empty() || (has_failed && !thorough) {
            return;
        }
        if thorough {
            self.links.clear();
        }
        self.off = self.turn_on(netlink, nft, links, services).err();
        if self.off.is_some() {
            self.links.clear();
            if let Err(error) = netlink.remove_filter(Block::Ingress) {
                self.off = Some(error.into());
            }
        }
    }

    /// Why it is off, if it is.
    pub(crate) fn off(&self) -> Option<String> {
        self.off.as_ref().map(|off| Chain(off).to_string())
    }

    /// Adds the traffic that it has forwarded.
    pub(crate) fn add_to(&self, frontends: &mut BTreeMap<Frontend, Counters>) {
        let Some(loaded) = &self.loaded else { return };
        for (frontend, counters) in frontends {
            loaded.counters.add_to(frontend, counters);
        }
    }

    /// Has all counters begin at zero: a sum that falls only in part would be taken for new traffic.
    pub(crate) fn reset_counters(&self) {
        self.loaded.iter().for_each(|loaded| loaded.counters.reset());
    }

    fn turn_on(
        &mut self,
        netlink: &mut Netlink,
        nft: &mut Nft,
        links: BTreeSet<u32>,
        services: Option<&NetworkBalance>,
    ) -> Result<(), Off> {
        let loaded = match &mut self.loaded {
            Some(loaded) => loaded,
            none => none.insert(Loaded::new(netlink.filter(Block::Ingress)?).map_err(Off::Load)?),
        };
        let frontends = services.iter().flat_map(|services| services.frontends.keys());
        loaded.counters.reconcile(frontends).map_err(Off::Count)?;

        // Blocks go with their last link, and filters with them.
        let is_unknown = self.links.is_disjoint(&links);
        if is_unknown {
            self.links = netlink.links_with_blocks()?;
        }
        // Also where it stays off for now: later the links are in use.
        links.difference(&self.links).try_for_each(|link| netlink.add_blocks(*link))?;
        self.links = links;

        let transactions = nft.foreign_transactions()?;
        if self.foreign.as_ref().is_none_or(|(seen, _)| *seen != transactions) {
            self.foreign = Some((transactions, nft.table_with_foreign_rules()?));
        }
        if let Some((_, Some(table))) = &self.foreign {
            return Err(Off::ForeignRules { table: table.clone() });
        }
        if is_unknown {
            netlink.set_filter(Block::Egress, &loaded.learn)?;
            netlink.set_filter(Block::Ingress, &loaded.forward)?;
        }
        Ok(())
    }
}

impl Loaded {
    /// Loads the programs with maps of their own, but for the counters of the program with the id
    /// `predecessor`: those go on.
    fn new(predecessor: Option<u32>) -> io::Result<Self> {
        // On the heap it is aligned.
        let mut object = Object::parse(&Vec::from(OBJECT)).map_err(io::Error::other)?;
        let definitions: BTreeMap<_, _> = object.maps.drain().collect();
        let mut maps = BTreeMap::new();
        for (name, definition) in &definitions {
            let shape = Shape::of(name, definition);
            let adopted =
                predecessor.filter(|_| name == COUNTERS).and_then(|id| Map::of_program(id, shape));
            maps.insert(name.as_str(), adopted.map_or_else(|| Map::create(shape), Ok)?);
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
            counters: FrontendCounters::new(maps.remove(COUNTERS).expect("program.c has this map")),
        })
    }
}

/// `program.c`, compiled for little-endian machines. It is kept so that building weft takes no clang.
const OBJECT: &[u8] = include_bytes!("program.o");
const COUNTERS: &str = "frontends";

#[cfg(test)]
mod tests {
    use sha2::{Digest as _, Sha256};

    use super::*;

    #[test]
    fn the_object_was_compiled_from_the_source_beside_it() {
        let digest = Sha256::digest(include_bytes!("program.c"));
        let digest: String = digest.iter().map(|byte| format!("{byte:02x}")).collect();
        assert!(String::from_utf8_lossy(OBJECT).contains(&digest), "run `make bpf`");
    }
}
