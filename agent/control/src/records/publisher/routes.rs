//! Bounds the lists in the node record, which grow with the host's configuration.

use std::collections::BTreeMap;

use ipnet::{IpNet, Ipv4Net};
use weft_model::{Node, Routes};

/// The minimum prefix length of a route that counts in overlap checks. Wider routes, such as
/// 0.0.0.0/1, are ignored because they act as default routes.
pub(crate) const MIN_ROUTE_PREFIX_LEN: u8 = 8;

/// The maximum number of private IPv4 prefixes. Networks get their subnets from private ranges, so
/// these routes are summarised separately, and stay precise even beside a large public routing
/// table.
const MAX_PRIVATE_ROUTES: usize = 768;
/// The maximum number of prefixes in each of the remaining categories: public IPv4 routes, IPv6
/// routes, and policy routes together with the container engines' ranges. A summary can always meet
/// this limit, because there are only 256 prefixes of the shortest length, /8.
const MAX_OTHER_ROUTES: usize = 256;
/// The container engines' share of `MAX_OTHER_ROUTES`. Policy routes get the rest.
const MAX_ENGINE_RANGES: usize = 128;
const MAX_RESOLVERS: usize = 64;

/// Returns `node` with lists that fit in one record. Excess routes are replaced by shorter prefixes
/// that cover them, so the overlap check for new networks misses none.
pub(crate) fn bounded(mut node: Node) -> Node {
    node.resolvers.truncate(MAX_RESOLVERS);
    let Routes { main, policy, engines, .. } = &mut node.routes;
    if main.len() + policy.len() + engines.len() <= MAX_OTHER_ROUTES {
        return node;
    }

    // Divide the main routes into categories, and summarise each category separately.
    main.retain(|route| route.prefix_len() >= MIN_ROUTE_PREFIX_LEN);
    let (v4, v6): (Vec<_>, Vec<_>) = main.iter().partition(|route| route.addr().is_ipv4());
    let is_private = |route: &IpNet| matches!(route, IpNet::V4(net) if net.addr().is_private());
    let (private, public) = v4.into_iter().partition(is_private);

    *main = summary(private, MAX_PRIVATE_ROUTES);
    main.extend(summary(public, MAX_OTHER_ROUTES));
    main.extend(summary(v6, MAX_OTHER_ROUTES));
    *engines = ipv4_summary(engines, MAX_ENGINE_RANGES);
    *policy = ipv4_summary(policy, MAX_OTHER_ROUTES.saturating_sub(engines.len()));
    node
}

fn ipv4_summary(ranges: &[Ipv4Net], limit: usize) -> Vec<Ipv4Net> {
    let covers = summary(ranges.iter().copied().map(IpNet::V4).collect(), limit);
    let ipv4 = covers.into_iter().filter_map(|cover| match cover {
        IpNet::V4(cover) => Some(cover),
        IpNet::V6(_) => None,
    });
    ipv4.collect()
}

/// Merges the closest neighbours among `routes` until at most `limit` prefixes remain.
fn summary(mut routes: Vec<IpNet>, limit: usize) -> Vec<IpNet> {
    let mut length = routes.iter().map(IpNet::prefix_len).max().unwrap_or(0);
    while routes.len() > limit && length >= MIN_ROUTE_PREFIX_LEN {
        let mut merged: BTreeMap<IpNet, IpNet> = BTreeMap::new();
        for route in routes {
            let cover = IpNet::new_assert(route.addr(), length.min(route.prefix_len())).trunc();
            // Widen a route to the shorter prefix `cover` only if a second route lies in that
            // prefix too.
            merged.entry(cover).and_modify(|first| *first = cover).or_insert(route);
        }
        routes = merged.into_values().collect();
        length -= 1;
    }
    routes
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, Ipv6Addr};

    use rand::{RngExt, SeedableRng, rngs::StdRng};

    use super::*;
    use crate::{
        fixture::{Builder, node_id},
        limits::{MAX_RECORD_BYTES, json_bytes},
    };

    #[test]
    fn summary_covers_every_route_and_keeps_isolated_ones_exact() {
        let mut random = StdRng::seed_from_u64(1);
        let lan: IpNet = "10.77.0.0/24".parse().unwrap();
        let mut routes = Routes { main: vec![lan], is_ipv6_only: true, ..Routes::default() };
        for _ in 0..3000 {
            let vpn = Ipv4Addr::from(0xac10_0000 | random.random_range(0..1u32 << 20));
            let public = Ipv4Addr::from(random.random_range(11u32 << 24..170 << 24));
            let v6 = Ipv6Addr::from(random.random::<u128>());
            routes.policy.push(vpn.into());
            routes.engines.push(vpn.into());
            routes.main.extend(
                [vpn.into(), public.into(), v6.into()].map(|ip: std::net::IpAddr| IpNet::from(ip)),
            );
        }
        let view = Builder::default().node(1).view();
        let node = view.members[&node_id(1)].node.clone().unwrap();
        let node = bounded(Node { routes: routes.clone(), ..node });

        assert!(json_bytes(&node) <= MAX_RECORD_BYTES);
        let Routes { main, policy, engines, is_ipv6_only } = node.routes;
        assert!(is_ipv6_only);
        assert!(routes.main.iter().all(|route| main.iter().any(|cover| cover.contains(route))));
        for covers in [policy, engines] {
            assert!(routes.policy.iter().all(|vpn| covers.iter().any(|cover| cover.contains(vpn))));
        }
        assert!(main.iter().all(|cover| cover.prefix_len() >= MIN_ROUTE_PREFIX_LEN));
        let ten: IpNet = "10.0.0.0/8".parse().unwrap();
        assert!(main.iter().filter(|cover| ten.contains(*cover)).eq([&lan]));
    }
}
