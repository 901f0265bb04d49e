//! Reads, adds and deletes routes over rtnetlink.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use ipnet::IpNet;
use netlink_packet_core::{
    DecodeError, NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE, NetlinkDeserializable, NetlinkHeader,
};
use netlink_packet_route::{
    AddressFamily, RouteNetlinkMessage,
    route::{
        RouteAddress, RouteAttribute, RouteHeader, RouteMessage, RouteNextHop,
        RouteNextHopAttribute, RouteType,
    },
};
use rtnetlink::RouteMessageBuilder;
use weft_model::CollectTree as _;

use crate::sys::{
    link::family,
    namespace::Namespace,
    netlink::{AnyNetlink, Netlink, NetlinkError, ignore_existing, ignore_missing},
};

/// The attributes of a route that the data plane uses.
#[derive(Clone, Debug, Default)]
pub(crate) struct Route {
    pub(crate) header: RouteHeader,
    /// `None` for a default route.
    pub(crate) destination: Option<IpNet>,
    pub(crate) gateway: Option<IpAddr>,
    /// The index of the egress interface.
    pub(crate) link: Option<u32>,
    pub(crate) source: Option<IpAddr>,
    pub(crate) metric: u32,
    pub(crate) table: u32,
    hops: Vec<RouteNextHop>,
}

impl NetlinkDeserializable for Route {
    fn deserialize(header: &NetlinkHeader, payload: &[u8]) -> Result<Self, DecodeError> {
        let message = RouteNetlinkMessage::deserialize(header, payload)?;
        let RouteNetlinkMessage::NewRoute(RouteMessage { header, attributes, .. }) = message else {
            return Err("expected a route".into());
        };
        Ok(Self { table: header.table.into(), header, ..Self::default() }.with(attributes))
    }
}

impl Route {
    pub(crate) fn is_main(&self) -> bool {
        self.header.table == RouteHeader::RT_TABLE_MAIN
    }

    pub(crate) fn is_default(&self) -> bool {
        self.header.destination_prefix_length == 0
    }

    fn is_local_for(&self, ip: IpAddr) -> bool {
        self.header.kind == RouteType::Local && self.destination.is_some_and(|to| to.addr() == ip)
    }

    /// Splits a multipath route into one route for each next hop.
    pub(crate) fn paths(mut self) -> Vec<Self> {
        let hops = std::mem::take(&mut self.hops).into_iter();
        let path = |hop: RouteNextHop| {
            let gateway = hop.attributes.iter().find_map(|attribute| match attribute {
                RouteNextHopAttribute::Gateway(address) => ip(address),
                _ => None,
            });
            Self { link: Some(hop.interface_index), gateway, ..self.clone() }
        };
        if hops.len() == 0 { vec![self] } else { hops.map(path).collect() }
    }

    fn with(mut self, attributes: Vec<RouteAttribute>) -> Self {
        let length = self.header.destination_prefix_length;
        for attribute in attributes {
            match attribute {
                RouteAttribute::Destination(to) => {
                    self.destination = ip(&to).and_then(|ip| IpNet::new(ip, length).ok())
                }
                RouteAttribute::Gateway(address) => self.gateway = ip(&address),
                RouteAttribute::Oif(index) => self.link = Some(index),
                RouteAttribute::PrefSource(address) => self.source = ip(&address),
                RouteAttribute::Priority(metric) => self.metric = metric,
                RouteAttribute::Table(table) => self.table = table,
                RouteAttribute::MultiPath(hops) => self.hops = hops,
                _ => {}
            }
        }
        self
    }
}

/// Adds a route in `sandbox` to `destination` via `gateway` on `ifname`. Among routes to the same
/// destination, the lowest metric wins. Succeeds if the route already exists.
///
/// # Errors
///
/// Fails if the sandbox or interface no longer exists, or if the gateway is outside the interface's
/// subnet.
pub fn add_route(
    sandbox: &Namespace,
    ifname: &str,
    destination: IpNet,
    gateway: IpAddr,
    metric: Option<u32>,
) -> Result<(), NetlinkError> {
    let mut netlink = Netlink::in_sandbox(sandbox)?;
    let route = default_route(netlink.index(ifname)?, gateway);
    netlink.add_route(towards(route, destination, metric))
}

