use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::IpAddr,
};

use weft_model::CollectTree as _;

use crate::{
    OverlayNetwork, Prefix, Table,
    sys::{
        ipv6::has_ipv6,
        link,
        namespace::Namespace,
        netlink::{InHost, InNetwork, Netlink},
        reconcile::{KernelError, KernelTable},
    },
    tables::{
        bridge::{BRIDGE, Bridge, BridgeSettings},
        tunnel_port::TunnelPort,
        vtep::{Identity, TAP, VXLAN, VtepDevice, VtepSettings},
    },
};

/// The base links of a network's namespace: loopback, bridge and VTEP device.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct Links {
    pub(crate) loopback_up: bool,
    pub(crate) bridge: Option<Bridge>,
    /// The VTEP devices by name. The desired state has at most one.
    pub(crate) vtep_devices: BTreeMap<&'static str, VtepDevice>,
    /// The addresses on the bridge.
    pub(crate) addresses: BTreeSet<Prefix>,
}

#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) enum LinkOp {
    DeleteVtep(&'static str),
    Up(&'static str),
    CreateBridge(BridgeSettings),
    ConfigureBridge(BridgeSettings),
    CreateVtep(Identity),
    ConfigureVtep(&'static str, VtepSettings),
    AddAddress(Prefix),
    RemoveAddress(Prefix),
}

impl Links {
    /// Returns the desired links of `network`. A VTEP device is included only if `connected`.
    pub(crate) fn of(network: &OverlayNetwork, connected: bool) -> Self {
        let vips = network.vips.iter().copied().map(Prefix::of_host);
        // Omit the IPv6 router address if the MTU is below 1280, because such a link has no IPv6
        // (RFC 8200 §5).
        let router = (has_ipv6() && network.mtu >= link::MIN_MTU_V6).then_some(ROUTER);
        let vtep_device = if connected { VtepDevice::of(network) } else { None };
        Self {
            loopback_up: true,
            bridge: Some(Bridge::of(network)),
            vtep_devices: vtep_device.into_iter().collect_tree(),
            addresses: network.gateways.iter().copied().chain(router).chain(vips).collect_tree(),
        }
    }
}

/// Returns the operations that delete VTEP devices that are unwanted or whose immutable settings
/// differ.
pub(crate) fn removals(desired: &Links, actual: &Links) -> Vec<LinkOp> {
    let wrong = actual.vtep_devices.iter().filter(|(name, existing)| {
        desired.vtep_devices.get(*name).is_none_or(|wanted| wanted.identity != existing.identity)
    });
    wrong.map(|(name, _)| LinkOp::DeleteVtep(name)).collect()
}

/// Returns the operations that turn `actual` into `desired`.
pub(crate) fn plan(desired: &Links, actual: &Links) -> Vec<LinkOp> {
    // Delete first. An outdated VTEP device must stop carrying traffic even if later steps fail,
    // and two VXLAN devices cannot share a VNI and port.
    let mut ops = removals(desired, actual);
    if desired.loopback_up && !actual.loopback_up {
        ops.push(LinkOp::Up("lo"));
    }

    if let Some(wanted) = &desired.bridge {
        let existing = actual.bridge.as_ref();
        if existing.is_none() {
            ops.push(LinkOp::CreateBridge(wanted.settings.clone()));
        }
        if existing.is_none_or(|existing| existing.settings != wanted.settings) {
            ops.push(LinkOp::ConfigureBridge(wanted.settings.clone()));
        }
        if !existing.is_some_and(|existing| existing.up) {
            ops.push(LinkOp::Up(BRIDGE));
        }
    }

    for (name, wanted) in &desired.vtep_devices {
        let existing =
            actual.vtep_devices.get(name).filter(|existing| existing.identity == wanted.identity);
        if existing.is_none() {
            ops.push(LinkOp::CreateVtep(wanted.identity.clone()));
        }
        if existing.is_none_or(|existing| existing.settings != wanted.settings) {
            ops.push(LinkOp::ConfigureVtep(name, wanted.settings.clone()));
        }
        if !existing.is_some_and(|existing| existing.up) {
            ops.push(LinkOp::Up(name));
        }
    }

    let add = desired.addresses.difference(&actual.addresses).copied().map(LinkOp::AddAddress);
    let remove =
        actual.addresses.difference(&desired.addresses).copied().map(LinkOp::RemoveAddress);
    ops.extend(add.chain(remove));
    ops
}

/// The [`KernelTable`] for a namespace's base links. VXLAN devices are created from the host's
/// namespace, where their UDP socket stays.
pub(crate) struct KernelLinks<'a> {
    pub(crate) namespace: &'a Namespace,
    pub(crate) inside: &'a mut Netlink<InNetwork>,
    pub(crate) host: &'a mut Netlink<InHost>,
    pub(crate) tunnel: &'a mut TunnelPort,
}

impl KernelTable for KernelLinks<'_> {
    const TABLE: Table = Table::Links;
    type State = Links;
    type Op = LinkOp;

    fn read(&mut self) -> Result<Links, KernelError> {
        let bridge = self.inside.find_link(BRIDGE)?;
        let addresses = match &bridge {
            Some(link) => self.inside.addresses(link.index)?.into_iter().collect_tree(),
            None => BTreeSet::new(),
        };
        let mut vtep_devices = BTreeMap::new();
        for name in [VXLAN, TAP] {
            if let Some(link) = self.inside.find_link(name)? {
                vtep_devices.insert(name, VtepDevice::read(name, &link, bridge.as_ref()));
            }
        }

        Ok(Links {
            loopback_up: self.inside.link("lo")?.up,
            bridge: bridge.as_ref().map(Bridge::read),
            vtep_devices,
            addresses,
        })
    }

    fn apply(&mut self, ops: &[LinkOp]) -> Vec<Result<(), KernelError>> {
        ops.iter().map(|op| self.apply_one(op)).collect()
    }
}

