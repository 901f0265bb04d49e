//! Inspects the underlay: the host's own interfaces, addresses and routes.

mod addresses;
mod link_changes;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use ipnet::IpNet;
use libc::NETLINK_ROUTE;
use netlink_packet_route::{AddressFamily, link::InfoKind};
use netlink_sys::Socket;
use weft_model::{CollectTree as _, VtepAddr};

pub use self::addresses::{HostAddress, InterfaceKind, UnstableAddresses, host_addresses};
pub(crate) use self::link_changes::LinkChanges;
use crate::{
    EXPOSED_PREFIX, NetlinkError, Prefix,
    sys::{
        link::{Link, family},
        namespace::Namespace,
        netlink::{InHost, Netlink, drain, subscribe},
        route::{EXTERNAL, Route},
    },
    tables::{
        uplink::{HOST_PREFIX, TRANSIT_PREFIX, UPLINK_TABLE},
        vtep::is_tap,
    },
};

/// The underlay interface that has a VTEP address, and the host's related routing state.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Underlay {
    pub ifname: String,
    /// The subnet of the VTEP address.
    pub subnet: IpNet,
    /// The smallest MTU, in bytes, of the egress interfaces towards other hosts. The VTEP address
    /// may be on another interface, such as `lo`.
    pub mtu: u32,
    /// The destinations of the host's routes, which a new network should not overlap. Excludes
    /// default routes and routes to weft's networks.
    pub routes: Vec<IpNet>,
    /// The host's addresses, sorted. Excludes loopback addresses, IPv6 link-local addresses and
    /// those of weft's interfaces.
    pub addresses: Vec<IpAddr>,
}

impl Underlay {
    /// Finds the interface in `host` that has `vtep`, and the egress interfaces towards `peers`.
    ///
    /// # Errors
    ///
    /// Fails if no interface has the address or a netlink request fails.
    pub fn of(vtep: VtepAddr, peers: &[VtepAddr], host: &Namespace) -> Result<Self, UnderlayError> {
        let mut netlink = Netlink::in_host(host)?;
        let links = netlink.links()?;
        let addresses = netlink.all_addresses()?;

        let address = addresses.iter().find(|(_, prefix)| prefix.ip == vtep.ip());
        let (index, prefix) = address.ok_or(UnderlayError::NoSuchAddress { vtep })?;
        let vtep_link = links.values().find(|link| link.index == *index);
        let vtep_link = vtep_link.ok_or(UnderlayError::NoSuchAddress { vtep })?;

        // Collect the interfaces that lead to the peers. If there are none, assume the VTEP's own
        // interface. If that leaves only `lo`, use the interfaces of the default routes.
        let routes = netlink.routes()?;
        let mut egress = BTreeSet::new();
        for peer in peers.iter().filter(|peer| **peer != vtep) {
            egress.extend(netlink.egress_link(peer.ip())?);
        }
        if egress.is_empty() {
            egress.insert(vtep_link.index);
        }
        if egress.iter().all(|index| is_loopback(&links, *index)) {
            egress =
                default_routes(&routes).into_iter().filter_map(|route| route.link).collect_tree();
        }

        let egress_links = links.values().filter(|link| egress.contains(&link.index));
        Ok(Self {
            ifname: vtep_link.name.clone(),
            subnet: subnet(*prefix),
            mtu: egress_links.map(|link| link.mtu).min().unwrap_or(DEFAULT_MTU),
            routes: destinations(&routes, &links),
            addresses: reachable(&addresses, &links),
        })
    }

    /// Reads the state of `host` while it lacks its VTEP address, which was in `subnet` on
    /// `ifname`.
    ///
    /// # Errors
    ///
    /// Fails if a netlink request fails.
    pub fn absent(ifname: &str, subnet: IpNet, host: &Namespace) -> Result<Self, UnderlayError> {
        let mut netlink = Netlink::in_host(host)?;
        let links = netlink.links()?;
        Ok(Self {
            ifname: ifname.to_owned(),
            subnet,
            mtu: links.get(ifname).map_or(DEFAULT_MTU, |link| link.mtu),
            routes: destinations(&netlink.routes()?, &links),
            addresses: reachable(&netlink.all_addresses()?, &links),
        })
    }
}

/// Returns the addresses at which a container can reach the host through its gateway.
fn reachable(addresses: &[(u32, Prefix)], links: &BTreeMap<String, Link>) -> Vec<IpAddr> {
    let is_routed = |ip: &IpAddr| match ip {
        IpAddr::V4(ip) => !ip.is_loopback(),
        IpAddr::V6(ip) => !ip.is_loopback() && !ip.is_unicast_link_local(),
    };
    let links = links.values().filter(|link| !is_ours(link));
    let ips = links.flat_map(|link| addresses_on(link.index, addresses)).map(|prefix| prefix.ip);
    ips.filter(is_routed).collect_tree::<BTreeSet<_>>().into_iter().collect()
}

