//! Chooses subnets and NAT ranges that fit the site, and finds the conflicts that appear later.
//!
//! Every node reports its routes, addresses, DNS servers and container engines' ranges. An
//! automatic choice takes the candidate with the best [`Fit`] among all of them.

mod conflicts;

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr},
};

use ipnet::{IpNet, Ipv4Net};
use weft_model::{Label, Network, NetworkId, Node, NodeId, Routes, Subnet};

pub(crate) use self::conflicts::check_explicit;
pub use self::conflicts::{Conflict, nat_conflict, subnet_conflict, twin};
use crate::{cluster::Cluster, records::publisher::routes::MIN_ROUTE_PREFIX_LEN};

/// The ranges that an automatic choice should avoid.
#[derive(Clone, Debug)]
pub struct AddressPlan {
    /// The ranges that the site uses, each with the fit of a candidate that overlaps it.
    site: BTreeSet<(Fit, IpNet)>,
    /// The addresses of weft's IPv4 subnets, as sorted ranges that do not overlap.
    subnets: Vec<Ipv4Net>,
}

/// How well a range fits the site, from best to worst.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
enum Fit {
    Free,
    /// The range lies within a summary route, such as 10.0.0.0/8, so the site may be using it.
    Summarised,
    /// The range overlaps a container engine's address pool, so the engine may assign it to a
    /// future network.
    Pooled,
    Taken,
}

/// The nodes that may participate in a network.
#[derive(Clone, Copy, Debug)]
pub enum Carriers {
    All,
    Only(NodeId),
}

impl AddressPlan {
    /// Returns the plan for a range that only `carriers` use.
    pub fn of(cluster: &Cluster, carriers: Carriers) -> Self {
        let mut plan = Self::new(carriers.nodes(cluster), cluster.networks().map(AsRef::as_ref));
        // Also avoid the address of every member. A member that is reached through the default
        // route lies in none of the routes that the nodes report.
        plan.avoid(Carriers::All.nodes(cluster).map(|node| node.address.ip().into()));
        plan
    }

