//! The VTEP device, which connects a bridge to other hosts: a VXLAN device, or a TAP for an
//! encrypted network.

use std::{fmt, net::IpAddr};

use netlink_packet_route::link::{
    InfoBridgePort, InfoTun, InfoVxlan, LinkAttribute, TunType, VxlanDf,
};
use weft_model::{Vni, VtepAddr};

use crate::{
    OverlayNetwork, Transport,
    sys::{
        link::{self, Link},
        netlink::{InNetwork, Netlink, NetlinkError},
    },
    tables::bridge::BRIDGE,
};

/// The names of the VTEP devices. A network's namespace has at most one of the two.
pub(crate) const VXLAN: &str = "vx0";
pub(crate) const TAP: &str = "tap0";

/// The state of a network's VTEP device.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct VtepDevice {
    pub(crate) identity: Identity,
    pub(crate) settings: VtepSettings,
    pub(crate) up: bool,
}

/// The settings of a VTEP device that cannot be changed after creation.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) enum Identity {
    Vxlan(VxlanIdentity),
    Tap(TapIdentity),
}

#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct VxlanIdentity {
    pub(crate) vni: Option<Vni>,
    pub(crate) local: Option<VtepAddr>,
    pub(crate) port: u16,
    pub(crate) proxy: bool,
    pub(crate) learning: bool,
    pub(crate) l2miss: bool,
    pub(crate) l3miss: bool,
    /// Whether the outer packets have the Don't Fragment bit set.
    pub(crate) dont_fragment: bool,
}

/// The immutable settings of a TAP. Its other settings are applied whenever its queues are opened.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct TapIdentity {
    /// Whether the device carries Ethernet frames (`IFF_TAP`) instead of IP packets.
    pub(crate) frames: bool,
    pub(crate) multi_queue: bool,
}

#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct VtepSettings {
    pub(crate) mtu: u32,
    pub(crate) bridged: bool,
    pub(crate) port_learning: bool,
    /// Whether the bridge floods unknown unicast frames to the device.
    pub(crate) port_flood: bool,
    pub(crate) address_generation: bool,
    /// The TAP's transmit queue length in packets, or `None` for a VXLAN device. A longer queue is
    /// read as [`QUEUE_LENGTH`], so that it matches the desired state and is left alone.
    pub(crate) queue_length: Option<u32>,
}

impl VtepDevice {
    /// Returns the name and desired state of the VTEP device of `network`, if it has one.
    pub(crate) fn of(network: &OverlayNetwork) -> Option<(&'static str, Self)> {
        let settings = VtepSettings {
            mtu: network.mtu.into(),
            bridged: true,
            port_learning: false,
            port_flood: false,
            address_generation: false,
            queue_length: None,
        };

        let (identity, settings) = match network.transport {
            Transport::Vxlan { vni, local, port, dont_fragment } => (
                Identity::Vxlan(VxlanIdentity {
                    vni: Some(vni),
                    local: Some(local),
                    port,
                    proxy: true,
                    learning: false,
                    l2miss: false,
                    l3miss: false,
                    dont_fragment,
                }),
                // Stop flooding unknown unicast to the device if multicast is on, because the
                // device would send it to every host in the flood list. Without that list, the
                // device drops it.
                VtepSettings { port_flood: !network.multicast, ..settings },
            ),
            Transport::Sealed => (
                Identity::Tap(TapIdentity { frames: true, multi_queue: true }),
                // Leave flooding of unknown unicast off. The tunnel cannot deliver those frames,
                // and would be woken for nothing.
                VtepSettings { queue_length: Some(QUEUE_LENGTH), ..settings },
            ),
            Transport::Local | Transport::Macvlan { .. } => return None,
        };
        Some((device(network.transport)?, Self { identity, settings, up: true }))
    }

    /// Reads the state of the VTEP device `name` from `link`.
    pub(crate) fn read(name: &'static str, link: &Link, bridge: Option<&Link>) -> Self {
        let mut port_learning = true;
        let mut port_flood = true;
        for setting in &link.port {
            match *setting {
                InfoBridgePort::Learning(on) => port_learning = on,
                InfoBridgePort::UnicastFlood(on) => port_flood = on,
                _ => {}
            }
        }

        let (identity, queue_length) = match name {
            TAP => (Identity::Tap(read_tap(link)), Some(link.queue_length.min(QUEUE_LENGTH))),
            _ => (Identity::Vxlan(read_vxlan(link)), None),
        };

        Self {
            identity,
            settings: VtepSettings {
                mtu: link.mtu,
                bridged: bridge.is_some_and(|bridge| link.controller == Some(bridge.index)),
                port_learning,
                port_flood,
                address_generation: link.generates_addresses(),
                queue_length,
            },
            up: link.up,
        }
    }
}

