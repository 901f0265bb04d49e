//! Divides a network's pools into blocks and assigns each block to an owner. All other IPAM rules
//! build on this layout.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use weft_model::{BlockIndex, CollectTree as _, Family, Network, NodeId, Pool, Unit};

/// The division of a network's address space into units, and the owner of each unit.
///
/// The layout depends only on the network definition and the successors of removed nodes, so all
/// nodes compute the same result.
#[derive(Clone, Copy, Debug)]
pub struct Layout<'a> {
    network: &'a Network,
    successors: &'a BTreeMap<NodeId, NodeId>,
}

impl<'a> Layout<'a> {
    /// Returns the layout as originally defined, before any node removal.
    pub fn of(network: &'a Network) -> Self {
        static NO_SUCCESSORS: BTreeMap<NodeId, NodeId> = BTreeMap::new();
        Self::after(network, &NO_SUCCESSORS)
    }

    /// Returns the layout in which `successors` own the units of removed nodes.
    pub fn after(network: &'a Network, successors: &'a BTreeMap<NodeId, NodeId>) -> Self {
        Self { network, successors }
    }

    pub fn network(self) -> &'a Network {
        self.network
    }

    /// Returns the blocks of the network's pool for `family`, if it has one.
    pub fn blocks(self, family: Family) -> Option<Blocks<'a>> {
        self.network.pool(family).map(Blocks::of)
    }

    /// Returns whether `ip` can be assigned to an endpoint, that is, whether it is an unreserved
    /// host address in a pool.
    pub fn is_usable(self, ip: IpAddr) -> bool {
        self.network.pool_of(ip).is_some_and(|pool| pool.subnet.is_host(ip) && !reserved(pool, ip))
    }

    /// Returns the block that contains `ip`, or `None` if `ip` is outside the dynamic range.
    pub fn block_of(self, ip: IpAddr) -> Option<Unit> {
        let blocks = self.blocks(Family::of(ip))?;
        Some(Unit::Block(Family::of(ip), blocks.index_of(ip)?))
    }

    /// Returns whether `unit` contains `ip`.
    pub fn covers(self, unit: Unit, ip: IpAddr) -> bool {
        match unit {
            Unit::Block(..) => self.block_of(ip) == Some(unit),
            Unit::Address(single) => single == ip && self.network.pool_of(ip).is_some(),
        }
    }

    /// Returns the owner of `unit`, or `None` if the network has no such unit. The owner changes
    /// only when it is removed from the cluster.
    pub fn lender(self, unit: Unit) -> Option<NodeId> {
        self.first_lender(unit).map(|owner| self.successor(owner))
    }

    /// Returns whether the owner of `unit` inherited it from a removed node. If so, callers must
    /// also check the records of the nodes that hold the unit, because the new owner may not know
    /// the removed node's last delegations.
    pub(crate) fn is_inherited(self, unit: Unit) -> bool {
        self.first_lender(unit).is_some_and(|owner| self.successors.contains_key(&owner))
    }

    /// Returns the block owners in the order in which blocks are assigned to them.
    pub(crate) fn lenders(self) -> Vec<NodeId> {
        self.network.lenders.iter().map(|owner| self.successor(*owner)).collect()
    }

    /// Returns the node that now owns the units of `owner`, which is `owner` itself unless it has
    /// been removed.
    fn successor(self, owner: NodeId) -> NodeId {
        let next = |node: &NodeId| self.successors.get(node).copied();
        // Follow successors of successors, but bound the chain. The statements that remove nodes
        // can name successors that form a cycle.
        let chain = std::iter::successors(Some(owner), next).take(self.successors.len() + 1);
        chain.last().expect("the chain starts with the original owner")
    }

    /// Returns the owner of `unit` before any node removal, or `None` if the network has no such
    /// unit.
    ///
    /// Blocks are assigned to the owners in turn. An address has the owner of its block. Outside
    /// the dynamic range, a hash of the address selects the owner.
    fn first_lender(self, unit: Unit) -> Option<NodeId> {
        let owners = &self.network.lenders;
        let at = |number: u64| owners[(number % owners.len() as u64) as usize];
        match unit {
            Unit::Block(family, index) => {
                (index < self.blocks(family)?.count).then(|| at(index.into()))
            }
            Unit::Address(ip) => {
                self.network.pool_of(ip)?;
                match self.block_of(ip) {
                    Some(block) => self.first_lender(block),
                    None => Some(at(self.hash(ip))),
                }
            }
        }
    }

    /// Returns the block owners in `node`'s order of preference.
    ///
    /// `node` comes first if it is an owner. The other owners are rotated by an offset derived from
    /// the node id, which spreads requests across them.
    pub fn lenders_for(self, node: NodeId) -> Vec<NodeId> {
        let owners = self.lenders();
        let first = leading_u64(node.as_bytes()) % owners.len() as u64;
        let mut order = Vec::with_capacity(owners.len());
        let round = owners.iter().cycle().skip(first as usize).take(owners.len());
        for &owner in owners.iter().filter(|&&owner| owner == node).chain(round) {
            if !order.contains(&owner) {
                order.push(owner);
            }
        }
        order
    }

    /// Returns the assignable addresses of a block, in ascending order.
    pub fn usable_in(self, family: Family, index: BlockIndex) -> impl Iterator<Item = IpAddr> {
        let blocks = self.blocks(family).filter(|blocks| index < blocks.count);
        let span = blocks.map_or(0..0, |blocks| blocks.span(index));
        let unusable = self.unusable_in(family, index);
        span.map(move |number| address(family, number)).filter(move |ip| !unusable.contains(ip))
    }

    /// Returns the first and last address of a block, whether or not they are assignable.
    pub(crate) fn ends(self, family: Family, index: BlockIndex) -> Option<(IpAddr, IpAddr)> {
        let blocks = self.blocks(family).filter(|blocks| index < blocks.count)?;
        let span = blocks.span(index);
        Some((address(family, span.start), address(family, span.end - 1)))
    }

    /// Returns the addresses of a block that cannot be assigned to endpoints.
    pub(crate) fn unusable_in(self, family: Family, index: BlockIndex) -> BTreeSet<IpAddr> {
        let Some(pool) = self.network.pool(family) else { return BTreeSet::new() };
        let blocks = Blocks::of(pool);
        unusable(pool).filter(|ip| blocks.index_of(*ip) == Some(index)).collect_tree()
    }

    /// Returns the blocks owned by `owner`, in ascending order.
    pub(crate) fn share(
        self,
        owner: NodeId,
        family: Family,
    ) -> impl Iterator<Item = BlockIndex> + use<'a> {
        let count = self.blocks(family).map_or(0, |blocks| blocks.count);
        let owners = self.lenders();
        (0..count).filter(move |&index| owners[index as usize % owners.len()] == owner)
    }

    /// Counts the blocks owned by `owner` that have at least one assignable address.
    pub(crate) fn share_size(self, owner: NodeId, family: Family) -> usize {
        let Some(blocks) = self.blocks(family) else { return 0 };
        let owners = self.lenders();
        let count = blocks.count as usize;

        // Blocks are assigned to the owners round-robin, so position `p` in `owners` has the blocks
        // `p`, `p + len` and so on. `owner` has several positions if it succeeds removed nodes.
        let mut owned = 0;
        for (position, node) in owners.iter().enumerate() {
            if *node == owner {
                owned += count.saturating_sub(position).div_ceil(owners.len());
            }
        }

        let is_owned = |index: &BlockIndex| self.lender(Unit::Block(family, *index)) == Some(owner);
        owned - self.unusable_blocks(family).into_iter().filter(is_owned).count()
    }

    /// Returns the number of addresses in the subnet of `family`, or 0 if there is no such subnet.
    pub(crate) fn size(self, family: Family) -> usize {
        let Some(pool) = self.network.pool(family) else { return 0 };
        let net = pool.subnet.net();
        let bits = u32::from(net.max_prefix_len() - net.prefix_len());
        1_usize.checked_shl(bits).unwrap_or(usize::MAX)
    }

    /// Counts the blocks of the pool that have at least one assignable address.
    pub(crate) fn usable_blocks(self, family: Family) -> usize {
        let count = self.blocks(family).map_or(0, |blocks| blocks.count as usize);
        count - self.unusable_blocks(family).len()
    }

    /// Returns the blocks without any assignable address. Only blocks that contain a reserved
    /// address need checking.
    fn unusable_blocks(self, family: Family) -> BTreeSet<BlockIndex> {
        let Some(pool) = self.network.pool(family) else { return BTreeSet::new() };
        let blocks = Blocks::of(pool);
        let unusable = unusable(pool).collect_tree::<BTreeSet<_>>();
        // There are too few unusable addresses to fill a block.
        if blocks.size() as usize > unusable.len() {
            return BTreeSet::new();
        }

        unusable
            .into_iter()
            .filter_map(|ip| blocks.index_of(ip))
            .filter(|&index| self.usable_in(family, index).next().is_none())
            .collect_tree()
    }

    fn hash(self, ip: IpAddr) -> u64 {
        let digest = match ip {
            IpAddr::V4(ip) => self.network.id.digest(&ip.octets()),
            IpAddr::V6(ip) => self.network.id.digest(&ip.octets()),
        };
        leading_u64(&digest)
    }
}

