//! What the host's own network looks like: the ground that the overlay stands on.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::IpAddr,
};

use ipnet::IpNet;
use netlink_packet_route::{
    link::InfoKind,
    route::{RouteAttribute, RouteMessage},
};
use netlink_sys::{Socket, protocols::NETLINK_ROUTE};
use weft_model::VtepAddr;

use crate::{
    EXPOSED_PREFIX, NetlinkError, Prefix,
    sys::{
        link::Link, namespace::Namespace, netlink::Netlink, receive_buffer::ReceiveBuffer, route,
    },
    tables::{uplink::HOST_PREFIX, vtep::is_tap},
};

/// The interface that a VTEP address lives on.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Underlay {
    pub ifname: String,
    /// The address's own.
    pub subnet: IpNet,
    /// Bytes: the least MTU of the interfaces by which packets to other hosts leave. The address may be
    /// on another one, such as `lo`.
    pub mtu: u32,
    /// The destinations of all routes of the host, default routes left out: subnets that a new
    /// network had better not overlap. Without those to our own networks.
    pub routes: Vec<IpNet>,
}

impl Underlay {
    /// Looks up where `vtep` lives in `host`, and how packets to `peers` leave.
    ///
    /// # Errors
    ///
    /// No interface has the address, or the kernel refuses to tell.
    pub fn of(vtep: VtepAddr, peers: &[VtepAddr], host: &Namespace) -> Result<Self, UnderlayError> {
        let mut netlink = Netlink::open(host)?;
        let links = netlink.links()?;
        let addresses = netlink.all_addresses()?;
        let found = addresses.iter().find(|(_, prefix)| prefix.ip == vtep.ip());
        let (index, prefix) = found.ok_or(UnderlayError::NoSuchAddress { vtep })?;
        let own = links.values().find(|link| link.index == *index);
        let own = own.ok_or(UnderlayError::NoSuchAddress { vtep })?;
        let routes = netlink.routes()?;
        let mut used = BTreeSet::new();
        for peer in peers.iter().filter(|peer| **peer != vtep) {
            used.extend(netlink.egress_link(peer.ip())?);
        }
        if used.is_empty() {
            used.insert(own.index);
        }
        if used.iter().all(|index| is_loopback(&links, *index)) {
            used = default_routes(&routes).into_iter().map(|route| route.link).collect();
        }
        let used = links.values().filter(|link| used.contains(&link.index));
        Ok(Self {
            ifname: own.name.clone(),
            subnet: subnet(*prefix),
            mtu: used.map(|link| link.mtu).min().unwrap_or(USUAL_MTU),
            routes: destinations(&routes, &links),
        })
    }
}

/// What the kernel tells of the host's interfaces, addresses and routes.
pub struct UnderlayChanges(Socket);

impl UnderlayChanges {
    /// Notes changes in `host` from now on.
    ///
    /// # Errors
    ///
    /// There is no socket to be had.
    pub fn follow(host: &Namespace) -> Result<Self, NetlinkError> {
        host.run(|| {
            let mut socket = Socket::new(NETLINK_ROUTE)?;
            socket.bind_auto()?;
            for group in CHANGES {
                socket.add_membership(group)?;
            }
            Ok(Self(socket))
        })
    }

    /// Whether there were any since the last call.
    pub fn have_come(&self) -> bool {
        let (mut found, mut buffer) = (false, ReceiveBuffer::take());
        loop {
            match self.0.recv_from(&mut &mut buffer[..], libc::MSG_DONTWAIT) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return found,
                Ok(_) => found = true,
                // There were too many to keep.
                Err(_) => return true,
            }
        }
    }
}

/// `RTNLGRP_LINK`, `_IPV4_IFADDR`, `_IPV4_ROUTE`, `_IPV6_IFADDR` and `_IPV6_ROUTE` of
/// `include/uapi/linux/rtnetlink.h`.
const CHANGES: [u32; 5] = [1, 5, 7, 9, 11];

