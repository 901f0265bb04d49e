//! The rules for a holder, which is a node to which block owners have delegated units. A unit is a
//! block of addresses or a single address.
//!
//! Each function compares the replicated records with this node's state, and returns the
//! transitions that accept, transfer or return units.

use std::{cell::LazyCell, collections::BTreeSet, net::IpAddr};

use weft_model::{CollectTree as _, Family, Unit};

use crate::{
    demand::{self, Demand, Requests},
    local_view::LocalView,
    state::{Clock, State, Transition},
};

/// Ends the holds whose block owner has delegated the unit again. This happens only after an
/// operator has removed this node from the cluster.
pub(crate) fn fenced(local: &LocalView<'_>, own: &State) -> Vec<Transition> {
    let mut ends = Vec::new();
    for (&unit, hold) in &own.holds.held {
        let Some(loan) = local.loan(unit) else { continue };
        if loan.seq > hold.seq || (loan.seq == hold.seq && loan.to != own.node) {
            ends.push(Transition::End { unit });
        }
    }
    ends
}

/// Starts a hold for each delegation to this node that it has neither accepted nor released yet.
pub(crate) fn starts(local: &LocalView<'_>, own: &State) -> Vec<Transition> {
    let mut starts = Vec::new();
    for owner in local.layout.lenders_for(own.node) {
        for (&unit, loan) in local.loans(owner).into_iter().flat_map(|record| &record.loans) {
            let released_seq = own.holds.released.get(&unit).copied().unwrap_or(0);
            let is_new = loan.seq > released_seq && !own.holds.held.contains_key(&unit);
            if loan.to == own.node && is_new && local.layout.lender(unit) == Some(owner) {
                starts.push(Transition::Start { unit, seq: loan.seq, except: loan.except.clone() });
            }
        }
    }
    starts
}

/// Transfers unused addresses out of locally held blocks when another node requests them as fixed
/// addresses.
///
/// Each address returns to the block owner until the block's delegation ends. An explicit request
/// overrides the quarantine.
pub(crate) fn transfers(
    local: &LocalView<'_>,
    own: &State,
    requests: &Requests,
) -> Vec<Transition> {
    if own.holds.held.is_empty() {
        return Vec::new();
    }
    let mut transfers = Vec::new();
    for ip in wanted_elsewhere(local, own) {
        let Some(block) = local.layout.block_of(ip) else { continue };
        let ours = own.holder_of(local.layout.network(), ip).is_some_and(|(unit, _)| unit == block);
        let idle = !own.leases.contains_key(&ip) && !requests.contains_fixed(ip);
        if ours && idle && local.has_reachable_owner(block) {
            transfers.push(Transition::Transfer { block, ip });
        }
    }
    transfers
}

/// Ends the holds that this node no longer needs: unused single addresses, blocks that another node
/// needs urgently, and long-idle blocks beyond the reserve. Keeps a block that contains a
/// container's previous address, unless free blocks are scarce.
pub(crate) fn returns(
    local: &LocalView<'_>,
    own: &State,
    requests: &Requests,
    clock: &Clock<'_>,
) -> Vec<Transition> {
    let mut returns = single_returns(local, own, requests, clock);
    for family in [Family::V4, Family::V6] {
        returns.extend(block_returns(local, own, requests, clock, family));
    }
    returns
}

/// Gives back idle single addresses if the block owners would otherwise deny this node's request
/// for other ones. This overrides the quarantine.
pub(crate) fn returns_for_allowance(
    local: &LocalView<'_>,
    own: &State,
    requests: &Requests,
) -> Vec<Transition> {
    if own.wants.addresses.is_empty() {
        return Vec::new();
    }

    let mut returns = Vec::new();
    for family in [Family::V4, Family::V6] {
        let budget = local.address_budget(own, family);
        if budget.awaited == 0 {
            continue;
        }
        let excess = (budget.unused + budget.awaited).saturating_sub(budget.limit);

        // Start with the addresses that this node could request again.
        let idle = idle_singles(own, requests).filter(|ip| Family::of(*ip) == family);
        let mut units: Vec<Unit> = idle.map(Unit::Address).collect();
        units.sort_by_key(|unit| !local.has_reachable_owner(*unit));
        returns.extend(units.into_iter().take(excess).map(|unit| Transition::End { unit }));
    }
    returns
}

/// Gives back the idle single addresses. A quarantined address is given back only if another node
/// has requested it.
fn single_returns(
    local: &LocalView<'_>,
    own: &State,
    requests: &Requests,
    clock: &Clock<'_>,
) -> Vec<Transition> {
    let wanted = LazyCell::new(|| wanted_elsewhere(local, own));

    let mut returns = Vec::new();
    for ip in idle_singles(own, requests) {
        // Keep the address of an unreachable owner, or its container could not start again until
        // that owner is back.
        let unit = Unit::Address(ip);
        if !local.has_reachable_owner(unit) {
            continue;
        }

        if !own.is_quarantined(ip, clock) || wanted.contains(&ip) {
            returns.push(Transition::End { unit });
        }
    }
    returns
}

