//! Builds cheap address matches for the nftables chains through which all traffic of the host
//! passes.

use ipnet::IpNet;

/// One of a packet's addresses.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Side {
    Source,
    Destination,
}

/// Returns the expressions that match a packet whose address at `side` is in `range`.
///
/// For the source range `10.88.0.0/16`, the result is `@nh,96,16 0xa58 ip saddr 10.88.0.0/16`. The
/// first expression compares 16 raw bits, at bit 96 of the network header, with the start of the
/// range. It is redundant, but halves the cost for packets outside the range: the kernel evaluates
/// it inline, whereas `ip saddr` implies a protocol check that needs a function call.
pub(crate) fn in_range(side: Side, range: IpNet) -> String {
    // `leading_bits` are the first 16 bits of the range, and `bit_offset` is the position of the
    // address in the IP header.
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
