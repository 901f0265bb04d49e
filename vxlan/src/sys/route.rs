//! Reads, adds and deletes routes over rtnetlink.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use ipnet::IpNet;
use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE};
use netlink_packet_route::{
    AddressFamily, RouteNetlinkMessage,
    route::{RouteAddress, RouteAttribute, RouteHeader, RouteMessage, RouteProtocol, RouteType},
};
use rtnetlink::RouteMessageBuilder;

use crate::sys::{
    link::family,
    namespace::Namespace,
    netlink::{Netlink, NetlinkError, ignore_existing, ignore_missing},
};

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
    let mut netlink = Netlink::open(sandbox)?;
    let mut message = default_route(netlink.index(ifname)?, gateway);
    message.header.destination_prefix_length = destination.prefix_len();
    message.attributes.push(RouteAttribute::Destination(destination.network().into()));
    message.attributes.extend(metric.map(RouteAttribute::Priority));
    let message = RouteNetlinkMessage::NewRoute(message);
    ignore_existing(netlink.request(message, NLM_F_CREATE | NLM_F_EXCL))
}

impl Netlink {
    /// Returns the index of the egress interface for `ip`, or `None` if there is no route.
    pub(crate) fn egress_link(&mut self, ip: IpAddr) -> Result<Option<u32>, NetlinkError> {
        let mut message = RouteMessage::default();
        message.header.address_family = family(ip);
        message.header.destination_prefix_length = if ip.is_ipv4() { 32 } else { 128 };
        message.attributes.push(RouteAttribute::Destination(ip.into()));
        match self.get(RouteNetlinkMessage::GetRoute(message)) {
            Ok(RouteNetlinkMessage::NewRoute(route)) => Ok(out_interface(&route)),
            Ok(_) | Err(NetlinkError::Refused { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns the gateway and interface index of each default route in the main table.
    pub(crate) fn default_routes(&mut self) -> Result<Vec<(IpAddr, u32)>, NetlinkError> {
        let routes = self.unicast_routes()?;
        let routes = routes.iter().filter(|route| is_main(route) && is_default(route));
        Ok(routes.filter_map(|route| Some((gateway(route)?, out_interface(route)?))).collect())
    }

    /// Returns the index of each interface that can carry traffic to the Internet: those of the
    /// default routes in any table, and of the two /1 routes with which VPNs override them.
    pub(crate) fn default_links(&mut self) -> Result<BTreeSet<u32>, NetlinkError> {
        let routes = self.unicast_routes()?;
        let routes = routes.iter().filter(|route| route.header.destination_prefix_length <= 1);
        Ok(routes.filter_map(out_interface).collect())
    }

    /// Returns whether `ip` has a local route, so that packets to it are delivered locally.
    pub(crate) fn has_local_route(&mut self, ip: IpAddr) -> Result<bool, NetlinkError> {
        let mut all = RouteMessage::default();
        all.header.address_family = family(ip);
        let routes = self.dump(&RouteNetlinkMessage::GetRoute(all))?;
        Ok(routes.iter().any(|message| match message {
            RouteNetlinkMessage::NewRoute(route) => {
                route.header.kind == RouteType::Local && destination(route) == Some(ip)
            }
            _ => false,
        }))
    }

    /// Returns the IPv4 and IPv6 unicast routes of the main table, one for each next hop. For a
    /// family without a default route there, it adds the default routes of the other tables.
    pub(crate) fn routes(&mut self) -> Result<Vec<RouteMessage>, NetlinkError> {
        let mut routes = self.unicast_routes()?;
        let defaults = routes.iter().filter(|route| is_main(route) && is_default(route));
        let routed: Vec<_> = defaults.map(|route| route.header.address_family).collect();
        routes.retain(|route| is_main(route) || !routed.contains(&route.header.address_family));
        routes.retain(|route| is_main(route) || is_default(route));
        Ok(routes)
    }

    /// Returns the unicast routes of all tables, one for each next hop.
    pub(crate) fn unicast_routes(&mut self) -> Result<Vec<RouteMessage>, NetlinkError> {
        let mut found = Vec::new();
        for (family, external) in EXTERNAL {
            let mut all = RouteMessage::default();
            all.header.address_family = family;
            for message in self.dump(&RouteNetlinkMessage::GetRoute(all))? {
                let RouteNetlinkMessage::NewRoute(route) = message else { continue };
                // A kernel without IPv6 responds with the routes of the other families.
                if route.header.kind != RouteType::Unicast || route.header.address_family != family
                {
                    continue;
                }
                for mut path in paths(route) {
                    // With `nexthop_compat_mode=0`, a route has only the ID of a nexthop object.
                    if is_default(&path) && out_interface(&path).is_none() {
                        let link = self.egress_link(external)?;
                        path.attributes.extend(link.map(RouteAttribute::Oif));
                    }
                    found.push(path);
                }
            }
        }
        Ok(found)
    }

    /// Returns whether the link with `index` has a local route for `::1`.
    pub(crate) fn has_loopback_route(&mut self, index: u32) -> Result<bool, NetlinkError> {
        let mut all = RouteMessage::default();
        all.header.address_family = AddressFamily::Inet6;
        all.attributes.push(RouteAttribute::Oif(index));
        let routes = self.dump_matching(&RouteNetlinkMessage::GetRoute(all))?;
        let wanted = IpAddr::V6(Ipv6Addr::LOCALHOST);
        Ok(routes.iter().any(|message| match message {
            RouteNetlinkMessage::NewRoute(route) => {
                route.header.kind == RouteType::Local
                    && destination(route) == Some(wanted)
                    && out_interface(route) == Some(index)
            }
            _ => false,
        }))
    }

    /// Adds a local route for `::1` on the link with `index`. Succeeds if the route already exists.
    ///
    /// IPv6 delivers to `::1` only on a link that has such a route. The kernel still drops packets
    /// that arrive with that destination, so only packets translated by DNAT use the route.
    pub(crate) fn add_loopback_route(&mut self, index: u32) -> Result<(), NetlinkError> {
        let message = RouteMessageBuilder::<Ipv6Addr>::new()
            .destination_prefix(Ipv6Addr::LOCALHOST, 128)
            .output_interface(index)
            .table_id(libc::RT_TABLE_LOCAL.into())
            .kind(RouteType::Local)
            // A high metric keeps the loopback interface's own route preferred for other traffic.
            .priority(LOOPBACK_METRIC)
            .build();
        // No `NLM_F_EXCL`, because other uplinks have the same route.
        ignore_existing(self.request(RouteNetlinkMessage::NewRoute(message), NLM_F_CREATE))
    }

    /// Returns the destination and gateway of each route that [`add_own_route`] has added to the
    /// link with `index`.
    ///
    /// [`add_own_route`]: Self::add_own_route
    pub(crate) fn own_routes(&mut self, index: u32) -> Result<Vec<(IpNet, IpAddr)>, NetlinkError> {
        let mut found = Vec::new();
        for (family, _) in EXTERNAL {
            let mut all = RouteMessage::default();
            all.header.address_family = family;
            all.attributes.push(RouteAttribute::Oif(index));
            for message in self.dump_matching(&RouteNetlinkMessage::GetRoute(all))? {
                let RouteNetlinkMessage::NewRoute(route) = message else { continue };
                if route.header.protocol == OWN_PROTOCOL && out_interface(&route) == Some(index) {
                    let len = route.header.destination_prefix_length;
                    let net = destination(&route).and_then(|ip| IpNet::new(ip, len).ok());
                    found.extend(net.zip(gateway(&route)));
                }
            }
        }
        Ok(found)
    }

    /// Adds a route that is marked as weft's, or replaces weft's route to the same destination.
    pub(crate) fn add_own_route(
        &mut self,
        index: u32,
        to: IpNet,
        gateway: IpAddr,
    ) -> Result<(), NetlinkError> {
        let message = RouteNetlinkMessage::NewRoute(own_route(index, to, gateway));
        self.request(message, NLM_F_CREATE | NLM_F_REPLACE)
    }

    /// Deletes one of weft's routes. Succeeds if the route does not exist.
    pub(crate) fn delete_own_route(
        &mut self,
        index: u32,
        to: IpNet,
        gateway: IpAddr,
    ) -> Result<(), NetlinkError> {
        let message = RouteNetlinkMessage::DelRoute(own_route(index, to, gateway));
        ignore_missing(self.request(message, 0))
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
        let message = RouteNetlinkMessage::DelRoute(default_route(index, gateway));
        ignore_missing(self.request(message, 0))
    }
}

/// Splits a multipath route into one route for each next hop.
fn paths(mut route: RouteMessage) -> Vec<RouteMessage> {
    let mut hops = Vec::new();
    route.attributes.retain_mut(|attribute| {
        let RouteAttribute::MultiPath(own) = attribute else { return true };
        hops.append(own);
        false
    });
    if hops.is_empty() {
        return vec![route];
    }
    let paths = hops.into_iter().map(|hop| {
        let mut path = route.clone();
        path.attributes.push(RouteAttribute::Oif(hop.interface_index));
        path.attributes.extend(hop.attributes);
        path
    });
    paths.collect()
}

fn is_main(route: &RouteMessage) -> bool {
    route.header.table == RouteHeader::RT_TABLE_MAIN
}

fn is_default(route: &RouteMessage) -> bool {
    route.header.destination_prefix_length == 0
}

pub(crate) fn gateway(route: &RouteMessage) -> Option<IpAddr> {
    route.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Gateway(address) => ip(address),
        _ => None,
    })
}

pub(crate) fn destination(route: &RouteMessage) -> Option<IpAddr> {
    route.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Destination(address) => ip(address),
        _ => None,
    })
}