/// A subscription to changes of the host's interfaces, addresses and routes.
pub struct UnderlayChanges(Socket);

impl UnderlayChanges {
    /// Subscribes to changes in `host`.
    ///
    /// # Errors
    ///
    /// Fails if the netlink socket cannot be opened.
    pub fn follow(host: &Namespace) -> Result<Self, NetlinkError> {
        host.run(|| {
            let socket = Socket::new(NETLINK_ROUTE)?;
            subscribe(&socket, &CHANGES)?;
            Ok(Self(socket))
        })
    }

    /// Returns whether any change occurred since the last call.
    pub fn have_come(&self) -> bool {
        drain(&self.0, (), |_| Some(())).is_some()
    }
}

const CHANGES: [u32; 6] = [
    libc::RTNLGRP_LINK,
    libc::RTNLGRP_IPV4_IFADDR,
    libc::RTNLGRP_IPV4_ROUTE,
    libc::RTNLGRP_IPV4_RULE,
    libc::RTNLGRP_IPV6_IFADDR,
    libc::RTNLGRP_IPV6_ROUTE,
];

/// Returns the address to advertise to peers when none is configured.
///
/// This is the `src` of the default route or the first address of its interface, preferring IPv4,
/// or else the first global address. A stable address replaces a temporary or deprecated one of the
/// same interface.
///
/// # Errors
///
/// Fails if the host has no such address or a netlink request fails.
pub fn advertise_address(host: &Namespace) -> Result<VtepAddr, UnderlayError> {
    let mut netlink = Netlink::in_host(host)?;
    let links = netlink.links()?;
    let addresses = addresses::candidates(&mut netlink)?;
    if let Some(ip) = by_default_route(&netlink.routes()?, &addresses, |_| true) {
        return Ok(ip.into());
    }

    for link in links.values().filter(|link| link.up && !is_ours(link)) {
        let global = addresses_on(link.index, &addresses).filter(|prefix| is_global(prefix.ip));
        if let Some(prefix) = global.min_by_key(|prefix| prefix.ip.is_ipv6()) {
            return Ok(prefix.ip.into());
        }
    }
    Err(UnderlayError::NoAddress)
}

/// Returns the stable source address that the kernel selects for the default route, if that route
/// has no `src`. It need not be the interface's first address, which [`advertise_address`] returns.
pub fn route_source(host: &Namespace) -> Result<Option<IpAddr>, UnderlayError> {
    let mut netlink = Netlink::in_host(host)?;
    let routes = netlink.routes()?;
    let addresses = addresses::candidates(&mut netlink)?;
    let best = default_routes(&routes).first().copied();
    let Some(route @ Route { link: Some(link), source: None, .. }) = best else { return Ok(None) };

    // Ask the kernel for its route to the gateway, and then to an external address. Skip a
    // link-local gateway, which is usual in IPv6, because its route has a link-local source.
    let gateway = route.gateway.filter(|ip| is_global(*ip));
    let external = EXTERNAL
        .into_iter()
        .filter(|(family, _)| *family == route.header.address_family)
        .map(|(_, ip)| ip);

    for to in gateway.into_iter().chain(external) {
        let Some(source) = netlink.route_to(to)?.and_then(|route| route.source) else { continue };
        // If the kernel prefers a temporary address, take a stable one from the same subnet.
        let stable = addresses_on(*link, &addresses)
            .filter(|prefix| is_global(prefix.ip) && subnet(*prefix).contains(&source))
            .min_by_key(|prefix| prefix.ip != source);
        if let Some(prefix) = stable {
            return Ok(Some(prefix.ip));
        }
    }
    Ok(None)
}

/// Finds a replacement for an address in `subnet` that was removed from `ifname`.
///
/// Prefers an address in the same subnet, then one on the same interface, then the source address
/// of the default route. Returns `None` if the host currently has no address of that family.
///
/// # Errors
///
/// Fails if a netlink request fails.
pub fn successor(
    ifname: &str,
    subnet: IpNet,
    host: &Namespace,
) -> Result<Option<VtepAddr>, UnderlayError> {
    let mut netlink = Netlink::in_host(host)?;
    let links = netlink.links()?;
    let addresses = addresses::candidates(&mut netlink)?;
    let v4 = subnet.addr().is_ipv4();
    let fits = |ip: IpAddr| ip.is_ipv4() == v4 && is_global(ip);

    let in_subnet = addresses
        .iter()
        .find(|(_, prefix)| prefix.len > 0 && self::subnet(*prefix) == subnet)
        .map(|(_, prefix)| prefix.ip);
    let on_link = links.get(ifname).and_then(|link| {
        addresses_on(link.index, &addresses).map(|prefix| prefix.ip).find(|ip| fits(*ip))
    });
    let by_default = by_default_route(&netlink.routes()?, &addresses, fits);

    Ok(in_subnet.or(on_link).or(by_default).map(VtepAddr::from))
}

