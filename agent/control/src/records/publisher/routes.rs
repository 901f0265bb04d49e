//! Bounds the lists in the node record, which grow with the host's configuration.

use std::collections::BTreeMap;

use ipnet::IpNet;
use weft_model::{Node, reserved::SiteRange};

use crate::addresses::plan::MIN_ROUTE_PREFIX_LEN;

/// The maximum number of private IPv4 prefixes. Networks get their subnets from private ranges, so
/// these routes are summarised separately, and stay precise even beside a large public routing
/// table.
const MAX_PRIVATE_ROUTES: usize = 768;
/// The maximum number of prefixes in each of the remaining categories: public IPv4 routes, IPv6
/// routes, and policy routes together with the container engines' ranges. A summary can always meet
/// this limit, because there are only 256 prefixes of the shortest length, /8.
const MAX_OTHER_ROUTES: usize = 256;
const MAX_RESOLVERS: usize = 64;

/// Returns `node` with lists that fit in one record. Excess routes are replaced by shorter prefixes
/// that cover them, so the overlap check for new networks misses none.
pub(crate) fn bounded(mut node: Node) -> Node {
    node.resolvers.truncate(MAX_RESOLVERS);
    if node.routes.len() <= MAX_OTHER_ROUTES {
        return node;
    }

    // Divide the routes into categories, and summarise each category separately.
    node.routes.retain(|route| route.prefix_len() >= MIN_ROUTE_PREFIX_LEN);
    let (v4, v6): (Vec<_>, Vec<_>) = node.routes.iter().partition(|route| route.addr().is_ipv4());
    let is_private = |route: &IpNet| matches!(route, IpNet::V4(net) if net.addr().is_private());
    let (private, public) = v4.into_iter().partition(is_private);
    // Policy routes and the engines' ranges are encoded as IPv6 prefixes, so separate them too.
    let is_route = |route: &IpNet| matches!(SiteRange::decode(*route), SiteRange::Route(_));
    let (v6, site) = v6.into_iter().partition(is_route);

    node.routes = summary(private, MAX_PRIVATE_ROUTES);
    for routes in [public, v6, site] {
        node.routes.extend(summary(routes, MAX_OTHER_ROUTES));
    }
    node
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

    use rand::{Rng, SeedableRng, rngs::StdRng};

    use super::*;
    use crate::{
        fixture::{Builder, node_id},
        limits::{MAX_RECORD_BYTES, json_bytes},
    };

    #[test]
    fn summary_covers_every_route_and_keeps_isolated_ones_exact() {
        let mut random = StdRng::seed_from_u64(1);
        let lan: IpNet = "10.77.0.0/24".parse().unwrap();
        let mut routes = vec![lan];
        for _ in 0..3000 {
            let vpn = Ipv4Addr::from(0xac10_0000 | random.random_range(0..1u32 << 20));
            let public = Ipv4Addr::from(random.random_range(11u32 << 24..170 << 24));
            let v6 = Ipv6Addr::from(random.random::<u128>());
            routes.push(SiteRange::PolicyRoute(vpn.into()).encode());
            routes.extend(
                [vpn.into(), public.into(), v6.into()].map(|ip: std::net::IpAddr| IpNet::from(ip)),
            );
        }
        let view = Builder::default().node(1).view();
        let node = view.members[&node_id(1)].node.clone().unwrap();
        let node = bounded(Node { routes: routes.clone(), ..node });

        assert!(json_bytes(&node) <= MAX_RECORD_BYTES);
        assert!(routes.iter().all(|route| node.routes.iter().any(|cover| cover.contains(route))));
        assert!(node.routes.iter().all(|cover| cover.prefix_len() >= MIN_ROUTE_PREFIX_LEN));
        let ten: IpNet = "10.0.0.0/8".parse().unwrap();
        assert!(node.routes.iter().filter(|cover| ten.contains(*cover)).eq([&lan]));
    }
}