/// The address to advertise to peers if the operator names none: the one that the default route
/// leaves with, IPv4 before IPv6; else the first global one.
///
/// # Errors
///
/// There is none, or the kernel refuses to tell.
pub fn advertise_address(host: &Namespace) -> Result<VtepAddr, UnderlayError> {
    let mut netlink = Netlink::open(host)?;
    let links = netlink.links()?;
    let addresses = netlink.all_addresses()?;
    if let Some(ip) = by_default_route(&netlink.routes()?, &addresses, |_| true) {
        return Ok(ip.into());
    }
    for link in links.values().filter(|link| link.up && !is_ours(link)) {
        let global = on(link.index, &addresses).filter(|prefix| is_global(prefix.ip));
        if let Some(prefix) = global.min_by_key(|prefix| prefix.ip.is_ipv6()) {
            return Ok(prefix.ip.into());
        }
    }
    Err(UnderlayError::NoAddress)
}

/// The address that the host has instead of one that was on `ifname` in `subnet` and has gone: one of the
/// same subnet, else of the same interface, else the one that the default route leaves with. None if
/// the host has none of that family at the moment.
///
/// # Errors
///
/// The kernel refuses to tell.
pub fn successor(
    ifname: &str,
    subnet: IpNet,
    host: &Namespace,
) -> Result<Option<VtepAddr>, UnderlayError> {
    let mut netlink = Netlink::open(host)?;
    let links = netlink.links()?;
    let addresses = netlink.all_addresses()?;
    let v4 = subnet.addr().is_ipv4();
    let fits = |ip: IpAddr| ip.is_ipv4() == v4 && is_global(ip);
    let in_subnet = addresses.iter().find(|(_, prefix)| self::subnet(*prefix) == subnet);
    let in_subnet = in_subnet.map(|(_, prefix)| prefix.ip).filter(|_| subnet.prefix_len() > 0);
    let link = links.get(ifname).map(|link| link.index);
    let on_link = || link.and_then(|link| on(link, &addresses).find(|prefix| fits(prefix.ip)));
    let found = in_subnet.or_else(|| Some(on_link()?.ip));
    let routes = netlink.routes()?;
    Ok(found.or_else(|| by_default_route(&routes, &addresses, fits)).map(VtepAddr::from))
}

/// The address that the best default route leaves with, of those that fit.
fn by_default_route(
    routes: &[RouteMessage],
    addresses: &[(u32, Prefix)],
    fits: impl Fn(IpAddr) -> bool,
) -> Option<IpAddr> {
    default_routes(routes).into_iter().find_map(|DefaultRoute { v6, link, source, .. }| {
        let global = |prefix: &Prefix| prefix.ip.is_ipv6() == v6 && is_global(prefix.ip);
        let ip = source.or_else(|| Some(on(link, addresses).find(global)?.ip))?;
        fits(ip).then_some(ip)
    })
}

/// A default route; the best one is the least.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
struct DefaultRoute {
    v6: bool,
    metric: u32,
    link: u32,
    source: Option<IpAddr>,
}

fn default_routes(routes: &[RouteMessage]) -> BTreeSet<DefaultRoute> {
    let routes = routes.iter().filter(|route| route.header.destination_prefix_length == 0);
    let found = routes.filter_map(|route| {
        let v6 = route::gateway(route).is_some_and(|gateway| gateway.is_ipv6());
        let link = route::out_interface(route)?;
        Some(DefaultRoute { v6, metric: metric(route), link, source: source(route) })
    });
    found.collect()
}

fn on(link: u32, addresses: &[(u32, Prefix)]) -> impl Iterator<Item = Prefix> {
    addresses.iter().filter(move |(index, _)| *index == link).map(|(_, prefix)| *prefix)
}

fn subnet(prefix: Prefix) -> IpNet {
    IpNet::new(prefix.ip, prefix.len).unwrap_or_else(|_| prefix.ip.into()).trunc()
}

fn is_loopback(links: &BTreeMap<String, Link>, index: u32) -> bool {
    links.get("lo").is_some_and(|lo| lo.index == index)
}

