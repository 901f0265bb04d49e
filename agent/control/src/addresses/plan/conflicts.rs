//! Checks a given range against a host: an explicit subnet before it is accepted, and a stored range
//! for as long as it is in use.

use std::{fmt, net::IpAddr};

use ipnet::IpNet;
use weft_model::{Driver, Label, Network, Node, Subnet};

use super::{Carriers, Fit, OVERLAY_POOLS, overlaps};
use crate::{
    cluster::Cluster,
    refusal::{Refusal, refuse},
};

/// An existing route or address that overlaps one of weft's ranges.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Conflict {
    Route(IpNet),
    /// An address of the node with this name.
    Address(Label, IpAddr),
}

/// Rejects a subnet that overlaps a main route or contains a DNS resolver of a participating host,
/// because that host's containers could no longer reach those addresses.
pub(crate) fn check_explicit(
    subnet: Subnet,
    carriers: Carriers,
    cluster: &Cluster,
) -> Result<(), Refusal> {
    for node in carriers.nodes(cluster) {
        if let Some(route) = overlapping_main_route(subnet, node) {
            return refuse(
                "subnets",
                format!(
                    "subnet {subnet} overlaps route {route} on host {}; choose another subnet, or \
                     change uplink_pool there if it is the range of weft's NAT aliases",
                    node.name
                ),
            );
        }

        if let Some(resolver) = node.resolvers.iter().find(|ip| subnet.contains(**ip)) {
            return refuse(
                "subnets",
                format!(
                    "subnet {subnet} contains DNS resolver {resolver} of host {}; choose \
                     another subnet",
                    node.name
                ),
            );
        }
    }
    Ok(())
}

/// Returns a route in the main routing table of `node` that rules out `subnet`.
fn overlapping_main_route(subnet: Subnet, node: &Node) -> Option<IpNet> {
    let contains_host = node.addresses.iter().any(|ip| subnet.contains(*ip));

    // A subnet may lie within a summary route, such as 10.0.0.0/8, unless the subnet contains one
    // of the host's addresses. That address shows that the site uses this part of the route.
    node.routes.main.iter().copied().find(|route| {
        let overlaps_summary = Fit::under(*route) == Fit::Summarised && subnet.overlaps(*route);
        hides(subnet.net(), node, *route) || (contains_host && overlaps_summary)
    })
}

/// Returns a route or an address that conflicts with `range`, the NAT range of `node`.
///
/// `is_shared` means that the host routes only weft's connections to the NAT addresses. Policy
/// routes, such as a VPN's, are then no conflict.
pub fn nat_conflict(
    cluster: &Cluster,
    node: &Node,
    range: IpNet,
    is_shared: bool,
) -> Option<Conflict> {
    let mut routes = node.routes.main.clone();
    if !is_shared {
        routes.extend(policy_routes(node));
    }

    // Remove the route to the NAT range itself, which is no conflict. If that route is missing,
    // ignore all routes: the node has summarised its list, which then also covers addresses that
    // have no route.
    match node.routes.main.iter().position(|route| *route == range) {
        Some(position) => drop(routes.remove(position)),
        None => routes.clear(),
    }

    let route = routes.into_iter().find(|route| hides(range, node, *route)).map(Conflict::Route);
    let every_address = |_: IpAddr| true;
    route.or_else(|| address_in(range, cluster, node, every_address))
}

/// Returns a route or address that overlaps `subnet`, so that containers on `node` cannot reach it.
/// `nat_ranges` are the node's NAT ranges, which are ignored.
pub fn subnet_conflict(
    cluster: &Cluster,
    node: &Node,
    subnet: Subnet,
    nat_ranges: &[IpNet],
) -> Option<Conflict> {
    // Ignore the engines' bridges and the NAT addresses, which containers cannot reach in any case.
    let engines = node.routes.engines.iter().copied().map(IpNet::V4);
    let ignored: Vec<_> = engines.chain(nat_ranges.iter().copied()).collect();
    let is_site = |net: IpNet| !ignored.iter().any(|range| range.contains(&net));

    let mut routes = node.routes.main.iter().copied().chain(policy_routes(node));
    // A route to the subnet itself is no conflict, because it usually leads to a router in the network.
    let net = subnet.net();
    let route = routes.find(|route| *route != net && hides(net, node, *route) && is_site(*route));
    route.map(Conflict::Route).or_else(|| address_in(net, cluster, node, |ip| is_site(ip.into())))
}

fn policy_routes(node: &Node) -> impl Iterator<Item = IpNet> {
    node.routes.policy.iter().copied().map(IpNet::V4)
}

/// Returns another network with the same automatic subnet as `network`. This happens when two hosts
/// create networks concurrently.
pub fn twin<'a>(cluster: &'a Cluster, network: &Network) -> Option<&'a Network> {
    let subnet = automatic_subnet(network)?;
    cluster.networks().map(AsRef::as_ref).find(|other| {
        automatic_subnet(other) == Some(subnet)
            && other.name != network.name
            && other.creator != network.creator
            && other.created.abs_diff(network.created) <= CONCURRENT_SECS
    })
}

/// Returns the first subnet of an overlay network, if weft could have chosen it.
fn automatic_subnet(network: &Network) -> Option<IpNet> {
    let net = network.pools.first()?.subnet.net();
    let is_automatic = network.driver == Driver::Overlay
        && net.prefix_len() == super::LARGE_PREFIX
        && OVERLAY_POOLS.iter().any(|pool| IpNet::V4(*pool).contains(&net));
    is_automatic.then_some(net)
}

/// Returns whether `range` overlaps addresses that are known to be behind `route` of `node`.
fn hides(range: IpNet, node: &Node, route: IpNet) -> bool {
    match Fit::on(node, route) {
        Fit::Free => false,
        Fit::Summarised => range.contains(&route),
        Fit::Pooled | Fit::Taken => overlaps(range, route),
    }
}

/// Finds a host address that lies in `range`. Checks the address of every member's agent, and then
/// the addresses of `node` for which `counts` returns true.
fn address_in(
    range: IpNet,
    cluster: &Cluster,
    node: &Node,
    counts: impl Fn(IpAddr) -> bool,
) -> Option<Conflict> {
    let members = Carriers::All.nodes(cluster).map(|member| (member, member.address.ip()));
    let own = node.addresses.iter().filter(|ip| counts(**ip)).map(|ip| (node, *ip));
    let address = members.chain(own).find(|(_, ip)| range.contains(ip));
    address.map(|(node, ip)| Conflict::Address(node.name.clone(), ip))
}

impl fmt::Display for Conflict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Route(route) => write!(f, "the route to {route}"),
            Self::Address(node, ip) => write!(f, "the address of node {node} ({ip})"),
        }
    }
}

/// The time within which two creations count as concurrent.
const CONCURRENT_SECS: u64 = 2;