impl AnyNetlink {
    /// Returns the index of the egress interface for `ip`, or `None` if there is no route.
    pub(crate) fn egress_link(&mut self, ip: IpAddr) -> Result<Option<u32>, NetlinkError> {
        Ok(self.route_to(ip)?.and_then(|route| route.link))
    }

    /// Returns the route that the kernel chooses for `ip`, if any.
    pub(crate) fn route_to(&mut self, ip: IpAddr) -> Result<Option<Route>, NetlinkError> {
        self.look_up(towards(RouteMessage::default(), ip.into(), None))
    }

    /// Returns the route that the kernel chooses for the packet that `request` describes, if any.
    pub(crate) fn look_up(&mut self, request: RouteMessage) -> Result<Option<Route>, NetlinkError> {
        match self.get(RouteNetlinkMessage::GetRoute(request)) {
            Err(NetlinkError::Refused { .. }) => Ok(None),
            route => route.map(Some),
        }
    }

    /// Returns the routes of `family` in all tables, or only those on the link with `index`.
    pub(crate) fn routes_of(
        &mut self,
        family: AddressFamily,
        index: Option<u32>,
    ) -> Result<Vec<Route>, NetlinkError> {
        let mut request = RouteMessage::default();
        request.header.address_family = family;
        request.attributes.extend(index.map(RouteAttribute::Oif));
        let request = RouteNetlinkMessage::GetRoute(request);
        let mut routes: Vec<Route> =
            if index.is_some() { self.dump_matching(&request)? } else { self.dump(&request)? };

        // Filter again, because a kernel without IPv6 responds with the routes of the other families.
        routes.retain(|route| {
            route.header.address_family == family && (index.is_none() || route.link == index)
        });
        Ok(routes)
    }

    /// Adds a route. Succeeds if it already exists.
    pub(crate) fn add_route(&mut self, route: RouteMessage) -> Result<(), NetlinkError> {
        ignore_existing(
            self.request(RouteNetlinkMessage::NewRoute(route), NLM_F_CREATE | NLM_F_EXCL),
        )
    }

    /// Returns the gateway and interface index of each default route in the main table.
    pub(crate) fn default_routes(&mut self) -> Result<Vec<(IpAddr, u32)>, NetlinkError> {
        let routes = self.unicast_routes()?;
        let routes = routes.iter().filter(|route| route.is_main() && route.is_default());
        Ok(routes.filter_map(|route| route.gateway.zip(route.link)).collect())
    }

    /// Returns the index of each interface that can carry traffic to the Internet: those of the
    /// default routes in any table, and of the two /1 routes with which VPNs override them.
    pub(crate) fn default_links(&mut self) -> Result<BTreeSet<u32>, NetlinkError> {
        let routes = self.unicast_routes()?;
        let routes = routes.iter().filter(|route| route.header.destination_prefix_length <= 1);
        Ok(routes.filter_map(|route| route.link).collect_tree())
    }

    /// Returns whether `ip` has a local route, so that packets to it are delivered locally.
    pub(crate) fn has_local_route(&mut self, ip: IpAddr) -> Result<bool, NetlinkError> {
        Ok(self.routes_of(family(ip), None)?.iter().any(|route| route.is_local_for(ip)))
    }

    /// Returns the IPv4 and IPv6 unicast routes of the main table, one for each next hop. If the
    /// main table has no default route for a family, the result also includes that family's default
    /// routes from the other tables.
    pub(crate) fn routes(&mut self) -> Result<Vec<Route>, NetlinkError> {
        let mut routes = self.unicast_routes()?;
        let defaults = routes.iter().filter(|route| route.is_main() && route.is_default());
        let families_with_default: Vec<_> =
            defaults.map(|route| route.header.address_family).collect();

        routes.retain(|route| {
            let needs_default = !families_with_default.contains(&route.header.address_family);
            route.is_main() || (needs_default && route.is_default())
        });
        Ok(routes)
    }

    /// Returns the unicast routes of all tables, one for each next hop.
    pub(crate) fn unicast_routes(&mut self) -> Result<Vec<Route>, NetlinkError> {
        let mut paths = Vec::new();
        for (family, external) in EXTERNAL {
            let mut routes = self.routes_of(family, None)?;
            routes.retain(|route| route.header.kind == RouteType::Unicast);
            for mut path in routes.into_iter().flat_map(Route::paths) {
                // Look up the interface if the route has only the ID of a nexthop object, as it
                // does with `nexthop_compat_mode=0`.
                if path.is_default() && path.link.is_none() {
                    path.link = self.egress_link(external)?;
                }
                paths.push(path);
            }
        }
        Ok(paths)
    }

