//! Queries over the combination of this node's state and its peers' records, shared by the owner,
//! holder and observer rules.
//!
//! A unit is a block of addresses or a single address. Three kinds of record describe it:
//!
//! - A node requests units in its `WantRecord`.
//! - The unit's owner (`lender`) delegates it to a node with a `Loan`.
//! - That node, the holder, accepts and later releases the unit in its `HoldRecord`.
//!
//! A node's allowance is the number of further units that it may receive. It limits how many
//! delegated units a node can leave unused.

use std::{
    cell::OnceCell,
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use weft_model::{
    BlockIndex, CollectTree as _, Family, HoldRecord, Loan, LoanRecord, NodeId, Unit, WantRecord,
};

use crate::{Layout, State, View};

/// The IPAM records as one node sees them. The node's own records come from its state, never from
/// gossip, and its peers' records come from the view.
#[derive(Clone, Copy)]
pub(crate) struct LocalView<'a> {
    pub(crate) layout: Layout<'a>,
    pub(crate) view: &'a View<'a>,
    /// The node's own state, or `None` for an observer that reads all records from the view.
    pub(crate) own: Option<&'a State>,
}

/// Computes the nodes' allowances for one kind of unit in one address family.
struct Allowance<'a> {
    records: LocalView<'a>,
    kind: UnitKind,
    family: Family,
    /// The unused units. They are counted only on first use, because that reads every delegation.
    unused: OnceCell<UnusedUnits>,
}

#[derive(Clone, Copy)]
enum UnitKind {
    Block,
    Address,
}

/// The units that nodes hold without using them.
struct UnusedUnits {
    by_node: BTreeMap<NodeId, usize>,
    /// The number of unused units that one node may hold.
    limit: usize,
}

/// The single addresses of one family that count against this node's allowance.
pub(crate) struct AddressBudget {
    /// The addresses that are delegated to the node, and that no published endpoint uses.
    pub(crate) unused: usize,
    /// The addresses that the node has requested from reachable owners, and not yet received.
    pub(crate) awaited: usize,
    pub(crate) limit: usize,
}

impl<'a> Allowance<'a> {
    fn new(records: LocalView<'a>, kind: UnitKind, family: Family) -> Self {
        Self { records, kind, family, unused: OnceCell::new() }
    }

    /// Returns the number of further units that `node` may receive. The local node has no limit.
    fn of(&self, node: NodeId) -> usize {
        if Some(node) == self.records.me() {
            return usize::MAX;
        }

        let unused = self.unused.get_or_init(|| match self.kind {
            UnitKind::Block => self.records.unused_blocks(self.family),
            UnitKind::Address => self.records.unused_addresses(self.family),
        });
        let held = unused.by_node.get(&node).copied().unwrap_or(0);
        unused.limit.saturating_sub(held)
    }
}