impl KernelLinks<'_> {
    fn apply_one(&mut self, op: &LinkOp) -> Result<(), KernelError> {
        match op {
            LinkOp::DeleteVtep(name) => self.inside.delete_link(name)?,
            LinkOp::Up(name) => self.inside.set_up(name)?,
            LinkOp::CreateBridge(settings) => settings.create(self.inside)?,
            LinkOp::ConfigureBridge(settings) => settings.configure(self.inside)?,
            LinkOp::CreateVtep(Identity::Vxlan(identity)) => {
                let data = identity.attributes();
                self.host.create_link(link::vxlan(VXLAN, self.namespace, data))?;
            }
            LinkOp::CreateVtep(Identity::Tap(_)) => {
                self.tunnel.open(self.namespace, self.inside)?
            }
            LinkOp::ConfigureVtep(name, settings) => settings.configure(name, self.inside)?,
            LinkOp::AddAddress(prefix) => {
                let index = self.inside.index(BRIDGE)?;
                if prefix.is_host() {
                    self.inside.add_virtual_address(index, *prefix)?
                } else {
                    self.inside.add_address(index, *prefix)?
                }
            }
            LinkOp::RemoveAddress(prefix) => {
                let index = self.inside.index(BRIDGE)?;
                self.inside.delete_address(index, *prefix)?;
            }
        }
        Ok(())
    }
}

impl fmt::Display for LinkOp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::DeleteVtep(name) => write!(f, "del {name}"),
            Self::Up(name) => write!(f, "set {name} up"),
            Self::CreateBridge(_) => write!(f, "add {BRIDGE} type bridge"),
            Self::ConfigureBridge(settings) => write!(f, "set {BRIDGE} mtu {}", settings.mtu),
            Self::CreateVtep(identity) => identity.fmt(f),
            Self::ConfigureVtep(name, settings) => {
                write!(f, "set {name} mtu {} master {BRIDGE}", settings.mtu)
            }
            Self::AddAddress(prefix) => write!(f, "addr add {prefix} dev {BRIDGE} nodad"),
            Self::RemoveAddress(prefix) => write!(f, "addr del {prefix} dev {BRIDGE}"),
        }
    }
}