/// The aligned, equally sized blocks of one pool's dynamic range.
#[derive(Clone, Copy, Debug)]
pub struct Blocks<'a> {
    pool: &'a Pool,
    /// The first address of the range, as an integer.
    base: u128,
    /// Base-2 logarithm of the block size.
    size_log2: u32,
    count: BlockIndex,
}

impl<'a> Blocks<'a> {
    /// Divides the pool's range into at least 32 blocks, or into single addresses if the range is
    /// smaller than that.
    ///
    /// IPv4 blocks have 8 addresses in a /24. The size doubles for every two bits of shorter
    /// prefix, up to 64 addresses at /18. IPv6 blocks have up to 256 addresses, and there are at
    /// most 2^16 of them. Addresses beyond the last block can only be requested as fixed addresses.
    fn of(pool: &'a Pool) -> Self {
        let range = pool.range.unwrap_or_else(|| pool.subnet.net());
        let range_log2 = u32::from(range.max_prefix_len() - range.prefix_len());
        // The size that divides the range into 2^5 blocks.
        let size_log2_for_32_blocks = range_log2.saturating_sub(5);
        let (size_log2, max_count_log2) = match pool.subnet.family() {
            Family::V4 if range_log2 < 8 => (size_log2_for_32_blocks, 32),
            Family::V4 => (3 + (range_log2.min(14) - 8) / 2, 32),
            Family::V6 => (size_log2_for_32_blocks.min(8), 16),
        };
        let count = 1 << (range_log2 - size_log2).min(max_count_log2);
        Self { pool, base: number(range.network()), size_log2, count }
    }

