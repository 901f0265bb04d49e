//! The order in which free addresses are allocated dynamically.
//!
//! A node avoids two kinds of free address. A popular address is one that users often choose as a
//! fixed address, such as 10.0.0.10. A remembered address is one that an earlier container had and
//! may want back. The node allocates both kinds last, and enlarges its reserve so that it rarely
//! has to. They still count as free, so they cannot exhaust a subnet.

use std::net::IpAddr;

use weft_model::Family;

use crate::{
    Layout,
    layout::{address, number},
    local_view::LocalView,
    predecessor::Memory,
    state::{Clock, State},
};

/// The allocation order of a free address. Addresses with the lowest rank are allocated first.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum Rank {
    Plain,
    /// A container's previous address, on a node that remembers more such addresses than its limit
    /// (`Avoided::share`).
    Surplus,
    Popular,
    Remembered,
    Fixed,
}

/// Counts of the free addresses of one family that a node allocates last: the popular and the
/// remembered ones.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Avoided {
    popular: Popular,
    free_popular: usize,
    remembered: usize,
    /// The number of addresses that are remembered for a container, as opposed to as fixed
    /// addresses.
    predecessors: usize,
    /// The maximum number of remembered addresses that the node makes up for with a larger reserve.
    ///
    /// The limit is needed because short-lived containers with unique names never reclaim their
    /// addresses. The shares of all nodes add up to at most a quarter of the pool.
    share: usize,
}

impl Avoided {
    /// Counts the avoided addresses in this node's blocks. An address that is both popular and
    /// remembered counts only as remembered.
    pub(crate) fn of(
        local: &LocalView<'_>,
        own: &State,
        clock: &Clock<'_>,
        family: Family,
    ) -> Self {
        let layout = local.layout;
        let is_free = |ip: &IpAddr| !own.leases.contains_key(ip) && !own.is_quarantined(*ip, clock);

        let popular = Popular::of(layout, family);
        let mut free_popular = 0;
        for (index, hold) in own.blocks(family) {
            let Some(ends) = layout.ends(family, index) else { continue };
            let unusable = layout.unusable_in(family, index);
            for ip in popular.within(ends) {
                let is_ours = !unusable.contains(&ip) && !hold.transferred.contains(&ip);
                if is_ours && is_free(&ip) && !own.memory.contains_key(&ip) {
                    free_popular += 1;
                }
            }
        }

        let remembered = own.memory.keys().filter(|ip| Family::of(**ip) == family && is_free(ip));
        let block_size = layout.blocks(family).map_or(0, |blocks| blocks.size() as usize);
        // Divide a quarter of the pool's addresses equally among the nodes.
        let share = layout.usable_blocks(family) * block_size / 4 / local.view.nodes.max(1);

        Self {
            popular,
            free_popular,
            remembered: remembered.clone().count(),
            predecessors: remembered.filter(|ip| own.has_predecessor(**ip)).count(),
            share: share.min(MAX_SHARE),
        }
    }

    /// Returns the number of extra addresses to keep in reserve, so that the node need not allocate
    /// the popular or remembered ones.
    pub(crate) fn substitutes(self) -> usize {
        self.free_popular + self.remembered.min(self.share)
    }

    pub(crate) fn rank(self, own: &State, ip: IpAddr) -> Rank {
        match (own.memory.get(&ip), self.popular.contains(ip)) {
            (None, false) => Rank::Plain,
            (None, true) => Rank::Popular,
            (Some(Memory::Predecessor(_)), false) if self.predecessors > self.share => {
                Rank::Surplus
            }
            (Some(Memory::Predecessor(_)), _) => Rank::Remembered,
            (Some(Memory::Fixed), _) => Rank::Fixed,
        }
    }
}

/// The addresses of a pool that Compose files often use as fixed addresses: the lowest ones, and
/// those that end in a round number.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Popular {
    family: Family,
    /// The first address after the popular range at the start of the subnet, as an integer. `None`
    /// if the pool has an `--ip-range`, which already separates dynamic from fixed addresses.
    first_high: Option<u128>,
}

impl Popular {
    pub(crate) fn of(layout: Layout<'_>, family: Family) -> Self {
        let pool = layout.network().pool(family).filter(|pool| pool.range.is_none());
        let low = (layout.size(family) / 8).min(LOW_ADDRESSES) as u128;
        Self { family, first_high: pool.map(|pool| number(pool.subnet.net().network()) + low) }
    }

    pub(crate) fn contains(self, ip: IpAddr) -> bool {
        self.contains_number(number(ip))
    }

    fn contains_number(self, number: u128) -> bool {
        // Count multiples of 16 as round numbers in IPv6, because they are written as `::10`,
        // `::20` and so on.
        let step = if self.family == Family::V4 { 10 } else { 16 };
        self.first_high.is_some_and(|high| number < high || (number as u8).is_multiple_of(step))
    }

    fn within(self, (first, last): (IpAddr, IpAddr)) -> impl Iterator<Item = IpAddr> {
        let numbers = (number(first)..=number(last))
            .filter(move |candidate| self.contains_number(*candidate));
        numbers.map(move |number| address(self.family, number))
    }
}

/// The number of addresses at the start of a subnet that are allocated last, because users often
/// choose them as fixed addresses. Limited to an eighth of a small subnet.
const LOW_ADDRESSES: usize = 16;
const MAX_SHARE: usize = 256;