pub(crate) fn out_interface(route: &RouteMessage) -> Option<u32> {
    route.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Oif(index) => Some(*index),
        _ => None,
    })
}

pub(crate) fn ip(address: &RouteAddress) -> Option<IpAddr> {
    match address {
        RouteAddress::Inet(ip) => Some(IpAddr::V4(*ip)),
        RouteAddress::Inet6(ip) => Some(IpAddr::V6(*ip)),
        _ => None,
    }
}

/// Builds a static default route in the main table.
pub(crate) fn default_route(index: u32, gateway: IpAddr) -> RouteMessage {
    let mut message = match gateway {
        IpAddr::V4(ip) => RouteMessageBuilder::<Ipv4Addr>::new().gateway(ip).build(),
        IpAddr::V6(ip) => RouteMessageBuilder::<Ipv6Addr>::new().gateway(ip).build(),
    };
    message.attributes.push(RouteAttribute::Oif(index));
    message
}

fn own_route(index: u32, to: IpNet, gateway: IpAddr) -> RouteMessage {
    let mut message = default_route(index, gateway);
    message.header.protocol = OWN_PROTOCOL;
    message.header.destination_prefix_length = to.prefix_len();
    message.attributes.push(RouteAttribute::Destination(to.network().into()));
    message.attributes.push(RouteAttribute::Priority(OWN_METRIC));
    message
}

/// The protocol number of weft's routes in the host's namespace.
const OWN_PROTOCOL: RouteProtocol = RouteProtocol::Other(119);
/// An unusual metric, because a route replaces any other with the same destination and metric.
const OWN_METRIC: u32 = 1119;
const LOOPBACK_METRIC: u32 = 4096;

/// A documentation address of each family, for route lookups that only a default route matches.
const EXTERNAL: [(AddressFamily, IpAddr); 2] = [
    (AddressFamily::Inet, IpAddr::V4(Ipv4Addr::new(203, 0, 113, 1))),
    (AddressFamily::Inet6, IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 1))),
];
