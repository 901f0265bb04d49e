//! The block owner's rule. It matches the requests in the view against free units and yields the
//! next delegation.

use std::collections::BTreeSet;

use weft_model::{BlockIndex, Family, Unit};

use crate::{
    local_view::{Claim, LocalView},
    preference::Popular,
    state::{State, Transition},
};

/// Returns the next delegation of a free unit to a requesting node. Fixed addresses take priority
/// over blocks.
pub(crate) fn next_delegation(local: &LocalView<'_>, own: &State) -> Option<Transition> {
    if !local.layout.lenders().contains(&own.node) {
        return None;
    }
    let single = || address_delegation(local, own);
    let block = |family| block_delegation(local, own, family);
    single().or_else(|| block(Family::V4)).or_else(|| block(Family::V6))
}

/// Delegates the first requested single address that this node owns and that is still free. Returns
/// `None` if there is no such request.
fn address_delegation(local: &LocalView<'_>, own: &State) -> Option<Transition> {
    let mut grantable = local.wanted_addresses().filter(|&(_, ip)| {
        local.layout.lender(Unit::Address(ip)) == Some(own.node)
            && local.layout.is_usable(ip)
            && local.borrower_of(ip).is_none()
            && !local.view.kept.contains(&ip)
    });
    let (to, ip) = grantable.next()?;
    Some(Transition::Delegate { unit: Unit::Address(ip), to, except: BTreeSet::new() })
}

/// Delegates one of this node's free blocks to the requester that needs it most. Returns `None` if
/// there is no request, or no block to spare for it.
fn block_delegation(local: &LocalView<'_>, own: &State, family: Family) -> Option<Transition> {
    // Serve urgent requests first, then the node with the fewest blocks.
    let order = |claim: &Claim| (!claim.urgent, claim.has, claim.node);
    let Claim { node: to, urgent, .. } = local.claims(own.node, family).min_by_key(order)?;

    // Keep free blocks for urgent requests that are waiting at an exhausted owner. Those nodes
    // switch to this owner as soon as they see its free blocks.
    if !urgent && local.free_blocks(own.node, family) <= local.urgent_shortage(family) {
        return None;
    }

    let free_blocks = || {
        local
            .layout
            .share(own.node, family)
            .filter_map(|index| Some((index, local.exceptions(family, index)?)))
    };
    let preferred = free_blocks().find(|(index, _)| !is_last_resort(local, family, *index));
    let (index, except) = preferred.or_else(|| free_blocks().next())?;
    Some(Transition::Delegate { unit: Unit::Block(family, index), to, except })
}

/// Returns whether a block should be delegated only when no other is free. That applies if it
/// contains only addresses that users often choose as fixed ones, or if its last holder was removed
/// and so could not quarantine its addresses.
fn is_last_resort(local: &LocalView<'_>, family: Family, index: BlockIndex) -> bool {
    let popular = Popular::of(local.layout, family);
    let last_loan = local.loan(Unit::Block(family, index));
    local.layout.usable_in(family, index).all(|ip| popular.contains(ip))
        || last_loan.is_some_and(|loan| local.view.revoked.contains(&loan.to))
}