    pub fn pool(&self) -> &'a Pool {
        self.pool
    }

    pub fn count(&self) -> u32 {
        self.count
    }

    /// Returns the number of addresses per block, including reserved ones.
    pub fn size(&self) -> u32 {
        1 << self.size_log2
    }

    fn index_of(&self, ip: IpAddr) -> Option<BlockIndex> {
        if !self.pool.subnet.contains(ip) {
            return None;
        }
        let index = number(ip).checked_sub(self.base)? >> self.size_log2;
        BlockIndex::try_from(index).ok().filter(|&index| index < self.count)
    }

    /// Returns the addresses of one block as an integer range.
    fn span(&self, index: BlockIndex) -> std::ops::Range<u128> {
        let first = self.base + (u128::from(index) << self.size_log2);
        first..first + u128::from(self.size())
    }
}

/// Returns the subnet's network, broadcast, gateway and auxiliary addresses that endpoints cannot
/// use. May contain duplicates.
fn unusable(pool: &Pool) -> impl Iterator<Item = IpAddr> {
    let net = pool.subnet.net();
    let ends = [net.network(), net.broadcast()].into_iter();
    let ends = ends.filter(|ip| !pool.subnet.is_host(*ip));
    ends.chain([pool.gateway]).chain(pool.aux.values().copied())
}

/// Returns whether `ip` is the pool's gateway or one of its auxiliary addresses.
pub(crate) fn reserved(pool: &Pool, ip: IpAddr) -> bool {
    pool.gateway == ip || pool.aux.values().any(|&aux| aux == ip)
}

pub(crate) fn number(ip: IpAddr) -> u128 {
    match ip {
        IpAddr::V4(ip) => u32::from(ip).into(),
        IpAddr::V6(ip) => ip.into(),
    }
}

