//! Routes the host's own connections to the networks that admit them.
//!
//! The routes share the uplinks' table, and lead to the same uplinks. Each has two next hops that
//! lead to the same place, which sets it apart from a route to a block of NAT addresses. A
//! network's task would delete a route with a single hop as a former block, together with the
//! network's conntrack entries.

use std::{
    collections::BTreeSet,
    fmt,
    net::{IpAddr, Ipv4Addr},
};

use ipnet::IpNet;
use netlink_packet_route::{
    AddressFamily,
    route::{RouteAttribute, RouteFlags, RouteMessage, RouteNextHop, RouteNextHopAttribute},
};
use rtnetlink::RouteMessageBuilder;
use weft_desired::UplinkPools;
use weft_model::CollectTree as _;

use crate::{
    Desired, Table,
    sys::{
        ipv6::has_ipv6,
        netlink::{InHost, Netlink},
        reconcile::{KernelError, KernelTable, Pass, reconcile},
        route::{Route, towards},
        rule::Rule,
    },
    tables::uplink::{NETWORK_LINK_LOCAL, UPLINK_TABLE, subnet_ends},
};

/// The host's routes to its containers.
#[derive(Debug, Default)]
pub(crate) struct ContainerRoutes {
    /// The subnets to route, each with the network's end of the uplink.
    subnets: Vec<(IpNet, IpAddr)>,
    /// The addresses that these routes leave out: those of the other hosts, and the VIPs. With a
    /// route to a VIP, the host could bypass its policy while the network's firewall rules are not
    /// yet up to date.
    spared: Vec<IpNet>,
    /// Whether no route is desired or installed.
    is_idle: bool,
    /// Whether a network's task has yet to create an uplink.
    pub(crate) awaits_uplink: bool,
}

impl ContainerRoutes {
    pub(crate) fn reconcile(&mut self, netlink: &mut Netlink<InHost>, desired: &Desired) -> Pass {
        self.subnets = subnets(desired);
        if self.is_idle && self.subnets.is_empty() {
            return Pass::default();
        }

        let vips = desired.networks.values().flat_map(|network| &network.vips).copied();
        let peers = desired.host.vteps.iter().map(|vtep| vtep.ip());
        self.spared = peers.chain(vips).map(IpNet::from).collect();

        let pass = reconcile(&mut KernelRoutes(netlink), |routing| {
            self.awaits_uplink =
                self.subnets.iter().any(|(_, via)| routing.link_to(*via).is_none());
            self.plan(routing)
        });
        self.is_idle = self.subnets.is_empty() && pass.errors.is_empty();
        pass
    }

    /// Returns whether a change of the host's routes needs a pass.
    pub(crate) fn poll(&self, netlink: &mut Netlink<InHost>) -> bool {
        !self.is_idle
            && KernelRoutes(netlink).read().is_ok_and(|routing| !self.plan(&routing).is_empty())
    }

    /// Returns the `ip rule` entries that send the host's own packets for the subnets to the table
    /// with these routes. The caller assigns their priority.
    ///
    /// The LAN may use the same IPv4 subnet, so IPv4 rules match only two kinds of source: a socket
    /// that has no address yet, and an uplink's address. Replies from the host's other addresses
    /// keep their usual route.
    pub(crate) fn rules(&self, pools: &UplinkPools) -> BTreeSet<Rule> {
        let mut rules = BTreeSet::new();
        for (subnet, via) in &self.subnets {
            let to = Some(widen(*subnet, &pools.nat_ranges));
            let any_source = Rule { to, is_local: true, table: UPLINK_TABLE, ..Rule::default() };
            if via.is_ipv6() {
                rules.insert(any_source);
                continue;
            }

            for pool in pools.links.iter().filter(|pool| pool.contains(via)) {
                rules.insert(Rule { from: Some(*pool), ..any_source });
            }
            rules.insert(Rule { from: Some(UNBOUND.into()), ..any_source });
        }
        rules
    }