    pub fn new<'a>(
        nodes: impl Iterator<Item = &'a Node>,
        networks: impl Iterator<Item = &'a Network>,
    ) -> Self {
        let pools = networks.flat_map(|network| &network.pools);
        let subnets: Vec<Subnet> = pools.map(|pool| pool.subnet).collect();
        let site = DOCKER_POOLS.map(|pool| (Fit::Pooled, pool.into())).into();
        let mut plan = Self { site, subnets: Vec::new() }.besides(&subnets);

        for node in nodes {
            plan.avoid(node.resolvers.iter().chain(&node.addresses).copied().map(IpNet::from));
            let Routes { main, policy, engines, .. } = &node.routes;
            plan.site.extend(main.iter().map(|&route| (Fit::on(node, route), route)));
            plan.site.extend(policy.iter().map(|&route| (Fit::under(route.into()), route.into())));
            plan.site.extend(engines.iter().map(|&pool| (Fit::Pooled, pool.into())));
        }
        plan
    }

    /// Excludes `ranges` from all choices.
    pub fn avoid(&mut self, ranges: impl Iterator<Item = IpNet>) {
        self.site.extend(ranges.map(|range| (Fit::Taken, range)));
    }

    /// Returns the best range for a host's NAT addresses.
    pub fn nat_range(&self) -> Option<Ipv4Net> {
        self.best(NAT_RANGES.into_iter())
    }

    /// Adds `subnets` to the subnets of existing networks, so that automatic choices avoid them
    /// too.
    pub(crate) fn besides(mut self, subnets: &[Subnet]) -> Self {
        for subnet in subnets {
            if let IpNet::V4(net) = subnet.net() {
                self.subnets.push(net);
            }
        }
        self.subnets = Ipv4Net::aggregate(&self.subnets);
        self
    }

    /// Returns the best subnet of the default size. The search in each pool starts at the candidate
    /// with the index `start`.
    ///
    /// An overlay network gets a /20 while more than half of the first pool is free. Any other
    /// network gets a /24.
    pub(crate) fn subnet(&self, carriers: Carriers, start: usize) -> Option<Subnet> {
        if matches!(carriers, Carriers::All)
            && self.is_first_pool_mostly_free()
            && let Some(large) = self.subnet_of_size(carriers, LARGE_PREFIX, start)
        {
            return Some(large);
        }
        self.subnet_of_size(carriers, SMALL_PREFIX, start)
    }

    fn is_first_pool_mostly_free(&self) -> bool {
        let subnets = OVERLAY_POOLS[0].subnets(LARGE_PREFIX).into_iter().flatten();
        subnets.filter(|net| !self.has_network_in(*net)).nth(HALF_OF_POOL).is_some()
    }

    /// Like [`subnet`](Self::subnet), for the prefix length `len`.
    pub(crate) fn subnet_of_size(
        &self,
        carriers: Carriers,
        len: u8,
        start: usize,
    ) -> Option<Subnet> {
        // Try every subnet of each pool once, from the index `start` and wrapping around.
        let candidates = carriers.pools().into_iter().flat_map(|pool| {
            let count = len.checked_sub(pool.prefix_len()).map_or(0, |bits| 1 << bits);
            let subnets = pool.subnets(len).into_iter().flatten();
            subnets.cycle().skip(start % count.max(1)).take(count)
        });
        IpNet::V4(self.best(candidates)?).try_into().ok()
    }

    /// Returns the first of the candidates that fit best, or `None` if all of them are taken.
    fn best(&self, candidates: impl Iterator<Item = Ipv4Net>) -> Option<Ipv4Net> {
        let mut best = None;
        let mut best_fit = Fit::Taken;
        for candidate in candidates.filter(|net| !self.has_network_in(*net)) {
            // The site's ranges are sorted by fit, so the last overlapping one is the worst.
            let worst = self.site.iter().rfind(|(_, other)| overlaps(candidate.into(), *other));
            match worst.map_or(Fit::Free, |(fit, _)| *fit) {
                Fit::Free => return Some(candidate),
                fit if fit < best_fit => {
                    best = Some(candidate);
                    best_fit = fit;
                }
                Fit::Summarised | Fit::Pooled | Fit::Taken => {}
            }
        }
        best
    }

    fn has_network_in(&self, range: Ipv4Net) -> bool {
        let below = self.subnets.partition_point(|subnet| subnet.broadcast() < range.network());
        self.subnets.get(below).is_some_and(|next| next.network() <= range.broadcast())
    }
}

/// Derives the subnet of a new overlay network from its name. Returns `None` if the cluster has
/// only one node, or if no subnet is free.
///
/// Hosts may create networks at the same time. With this rule, different names rarely get the same
/// subnet, and one name gets the same subnet on every host.
pub(crate) fn subnet_by_name(cluster: &Cluster, name: &Label) -> Option<Subnet> {
    if !has_several_nodes(cluster) {
        return None;
    }
    AddressPlan::of(cluster, Carriers::All).subnet(Carriers::All, first_candidate(name))
}

pub(crate) fn has_several_nodes(cluster: &Cluster) -> bool {
    Carriers::All.nodes(cluster).nth(1).is_some()
}

/// Returns the index of the subnet at which the search for the network `name` starts.
///
/// The index is a hash of the name, so hosts that create one name at once choose the same subnet.
/// Two different names collide in one case of 128, which `subnet-overlap` reports.
pub(crate) fn first_candidate(name: &Label) -> usize {
    usize::from(NetworkId::from([0; 16]).digest(name.as_str().as_bytes())[0]) % HALF_OF_POOL
}

impl Carriers {
    /// Returns the ranges of automatic subnets, in order of preference. Host-local networks use
    /// separate ranges, because other hosts cannot see their subnets and so cannot avoid them.
    pub fn pools(self) -> [Ipv4Net; 3] {
        match self {
            Self::All => OVERLAY_POOLS,
            Self::Only(_) => LOCAL_POOLS,
        }
    }

