//! The holder's rules. They compare the view with this node's state and yield the transitions that
//! accept, transfer and return delegated units.

use std::{cell::LazyCell, collections::BTreeSet, net::IpAddr};

use weft_model::{BlockIndex, CollectTree as _, Family, Unit};

use crate::{
    demand::{self, Demand, Requests},
    local_view::LocalView,
    state::{Clock, State, Transition},
};

/// Ends the holds whose block owner has delegated the unit again. This happens only after an
/// operator has removed this node from the cluster.
pub(crate) fn fenced(local: &LocalView<'_>, own: &State) -> Vec<Transition> {
    let taken = |unit: Unit, seq: u64| {
        let moved =
            |loan: &weft_model::Loan| loan.seq > seq || (loan.seq == seq && loan.to != own.node);
        local.loan(unit).is_some_and(moved)
    };
    let lost = own.holds.held.iter().filter(|(unit, hold)| taken(**unit, hold.seq));
    lost.map(|(&unit, _)| Transition::End { unit }).collect()
}

/// Starts a hold for each delegation to this node that it has neither accepted nor released yet.
pub(crate) fn starts(local: &LocalView<'_>, own: &State) -> Vec<Transition> {
    let mut starts = Vec::new();
    for lender in local.layout.lenders_for(own.node) {
        for (&unit, loan) in local.loans(lender).into_iter().flat_map(|record| &record.loans) {
            let ended = own.holds.released.get(&unit).copied().unwrap_or(0);
            let new = loan.seq > ended && !own.holds.held.contains_key(&unit);
            if loan.to == own.node && new && local.layout.lender(unit) == Some(lender) {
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
        let lender = local.layout.lender(block);
        if ours && idle && lender.is_some_and(|lender| local.is_reachable(lender)) {
            transfers.push(Transition::Transfer { block, ip });
        }
    }
    transfers
}

/// Ends the holds that this node no longer needs: unused single addresses, blocks that another node
/// needs urgently, and long-idle blocks beyond the reserve. A block with a remembered address stays
/// while enough others are free.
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

fn single_returns(
    local: &LocalView<'_>,
    own: &State,
    requests: &Requests,
    clock: &Clock<'_>,
) -> Vec<Transition> {
    let wanted = LazyCell::new(|| wanted_elsewhere(local, own));
    let over = |ip: &IpAddr| {
        let quarantined = own.is_quarantined(*ip, clock);
        !own.leases.contains_key(ip)
            && !requests.contains_fixed(*ip)
            && requests.singles(own, Family::of(*ip)).all(|awaited| awaited != *ip)
            && (!quarantined || wanted.contains(ip))
    };
    let singles = own.holds.held.keys().filter_map(|unit| match unit {
        Unit::Address(ip) => Some(*ip),
        Unit::Block(..) => None,
    });
    singles.filter(over).map(|ip| Transition::End { unit: Unit::Address(ip) }).collect()
}

fn block_returns(
    local: &LocalView<'_>,
    own: &State,
    requests: &Requests,
    clock: &Clock<'_>,
    family: Family,
) -> Vec<Transition> {
    let mut demand = Demand::of(local, own, requests, clock, family);
    let shortage = LazyCell::new(|| local.urgent_shortage(family));
    let mut returns = Vec::new();

    // A block returned to an unreachable owner would be unusable until that owner is back.
    let can_take = |index: BlockIndex| {
        let lender = local.layout.lender(Unit::Block(family, index));
        lender.is_some_and(|lender| local.is_reachable(lender))
    };
    let ends = |index| {
        local.layout.ends(family, index).expect("a block with an owner is within the layout")
    };
    let quarantined_since = |index| {
        let (first, last) = ends(index);
        own.quarantined(first..=last, clock).map(|(_, since)| *since).max()
    };
    let mut blocks: Vec<_> = own.blocks(family).filter(|(index, _)| can_take(*index)).collect();
    let has_predecessor = |index| {
        let (first, last) = ends(index);
        own.memory.range(first..=last).any(|(_, memory)| memory.predecessor().is_some())
    };
    blocks.sort_by_cached_key(|(index, _)| (quarantined_since(*index), has_predecessor(*index)));
    let mut scarcity = None;
    for (index, hold) in blocks {
        let (first, last) = ends(index);
        if own.leases.range(first..=last).next().is_some() {
            continue;
        }
        let unit = Unit::Block(family, index);
        let mut quarantined = own.quarantined(first..=last, clock).map(|(ip, _)| ip);
        let is_quiet = quarantined.all(|ip| hold.transferred.contains(ip));
        let free = demand::free_in(local, own, clock, (family, index), hold);
        let needed_here = demand.pending > demand.free - free;
        let in_reserve = free > 0 && demand.free - free < demand.pending + demand.reserve;
        let unused = is_quiet && clock.idle_for(unit) >= clock.idle;
        // Cut the quarantine short if an endpoint on any node would otherwise get no address.
        let needed_there = !needed_here && returns.len() < *shortage;
        let mut is_scarce =
            || returns.len() < *scarcity.get_or_insert_with(|| local.scarcity(family));
        if needed_there || (unused && !in_reserve && (!has_predecessor(index) || is_scarce())) {
            demand.free -= free;
            returns.push(Transition::End { unit });
        }
    }
    returns
}

/// Returns the fixed addresses that other live nodes have requested but not yet received.
fn wanted_elsewhere(local: &LocalView<'_>, own: &State) -> BTreeSet<IpAddr> {
    let others = local.wanted_addresses().filter(|(node, _)| *node != own.node);
    others.map(|(_, ip)| ip).collect_tree()
}