/// The MTU of the interface by which packets to each of `vteps` leave, in bytes; nothing where no
/// route leads.
pub(crate) fn link_mtus(
    host: &Namespace,
    vteps: &[VtepAddr],
) -> Result<BTreeMap<VtepAddr, u16>, NetlinkError> {
    let mut netlink = Netlink::open(host)?;
    let links = netlink.links()?;
    let mtus: BTreeMap<u32, u32> = links.into_values().map(|link| (link.index, link.mtu)).collect();
    let mut found = BTreeMap::new();
    for &vtep in vteps {
        let link = netlink.egress_link(vtep.ip())?;
        if let Some(&mtu) = link.and_then(|link| mtus.get(&link)) {
            found.insert(vtep, u16::try_from(mtu).unwrap_or(u16::MAX));
        }
    }
    Ok(found)
}

/// The interfaces by which packets of other hosts may come.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct UnderlayLinks {
    /// By its index, the one through which the route to each peer leads, as far as it is known.
    pub(crate) towards: BTreeMap<VtepAddr, u32>,
    /// All that do not lead to workloads of this host.
    pub(crate) all: BTreeSet<u32>,
}

/// The interfaces of the host that do not lead to containers or virtual machines.
pub(crate) fn links(netlink: &mut Netlink) -> Result<BTreeSet<u32>, NetlinkError> {
    let links = netlink.links()?;
    let addresses = netlink.all_addresses()?;
    let outer = links.values().filter(|link| !leads_to_workloads(link, &links, &addresses));
    Ok(outer.map(|link| link.index).collect())
}

/// Whether an interface is one that engines make: a bridge whose ports are all veths or TAPs, or such a
/// port itself. A host may be a container, too: then its own interface is a veth with an address in a
/// subnet.
fn leads_to_workloads(
    link: &Link,
    links: &BTreeMap<String, Link>,
    addresses: &[(u32, Prefix)],
) -> bool {
    let is_port = |link: &Link| {
        link.kind == Some(InfoKind::Veth) || link.kind == Some(InfoKind::Tun) && is_tap(link)
    };
    let has_subnet = || on(link.index, addresses).any(|p| is_global(p.ip) && !p.is_host());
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

fn destinations(routes: &[RouteMessage], links: &BTreeMap<String, Link>) -> Vec<IpNet> {
    let mut nets: Vec<_> = foreign_routes(routes, links).map(|(net, _)| net).collect();
    nets.sort();
    nets.dedup();
    nets
}

/// Where the host's routes lead, and by which interface; default routes and those to our own
/// networks left out.
pub(crate) fn foreign_routes<'a>(
    routes: &'a [RouteMessage],
    links: &'a BTreeMap<String, Link>,
) -> impl Iterator<Item = (IpNet, Option<&'a Link>)> {
    let by = |index| links.values().find(|link| link.index == index);
    let led = routes.iter().map(move |route| (route, route::out_interface(route).and_then(by)));
    let foreign = led.filter(|(_, by)| !by.is_some_and(is_ours));
    let foreign = foreign.filter_map(|(route, by)| Some((destination(route)?, by)));
    foreign.filter(|(net, _)| net.prefix_len() > 0 && !is_link_local(net.addr()))
}

/// Whether it leads to a network of ours.
fn is_ours(link: &Link) -> bool {
    [HOST_PREFIX, EXPOSED_PREFIX].iter().any(|prefix| link.name.starts_with(prefix))
}

fn destination(route: &RouteMessage) -> Option<IpNet> {
    let ip = route::destination(route)?;
    IpNet::new(ip, route.header.destination_prefix_length).ok()
}

fn source(route: &RouteMessage) -> Option<IpAddr> {
    route.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::PrefSource(address) => route::ip(address),
        _ => None,
    })
}

fn metric(route: &RouteMessage) -> u32 {
    let metric = route.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Priority(metric) => Some(*metric),
        _ => None,
    });
    metric.unwrap_or_default()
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

/// Bytes, where nothing leads anywhere.
const USUAL_MTU: u32 = 1500;

/// Why the underlay is not known.
#[derive(Debug, thiserror::Error)]
pub enum UnderlayError {
    #[error("no interface of this host has the address {vtep}: advertise one that it has")]
    NoSuchAddress { vtep: VtepAddr },
    #[error("this host has no address to advertise: give one")]
    NoAddress,
    #[error("failed to look at the host's interfaces")]
    Netlink(#[from] NetlinkError),
}