impl<'a> LocalView<'a> {
    /// Returns the owner's latest delegation of `unit`.
    pub(crate) fn loan(&self, unit: Unit) -> Option<&'a Loan> {
        self.loans(self.layout.lender(unit)?)?.loans.get(&unit)
    }

    /// Returns the active delegation of `unit`. A delegation ends when its holder is known to have
    /// released it or is removed from the cluster.
    pub(crate) fn outstanding(&self, unit: Unit) -> Option<&'a Loan> {
        self.loan(unit).filter(|loan| self.is_active(unit, loan))
    }

    /// Returns the node known to be entitled to allocate `ip`. An address may be delegated only if
    /// this is `None`.
    pub(crate) fn borrower_of(&self, ip: IpAddr) -> Option<NodeId> {
        match self.lent_to(ip) {
            // The unit's owner has inherited it from a removed node and may have missed its
            // delegation, so also check the holders' own records.
            None if self.layout.is_inherited(Unit::Address(ip)) => self.holders_of(ip).next(),
            holder => holder,
        }
    }

    /// Returns the holder of `ip` according to the owner's records.
    ///
    /// That node holds either the address itself or its block. A block counts only if the address
    /// was neither excluded from the delegation nor transferred back.
    pub(crate) fn lent_to(&self, ip: IpAddr) -> Option<NodeId> {
        if let Some(loan) = self.outstanding(Unit::Address(ip)) {
            return Some(loan.to);
        }
        let block = self.layout.block_of(ip)?;
        let loan = self.outstanding(block)?;
        let hold = self.holds(loan.to).and_then(|holds| holds.held.get(&block));
        let transferred =
            hold.is_some_and(|hold| hold.seq == loan.seq && hold.transferred.contains(&ip));
        (!transferred && !loan.except.contains(&ip)).then_some(loan.to)
    }

    /// Returns the nodes whose own hold records cover `ip`.
    pub(crate) fn holders_of(&self, ip: IpAddr) -> impl Iterator<Item = NodeId> {
        let block = self.layout.block_of(ip);
        let covers_ip = move |record: &HoldRecord| {
            let of_block = block.and_then(|block| record.held.get(&block));
            record.held.contains_key(&Unit::Address(ip))
                || of_block.is_some_and(|hold| !hold.transferred.contains(&ip))
        };
        let me = self.me();
        let others = self.view.holds.iter().map(|(&node, &record)| (node, record));
        let others = others.filter(move |(node, _)| Some(*node) != me);
        let own = self.own.map(|own| (own.node, &own.holds));
        others
            .chain(own)
            .filter(|(node, _)| !self.view.revoked.contains(node))
            .filter(move |(_, record)| covers_ip(record))
            .map(|(node, _)| node)
    }

    /// Returns the addresses to exclude from a new delegation of a block. Returns `None` if the
    /// block is already delegated or no assignable address would remain.
    pub(crate) fn exceptions(&self, family: Family, index: BlockIndex) -> Option<BTreeSet<IpAddr>> {
        let block = Unit::Block(family, index);
        let inherited = self.layout.is_inherited(block);
        if self.outstanding(block).is_some() {
            return None;
        }

        let is_taken = |&ip: &IpAddr| {
            self.outstanding(Unit::Address(ip)).is_some()
                || self.view.kept.contains(&ip)
                || (inherited && self.holders_of(ip).next().is_some())
        };
        let (except, remaining): (BTreeSet<_>, BTreeSet<_>) =
            self.layout.usable_in(family, index).partition(is_taken);
        (!remaining.is_empty()).then_some(except)
    }

    /// Counts the blocks of `owner` that are known to be available for delegation.
    pub(crate) fn free_blocks(&self, owner: NodeId, family: Family) -> usize {
        let share = self.layout.share_size(owner, family);
        let Some(record) = self.loans(owner) else { return share };

        // Only a block that appears in the owner's delegations can be taken, so collect those
        // blocks. Include the blocks of individually delegated addresses, because a block is also
        // taken if all its addresses are delegated that way.
        let mut touched = BTreeSet::new();
        for &unit in record.loans.keys() {
            let block = match unit {
                Unit::Block(..) => Some(unit),
                Unit::Address(ip) => self.layout.block_of(ip),
            };
            if let Some(Unit::Block(block_family, index)) = block
                && block_family == family
                && self.layout.lender(Unit::Block(family, index)) == Some(owner)
            {
                touched.insert(index);
            }
        }
        share - touched.into_iter().filter(|&index| self.is_taken(family, index)).count()
    }

    /// Counts the blocks that `owner` has delegated to each node.
    pub(crate) fn borrowed(&self, owner: NodeId, family: Family) -> BTreeMap<NodeId, usize> {
        count_by_node(self.lent_blocks(owner, family))
    }

    /// Returns the blocks that `owner` has currently delegated, each with its holder.
    fn lent_blocks(
        &self,
        owner: NodeId,
        family: Family,
    ) -> impl Iterator<Item = (BlockIndex, NodeId)> {
        let loans = self.loans(owner).into_iter().flat_map(|record| &record.loans);
        loans.filter_map(move |(&unit, loan)| match unit {
            Unit::Block(of, index) if of == family => {
                let lends = self.layout.lender(unit) == Some(owner) && self.is_active(unit, loan);
                lends.then_some((index, loan.to))
            }
            _ => None,
        })
    }

    /// Returns the unmet block requests to `owner` from all live nodes, including this one.
    pub(crate) fn claims(&self, owner: NodeId, family: Family) -> impl Iterator<Item = Claim> {
        let borrowed = self.borrowed(owner, family);
        let allowance = Allowance::new(*self, UnitKind::Block, family);

        self.wants().filter_map(move |(node, want)| {
            let wanted = *want.blocks.get(&(owner, family))? as usize;
            let has = borrowed.get(&node).copied().unwrap_or(0);
            let claimed = wanted.saturating_sub(has);
            let missing = if claimed == 0 { 0 } else { claimed.min(allowance.of(node)) };
            let urgent = want.urgent.contains(&family);
            (missing > 0).then_some(Claim { node, has, missing, urgent })
        })
    }

    /// Counts each node's unused blocks, which are those without one of its endpoints.
    ///
    /// A node may hold at most a quarter of the network's blocks unused, so one member cannot
    /// exhaust the address space. A node that starts many endpoints gets more blocks as soon as the
    /// first endpoints are published.
    fn unused_blocks(&self, family: Family) -> UnusedUnits {
        let is_unused = |&(index, to): &(BlockIndex, NodeId)| {
            !self.layout.usable_in(family, index).any(|ip| self.is_endpoint_of(to, ip))
        };
        let owners = BTreeSet::from_iter(self.layout.lenders());
        let blocks = owners.into_iter().flat_map(|owner| self.lent_blocks(owner, family));
        UnusedUnits {
            by_node: count_by_node(blocks.filter(is_unused)),
            limit: (self.layout.usable_blocks(family) / 4).max(1),
        }
    }

    /// Returns the unmet fixed-address requests of live nodes, limited to each node's allowance.
    pub(crate) fn wanted_addresses(&self) -> impl Iterator<Item = (NodeId, IpAddr)> {
        let allowances =
            [Family::V4, Family::V6].map(|family| Allowance::new(*self, UnitKind::Address, family));
        self.wants().filter(|(_, want)| !want.addresses.is_empty()).flat_map(move |(node, want)| {
            let limits =
                allowances.each_ref().map(|allowance| (allowance.family, allowance.of(node)));
            limits.into_iter().flat_map(move |(family, limit)| {
                self.missing_addresses(node, want, family).take(limit).map(move |ip| (node, ip))
            })
        })
    }

    /// Returns the single addresses that `node` has requested but not yet received.
    fn missing_addresses(
        &self,
        node: NodeId,
        want: &'a WantRecord,
        family: Family,
    ) -> impl Iterator<Item = IpAddr> {
        let wanted = want.addresses.iter().copied().filter(move |ip| Family::of(*ip) == family);
        wanted.filter(move |ip| self.lent_to(*ip) != Some(node))
    }

    /// Counts the single addresses that each node holds without using them. A node may hold an
    /// eighth of the subnet or 4 addresses unused, whichever is greater.
    fn unused_addresses(&self, family: Family) -> UnusedUnits {
        let lent = self.lent_addresses(family).into_iter();
        UnusedUnits {
            by_node: count_by_node(lent.filter(|&(ip, to)| !self.is_endpoint_of(to, ip))),
            limit: (self.layout.size(family) / 8).max(4),
        }
    }

    /// Counts the single addresses of the node `own` as the block owners do for its allowance.
    pub(crate) fn address_budget(&self, own: &'a State, family: Family) -> AddressBudget {
        let unused = self.unused_addresses(family);
        let missing = self.missing_addresses(own.node, &own.wants, family);
        AddressBudget {
            unused: unused.by_node.get(&own.node).copied().unwrap_or(0),
            awaited: missing.filter(|ip| self.has_reachable_owner(Unit::Address(*ip))).count(),
            limit: unused.limit,
        }
    }

    /// Returns a function that counts the blocks and single addresses denied to a node because it
    /// already holds the maximum number of unused ones.
    ///
    /// A request for a reserve does not count. A node makes one whenever it has just released many
    /// addresses, because those are quarantined.
    pub(crate) fn refused(&self, family: Family) -> impl Fn(NodeId, &'a WantRecord) -> u64 {
        let block_allowance = Allowance::new(*self, UnitKind::Block, family);
        let address_allowance = Allowance::new(*self, UnitKind::Address, family);

        // Compute an allowance only for a node with unmet requests, because that reads every
        // delegation.
        move |node, want| {
            let mut refused = 0;

            let blocks = self.count_missing_blocks(node, want, family);
            if blocks > 0 && want.urgent.contains(&family) && block_allowance.of(node) == 0 {
                refused += blocks;
            }

            let addresses = self.missing_addresses(node, want, family).count() as u64;
            if addresses > 0 && address_allowance.of(node) == 0 {
                refused += addresses;
            }
            refused
        }
    }

    /// Counts the blocks that `node` has requested from any owner but not yet received.
    fn count_missing_blocks(&self, node: NodeId, want: &WantRecord, family: Family) -> u64 {
        let mut missing = 0;
        for (&(owner, block_family), &wanted) in &want.blocks {
            if block_family == family {
                let received = self.borrowed(owner, family).get(&node).copied().unwrap_or(0);
                missing += u64::from(wanted).saturating_sub(received as u64);
            }
        }
        missing
    }

    /// Returns the addresses that are individually delegated, each with its holder.
    fn lent_addresses(&self, family: Family) -> BTreeSet<(IpAddr, NodeId)> {
        let owners = BTreeSet::from_iter(self.layout.lenders());
        let loans = owners.into_iter().filter_map(|owner| self.loans(owner));
        let loans = loans.flat_map(|record| &record.loans);
        let addresses = loans.filter_map(|(&unit, loan)| match unit {
            Unit::Address(ip) if Family::of(ip) == family && self.is_active(unit, loan) => {
                Some((ip, loan.to))
            }
            _ => None,
        });
        addresses.collect_tree()
    }

    pub(crate) fn is_endpoint_of(&self, node: NodeId, ip: IpAddr) -> bool {
        self.view.endpoints.get(&ip).is_some_and(|&(of, _)| of == node)
    }

    /// Counts the blocks that live peers have requested from `owner` but not yet received.
    pub(crate) fn unmet(&self, owner: NodeId, family: Family, need: Need) -> usize {
        let counts = |claim: &Claim| need == Need::Any || claim.urgent;
        let others = self.claims(owner, family).filter(|claim| Some(claim.node) != self.me());
        others.filter(counts).map(|claim| claim.missing).sum()
    }

    /// Counts the blocks that peers urgently need from owners that have too few free blocks.
    pub(crate) fn urgent_shortage(&self, family: Family) -> usize {
        let is_urgent = |(node, want): (NodeId, &WantRecord)| {
            Some(node) != self.me() && want.urgent.contains(&family)
        };
        if !self.wants().any(is_urgent) {
            return 0;
        }
        let owners = BTreeSet::from_iter(self.layout.lenders());
        let short = |owner| {
            let free = self.free_blocks(owner, family);
            self.unmet(owner, family, Need::Urgent).saturating_sub(free)
        };
        owners.into_iter().map(short).sum()
    }

    /// Returns how many more free blocks the owners would need to delegate one to each live peer.
    pub(crate) fn scarcity(&self, family: Family) -> usize {
        let peers = self.view.live.iter().filter(|node| Some(**node) != self.me()).count();
        let owners = BTreeSet::from_iter(self.layout.lenders()).into_iter();
        peers.saturating_sub(owners.map(|owner| self.free_blocks(owner, family)).sum())
    }

    /// Returns the request records of all live nodes, including this one.
    pub(crate) fn wants(&self) -> impl Iterator<Item = (NodeId, &'a WantRecord)> {
        let me = self.me();
        let others = self.view.wants.iter().map(|(&node, &want)| (node, want));
        let own = self.own.map(|own| (own.node, &own.wants));
        others
            .filter(move |&(node, _)| Some(node) != me && self.view.live.contains(&node))
            .chain(own)
            .filter(|(node, _)| !self.view.revoked.contains(node))
    }

    pub(crate) fn loans(&self, owner: NodeId) -> Option<&'a LoanRecord> {
        match self.own {
            Some(own) if own.node == owner => Some(&own.loans),
            _ => self.view.loans.get(&owner).copied(),
        }
    }

    pub(crate) fn holds(&self, node: NodeId) -> Option<&'a HoldRecord> {
        match self.own {
            Some(own) if own.node == node => Some(&own.holds),
            _ => self.view.holds.get(&node).copied(),
        }
    }

    /// Returns whether `node` is this node or a live peer, and has not been removed.
    pub(crate) fn is_reachable(&self, node: NodeId) -> bool {
        let live = self.me() == Some(node) || self.view.live.contains(&node);
        live && !self.view.revoked.contains(&node)
    }

    pub(crate) fn has_reachable_owner(&self, unit: Unit) -> bool {
        self.layout.lender(unit).is_some_and(|owner| self.is_reachable(owner))
    }

    pub(crate) fn me(&self) -> Option<NodeId> {
        self.own.map(|own| own.node)
    }

    /// Returns whether a delegation still applies: its holder has neither released it nor been
    /// removed from the cluster.
    fn is_active(&self, unit: Unit, loan: &Loan) -> bool {
        if self.view.revoked.contains(&loan.to) {
            return false;
        }
        let released = self.holds(loan.to).and_then(|holds| holds.released.get(&unit));
        let Some(&released_seq) = released else { return true };

        // Other nodes may have an outdated `loan`, so they treat a release with a higher `seq` as
        // ending it. The owner knows its latest `seq` and requires an exact match. Otherwise a
        // bogus high `seq` would make each new delegation look released, and the owner would
        // delegate the unit in an endless loop.
        let is_owner = self.me().is_some_and(|me| self.layout.lender(unit) == Some(me));
        if is_owner { released_seq != loan.seq } else { released_seq < loan.seq }
    }

    /// Returns whether a block has assignable addresses, but none of them is left to delegate.
    fn is_taken(&self, family: Family, index: BlockIndex) -> bool {
        let is_usable = self.layout.usable_in(family, index).next().is_some();
        is_usable && self.exceptions(family, index).is_none()
    }
}

fn count_by_node<T>(units: impl Iterator<Item = (T, NodeId)>) -> BTreeMap<NodeId, usize> {
    let mut counts = BTreeMap::new();
    for (_, node) in units {
        *counts.entry(node).or_default() += 1;
    }
    counts
}

/// A node's unmet request for blocks from one owner.
pub(crate) struct Claim {
    pub(crate) node: NodeId,
    /// Number of blocks that the node already holds from this owner.
    pub(crate) has: usize,
    /// Number of additional blocks that the node may receive, at least one.
    pub(crate) missing: usize,
    /// Whether endpoints on the node are waiting for an address.
    pub(crate) urgent: bool,
}

/// A filter on the urgency of block requests.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(crate) enum Need {
    Any,
    Urgent,
}
