use netlink_packet_route::link::{InfoBridge, LinkAttribute};
use weft_model::{MacAddr, NetworkId};

use crate::{
    OverlayNetwork, Transport,
    sys::{
        link::{self, Link},
        netlink::{InNetwork, Netlink, NetlinkError},
    },
};

/// The name of the bridge in every network's namespace.
pub(crate) const BRIDGE: &str = "br0";

/// A network's bridge, which also acts as its gateway.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Bridge {
    pub(crate) settings: BridgeSettings,
    pub(crate) up: bool,
}

#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct BridgeSettings {
    /// The bridge's fixed MAC address. Without one, the bridge inherits a port's MAC, and flushes
    /// its neighbour entries whenever that MAC changes.
    pub(crate) mac: Option<MacAddr>,
    pub(crate) mtu: u32,
    /// The bridge's interface alias. It holds the network id, so that a restarted agent can tell
    /// which network the namespace belongs to.
    pub(crate) mark: Option<String>,
    pub(crate) snooping: bool,
    pub(crate) address_generation: bool,
}

impl Bridge {
    /// Returns the desired bridge of `network`.
    pub(crate) fn of(network: &OverlayNetwork) -> Self {
        Self {
            settings: BridgeSettings {
                mac: Some(network.gateway_mac),
                mtu: network.mtu.into(),
                mark: Some(mark(network)),
                snooping: network.multicast,
                address_generation: false,
            },
            up: true,
        }
    }

    pub(crate) fn read(link: &Link) -> Self {
        let snooping = link.bridge.iter().find_map(|setting| match setting {
            InfoBridge::MulticastSnooping(on) => Some(*on),
            _ => None,
        });
        Self {
            settings: BridgeSettings {
                mac: <[u8; 6]>::try_from(link.mac.as_slice())
                    .ok()
                    .and_then(|mac| MacAddr::try_from(mac).ok()),
                mtu: link.mtu,
                mark: link.alias.clone(),
                // A kernel without multicast snooping omits the attribute.
                snooping: snooping.unwrap_or(false),
                address_generation: link.generates_addresses(),
            },
            up: link.up,
        }
    }
}

impl BridgeSettings {
    pub(crate) fn create(&self, netlink: &mut Netlink<InNetwork>) -> Result<(), NetlinkError> {
        let mut message = link::bridge(BRIDGE, Vec::new());
        message.attributes.extend(self.mac.map(mac_attribute));
        netlink.create_link(message)
    }

    pub(crate) fn configure(&self, netlink: &mut Netlink<InNetwork>) -> Result<(), NetlinkError> {
        netlink.set_mtu(BRIDGE, self.mtu)?;
        let mut attributes: Vec<_> = self.mac.map(mac_attribute).into_iter().collect();
        attributes.extend(self.mark.clone().map(LinkAttribute::IfAlias));
        netlink.change_link(BRIDGE, attributes)?;
        let data = vec![InfoBridge::MulticastSnooping(self.snooping)];
        netlink.change_link(BRIDGE, link::bridge(BRIDGE, data).attributes)
    }
}

/// Parses the network id from a bridge alias.
pub(crate) fn marked_network(alias: &str) -> Option<NetworkId> {
    alias.strip_prefix(MARK)?.split(' ').next()?.parse().ok()
}

/// Returns whether a bridge alias marks a macvlan network.
pub(crate) fn is_macvlan(alias: &str) -> bool {
    marked_network(alias).is_some() && alias.ends_with(MACVLAN)
}

fn mark(network: &OverlayNetwork) -> String {
    let kind = match network.transport {
        Transport::Macvlan { .. } => MACVLAN,
        Transport::Vxlan { .. } | Transport::Sealed | Transport::Local => "",
    };
    format!("{MARK}{}{kind}", network.id)
}

fn mac_attribute(mac: MacAddr) -> LinkAttribute {
    LinkAttribute::Address(mac.octets().to_vec())
}

const MARK: &str = "weft network ";
const MACVLAN: &str = " macvlan";
