//! Selects and orders the addresses in an answer so that clients spread evenly across backends.
//!
//! libc sorts the answer by longest prefix shared with the client's address (RFC 6724 §5, rule 9).
//! glibc and musl apply this rule to IPv4 too. With a plain shuffle, the same few backends would
//! get all connections.

use std::net::IpAddr;

use rand::{Rng, seq::SliceRandom};

/// Picks a uniformly random first address and removes the addresses that a client at `source` would
/// sort before it. The rest follow in random order, as fallbacks.
///
/// Each address family is treated separately, because a query requests only one.
pub(crate) fn spread(ips: &mut Vec<IpAddr>, source: &[IpAddr], rng: &mut impl Rng) {
    if ips.len() < 2 {
        return;
    }
    ips.shuffle(rng);
    let common = |ip: IpAddr| source.iter().find_map(|own| common_bits(*own, ip)).unwrap_or(0);
    let first = |v4: bool| ips.iter().find(|ip| ip.is_ipv4() == v4).map(|ip| common(*ip));
    let max_common = [first(false), first(true)];
    ips.retain(|ip| {
        max_common[usize::from(ip.is_ipv4())].is_some_and(|max_common| common(*ip) <= max_common)
    });
}

/// Returns the length of the common prefix of two addresses, or `None` if their families differ.
fn common_bits(a: IpAddr, b: IpAddr) -> Option<u32> {
    match (a, b) {
        (IpAddr::V4(a), IpAddr::V4(b)) => Some((a.to_bits() ^ b.to_bits()).leading_zeros()),
        (IpAddr::V6(a), IpAddr::V6(b)) => Some((a.to_bits() ^ b.to_bits()).leading_zeros()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use rand::{SeedableRng, rngs::StdRng};

    use super::*;

    #[test]
    fn sorting_client_uses_addresses_evenly() {
        let ip = |text: &str| -> IpAddr { text.parse().unwrap() };
        let all: Vec<IpAddr> =
            ["10.1.0.2", "10.1.0.3", "10.1.0.9", "10.1.0.12", "fd00::2", "fd00::9"]
                .map(ip)
                .to_vec();
        let source = [ip("10.1.0.8"), ip("fd00::8")];
        let mut rng = StdRng::seed_from_u64(7);
        let mut first: BTreeMap<IpAddr, u32> = BTreeMap::new();
        for _ in 0..6000 {
            let mut ips = all.clone();
            spread(&mut ips, &source, &mut rng);
            for v4 in [true, false] {
                let mut sorted: Vec<_> = ips.iter().filter(|ip| ip.is_ipv4() == v4).collect();
                let own = source.iter().find(|own| own.is_ipv4() == v4).unwrap();
                // libc also uses a stable sort.
                sorted.sort_by_key(|ip| std::cmp::Reverse(common_bits(*own, **ip)));
                *first.entry(*sorted[0]).or_default() += 1;
            }
        }
        for (ip, count) in first {
            let share = if ip.is_ipv4() { 1500 } else { 3000 };
            assert!(
                count.abs_diff(share) < 200,
                "{ip} came first {count} times, expected about {share}"
            );
        }
    }
}