    /// Plans a route to each subnet whose uplink is ready, leaving out the spared addresses and the
    /// ranges that the host already routes elsewhere. Removes all other routes to containers.
    fn plan(&self, routing: &Routing) -> Vec<RouteOp> {
        let taken: Vec<_> = routing.specific().chain(self.spared.iter().copied()).collect();
        let installed = routing.installed();
        let mut wanted = BTreeSet::new();
        let mut ops = Vec::new();

        for &(subnet, via) in &self.subnets {
            let Some(link) = routing.link_to(via) else { continue };
            for to in without(subnet, &taken) {
                wanted.insert(to);
                if !installed.contains(&(to, link, via)) {
                    ops.push(RouteOp::Replace { to, link, via });
                }
            }
        }

        let stale = installed.into_iter().map(|(to, ..)| to).filter(|to| !wanted.contains(to));
        ops.extend(stale.map(RouteOp::Remove));
        ops
    }
}

/// Returns the widest prefix around `subnet`, up to a /8, that does not overlap `nat_ranges`. Subnets
/// that widen to the same prefix share one rule, which matters because every route lookup tests
/// every rule.
fn widen(subnet: IpNet, nat_ranges: &[IpNet]) -> IpNet {
    let is_usable = |net: &IpNet| is_specific(net) && !overlaps_any(net, nat_ranges);
    let mut widest = subnet;
    while let Some(wider) = widest.supernet().filter(is_usable) {
        widest = wider;
    }
    widest
}

/// Returns the subnets that the host may connect to, each with its next hop. Skips a subnet that
/// overlaps another network or an uplink pool.
fn subnets(desired: &Desired) -> Vec<(IpNet, IpAddr)> {
    let mut routed = Vec::new();
    for network in desired.networks.values().filter(|network| network.policy.admits_host()) {
        let others = desired.networks.values().filter(|other| other.id != network.id);
        let mut taken: Vec<IpNet> = desired.host.uplink_pools.all().collect();
        taken.extend(others.flat_map(|other| other.subnets()));

        for (subnet, ends) in subnet_ends(network) {
            let subnet = subnet.trunc();
            let has_family = ends.network.is_ipv4() || has_ipv6();
            if has_family && !overlaps_any(&subnet, &taken) {
                routed.push((subnet, ends.network));
            }
        }
    }
    routed
}

/// Returns the fewest prefixes that cover `net` apart from `taken`.
fn without(net: IpNet, taken: &[IpNet]) -> Vec<IpNet> {
    if !overlaps_any(&net, taken) {
        return vec![net];
    }
    if taken.iter().any(|range| range.contains(&net)) {
        return Vec::new();
    }
    let halves = net.subnets(net.prefix_len() + 1).into_iter().flatten();
    halves.flat_map(|half| without(half, taken)).collect()
}

fn overlaps_any(net: &IpNet, others: &[IpNet]) -> bool {
    others.iter().any(|other| other.contains(net) || net.contains(other))
}

/// Returns whether `net` is a /8 or smaller. Wider prefixes, such as a VPN's 0.0.0.0/1, serve as
/// default routes.
fn is_specific(net: &IpNet) -> bool {
    net.prefix_len() >= 8
}

/// The host's routes in all tables, and its routing rules.
#[derive(Default)]
struct Routing {
    routes: Vec<Route>,
    rules: Vec<Rule>,
}

impl Routing {
    /// Iterates over the destinations for which the host has a route or rule of its own.
    fn specific(&self) -> impl Iterator<Item = IpNet> {
        let routes = self.routes.iter().map(|route| (route.table, route.destination));
        // Ignore rules that select the main table, because they only exempt their destination from
        // a VPN.
        let rules = self.rules.iter().filter(|rule| rule.table != u32::from(libc::RT_TABLE_MAIN));
        let destinations = routes.chain(rules.map(|rule| (rule.table, rule.to)));
        destinations
            .filter_map(|(table, to)| to.filter(|to| table != UPLINK_TABLE && is_specific(to)))
    }

    /// Returns the destination, link and next hop of each route to containers.
    fn installed(&self) -> BTreeSet<(IpNet, u32, IpAddr)> {
        let multipath =
            self.routes.iter().filter(|route| route.table == UPLINK_TABLE && route.link.is_none());
        let paths = multipath.cloned().flat_map(Route::paths);
        paths.filter_map(|path| Some((path.destination?, path.link?, path.gateway?))).collect_tree()
    }