    fn nodes(self, cluster: &Cluster) -> impl Iterator<Item = &Node> {
        let members = cluster.members().filter(move |member| match self {
            Self::All => true,
            Self::Only(only) => member.id == only,
        });
        members.filter_map(|member| member.node.as_ref())
    }
}

impl Fit {
    /// Rates how safe it is to choose a range that overlaps `route` on `node`. Unlike in
    /// [`under`](Self::under), the node's LAN counts as taken even if it is as wide as a summary
    /// route.
    fn on(node: &Node, route: IpNet) -> Self {
        match Self::under(route) {
            Self::Summarised if is_lan(node, route) => Self::Taken,
            fit @ (Self::Free | Self::Summarised | Self::Pooled | Self::Taken) => fit,
        }
    }

    /// Rates how safe it is to choose a range that overlaps `route`, based on the route's width.
    fn under(route: IpNet) -> Self {
        match route {
            _ if route.prefix_len() < MIN_ROUTE_PREFIX_LEN => Self::Free,
            // A route as wide as one of the private ranges (RFC 1918) is a summary route.
            IpNet::V4(net) if net.prefix_len() <= 12 || net == net_v4([192, 168, 0], 16) => {
                Self::Summarised
            }
            IpNet::V4(_) | IpNet::V6(_) => Self::Taken,
        }
    }
}

/// Returns whether `route` is the most specific route to one of the addresses of `node`.
fn is_lan(node: &Node, route: IpNet) -> bool {
    let has_narrower_route = |ip: &IpAddr| {
        node.routes
            .main
            .iter()
            .any(|other| other.prefix_len() > route.prefix_len() && other.contains(ip))
    };
    node.routes.main.contains(&route)
        && node.addresses.iter().any(|ip| route.contains(ip) && !has_narrower_route(ip))
}

fn overlaps(one: IpNet, other: IpNet) -> bool {
    one.contains(&other) || other.contains(&one)
}

const fn net_v4([a, b, c]: [u8; 3], len: u8) -> Ipv4Net {
    Ipv4Net::new_assert(Ipv4Addr::new(a, b, c, 0), len)
}

/// The ranges from which overlay networks get automatic subnets, in order of preference. The second
/// is in 172.16.0.0/16, the only private range outside 10.0.0.0/8 that Docker does not use.
const OVERLAY_POOLS: [Ipv4Net; 3] =
    [net_v4([10, 32, 0], 12), net_v4([172, 16, 0], 17), net_v4([10, 208, 0], 12)];
const LOCAL_POOLS: [Ipv4Net; 3] =
    [net_v4([10, 48, 0], 12), net_v4([172, 16, 128], 17), net_v4([10, 192, 0], 12)];
/// The prefix lengths of automatic subnets.
const LARGE_PREFIX: u8 = 20;
const SMALL_PREFIX: u8 = 24;
/// Half the number of /20 subnets in the first overlay pool.
const HALF_OF_POOL: usize = 128;

/// The ranges for NAT addresses, in order of preference. The first ones avoid the first choices of
/// Docker, Podman, Kubernetes and weft's own subnets.
const NAT_RANGES: [Ipv4Net; 7] = [
    net_v4([10, 119, 0], 16),
    net_v4([10, 117, 0], 16),
    net_v4([10, 87, 0], 16),
    net_v4([10, 231, 0], 16),
    net_v4([172, 29, 0], 16),
    net_v4([172, 27, 0], 16),
    net_v4([192, 168, 192], 18),
];

/// Docker's default address pools.
const DOCKER_POOLS: [Ipv4Net; 5] = [
    net_v4([172, 17, 0], 16),
    net_v4([172, 18, 0], 15),
    net_v4([172, 20, 0], 14),
    net_v4([172, 24, 0], 13),
    net_v4([192, 168, 0], 16),
];

#[cfg(test)]
mod tests;