pub(crate) fn address(family: Family, number: u128) -> IpAddr {
    match family {
        Family::V4 => {
            IpAddr::V4(u32::try_from(number).expect("a block lies inside its subnet").into())
        }
        Family::V6 => IpAddr::V6(number.into()),
    }
}

fn leading_u64(bytes: &[u8]) -> u64 {
    let head = bytes.first_chunk().expect("identifiers and digests have at least 8 bytes");
    u64::from_be_bytes(*head)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pool_divides_into_equal_blocks() {
        for (subnet, range, size, count) in [
            ("10.0.0.0/29", None, 1, 8),
            ("10.0.0.0/27", None, 1, 32),
            ("10.0.0.0/26", None, 2, 32),
            ("10.0.0.0/25", None, 4, 32),
            ("10.0.0.0/24", None, 8, 32),
            ("10.0.0.0/20", None, 32, 128),
            ("10.0.0.0/18", None, 64, 256),
            ("10.0.0.0/16", None, 64, 1024),
            ("10.0.0.0/8", None, 64, 1 << 18),
            ("10.0.0.0/16", Some("10.0.7.0/24"), 8, 32),
            ("10.0.0.0/24", Some("10.0.0.9/32"), 1, 1),
            ("fd00::/120", None, 8, 32),
            ("fd00::/64", None, 256, 1 << 16),
            ("fd00::/32", None, 256, 1 << 16),
        ] {
            let network = network(subnet, range, 1);
            let blocks = Blocks::of(&network.pools[0]);
            assert_eq!((blocks.size(), blocks.count()), (size, count), "{subnet} {range:?}");
        }
    }

    #[test]
    fn every_unit_has_one_owner() {
        for (subnet, range) in [
            ("10.0.0.0/29", None),
            ("10.0.0.0/24", None),
            ("10.0.0.0/24", Some("10.0.0.128/26")),
            ("fd00::/120", None),
        ] {
            let network = network(subnet, range, 3);
            let layout = Layout::of(&network);
            let pool = &network.pools[0];
            let family = pool.subnet.family();
            for ip in (0..).map_while(|offset| pool.subnet.nth(offset)) {
                let single = layout.lender(Unit::Address(ip)).unwrap();
                assert!(network.lenders.contains(&single));
                if let Some(block) = layout.block_of(ip) {
                    assert_eq!(layout.lender(block), Some(single), "{ip}");
                    assert!(layout.covers(block, ip));
                }
            }
            for &lender in &network.lenders {
                let has_usable = |index: &u32| layout.usable_in(family, *index).next().is_some();
                let share = layout.share(lender, family).filter(has_usable);
                assert_eq!(share.count(), layout.share_size(lender, family), "{subnet}");
            }
        }
    }

    #[test]
    fn unit_outside_network_has_no_owner() {
        let network = network("10.0.0.0/24", None, 2);
        let layout = Layout::of(&network);
        for unit in [
            Unit::Block(Family::V4, 32),
            Unit::Block(Family::V6, 0),
            Unit::Address("10.0.1.0".parse().unwrap()),
            Unit::Address("fd00::1".parse().unwrap()),
        ] {
            assert_eq!(layout.lender(unit), None, "{unit}");
        }
    }

    #[test]
    fn owner_order_starts_with_self() {
        let network = network("10.0.0.0/24", None, 3);
        let layout = Layout::of(&network);
        for &lender in &network.lenders {
            let order = layout.lenders_for(lender);
            assert_eq!(order[0], lender);
            assert_eq!(BTreeSet::from_iter(order), BTreeSet::from_iter(network.lenders.clone()));
        }
    }

    fn network(subnet: &str, range: Option<&str>, lenders: u8) -> Network {
        let net: weft_model::Subnet = subnet.parse().unwrap();
        let lenders: Vec<_> = (1..=lenders).map(|n| NodeId::from([n; 16])).collect();
        let pool = serde_json::json!({
            "subnet": subnet, "range": range, "gateway": net.first_host(),
        });
        serde_json::from_value(serde_json::json!({
            "id": "0a".repeat(16), "name": "app", "vni": 5000, "pools": [pool],
            "creator": lenders[0], "lenders": lenders,
        }))
        .unwrap()
    }
}