/// Returns the source address of the best default route whose source satisfies `fits`.
fn by_default_route(
    routes: &[Route],
    addresses: &[(u32, Prefix)],
    fits: impl Fn(IpAddr) -> bool,
) -> Option<IpAddr> {
    default_routes(routes).into_iter().find_map(|route| {
        let global = |prefix: &Prefix| {
            family(prefix.ip) == route.header.address_family && is_global(prefix.ip)
        };
        let source = route.source.filter(|ip| addresses.iter().any(|(_, prefix)| prefix.ip == *ip));
        let ip = source.or_else(|| Some(addresses_on(route.link?, addresses).find(global)?.ip))?;
        fits(ip).then_some(ip)
    })
}

/// Returns the default routes that have an interface, in order of preference: IPv4 first, then by
/// metric. The interface and source address only make the order stable.
fn default_routes(routes: &[Route]) -> Vec<&Route> {
    let mut defaults: Vec<_> =
        routes.iter().filter(|route| route.is_default() && route.link.is_some()).collect();
    defaults.sort_by_key(|route| {
        (
            route.header.address_family == AddressFamily::Inet6,
            route.metric,
            route.link,
            route.source,
        )
    });
    defaults
}

fn addresses_on(link: u32, addresses: &[(u32, Prefix)]) -> impl Iterator<Item = Prefix> {
    addresses.iter().filter(move |(index, _)| *index == link).map(|(_, prefix)| *prefix)
}

fn subnet(prefix: Prefix) -> IpNet {
    IpNet::new(prefix.ip, prefix.len).unwrap_or_else(|_| prefix.ip.into()).trunc()
}

fn is_loopback(links: &BTreeMap<String, Link>, index: u32) -> bool {
    links.get("lo").is_some_and(|lo| lo.index == index)
}

/// The first hop of the route to a peer.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct FirstHop {
    /// The index of the egress interface.
    pub(crate) link: u32,
    pub(crate) gateway: Option<IpAddr>,
    /// The MTU of the egress interface in bytes.
    pub(crate) mtu: u16,
}

/// Returns the first hop towards each of `vteps`. Unroutable VTEPs are omitted.
pub(crate) fn first_hops(
    host: &Namespace,
    vteps: &[VtepAddr],
) -> Result<BTreeMap<VtepAddr, FirstHop>, NetlinkError> {
    let mut netlink = Netlink::in_host(host)?;
    let links = netlink.links()?;
    let mtus: BTreeMap<u32, u32> =
        links.into_values().map(|link| (link.index, link.mtu)).collect_tree();

    let mut hops = BTreeMap::new();
    for &vtep in vteps {
        if let Some(Route { link: Some(link), gateway, .. }) = netlink.route_to(vtep.ip())?
            && let Some(&mtu) = mtus.get(&link)
        {
            let mtu = u16::try_from(mtu).unwrap_or(u16::MAX);
            hops.insert(vtep, FirstHop { link, gateway, mtu });
        }
    }
    Ok(hops)
}

/// Returns the indexes of the host's interfaces that do not connect to containers or virtual
/// machines.
pub(crate) fn links(netlink: &mut Netlink<InHost>) -> Result<BTreeSet<u32>, NetlinkError> {
    let links = netlink.links()?;
    let addresses = netlink.all_addresses()?;
    let outer = links.values().filter(|link| !leads_to_workloads(link, &links, &addresses));
    Ok(outer.map(|link| link.index).collect_tree())
}

/// Returns the indexes of the interfaces that have an address which other hosts can reach.
pub(crate) fn addressed_links(
    netlink: &mut Netlink<InHost>,
) -> Result<BTreeSet<u32>, NetlinkError> {
    let addresses = netlink.all_addresses()?.into_iter();
    Ok(addresses.filter(|(_, prefix)| is_global(prefix.ip)).map(|(index, _)| index).collect_tree())
}

/// Returns whether an interface connects to local workloads: a veth or TAP, or a bridge with only
/// such ports.
///
/// A standalone veth with a subnet address does not count, because the host may itself be a
/// container.
fn leads_to_workloads(
    link: &Link,
    links: &BTreeMap<String, Link>,
    addresses: &[(u32, Prefix)],
) -> bool {
    let is_port = |link: &Link| {
        link.kind == Some(InfoKind::Veth) || link.kind == Some(InfoKind::Tun) && is_tap(link)
    };
    let has_subnet = || {
        addresses_on(link.index, addresses).any(|prefix| is_global(prefix.ip) && !prefix.is_host())
    };
    match &link.kind {
        _ if link.name == "lo" || is_ours(link) => true,
        Some(InfoKind::Bridge) => {
            let mut ports = links.values().filter(|port| port.controller == Some(link.index));
            ports.all(is_port)
        }
        Some(InfoKind::Veth) => link.controller.is_some() || !has_subnet(),
        _ => is_port(link),
    }
}

