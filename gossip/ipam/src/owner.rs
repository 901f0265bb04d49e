//! The block owner's rule. It matches the requests in the view against free units and yields the
//! next delegation.
//!
//! A unit is a block of addresses or a single address. Each unit has one owner (`lender` in the
//! code), and only that node may delegate the unit to a node that requests addresses. The functions
//! here run on the owner, whose state is `own`.

use std::{collections::BTreeSet, net::IpAddr};

use weft_model::{BlockIndex, Family, NodeId, Unit};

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
    address_delegation(local, own)
        .or_else(|| block_delegation(local, own, Family::V4))
        .or_else(|| block_delegation(local, own, Family::V6))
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
    let request = most_pressing_request(local, own.node, family)?;
    if !request.urgent && !has_spare_block(local, own.node, family) {
        return None;
    }

    let block = choose_free_block(local, own.node, family)?;
    Some(Transition::Delegate {
        unit: Unit::Block(family, block.index),
        to: request.node,
        except: block.taken_addresses,
    })
}

/// Returns the block request that `owner` should serve next.
///
/// A request is urgent if a container is waiting for an address, and otherwise only fills a node's
/// reserve. Urgent requests come first, then the node that has the fewest blocks from `owner`.
fn most_pressing_request(local: &LocalView<'_>, owner: NodeId, family: Family) -> Option<Claim> {
    local.claims(owner, family).min_by_key(|claim| (!claim.urgent, claim.has, claim.node))
}

/// Returns whether `owner` can give a block to a request that is not urgent.
///
/// Nodes with urgent requests may be waiting at another owner that has run out of blocks. They will
/// turn to `owner` once they see its free blocks, so `owner` keeps enough blocks for them.
fn has_spare_block(local: &LocalView<'_>, owner: NodeId, family: Family) -> bool {
    local.free_blocks(owner, family) > local.urgent_shortage(family)
}

/// A block that its owner can delegate.
struct FreeBlock {
    index: BlockIndex,
    /// The block's addresses that are already in use elsewhere, which the delegation must exclude.
    taken_addresses: BTreeSet<IpAddr>,
}

/// Returns the lowest free block of `owner`. A block for which [`is_last_resort`] holds is chosen
/// only if there is no other.
fn choose_free_block(local: &LocalView<'_>, owner: NodeId, family: Family) -> Option<FreeBlock> {
    let mut last_resort = None;
    for index in local.layout.share(owner, family) {
        // `exceptions` returns `None` for a block that is not free.
        let Some(taken_addresses) = local.exceptions(family, index) else { continue };
        let block = FreeBlock { index, taken_addresses };
        if !is_last_resort(local, family, index) {
            return Some(block);
        }
        last_resort.get_or_insert(block);
    }
    last_resort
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