    /// Returns whether the link with `index` has a local route for `::1`.
    pub(crate) fn has_loopback_route(&mut self, index: u32) -> Result<bool, NetlinkError> {
        let routes = self.routes_of(AddressFamily::Inet6, Some(index))?;
        Ok(routes.iter().any(|route| route.is_local_for(Ipv6Addr::LOCALHOST.into())))
    }

    /// Adds a local route for `::1` on the link with `index`. Succeeds if the route already exists.
    ///
    /// IPv6 delivers to `::1` only on a link that has such a route. The kernel still drops packets
    /// that arrive with that destination, so only packets translated by DNAT use the route.
    pub(crate) fn add_loopback_route(&mut self, index: u32) -> Result<(), NetlinkError> {
        let message = RouteMessageBuilder::<Ipv6Addr>::new_static()
            .destination_prefix(Ipv6Addr::LOCALHOST, 128)
            .output_interface(index)
            .table_id(libc::RT_TABLE_LOCAL.into())
            .kind(RouteType::Local)
            // A high metric keeps the loopback interface's own route preferred for other traffic.
            .priority(LOOPBACK_METRIC)
            .build();
        // Omit `NLM_F_EXCL`, with which the kernel would reject the route because other uplinks
        // already have a route to `::1`.
        ignore_existing(self.request(RouteNetlinkMessage::NewRoute(message), NLM_F_CREATE))
    }

    /// Adds a route, or replaces the one with the same table, destination and metric.
    pub(crate) fn replace_route(&mut self, route: RouteMessage) -> Result<(), NetlinkError> {
        self.request(RouteNetlinkMessage::NewRoute(route), NLM_F_CREATE | NLM_F_REPLACE)
    }

    /// Deletes a route. Succeeds if it does not exist.
    pub(crate) fn delete_route(&mut self, route: RouteMessage) -> Result<(), NetlinkError> {
        ignore_missing(self.request(RouteNetlinkMessage::DelRoute(route), 0))
    }

    /// Adds a default route via `gateway` on the link with `index`. With `replace`, an existing
    /// default route is replaced.
    pub(crate) fn add_default_route(
        &mut self,
        index: u32,
        gateway: IpAddr,
        replace: bool,
    ) -> Result<(), NetlinkError> {
        let mode = if replace { NLM_F_REPLACE } else { NLM_F_EXCL };
        let message = RouteNetlinkMessage::NewRoute(default_route(index, gateway));
        self.request(message, NLM_F_CREATE | mode)
    }

    /// Deletes a default route. Succeeds if the route does not exist.
    pub(crate) fn delete_default_route(
        &mut self,
        index: u32,
        gateway: IpAddr,
    ) -> Result<(), NetlinkError> {
        self.delete_route(default_route(index, gateway))
    }
}

fn ip(address: &RouteAddress) -> Option<IpAddr> {
    match address {
        RouteAddress::Inet(ip) => Some(IpAddr::V4(*ip)),
        RouteAddress::Inet6(ip) => Some(IpAddr::V6(*ip)),
        _ => None,
    }
}

/// Builds a static default route in the main table.
pub(crate) fn default_route(index: u32, gateway: IpAddr) -> RouteMessage {
    RouteMessageBuilder::<IpAddr>::new_static().gateway(gateway).output_interface(index).build()
}

/// Sets the destination and the metric of `route`.
pub(crate) fn towards(mut route: RouteMessage, to: IpNet, metric: Option<u32>) -> RouteMessage {
    route.header.address_family = family(to.addr());
    route.header.destination_prefix_length = to.prefix_len();
    route.attributes.push(RouteAttribute::Destination(to.network().into()));
    route.attributes.extend(metric.map(RouteAttribute::Priority));
    route
}

const LOOPBACK_METRIC: u32 = 4096;

/// A documentation address of each family, for route lookups that only a default route matches.
pub(crate) const EXTERNAL: [(AddressFamily, IpAddr); 2] = [
    (AddressFamily::Inet, IpAddr::V4(Ipv4Addr::new(203, 0, 113, 1))),
    (AddressFamily::Inet6, IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 1))),
];
