//! Lists the addresses from which the agent selects its underlay address.

use std::net::IpAddr;

use ipnet::IpNet;
use netlink_packet_route::link::InfoKind;

use super::{UnderlayError, is_global, is_ours, subnet};
use crate::sys::{link::Link, namespace::Namespace, netlink::Netlink};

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
    let mut netlink = Netlink::open(host)?;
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
