//! The NAT addresses under which a host's namespace sees containers and services. The manual calls
//! them NAT aliases.
//!
//! Networks may overlap, so their own addresses cannot appear in the host's namespace. Each uplink
//! gets a block of the host's NAT range instead. The core and the data plane both derive the block
//! from the uplink's position in its pool, so it needs no state of its own.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;

use crate::{OverlayNetwork, Uplink, UplinkPools};

/// The NAT addresses of one network in one address family.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct NatBlock {
    pub net: IpNet,
    /// The network's end of the uplink, to which the host routes the block.
    pub via: IpAddr,
}

impl UplinkPools {
    /// Returns the blocks of `network`.
    pub fn blocks_of(&self, network: &OverlayNetwork) -> Vec<NatBlock> {
        let Some(uplink) = &network.uplink else { return Vec::new() };
        if network.internal {
            return Vec::new();
        }

        let subnets: Vec<_> = network.subnets().collect();
        self.blocks(uplink, &subnets)
    }

    /// Returns the blocks of the network with `uplink` and `subnets`. A family has none if its
    /// range is exhausted, or if the block would overlap a subnet.
    pub fn blocks(&self, uplink: &Uplink, subnets: &[IpNet]) -> Vec<NatBlock> {
        let is_usable = |block: &NatBlock| {
            !subnets.iter().any(|subnet| subnet.contains(&block.net) || block.net.contains(subnet))
        };

        let v4 = uplink.v4.map(|pair| IpAddr::V4(pair.network));
        let v6 = uplink.v6.map(|pair| IpAddr::V6(pair.network));
        v4.into_iter().chain(v6).filter_map(|via| self.block_via(via)).filter(is_usable).collect()
    }

    /// Returns the block of the uplink whose network end is `via`. The Nth address pair of the link pool
    /// gets the Nth block of the NAT range. Returns `None` if there is no such block.
    fn block_via(&self, via: IpAddr) -> Option<NatBlock> {
        let is_same_family = |range: &IpNet| range.addr().is_ipv4() == via.is_ipv4();
        let range = self.nat_ranges.iter().copied().find(is_same_family)?;
        let links = self.links.iter().copied().find(is_same_family)?;

        let position = bits(via).checked_sub(bits(links.network()))?;
        let slot = position / 2;
        if slot >= u128::from(Self::capacity(range)) {
            return None;
        }

        let host_bits = block_bits(range);
        let first = with_bits(via, bits(range.network()) + (slot << host_bits));
        let net = IpNet::new(first, range.max_prefix_len() - host_bits).ok()?;
        Some(NatBlock { net, via })
    }

    /// Returns the number of blocks in the NAT range `range`.
    pub fn capacity(range: IpNet) -> u16 {
        1 << (range.max_prefix_len() - range.prefix_len() - block_bits(range))
    }
}

impl NatBlock {
    /// Iterates over the block's addresses, starting with the one that has the low bits of `ip`.
    /// The first address is therefore the NAT address of a container with the address `ip`.
    pub fn starting_at(self, ip: IpAddr) -> impl Iterator<Item = IpAddr> {
        let first = bits(self.net.network());
        let mask = bits(self.net.hostmask());
        (0..=mask)
            .map(move |step| with_bits(self.via, first | (bits(ip).wrapping_add(step) & mask)))
    }
}

/// Returns the number of host bits of a block. It is eight, unless `range` would then have fewer
/// than 32 or more than 256 blocks.
fn block_bits(range: IpNet) -> u8 {
    let bits = range.max_prefix_len() - range.prefix_len();
    8.clamp(bits.saturating_sub(8), bits.saturating_sub(5))
}

fn bits(ip: IpAddr) -> u128 {
    match ip {
        IpAddr::V4(ip) => ip.to_bits().into(),
        IpAddr::V6(ip) => ip.to_bits(),
    }
}

/// Returns the address `bits` in the family of `like`.
fn with_bits(like: IpAddr, bits: u128) -> IpAddr {
    match like {
        IpAddr::V4(_) => Ipv4Addr::from_bits(bits as u32).into(),
        IpAddr::V6(_) => Ipv6Addr::from_bits(bits).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::AddressPair;

    /// Operators' rules contain these addresses, so a release must not change them.
    #[test]
    fn block_follows_uplink_slot() {
        let of = |range, slot| block(range, slot, "10.32.0.0/24").map(|it| it.net.to_string());
        assert_eq!(of("10.119.0.0/16", 3).as_deref(), Some("10.119.3.0/24"));
        assert_eq!(of("10.119.0.0/16", 255).as_deref(), Some("10.119.255.0/24"));
        assert_eq!(of("10.119.0.0/16", 256), None);
        assert_eq!(of("10.112.0.0/12", 1).as_deref(), Some("10.112.16.0/20"));
        assert_eq!(of("10.119.0.128/25", 31).as_deref(), Some("10.119.0.252/30"));
        assert_eq!(of("10.119.0.128/25", 32), None);
    }

    #[test]
    fn network_that_overlaps_its_block_has_none() {
        for subnet in ["10.0.0.0/8", "10.119.3.64/26"] {
            assert_eq!(block("10.119.0.0/16", 3, subnet), None);
        }
    }

    #[test]
    fn nat_address_keeps_low_bits_and_wraps() {
        let block = block("10.119.0.0/16", 3, "10.32.0.0/20").unwrap();
        let all: Vec<_> = block.starting_at([10, 32, 9, 255].into()).collect();
        assert_eq!(all[..2], [IpAddr::from([10, 119, 3, 255]), [10, 119, 3, 0].into()]);
        assert_eq!(all.len(), 256);
    }

    fn block(range: &str, slot: u32, subnet: &str) -> Option<NatBlock> {
        let pools = UplinkPools {
            nat_ranges: vec![range.parse().unwrap()],
            links: vec!["169.254.192.0/18".parse().unwrap()],
        };
        let host = Ipv4Addr::new(169, 254, 192, 0).to_bits() + 2 * slot;
        let pair = AddressPair { host: host.into(), network: (host + 1).into() };
        let uplink = Uplink { v4: Some(pair), v6: None };
        pools.blocks(&uplink, &[subnet.parse().unwrap()]).pop()
    }
}
