//! Address matches for the chains that all of the host's traffic passes.

use ipnet::IpNet;

/// One of a packet's addresses.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Side {
    Source,
    Destination,
}

/// Returns the expressions that match a packet whose address at `side` is in `range`.
///
/// The kernel compares one or two bytes of a header inline, but calls a function for the protocol
/// check that `nft` adds to an `inet` rule. Testing the first bytes before that halves the cost for
/// other packets.
pub(crate) fn in_range(side: Side, range: IpNet) -> String {
    let (field, leading_bits, bit_offset) = match (range, side) {
        (IpNet::V4(range), Side::Source) => ("ip saddr", range.addr().to_bits() >> 16, 96),
        (IpNet::V4(range), Side::Destination) => ("ip daddr", range.addr().to_bits() >> 16, 128),
        (IpNet::V6(range), Side::Source) => ("ip6 saddr", range.addr().segments()[0].into(), 64),
        (IpNet::V6(range), Side::Destination) => {
            ("ip6 daddr", range.addr().segments()[0].into(), 192)
        }
    };
    // Test only the whole bytes of the prefix, and at most two.
    match range.prefix_len().min(16) / 8 * 8 {
        0 => format!("{field} {range}"),
        bits => {
            format!("@nh,{bit_offset},{bits} {:#x} {field} {range}", leading_bits >> (16 - bits))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_test_covers_only_whole_bytes_of_the_prefix() {
        let of = |side, range: &str| in_range(side, range.parse().unwrap());
        assert_eq!(of(Side::Source, "10.119.0.0/18"), "@nh,96,16 0xa77 ip saddr 10.119.0.0/18");
        assert_eq!(of(Side::Destination, "10.64.0.0/12"), "@nh,128,8 0xa ip daddr 10.64.0.0/12");
        assert_eq!(of(Side::Source, "fd77::/64"), "@nh,64,16 0xfd77 ip6 saddr fd77::/64");
        assert_eq!(of(Side::Destination, "fd00::/8"), "@nh,192,8 0xfd ip6 daddr fd00::/8");
        assert_eq!(of(Side::Source, "fc00::/7"), "ip6 saddr fc00::/7");
    }
}
