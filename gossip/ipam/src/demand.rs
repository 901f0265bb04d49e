//! Computes this node's free addresses and pending demand, and from them the request record that
//! it publishes to the block owners.
//!
//! A subnet is divided into blocks. Each block has an owner (`lender` in the code), which delegates
//! it to one node at a time. That node then holds the block, and leases its addresses to endpoints.

use std::{collections::BTreeMap, net::IpAddr};

use weft_model::{
    AddressGrant, BlockIndex, CollectTree as _, EndpointId, Family, Hold, NodeId, Unit, WantRecord,
};

use crate::{
    local_view::{LocalView, Need},
    preference::Avoided,
    singles::{self, MAX_SMALL_CLUSTER},
    state::{Clock, State},
};

/// An endpoint's request for an address.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub enum Ask {
    /// Any address of the given family from the dynamic range.
    Any(Family),
    /// A specific address from anywhere in the subnet.
    Fixed(IpAddr),
}

impl Ask {
    pub fn family(self) -> Family {
        match self {
            Self::Any(family) => family,
            Self::Fixed(ip) => Family::of(ip),
        }
    }
}

/// Address requests that could not be met immediately, each with the time of its last attempt. They
/// are not persisted, because waiting callers retry after a restart.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub(crate) struct Requests(pub(crate) BTreeMap<(EndpointId, Family), (Ask, u64)>);

impl Requests {
    pub(crate) fn contains_fixed(&self, ip: IpAddr) -> bool {
        self.0.values().any(|(ask, _)| *ask == Ask::Fixed(ip))
    }

    /// Returns the single addresses that this node has requested on behalf of waiting dynamic
    /// requests, and has not leased yet. The result is empty if no dynamic request is waiting.
    pub(crate) fn singles(&self, own: &State, family: Family) -> impl Iterator<Item = IpAddr> {
        let is_waiting = self.any(family) > 0;
        own.wants.addresses.iter().copied().filter(move |ip| {
            is_waiting
                && Family::of(*ip) == family
                && !self.contains_fixed(*ip)
                && !own.leases.contains_key(ip)
        })
    }

    fn fixed(&self) -> impl Iterator<Item = IpAddr> {
        self.0.values().filter_map(|(ask, _)| match ask {
            Ask::Fixed(ip) => Some(*ip),
            Ask::Any(_) => None,
        })
    }

    /// Counts the requests that wait for a dynamic address of `family`.
    fn any(&self, family: Family) -> usize {
        self.0.values().filter(|(ask, _)| *ask == Ask::Any(family)).count()
    }
}

/// This node's supply of and demand for addresses of one family.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Demand {
    pub(crate) free: usize,
    /// Number of endpoints waiting for a dynamic address.
    pub(crate) pending: usize,
    /// Number of free addresses to keep, so that the next block is requested before it is needed.
    ///
    /// The reserve is a quarter of a block and at least one address, plus substitutes for the
    /// [avoided](Avoided) addresses. It is zero in two cases:
    ///
    /// - The pool has fewer blocks than the cluster has nodes, so a reserve would starve other
    ///   nodes.
    /// - The cluster is large and this node has not used the network yet. Most nodes never use most
    ///   networks, and every held block is replicated to all peers.
    pub(crate) reserve: usize,
}

impl Demand {
    /// Counts this node's free addresses and pending requests in `family`, and sizes its reserve.
    ///
    /// The reserve is a quarter of a block, plus substitutes for the addresses that the node
    /// avoids. It is zero if nodes outnumber blocks, or on an unused node of a large cluster.
    pub(crate) fn of(
        local: &LocalView<'_>,
        own: &State,
        requests: &Requests,
        clock: &Clock<'_>,
        family: Family,
    ) -> Self {
        let Some(blocks) = local.layout.blocks(family) else {
            return Self { free: 0, pending: 0, reserve: 0 };
        };

        let nodes = local.view.live.iter().filter(|&&node| node != own.node).count() + 1;
        let has_block_per_node = local.layout.usable_blocks(family) >= nodes;
        let expects_requests =
            local.view.nodes <= MAX_SMALL_CLUSTER || own.was_used() || !requests.0.is_empty();
        let reserve = if has_block_per_node && expects_requests {
            (blocks.size() as usize / 4).max(1)
                + Avoided::of(local, own, clock, family).substitutes()
        } else {
            0
        };

        let held = own.blocks(family);
        let free = held.map(|(index, hold)| free_in(local, own, clock, (family, index), hold));
        Self { free: free.sum(), pending: requests.any(family), reserve }
    }
}

/// Returns the addresses in held blocks that are available for dynamic allocation.
pub(crate) fn free<'a>(
    local: &'a LocalView<'_>,
    own: &'a State,
    clock: &'a Clock<'_>,
    family: Family,
) -> impl Iterator<Item = AddressGrant> + 'a {
    unleased(local, own, family).filter(|grant| !own.is_quarantined(grant.ip, clock))
}

