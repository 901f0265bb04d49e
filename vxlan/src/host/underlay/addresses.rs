//! Lists the addresses from which the agent selects its underlay address.

use std::net::IpAddr;

use ipnet::IpNet;
use netlink_packet_route::link::InfoKind;

use super::{UnderlayError, is_global, is_ours, subnet};
use crate::{
    Prefix,
    sys::{
        address::FlaggedAddress,
        link::Link,
        namespace::Namespace,
        netlink::{InHost, Netlink},
    },
};

/// An address on one of the host's interfaces.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct HostAddress {
    pub ip: IpAddr,
    pub subnet: IpNet,
    /// Whether the address is neither loopback nor link-local.
    pub is_global: bool,
    pub interface: String,
    pub kind: InterfaceKind,
}

/// The role of an interface in the underlay.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum InterfaceKind {
    /// A loopback or dummy interface. Packets from its addresses leave through other interfaces.
    Virtual,
    /// A VPN interface, such as WireGuard, TUN or TAP.
    Tunnel,
    Other,
}

/// Returns the addresses of `host` in the kernel's order, without those of weft's interfaces.
///
/// # Errors
///
/// Fails if a netlink request fails.
pub fn host_addresses(host: &Namespace) -> Result<Vec<HostAddress>, UnderlayError> {
    let mut netlink = Netlink::in_host(host)?;
    let links = netlink.links()?;
    let addresses = netlink.all_addresses()?.into_iter().filter_map(|(index, prefix)| {
        let link = links.values().find(|link| link.index == index && !is_ours(link))?;
        Some(HostAddress {
            ip: prefix.ip,
            subnet: subnet(prefix),
            is_global: is_global(prefix.ip),
            interface: link.name.clone(),
            kind: kind(link),
        })
    });
    Ok(addresses.collect())
}

/// The host's addresses that make poor underlay addresses.
#[derive(Clone, Debug, Default)]
pub struct UnstableAddresses {
    /// Temporary, deprecated and duplicate addresses on an interface that also has a stable one.
    pub superseded: Vec<IpAddr>,
    /// Addresses that cannot be bound until duplicate address detection ends.
    pub tentative: Vec<IpAddr>,
}

impl UnstableAddresses {
    pub fn read(host: &Namespace) -> Result<Self, UnderlayError> {
        let addresses = Netlink::in_host(host)?.flagged_addresses()?;
        let superseded = addresses.iter().filter(|address| is_superseded(address, &addresses));
        Ok(Self {
            superseded: superseded.map(|address| address.prefix.ip).collect(),
            tentative: addresses
                .iter()
                .filter(|address| address.is_tentative())
                .map(|address| address.prefix.ip)
                .collect(),
        })
    }
}

/// Returns the addresses that are not [superseded](UnstableAddresses::superseded), with their links.
pub(super) fn candidates(
    netlink: &mut Netlink<InHost>,
) -> Result<Vec<(u32, Prefix)>, UnderlayError> {
    let addresses = netlink.flagged_addresses()?;
    Ok(addresses
        .iter()
        .filter(|address| !is_superseded(address, &addresses))
        .map(|address| (address.link, address.prefix))
        .collect())
}

fn is_superseded(address: &FlaggedAddress, addresses: &[FlaggedAddress]) -> bool {
    let mut siblings = addresses.iter().filter(|other| {
        other.link == address.link && other.prefix.ip.is_ipv4() == address.prefix.ip.is_ipv4()
    });
    !address.is_stable()
        && siblings.any(|sibling| sibling.is_stable() && is_global(sibling.prefix.ip))
}

fn kind(link: &Link) -> InterfaceKind {
    match link.kind {
        _ if link.name == "lo" => InterfaceKind::Virtual,
        Some(InfoKind::Dummy | InfoKind::Vrf) => InterfaceKind::Virtual,
        Some(InfoKind::Tun | InfoKind::Wireguard | InfoKind::Xfrm | InfoKind::Vti) => {
            InterfaceKind::Tunnel
        }
        _ => InterfaceKind::Other,
    }
}
