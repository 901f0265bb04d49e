//! Address usage counts, derived from a node's state for status reports and allocation errors.

use std::net::IpAddr;

use weft_model::{BlockIndex, CollectTree as _, Family, Network, Unit};

use crate::{
    Layout, State, View, demand, local_view::LocalView, singles::MAX_SMALL_CLUSTER, state::Clock,
};

/// A node's address usage for one family of a network. `owned` is the sum of `leased`,
/// `quarantined`, `free` and `set_aside`.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Usage {
    /// Number of held blocks.
    pub blocks: usize,
    /// Number of addresses that this node may allocate, in held blocks or held individually.
    pub owned: usize,
    pub leased: usize,
    pub quarantined: usize,
    /// Number of addresses available for dynamic allocation. When none are left, quarantined
    /// addresses are reused, oldest first.
    pub free: usize,
    /// Number of individually held addresses that have no endpoint yet.
    pub set_aside: usize,
}

/// Counts the addresses of `family` that this node holds, by their state.
pub(crate) fn of(network: &Network, own: &State, clock: &Clock<'_>, family: Family) -> Usage {
    let layout = Layout::of(network);
    let view = View::default();
    let local = LocalView { layout, view: &view, own: Some(own) };
    let of_blocks = own.blocks(family).flat_map(|(index, hold)| {
        layout.usable_in(family, index).filter(|ip| !hold.transferred.contains(ip))
    });
    let singles = own.holds.held.keys().filter_map(|unit| match unit {
        Unit::Address(ip) => (Family::of(*ip) == family).then_some(*ip),
        Unit::Block(..) => None,
    });
    let held: std::collections::BTreeSet<_> = of_blocks.chain(singles).collect_tree();

    let leased = held.iter().filter(|ip| own.leases.contains_key(ip)).count();
    let is_quarantined = |ip| own.is_quarantined(ip, clock) && !own.leases.contains_key(&ip);
    let quarantined = held.iter().filter(|&&ip| is_quarantined(ip)).count();
    let free = demand::free(&local, own, clock, family).count();
    let owned = held.len();
    let set_aside = owned - leased - quarantined - free;
    Usage { blocks: own.blocks(family).count(), owned, leased, quarantined, free, set_aside }
}

/// Returns the unused dynamic addresses in the blocks that this node holds or can draw on.
pub(crate) fn obtainable<'a>(
    local: LocalView<'a>,
    own: &'a State,
    family: Family,
) -> impl Iterator<Item = IpAddr> {
    let block_count = local.layout.blocks(family).map_or(0, |blocks| blocks.count());
    (0..block_count)
        .filter(move |&index| is_block_obtainable(&local, own, family, index))
        .flat_map(move |index| local.layout.usable_in(family, index))
        .filter(move |ip| !local.view.endpoints.contains_key(ip) && !own.leases.contains_key(ip))
}

/// Returns whether this node can get the unused addresses of a block.
fn is_block_obtainable(
    local: &LocalView<'_>,
    own: &State,
    family: Family,
    index: BlockIndex,
) -> bool {
    let block = Unit::Block(family, index);
    let holder = local.outstanding(block).map(|loan| loan.to);
    if holder == Some(own.node) || own.holds.held.contains_key(&block) {
        return true;
    }
    if !local.has_reachable_owner(block) {
        return false;
    }
    let Some(peer) = holder else { return true };

    // A peer gives up only an empty block, or in a large cluster single addresses.
    let is_empty = !local.layout.usable_in(family, index).any(|ip| local.is_endpoint_of(peer, ip));
    local.is_reachable(peer) && (is_empty || local.view.nodes > MAX_SMALL_CLUSTER)
}