/// Counts the addresses that [`free`] yields for one block.
///
/// Visits only the unavailable addresses, which are usually few of the 256 in an IPv6 block.
pub(crate) fn free_in(
    local: &LocalView<'_>,
    own: &State,
    clock: &Clock<'_>,
    (family, index): (Family, BlockIndex),
    hold: &Hold,
) -> usize {
    let Some((first, last)) = local.layout.ends(family, index) else { return 0 };
    let size = local.layout.blocks(family).map_or(0, |blocks| blocks.size() as usize);

    // An address can be unavailable for several of the reasons below at once. Subtract it only for
    // the first reason that applies.
    let unusable = local.layout.unusable_in(family, index);
    let transferred = hold.transferred.range(first..=last).filter(|ip| !unusable.contains(*ip));
    let is_ours = |ip: &&IpAddr| !unusable.contains(*ip) && !hold.transferred.contains(*ip);
    let leased = own.leases.range(first..=last).map(|(ip, _)| ip).filter(is_ours);
    let quarantined = own.quarantined(first..=last, clock).map(|(ip, _)| ip).filter(is_ours);
    let quarantined = quarantined.filter(|ip| !own.leases.contains_key(*ip));

    size - unusable.len() - transferred.count() - leased.count() - quarantined.count()
}

/// Returns the addresses in held blocks that have no lease, including quarantined addresses.
pub(crate) fn unleased<'a>(
    local: &'a LocalView<'_>,
    own: &'a State,
    family: Family,
) -> impl Iterator<Item = AddressGrant> + 'a {
    own.blocks(family).flat_map(move |(index, hold)| {
        let addresses = local.layout.usable_in(family, index);
        let unleased = addresses
            .filter(move |ip| !hold.transferred.contains(ip) && !own.leases.contains_key(ip));
        unleased.map(move |ip| AddressGrant { ip, unit: Unit::Block(family, index), seq: hold.seq })
    })
}

/// Computes this node's request to the block owners: the blocks already held, further blocks for
/// pending demand and the reserve, and fixed addresses.
///
/// A reserve block is requested only from an owner that can spare one after all other requests. A
/// block that an endpoint is waiting for is always requested, and is marked urgent.
pub(crate) fn wants(
    local: &LocalView<'_>,
    own: &State,
    requests: &Requests,
    clock: &Clock<'_>,
) -> WantRecord {
    let held = |ip| own.holder_of(local.layout.network(), ip).is_some();
    let mut wants = WantRecord {
        addresses: requests.fixed().filter(|&ip| !held(ip)).collect_tree(),
        ..WantRecord::default()
    };

    for family in [Family::V4, Family::V6] {
        let Some(blocks) = local.layout.blocks(family) else { continue };
        let demand = Demand::of(local, own, requests, clock, family);
        let per_block = blocks.size() as usize;
        let needed = demand.pending.saturating_sub(demand.free).div_ceil(per_block);
        let desired =
            (demand.pending + demand.reserve).saturating_sub(demand.free).div_ceil(per_block);

        // Endpoints are waiting. In case no block is left for them, also ask for single addresses.
        if needed > 0 {
            wants.urgent.insert(family);
            let requested = requests.singles(own, family);
            let shortfall = demand.pending - demand.free;
            let singles = singles::wanted(local, own, clock, family, requested, shortfall);
            wants.addresses.extend(singles);
        }

        // The request states a total for each owner, so count the held blocks, then the new ones.
        count_held_blocks(local, own, family, &mut wants);
        for owner in choose(local, own, family, needed, desired) {
            *wants.blocks.entry((owner, family)).or_default() += 1;
        }
    }
    wants
}

/// Adds each block that this node holds to the total that `wants` requests from the block's owner.
fn count_held_blocks(local: &LocalView<'_>, own: &State, family: Family, wants: &mut WantRecord) {
    for (index, hold) in own.blocks(family) {
        let unit = Unit::Block(family, index);
        // Omit a block that has passed to a new owner who never learnt of this delegation. That
        // owner would otherwise keep counting the block as an unmet request.
        let is_unknown_to_owner = local.layout.is_inherited(unit)
            && local.loan(unit).is_none_or(|loan| loan.seq < hold.seq);
        if !is_unknown_to_owner && let Some(owner) = local.layout.lender(unit) {
            *wants.blocks.entry((owner, family)).or_default() += 1;
        }
    }
}

/// Chooses a block owner for each additional block, in this node's order of preference. `needed` is
/// the number of blocks for waiting endpoints, and `desired` also includes the reserve.
///
/// The first choice is a reachable owner with a spare block. A block that an endpoint needs falls
/// back to an owner with any free block, then to any reachable owner, then to the first owner,
/// which receives the request when it is back.
fn choose(
    local: &LocalView<'_>,
    own: &State,
    family: Family,
    needed: usize,
    desired: usize,
) -> Vec<NodeId> {
    if desired == 0 {
        return Vec::new();
    }

    let mut order = local.layout.lenders_for(own.node);
    order.retain(|owner| !local.view.revoked.contains(owner));
    let mut supply: Vec<OwnerSupply> = order
        .iter()
        .filter(|&&owner| local.is_reachable(owner))
        .map(|&owner| OwnerSupply::of(local, owner, family))
        .collect();

    let count = blocks_to_request(local, &supply, family, needed, desired);
    let fallback = supply.first().map(|supply| supply.owner).or_else(|| order.first().copied());

    let mut chosen = Vec::new();
    for number in 0..count {
        let is_needed = number < needed;
        let mut supplier = supply.iter().position(|owner| owner.spare > 0);
        if supplier.is_none() && is_needed {
            supplier = supply.iter().position(|owner| owner.free > 0);
        }
        match supplier {
            Some(place) => chosen.push(supply[place].take_block()),
            None if is_needed => chosen.extend(fallback),
            None => break,
        }
    }
    chosen
}