/// The gateway's link-local address on every network, which is the next hop of containers' IPv6
/// default route.
const ROUTER: Prefix =
    Prefix { ip: IpAddr::V6(std::net::Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1)), len: 64 };

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use weft_model::{MacAddr, Vni};

    use super::*;
    use crate::tables::vtep::{QUEUE_LENGTH, TapIdentity, VxlanIdentity};

    fn any_links() -> impl Strategy<Value = Links> {
        let mac = (0..3u8).prop_map(|n| MacAddr::try_from([2, 0, 0, 0, 0, n]).ok());
        let settings = (mac, 1400..1403u32, any::<bool>(), any::<bool>()).prop_map(
            |(mac, mtu, snooping, address_generation)| BridgeSettings {
                mac,
                mtu,
                mark: None,
                snooping,
                address_generation,
            },
        );
        let bridge = (settings, any::<bool>()).prop_map(|(settings, up)| Bridge { settings, up });
        let vxlan = (1..3u32, 4789..4791u16, any::<bool>(), any::<bool>()).prop_map(
            |(vni, port, proxy, learning)| VxlanIdentity {
                vni: Vni::try_from(vni).ok(),
                local: Some(IpAddr::from([192, 0, 2, 1]).into()),
                port,
                proxy,
                learning,
                l2miss: false,
                l3miss: false,
                dont_fragment: false,
            },
        );
        let tap = any::<(bool, bool)>()
            .prop_map(|(frames, multi_queue)| TapIdentity { frames, multi_queue });
        let settings = (1400..1403u32, any::<bool>(), any::<bool>(), any::<bool>()).prop_map(
            |(mtu, bridged, port_learning, port_flood)| VtepSettings {
                mtu,
                bridged,
                port_learning,
                port_flood,
                address_generation: false,
                queue_length: None,
            },
        );
        let vxlan = (vxlan, settings.clone(), any::<bool>()).prop_map(|(vxlan, settings, up)| {
            VtepDevice { identity: Identity::Vxlan(vxlan), settings, up }
        });
        let tap = (tap, settings, 499..=QUEUE_LENGTH, any::<bool>()).prop_map(
            |(tap, settings, length, up)| {
                let settings = VtepSettings { queue_length: Some(length), ..settings };
                VtepDevice { identity: Identity::Tap(tap), settings, up }
            },
        );
        let vtep_devices =
            (prop::option::of(vxlan), prop::option::of(tap)).prop_map(|(vxlan, tap)| {
                let vxlan = vxlan.map(|vxlan| (VXLAN, vxlan));
                vxlan.into_iter().chain(tap.map(|tap| (TAP, tap))).collect::<BTreeMap<_, _>>()
            });
        let address = (1..4u8).prop_map(|n| Prefix { ip: IpAddr::from([10, 0, 0, n]), len: 24 });
        (
            any::<bool>(),
            prop::option::of(bridge),
            vtep_devices,
            prop::collection::btree_set(address, 0..3),
        )
            .prop_map(|(loopback_up, bridge, vtep_devices, addresses)| Links {
                loopback_up,
                bridge,
                vtep_devices,
                addresses,
            })
    }

    /// Simulates the kernel's handling of `op`.
    fn apply(links: &mut Links, op: LinkOp) {
        let plain = |settings| Bridge { settings, up: false };
        match op {
            LinkOp::Up("lo") => links.loopback_up = true,
            LinkOp::Up(BRIDGE) => links.bridge.as_mut().unwrap().up = true,
            LinkOp::Up(name) => links.vtep_devices.get_mut(name).unwrap().up = true,
            LinkOp::CreateBridge(settings) => {
                assert!(links.bridge.is_none(), "the bridge was created twice");
                links.bridge = Some(plain(BridgeSettings { mtu: 1500, ..settings }));
            }
            LinkOp::ConfigureBridge(settings) => links.bridge.as_mut().unwrap().settings = settings,
            LinkOp::CreateVtep(identity) => {
                let (name, queue_length) = match identity {
                    Identity::Vxlan(_) => (VXLAN, None),
                    Identity::Tap(_) => (TAP, Some(500)),
                };
                let settings = VtepSettings {
                    mtu: 1500,
                    bridged: false,
                    port_learning: true,
                    port_flood: true,
                    address_generation: true,
                    queue_length,
                };
                links.vtep_devices.insert(name, VtepDevice { identity, settings, up: false });
                assert_eq!(links.vtep_devices.len(), 1, "there is more than one VTEP device");
            }
            LinkOp::ConfigureVtep(name, settings) => {
                links.vtep_devices.get_mut(name).unwrap().settings = settings;
            }
            LinkOp::DeleteVtep(name) => drop(links.vtep_devices.remove(name).unwrap()),
            LinkOp::AddAddress(prefix) => drop(links.addresses.insert(prefix)),
            LinkOp::RemoveAddress(prefix) => drop(links.addresses.remove(&prefix)),
        }
    }

    fn wanted() -> impl Strategy<Value = Links> {
        (any_links(), any::<bool>()).prop_filter_map("whole", |(links, sealed)| {
            let bridge = Bridge { up: true, ..links.bridge? };
            let name = if sealed { TAP } else { VXLAN };
            let vtep_device = links.vtep_devices.get(name).cloned();
            let vtep_device =
                vtep_device.map(|vtep_device| (name, VtepDevice { up: true, ..vtep_device }));
            Some(Links {
                loopback_up: true,
                bridge: Some(bridge),
                vtep_devices: vtep_device.into_iter().collect(),
                addresses: links.addresses,
            })
        })
    }

    proptest! {
        #[test]
        fn links_converge_in_one_pass(desired in wanted(), actual in any_links()) {
            let mut kernel = actual;
            for op in plan(&desired, &kernel.clone()) {
                apply(&mut kernel, op);
            }
            prop_assert_eq!(&kernel, &desired);
            prop_assert!(plan(&desired, &kernel).is_empty());
        }
    }

    #[test]
    fn wrong_vtep_device_is_deleted_first() {
        let encrypted = OverlayNetwork {
            transport: crate::Transport::Sealed,
            ..crate::rules::tests::network(true)
        };
        let local = OverlayNetwork { transport: crate::Transport::Local, ..encrypted.clone() };
        assert!(Links::of(&local, true).vtep_devices.is_empty());
        let plain = crate::rules::tests::network(true);
        for (before, after, wrong) in [(&plain, &encrypted, VXLAN), (&encrypted, &plain, TAP)] {
            for connected in [true, false] {
                let found = Links { bridge: None, loopback_up: false, ..Links::of(before, true) };
                let ops = plan(&Links::of(after, connected), &found);
                assert_eq!(ops[0], LinkOp::DeleteVtep(wrong));
                let made = ops.iter().filter(|op| matches!(op, LinkOp::CreateVtep(_)));
                assert_eq!(made.count(), usize::from(connected));
            }
        }
    }
}