fn destinations(routes: &[Route], links: &BTreeMap<String, Link>) -> Vec<IpNet> {
    let mut nets: Vec<_> = foreign_routes(routes, links).map(|(net, _)| net).collect();
    nets.sort();
    nets.dedup();
    nets
}

/// Routing details that supplement [`Underlay::routes`].
#[derive(Clone, Debug)]
pub struct RoutedRanges {
    /// The destinations in routing tables other than main, such as a VPN's, and in the rules that
    /// select those tables.
    pub policy: Vec<IpNet>,
    /// The destinations that are routed to bridges for containers or virtual machines.
    pub bridges: Vec<IpNet>,
    /// Whether the host has default routes, in any table, and all of them are for IPv6.
    pub is_ipv6_only: bool,
}

impl RoutedRanges {
    /// Reads the routes and the IPv4 rules of `host`.
    ///
    /// # Errors
    ///
    /// Fails if a netlink request fails.
    pub fn read(host: &Namespace) -> Result<Self, NetlinkError> {
        let mut netlink = Netlink::in_host(host)?;
        let links = netlink.links()?;
        let (main, other): (Vec<_>, Vec<_>) =
            netlink.unicast_routes()?.into_iter().partition(Route::is_main);

        // Find the destinations of the rules that select another program's table.
        let rules = netlink.rules(AddressFamily::Inet)?.into_iter();
        let ignored = [libc::RT_TABLE_UNSPEC.into(), libc::RT_TABLE_MAIN.into(), UPLINK_TABLE];
        let ruled = rules.filter(|rule| !ignored.contains(&rule.table)).filter_map(|rule| rule.to);

        let is_bridge = |link: &Link| {
            link.kind == Some(InfoKind::Bridge) && leads_to_workloads(link, &links, &[])
        };
        let bridges = foreign_routes(&main, &links).filter(|(_, link)| link.is_some_and(is_bridge));

        let has_default = |family| {
            main.iter().chain(&other).any(|route| leaves_by_default(route, family, &links))
        };

        Ok(Self {
            is_ipv6_only: has_default(AddressFamily::Inet6) && !has_default(AddressFamily::Inet),
            policy: destinations(&other, &links).into_iter().chain(ruled).collect(),
            bridges: bridges.map(|(net, _)| net).collect(),
        })
    }
}

/// Returns whether `route` is a default route of `family` through an interface that is neither `lo`
/// nor one of weft's.
fn leaves_by_default(route: &Route, family: AddressFamily, links: &BTreeMap<String, Link>) -> bool {
    let is_external = |link: &Link| !is_ours(link) && link.name != "lo";
    route.is_default()
        && route.header.address_family == family
        && links.values().any(|link| Some(link.index) == route.link && is_external(link))
}

/// Returns the destination and interface of each host route, excluding default routes and routes to
/// weft's networks.
pub(crate) fn foreign_routes<'a>(
    routes: &'a [Route],
    links: &'a BTreeMap<String, Link>,
) -> impl Iterator<Item = (IpNet, Option<&'a Link>)> {
    routes.iter().filter_map(move |route| {
        let net = route.destination?;
        let link = route.link.and_then(|index| links.values().find(|link| link.index == index));
        let is_foreign =
            !link.is_some_and(is_ours) && net.prefix_len() > 0 && !is_link_local(net.addr());
        is_foreign.then_some((net, link))
    })
}

/// Returns whether the interface connects the host to a weft network.
fn is_ours(link: &Link) -> bool {
    [HOST_PREFIX, EXPOSED_PREFIX, TRANSIT_PREFIX].iter().any(|prefix| link.name.starts_with(prefix))
}

fn is_global(ip: IpAddr) -> bool {
    !ip.is_loopback() && !ip.is_unspecified() && !is_link_local(ip)
}

fn is_link_local(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local() || ip.is_multicast(),
    }
}

/// The MTU in bytes assumed when no egress interface is known.
const DEFAULT_MTU: u32 = 1500;

/// An error inspecting the host's underlay network.
#[derive(Debug, thiserror::Error)]
pub enum UnderlayError {
    #[error(
        "no interface on this host has the address {vtep}: advertise one of the host's own addresses"
    )]
    NoSuchAddress { vtep: VtepAddr },
    #[error("this host has no address on {0}: bring the interface up, or advertise another one")]
    NoMatch(String),
    #[error("cannot detect an address to advertise to other hosts: set one with --advertise")]
    NoAddress,
    #[error("failed to read the host's interfaces and routes")]
    Netlink(#[from] NetlinkError),
}
