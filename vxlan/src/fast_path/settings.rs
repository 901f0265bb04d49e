//! The settings that a network's programs read for every packet.

use std::net::{IpAddr, Ipv4Addr};

use super::links::Links;
use crate::{OverlayNetwork, Transport, rules::has_policies};

/// `struct network` in `network.h`.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) struct Settings {
    pub(super) links: Links,
    pub(super) vni: u32,
    pub(super) vtep: Option<Ipv4Addr>,
    pub(super) mtu: u16,
    pub(super) seed: u32,
    /// Precedents from another epoch are not used.
    pub(super) epoch: u32,
    pub(super) vxlan_port: u16,
    pub(super) gateway: [u8; 6],
    pub(super) has_policies: bool,
    pub(super) has_services: bool,
    /// Whether the endpoint and backend tables are complete enough to replace the bridge.
    pub(super) may_bridge: bool,
    /// Whether the programs may translate new connections without conntrack.
    pub(super) may_open: bool,
    pub(super) may_open_egress: bool,
    /// The table in which the programs record the origins of the slow path's connections.
    pub(super) generation: u8,
}

impl Settings {
    /// Replaces the settings that follow from `network`.
    pub(super) fn of(self, network: &OverlayNetwork) -> Self {
        let (vni, vtep, vxlan_port) = match network.transport {
            Transport::Vxlan { vni, local, port, .. } => match local.ip() {
                IpAddr::V4(local) => (vni.into(), Some(local), port),
                IpAddr::V6(_) => Default::default(),
            },
            Transport::Sealed | Transport::Local | Transport::Macvlan { .. } => Default::default(),
        };
        let (gateway, has_policies) = (network.gateway_mac.octets(), has_policies(network));
        let may_open = self.may_open && !has_policies;
        Self { vni, vtep, vxlan_port, gateway, has_policies, may_open, mtu: network.mtu, ..self }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let Links { trunk, uplink, transit, may_enter } = self.links;
        let (inside, outside) = transit.map_or((0, 0), |ends| (ends.inside, ends.host));
        let vtep = u32::from_ne_bytes(self.vtep.unwrap_or(Ipv4Addr::UNSPECIFIED).octets());
        let links = [trunk.unwrap_or(0), uplink.unwrap_or(0), inside, outside];
        let numbers = [self.vni, vtep, self.mtu.into(), self.seed, self.epoch];
        let mut bytes: Vec<_> =
            links.into_iter().chain(numbers).flat_map(u32::to_ne_bytes).collect();
        bytes.extend(self.vxlan_port.to_be_bytes());
        bytes.extend(self.gateway);
        let Self { has_policies, has_services, may_bridge, may_open, may_open_egress, .. } = *self;
        let flags = [has_policies, has_services, may_bridge, may_open, may_open_egress, may_enter];
        bytes.extend(flags.map(u8::from));
        bytes.extend([self.generation, 0]);
        bytes
    }
}