    /// Returns the index of the uplink whose other end is `via`, once it is up and has its address.
    fn link_to(&self, via: IpAddr) -> Option<u32> {
        let pair = IpNet::from(via).supernet();
        self.routes.iter().find(|route| route.is_main() && route.destination == pair)?.link
    }
}

#[derive(Clone, Copy, Debug)]
enum RouteOp {
    Replace { to: IpNet, link: u32, via: IpAddr },
    Remove(IpNet),
}

struct KernelRoutes<'a>(&'a mut Netlink<InHost>);

impl KernelTable for KernelRoutes<'_> {
    const TABLE: Table = Table::Rules;
    type State = Routing;
    type Op = RouteOp;

    fn read(&mut self) -> Result<Routing, KernelError> {
        let mut routing = Routing::default();
        for family in [AddressFamily::Inet, AddressFamily::Inet6] {
            routing.routes.extend(self.0.routes_of(family, None)?);
            routing.rules.extend(self.0.rules(family)?);
        }
        // Skip cached path MTUs, which the dump lists as routes to single addresses.
        routing.routes.retain(|route| !route.header.flags.contains(RouteFlags::Cloned));
        Ok(routing)
    }

    fn apply(&mut self, ops: &[RouteOp]) -> Vec<Result<(), KernelError>> {
        let apply = |op: &RouteOp| match *op {
            RouteOp::Replace { to, link, via } => {
                // For IPv6, use the link-local address as the second next hop, because the kernel
                // rejects two equal ones.
                let again = if via.is_ipv4() { via } else { NETWORK_LINK_LOCAL.into() };
                let hops = [via, again].map(|gateway| next_hop(link, gateway));
                let mut route = route(to);
                route.attributes.push(RouteAttribute::MultiPath(hops.into()));
                Ok(self.0.replace_route(route)?)
            }
            RouteOp::Remove(to) => Ok(self.0.delete_route(route(to))?),
        };
        ops.iter().map(apply).collect()
    }
}

fn route(to: IpNet) -> RouteMessage {
    let mut route = towards(RouteMessageBuilder::<IpAddr>::new_static().build(), to, None);
    route.attributes.push(RouteAttribute::Table(UPLINK_TABLE));
    route
}

fn next_hop(link: u32, gateway: IpAddr) -> RouteNextHop {
    let mut hop = RouteNextHop::default();
    hop.interface_index = link;
    hop.attributes.push(RouteNextHopAttribute::Gateway(gateway.into()));
    hop
}

impl fmt::Display for RouteOp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Replace { to, via, .. } => {
                write!(f, "route replace {to} table {UPLINK_TABLE} nexthop via {via}")
            }
            Self::Remove(to) => write!(f, "route del {to} table {UPLINK_TABLE}"),
        }
    }
}

/// The source in the route lookup of a socket that has no address yet.
const UNBOUND: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_routes_are_cut_out_of_a_subnet() {
        let rest = |taken| without(net("10.32.0.0/24"), &[net(taken)]);
        assert_eq!(rest("10.33.0.0/16"), [net("10.32.0.0/24")]);
        assert_eq!(rest("10.32.0.64/26"), ["10.32.0.0/26", "10.32.0.128/25"].map(net));
        assert_eq!(rest("10.32.0.7/32").len(), 8);
        assert!(rest("10.0.0.0/8").is_empty());
    }

    #[test]
    fn subnets_share_rules_that_spare_the_nat_addresses() {
        let subnet = |n: u8| (net(&format!("10.32.{n}.0/24")), [169, 254, 192, 2 * n + 1].into());
        let subnets = (0..100).map(subnet).collect();
        let routes = ContainerRoutes { subnets, ..ContainerRoutes::default() };
        let pools = UplinkPools {
            nat_ranges: vec![net("10.119.0.0/16")],
            links: vec![net("169.254.192.0/18")],
        };
        let rules = routes.rules(&pools);
        let expected = ["0.0.0.0/32", "169.254.192.0/18"]
            .map(|from| format!("priority 0 iif lo from {from} to 10.0.0.0/10 lookup 30566"));
        assert_eq!(rules.iter().map(Rule::to_string).collect::<Vec<_>>(), expected);
    }

    fn net(text: &str) -> IpNet {
        text.parse().unwrap()
    }
}