/// Returns the name of the VTEP device for `transport`, if it uses one.
pub(crate) fn device(transport: Transport) -> Option<&'static str> {
    match transport {
        Transport::Vxlan { .. } => Some(VXLAN),
        Transport::Sealed => Some(TAP),
        Transport::Local | Transport::Macvlan { .. } => None,
    }
}

impl VtepSettings {
    pub(crate) fn configure(
        &self,
        name: &str,
        netlink: &mut Netlink<InNetwork>,
    ) -> Result<(), NetlinkError> {
        let bridge = netlink.index(BRIDGE)?;
        netlink.set_mtu(name, self.mtu)?;
        let mut attributes = vec![LinkAttribute::Controller(bridge)];
        attributes.extend(self.queue_length.map(LinkAttribute::TxQueueLen));
        netlink.change_link(name, attributes)?;
        let port = vec![
            InfoBridgePort::Learning(self.port_learning),
            InfoBridgePort::UnicastFlood(self.port_flood),
        ];
        netlink.change_link(name, vec![link::port_settings(port)])
    }
}

impl VxlanIdentity {
    pub(crate) fn attributes(&self) -> Vec<InfoVxlan> {
        let mut data = vec![
            InfoVxlan::Port(self.port),
            InfoVxlan::Proxy(self.proxy),
            InfoVxlan::Learning(self.learning),
            InfoVxlan::L2Miss(self.l2miss),
            InfoVxlan::L3Miss(self.l3miss),
            InfoVxlan::Ttl(TTL),
            InfoVxlan::Df(if self.dont_fragment { VxlanDf::Set } else { VxlanDf::Unset }),
        ];
        data.extend(self.vni.map(|vni| InfoVxlan::Id(vni.into())));
        data.extend(self.local.map(|vtep| match vtep.ip() {
            IpAddr::V4(ip) => InfoVxlan::Local(ip),
            IpAddr::V6(ip) => InfoVxlan::Local6(ip),
        }));
        data
    }
}

/// Returns the VNI of a VXLAN device.
pub(crate) fn carried_vni(device: &Link) -> Option<Vni> {
    read_vxlan(device).vni
}

/// Returns the UDP port that a VXLAN device has bound, or `None` if it is down and so has no
/// socket.
pub(crate) fn bound_port(device: &Link) -> Option<u16> {
    device.up.then(|| read_vxlan(device).port)
}

fn read_vxlan(link: &Link) -> VxlanIdentity {
    let mut identity = VxlanIdentity::default();
    for setting in &link.vxlan {
        match *setting {
            InfoVxlan::Id(vni) => identity.vni = Vni::try_from(vni).ok(),
            InfoVxlan::Local(ip) => identity.local = Some(IpAddr::V4(ip).into()),
            InfoVxlan::Local6(ip) => identity.local = Some(IpAddr::V6(ip).into()),
            InfoVxlan::Port(port) => identity.port = port,
            InfoVxlan::Proxy(on) => identity.proxy = on,
            InfoVxlan::Learning(on) => identity.learning = on,
            InfoVxlan::L2Miss(on) => identity.l2miss = on,
            InfoVxlan::L3Miss(on) => identity.l3miss = on,
            InfoVxlan::Df(df) => identity.dont_fragment = df == VxlanDf::Set,
            _ => {}
        }
    }
    identity
}

/// Returns whether a TUN/TAP device is in TAP mode, as used by virtual machines. VPNs use TUN mode.
pub(crate) fn is_tap(link: &Link) -> bool {
    read_tap(link).frames
}

fn read_tap(link: &Link) -> TapIdentity {
    TapIdentity {
        frames: link.tun.contains(&InfoTun::Type(TunType::Tap)),
        multi_queue: link.tun.contains(&InfoTun::MultiQueue(true)),
    }
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Vxlan(VxlanIdentity { vni, local, port, .. }) => {
                write!(f, "add {VXLAN} type vxlan")?;
                vni.map(|vni| write!(f, " id {vni}")).transpose()?;
                local.map(|local| write!(f, " local {local}")).transpose()?;
                write!(f, " dstport {port} nolearning proxy")
            }
            Self::Tap(_) => write!(f, "tuntap add {TAP} mode tap multi_queue vnet_hdr"),
        }
    }
}

/// The TAP's transmit queue length in packets. A burst fills the kernel's default of 500 in a few
/// milliseconds while the tunnel serves other networks.
pub(crate) const QUEUE_LENGTH: u32 = 2000;
const TTL: u8 = 64;
