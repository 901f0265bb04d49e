//! Policy rules for connections that leave the network through its uplink.
//!
//! Endpoints to which the same policies apply form a *group*, and destination ranges to which the
//! same policies apply form a *class*. A verdict map is keyed by both numbers, so the rules first
//! store the source's group in the packet's priority field, and the destination's class in its
//! mark. Neither value leaks to the host, because the uplink's veth clears both fields.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{Ipv4Addr, Ipv6Addr},
};

use ipnet::IpNet;

use super::{FAMILIES, PolicyRules, VerdictMaps, admitted, has_block_tag, look_up, verdict};
use crate::{
    EgressConnection, EgressPolicy, NetworkPolicy,
    rules::INET,
    sys::nft::{Chain, Declaration, Field, SetId},
    tables::uplink::UPLINK,
};

/// Adds the `check` chain, which decides a new egress connection, and its maps. Returns the rule
/// for the forward hook that leads there.
pub(super) fn add(ruleset: &mut PolicyRules, policy: &NetworkPolicy) -> String {
    let egress = &policy.egress;
    ruleset.declare(Declaration::map, GROUPS, "ether_addr : classid");
    for (mac, group) in &egress.groups {
        ruleset.insert(GROUPS, vec![Field::Mac(*mac)], Some(Field::Priority(*group)));
    }
    add_verdicts(ruleset, egress);

    // Check the addresses that DNS answers have admitted first, because an allow policy overrides
    // all others.
    let mut rules = if egress.has_domains() { admitted::add(ruleset) } else { Vec::new() };

    // Store the source's group. A MAC address that is not in the map keeps the group `UNKNOWN`.
    rules.extend([
        format!("meta priority set {}", Field::Priority(NetworkPolicy::UNKNOWN)),
        format!("meta priority set ether saddr map @{}", GROUPS.1),
    ]);

    // Store the destination's class. Write the ranges into the rules instead of a named map,
    // because kernels differ in how they update interval sets.
    for ((ip, _), is_v6) in FAMILIES.into_iter().zip([false, true]) {
        let ranges = format_ranges(&egress.classes, is_v6);
        rules.push(format!("meta mark set {ip} daddr map {{ {ranges} }}"));
    }

    // Look up the verdict for that group and class, and apply it.
    rules.extend(look_up(|class| format!("meta priority . {class}"), VERDICTS));
    ruleset.chains.push(Chain::new(INET, "check", rules));

    // Check only a connection's first packet, which conntrack has not confirmed yet.
    format!("oifname \"{UPLINK}\" ct status & confirmed == 0 goto check")
}

/// Declares and fills the maps from a group, a class and a port to the mark of their verdict.
fn add_verdicts(ruleset: &mut PolicyRules, egress: &EgressPolicy) {
    ruleset.declare_verdicts(VERDICTS, "classid . mark");
    let mut block_marks = BTreeSet::new();
    for (EgressConnection { group, class, port }, decision) in &egress.decisions {
        // Domain policies are enforced through the admission maps instead.
        if *class >= EgressPolicy::DOMAIN_CLASS {
            continue;
        }

        let key = (Field::Priority(*group), Field::Mark(*class), *port);
        let mark = verdict::mark(decision);
        ruleset.insert_verdict(VERDICTS, key, mark);
        // An entry for a block of ports cannot hold the mark itself. It leads to a chain that sets
        // it.
        if has_block_tag(*class) {
            block_marks.insert(mark);
        }
    }
    ruleset.add_marking_chains(INET, block_marks);
}

/// Formats the elements of an anonymous map from each range of an address family to its class.
fn format_ranges(classes: &BTreeMap<IpNet, u32>, is_v6: bool) -> String {
    let elements = ranges(classes, is_v6).into_iter().map(|(first, last, class)| {
        let start = address(first, is_v6);
        if first == last {
            format!("{start} : {class}")
        } else {
            format!("{start}-{} : {class}", address(last, is_v6))
        }
    });
    elements.collect::<Vec<_>>().join(", ")
}

/// Splits an address family into disjoint ranges, each with the class of its longest prefix.
/// Addresses outside all prefixes have class zero.
fn ranges(classes: &BTreeMap<IpNet, u32>, is_v6: bool) -> Vec<(u128, u128, u32)> {
    let max = if is_v6 { u128::MAX } else { u32::MAX.into() };
    let mut prefixes: Vec<_> =
        classes.iter().filter(|(prefix, _)| prefix.addr().is_ipv6() == is_v6).collect();
    // Insert the widest prefixes first. Two prefixes are either nested or disjoint, so each one
    // then splits a single earlier range.
    prefixes.sort_by_key(|(prefix, _)| prefix.prefix_len());

    // Maps the first address of each range to its class. A range ends where the next one starts.
    let mut starts = BTreeMap::from([(0, 0)]);
    for (prefix, class) in prefixes {
        let (first, last) = match prefix {
            IpNet::V4(net) => (net.network().to_bits().into(), net.broadcast().to_bits().into()),
            IpNet::V6(net) => (net.network().to_bits(), net.broadcast().to_bits()),
        };
        // The prefix starts a new range, and the class of the enclosing range resumes after it.
        let outer = starts.range(..=first).next_back().map_or(0, |(_, class)| *class);
        if last < max {
            starts.entry(last + 1).or_insert(outer);
        }
        starts.insert(first, *class);
    }

    let ends = starts.keys().skip(1).map(|next| next - 1).chain([max]);
    starts.iter().zip(ends).map(|((first, class), last)| (*first, last, *class)).collect()
}

/// Formats an address. IPv6 addresses are written in full, because older versions of `nft` cannot
/// parse an embedded IPv4 address.
fn address(bits: u128, is_v6: bool) -> String {
    if is_v6 {
        Ipv6Addr::from_bits(bits).segments().map(|segment| format!("{segment:x}")).join(":")
    } else {
        Ipv4Addr::from_bits(bits as u32).to_string()
    }
}

const GROUPS: SetId = (INET, "groups");
const VERDICTS: VerdictMaps =
    [(INET, "port-verdicts"), (INET, "block-verdicts"), (INET, "verdicts")];

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn ranges_follow_longest_prefix(
            is_v6: bool,
            prefixes in prop::collection::vec((any::<u8>(), 0..=8_u8), 0..12),
        ) {
            let shift = if is_v6 { 120 } else { 24 };
            let ip = |bits| address(bits, is_v6).parse::<IpAddr>().unwrap();
            let prefix = |(top, len)| IpNet::new(ip(u128::from(top) << shift), len).unwrap().trunc();
            let classes: BTreeMap<_, _> = prefixes.into_iter().map(prefix).zip(1..).collect();
            let ranges = ranges(&classes, is_v6);
            for top in 0..=255_u128 {
                for bits in [top << shift, (top << shift) | ((1 << shift) - 1)] {
                    let covering = classes.iter().filter(|(net, _)| net.contains(&ip(bits)));
                    let longest = covering.max_by_key(|(net, _)| net.prefix_len());
                    let found = ranges.iter().filter(|(first, last, _)| (*first..=*last).contains(&bits));
                    let found: Vec<_> = found.map(|(_, _, class)| *class).collect();
                    prop_assert_eq!(found, [longest.map_or(0, |(_, class)| *class)]);
                }
            }
        }
    }
}