/// Returns the number of additional blocks to request: all that are `needed`, and more up to
/// `desired` as far as the owners can spare them.
fn blocks_to_request(
    local: &LocalView<'_>,
    supply: &[OwnerSupply],
    family: Family,
    needed: usize,
    desired: usize,
) -> usize {
    let spare: usize = supply.iter().map(|supply| supply.spare).sum();

    // A peer whose urgent request one owner cannot serve will try the other owners. Do not take the
    // blocks for those peers as a reserve.
    let may_get_reserve = desired > needed && spare > needed;
    let left_for_peers = if may_get_reserve { local.urgent_shortage(family) } else { 0 };
    let available = spare.saturating_sub(left_for_peers);
    desired.min(available.max(needed))
}

/// The blocks that one reachable owner can still delegate.
struct OwnerSupply {
    owner: NodeId,
    free: usize,
    /// The free blocks that remain after the other nodes' requests.
    spare: usize,
}

impl OwnerSupply {
    fn of(local: &LocalView<'_>, owner: NodeId, family: Family) -> Self {
        let free = local.free_blocks(owner, family);
        let unmet = if free == 0 { 0 } else { local.unmet(owner, family, Need::Any) };
        Self { owner, free, spare: free.saturating_sub(unmet) }
    }

    /// Deducts one block that this node will request, and returns the owner to request it from.
    fn take_block(&mut self) -> NodeId {
        self.free -= 1;
        self.spare = self.spare.saturating_sub(1);
        self.owner
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use weft_model::Network;

    use super::*;
    use crate::{Ipam, Layout, Timing, View};

    #[test]
    fn free_count_matches_free_addresses() {
        let me = NodeId::from([1; 16]);
        let network: Network = serde_json::from_value(serde_json::json!({
            "id": "0a".repeat(16), "name": "app", "vni": 5000, "creator": me, "lenders": [me],
            "pools": [
                { "subnet": "10.0.0.0/24", "gateway": "10.0.0.9", "aux": { "printer": "10.0.0.12" } },
                { "subnet": "fd00::/64", "gateway": "fd00::1" },
            ],
        }))
        .unwrap();
        let view = View { live: [me].into(), ..View::default() };
        let mut machine = Ipam::new(Arc::new(network.clone()), me, Timing::default());
        let mut most = 0;
        for now in 0..300 {
            let endpoint = EndpointId::from([(now * 7 % 90) as u8; 16]);
            let asks = match now % 5 {
                0 => vec![Ask::Fixed(format!("10.0.0.{}", 20 + now % 100).parse().unwrap())],
                _ => vec![Ask::Any(Family::V4), Ask::Any(Family::V6)],
            };
            if machine.release(endpoint, now).is_empty() {
                asks.into_iter().for_each(|ask| {
                    let _ = machine.allocate(endpoint, ask, &view, now);
                });
            }
            let _ = machine.step(&view, now);
            machine.unsaved().into_iter().for_each(|unsaved| machine.saved(unsaved));

            most = most.max(compare(&network, &view, machine.saved_state(), now));
        }
        assert!(most > 100, "the node should have held blocks");

        // A block owner may exclude every address of a block, including the gateway.
        let mut own = machine.saved_state().clone();
        let layout = Layout::of(&network);
        for (unit, hold) in &mut own.holds.held {
            if let Unit::Block(family, index) = *unit {
                hold.transferred.extend(layout.usable_in(family, index));
                hold.transferred.extend(layout.unusable_in(family, index));
            }
        }
        assert_eq!(compare(&network, &view, &own, 300), 0);
    }

    /// Checks that [`free_in`] and [`free`] agree for both families, and returns the larger count.
    fn compare(network: &Network, view: &View<'_>, own: &State, now: u64) -> usize {
        let local = LocalView { layout: Layout::of(network), view, own: Some(own) };
        let clock = Clock { now, quarantine: 60, idle: 600, idle_since: &BTreeMap::new() };
        let count = |family| {
            let held = own.blocks(family);
            let counted =
                held.map(|(index, hold)| free_in(&local, own, &clock, (family, index), hold));
            let counted: usize = counted.sum();
            assert_eq!(counted, free(&local, own, &clock, family).count(), "{family:?} at {now}");
            counted
        };
        count(Family::V4).max(count(Family::V6))
    }
}