/// Returns the held single addresses that are neither leased nor awaited on this node.
fn idle_singles(own: &State, requests: &Requests) -> impl Iterator<Item = IpAddr> {
    own.holds.held.keys().filter_map(move |&unit| {
        let Unit::Address(ip) = unit else { return None };
        let is_needed = own.leases.contains_key(&ip)
            || requests.contains_fixed(ip)
            || requests.singles(own, Family::of(ip)).any(|awaited| awaited == ip);
        (!is_needed).then_some(ip)
    })
}

/// Gives back the empty blocks that another node needs urgently, or that this node can spare.
fn block_returns(
    local: &LocalView<'_>,
    own: &State,
    requests: &Requests,
    clock: &Clock<'_>,
    family: Family,
) -> Vec<Transition> {
    let mut demand = Demand::of(local, own, requests, clock, family);
    // The number of blocks that peers' endpoints are waiting for and that no owner can supply.
    let urgent_shortage = LazyCell::new(|| local.urgent_shortage(family));
    // The number of additional free blocks that the owners would need to give every peer one.
    let scarcity = LazyCell::new(|| local.scarcity(family));

    let mut returns = Vec::new();
    for block in empty_blocks(local, own, clock, family) {
        let free_after_return = demand.free - block.free;
        let returned = returns.len();

        let should_return = if free_after_return >= demand.pending && returned < *urgent_shortage {
            // A peer needs the block urgently, and the local endpoints can do without it. This
            // overrides the quarantine and the reserve.
            true
        } else if block.is_spare(&demand) {
            // Keep a block from which a restarted container could get its previous address, unless
            // the owners are short of blocks.
            !block.has_predecessor || returned < *scarcity
        } else {
            false
        };

        if should_return {
            demand.free = free_after_return;
            returns.push(Transition::End { unit: block.unit });
        }
    }
    returns
}

/// A held block without leases.
struct EmptyBlock {
    unit: Unit,
    /// The number of addresses that are available for dynamic allocation.
    free: usize,
    /// The latest release of an address that is still quarantined.
    last_release: Option<u64>,
    /// Whether this node remembers which container last had one of the block's addresses.
    has_predecessor: bool,
    /// Whether the idle timeout and all quarantines have passed.
    is_idle: bool,
}

impl EmptyBlock {
    /// Returns whether the block is idle, and the node's other blocks cover its `demand` and
    /// reserve.
    fn is_spare(&self, demand: &Demand) -> bool {
        let free_elsewhere = demand.free - self.free;
        let is_in_reserve = self.free > 0 && free_elsewhere < demand.pending + demand.reserve;
        self.is_idle && !is_in_reserve
    }
}

/// Lists the held blocks that have no leases, in the order in which to return them to their owners.
fn empty_blocks(
    local: &LocalView<'_>,
    own: &State,
    clock: &Clock<'_>,
    family: Family,
) -> Vec<EmptyBlock> {
    let mut blocks = Vec::new();
    for (index, hold) in own.blocks(family) {
        // Keep the block of an unreachable owner, or it would be unusable until that owner is back.
        let unit = Unit::Block(family, index);
        if !local.has_reachable_owner(unit) {
            continue;
        }

        let (first, last) =
            local.layout.ends(family, index).expect("a block with an owner is within the layout");
        if own.leases.range(first..=last).next().is_some() {
            continue;
        }

        let has_quarantine =
            own.quarantined(first..=last, clock).any(|(ip, _)| !hold.transferred.contains(ip));
        blocks.push(EmptyBlock {
            unit,
            free: demand::free_in(local, own, clock, (family, index), hold),
            last_release: own.quarantined(first..=last, clock).map(|(_, since)| *since).max(),
            has_predecessor: own
                .memory
                .range(first..=last)
                .any(|(_, memory)| memory.predecessor().is_some()),
            is_idle: !has_quarantine && clock.idle_for(unit) >= clock.idle,
        });
    }

    // Blocks without a quarantine come first, then those whose quarantine ends soonest. On a tie, a
    // block that contains a container's previous address comes last.
    blocks.sort_by_key(|block| (block.last_release, block.has_predecessor));
    blocks
}

/// Returns the fixed addresses that other live nodes have requested but not yet received.
fn wanted_elsewhere(local: &LocalView<'_>, own: &State) -> BTreeSet<IpAddr> {
    let others = local.wanted_addresses().filter(|(node, _)| *node != own.node);
    others.map(|(_, ip)| ip).collect_tree()
}
