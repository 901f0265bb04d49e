//! A network's uplink: the veth pair between its namespace and the host's, with its addresses,
//! routes and sysctls.
//!
//! The network's default routes lead to the host's end. The host sees the network's containers
//! under *NAT addresses*, and routes the network's *block* of those addresses to the other end.

use std::{
    collections::BTreeSet,
    fmt,
    net::{IpAddr, Ipv6Addr},
    os::fd::AsRawFd,
    slice,
};

use ipnet::IpNet;
use netlink_packet_route::{
    AddressFamily,
    link::LinkAttribute,
    route::{RouteAttribute, RouteMessage, RouteProtocol},
};
use weft_desired::{NatBlock, UplinkPools};
use weft_model::{CollectTree as _, NetworkId};

use crate::{
    AddressPair, OverlayNetwork, Prefix, Table,
    sys::{
        link::{self, Link},
        namespace::Namespace,
        netlink::{AnyNetlink, InHost, InNetwork, Netlink, NetlinkError},
        reconcile::{KernelError, KernelTable},
        route::{default_route, towards},
        sysctl::{Assign, KernelSettings, Settings},
    },
};

/// The uplink's name in the network's namespace.
pub(crate) const UPLINK: &str = "up0";
/// The name prefix of uplinks in the host's namespace.
pub(crate) const HOST_PREFIX: &str = "wfu";

/// The name prefix of transit links in the host's namespace.
pub(crate) const TRANSIT_PREFIX: &str = "wft";

/// The host's routing table for the blocks of NAT addresses, and for its own containers.
pub(crate) const UPLINK_TABLE: u32 = 0x7766;

/// The state of a network's uplink: the veth pair that connects it to the host for egress.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct UplinkState {
    pub(crate) veth: Option<Veth>,
    pub(crate) host_addresses: BTreeSet<Prefix>,
    pub(crate) network_addresses: BTreeSet<Prefix>,
    pub(crate) gateways: BTreeSet<IpAddr>,
    /// The host's routes to the network's NAT addresses.
    pub(crate) blocks: BTreeSet<NatBlock>,
    /// The routes to the NAT addresses that release 0.3.0 left in the main routing table. They are
    /// deleted, because they would take the packets for other machines in the NAT range.
    pub(crate) main_blocks: BTreeSet<NatBlock>,
    /// The IPv4 sysctls of the host's end.
    settings: Settings,
    /// Whether the host's `::1` can reach the network.
    admits_loopback: bool,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Veth {
    host: End,
    network: End,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
struct End {
    mtu: u32,
    up: bool,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Side {
    Host,
    Network,
}

#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) enum UplinkOp {
    Create { mtu: u32 },
    Configure { side: Side, mtu: u32 },
    Delete,
    AddAddress(Side, Prefix),
    RemoveAddress(Side, Prefix),
    AddGateway(IpAddr),
    RemoveGateway(IpAddr),
    AddBlock(NatBlock),
    RemoveBlock(NatBlock),
    RemoveMainBlock(NatBlock),
    Set(Assign),
    AdmitLoopback,
}

impl UplinkState {
    /// Returns the desired uplink of `network`, which is empty for an internal network.
    pub(crate) fn of(network: &OverlayNetwork, pools: &UplinkPools) -> Self {
        if network.internal {
            return Self::default();
        }
        let Some(uplink) = &network.uplink else { return Self::default() };

        let end = End { mtu: network.mtu.into(), up: true };
        let mut state = Self {
            veth: Some(Veth { host: end, network: end }),
            blocks: pools.blocks_of(network).into_iter().collect_tree(),
            ..Self::default()
        };

        if let Some(pair) = uplink.v4 {
            state.add_addresses(pair.host.into(), pair.network.into(), 31);
            state.gateways.insert(pair.host.into());
            state.add_settings(network.id, &[LOOPBACK]);
        }
        if let Some(pair) = uplink.v6 {
            state.add_addresses(pair.host.into(), pair.network.into(), 127);
            state.add_addresses(HOST_LINK_LOCAL.into(), NETWORK_LINK_LOCAL.into(), 64);
            state.gateways.insert(pair.host.into());
            state.admits_loopback = true;
        }

        if state.blocks.iter().any(|block| block.via.is_ipv4()) {
            state.add_settings(network.id, &REVERSE_PATH);
        }
        state
    }

    fn add_addresses(&mut self, host: IpAddr, network: IpAddr, len: u8) {
        self.host_addresses.insert(Prefix { ip: host, len });
        self.network_addresses.insert(Prefix { ip: network, len });
    }

    fn add_settings(&mut self, network: NetworkId, settings: &[(&str, &str)]) {
        for &(name, value) in settings {
            self.settings.insert(sysctl_path(network, name), value.into());
        }
    }
}

/// Returns the operations that turn `actual` into `desired`.
pub(crate) fn plan(desired: &UplinkState, actual: &UplinkState) -> Vec<UplinkOp> {
    let Some(wanted) = desired.veth else {
        return if actual.veth.is_some() { vec![UplinkOp::Delete] } else { Vec::new() };
    };

    let mut ops = Vec::new();
    if actual.veth.is_none() {
        ops.push(UplinkOp::Create { mtu: wanted.host.mtu });
    }

    // Set the MTU of each end and bring it up.
    let ends = [
        (Side::Host, wanted.host, actual.veth.map(|veth| veth.host)),
        (Side::Network, wanted.network, actual.veth.map(|veth| veth.network)),
    ];
    for (side, wanted, existing) in ends {
        if existing != Some(wanted) {
            ops.push(UplinkOp::Configure { side, mtu: wanted.mtu });
        }
    }

    // Add the new addresses now, and remove the old ones last.
    let sides = [
        (Side::Host, &desired.host_addresses, &actual.host_addresses),
        (Side::Network, &desired.network_addresses, &actual.network_addresses),
    ];
    for (side, wanted, existing) in sides {
        ops.extend(wanted.difference(existing).map(|&prefix| UplinkOp::AddAddress(side, prefix)));
    }

    // Set the sysctls, and the route that lets the host connect from `::1`. Neither is ever removed
    // here, because both disappear with the link.
    for (path, value) in &desired.settings {
        if actual.settings.get(path) != Some(value) {
            ops.push(UplinkOp::Set(Assign { path: path.into(), value: value.into() }));
        }
    }
    if desired.admits_loopback && !actual.admits_loopback {
        ops.push(UplinkOp::AdmitLoopback);
    }

    // Change the routes while both the old and the new addresses exist.
    plan_routes(desired, actual, &mut ops);
    for (side, wanted, existing) in sides {
        ops.extend(
            existing.difference(wanted).map(|&prefix| UplinkOp::RemoveAddress(side, prefix)),
        );
    }
    ops
}

/// Adds the changes to the host's NAT routes and to the network's default routes.
fn plan_routes(desired: &UplinkState, actual: &UplinkState, ops: &mut Vec<UplinkOp>) {
    ops.extend(desired.blocks.difference(&actual.blocks).copied().map(UplinkOp::AddBlock));
    ops.extend(actual.blocks.difference(&desired.blocks).copied().map(UplinkOp::RemoveBlock));
    ops.extend(actual.main_blocks.iter().copied().map(UplinkOp::RemoveMainBlock));

    // Adding a default route replaces the old route of the same family.
    let add = desired.gateways.difference(&actual.gateways).copied();
    ops.extend(add.map(UplinkOp::AddGateway));
    let is_replaced =
        |ip: &IpAddr| desired.gateways.iter().any(|new| new.is_ipv4() == ip.is_ipv4());
    let stale = actual.gateways.difference(&desired.gateways).filter(|ip| !is_replaced(ip));
    ops.extend(stale.copied().map(UplinkOp::RemoveGateway));
}

/// Iterates over the subnets of `network`, each with the uplink's addresses in its family.
pub(crate) fn subnet_ends(
    network: &OverlayNetwork,
) -> impl Iterator<Item = (IpNet, AddressPair<IpAddr>)> {
    network.subnets().filter_map(|subnet| {
        let uplink = network.uplink.as_ref()?;
        let (host, network) = match subnet {
            IpNet::V4(_) => {
                uplink.v4.map(|pair| (IpAddr::V4(pair.host), IpAddr::V4(pair.network)))?
            }
            IpNet::V6(_) => {
                uplink.v6.map(|pair| (IpAddr::V6(pair.host), IpAddr::V6(pair.network)))?
            }
        };
        Some((subnet, AddressPair { host, network }))
    })
}

/// Returns the uplink's name in the host's namespace.
pub(crate) fn host_name(network: NetworkId) -> String {
    format!("{HOST_PREFIX}{}", network.short())
}

/// The [`KernelTable`] for both ends of a network's uplink.
pub(crate) struct KernelUplink<'a> {
    pub(crate) network: NetworkId,
    pub(crate) namespace: &'a Namespace,
    pub(crate) host_namespace: &'a Namespace,
    pub(crate) inside: &'a mut Netlink<InNetwork>,
    pub(crate) host: &'a mut Netlink<InHost>,
}

impl KernelTable for KernelUplink<'_> {
    const TABLE: Table = Table::Uplink;
    type State = UplinkState;
    type Op = UplinkOp;

    fn read(&mut self) -> Result<UplinkState, KernelError> {
        let host = self.host.find_link(&host_name(self.network))?;
        let inside = self.inside.find_link(UPLINK)?;
        let (Some(host), Some(inside)) = (host, inside) else {
            return Ok(UplinkState::default());
        };

        let gateways = self.inside.default_routes()?.into_iter();
        let mut state = UplinkState {
            veth: Some(Veth { host: end(&host), network: end(&inside) }),
            host_addresses: managed_addresses(self.host.addresses(host.index)?),
            network_addresses: managed_addresses(self.inside.addresses(inside.index)?),
            gateways: gateways
                .filter(|(_, by)| *by == inside.index)
                .map(|(ip, _)| ip)
                .collect_tree(),
            settings: self.settings().read()?,
            admits_loopback: self.host.has_loopback_route(host.index)?,
            ..UplinkState::default()
        };

        for family in [AddressFamily::Inet, AddressFamily::Inet6] {
            for route in self.host.routes_of(family, Some(host.index))? {
                let Some((net, via)) = route.destination.zip(route.gateway) else { continue };
                if route.table == UPLINK_TABLE {
                    state.blocks.insert(NatBlock { net, via });
                } else if route.is_main() && route.header.protocol == MAIN_PROTOCOL {
                    state.main_blocks.insert(NatBlock { net, via });
                }
            }
        }
        Ok(state)
    }

    fn apply(&mut self, ops: &[UplinkOp]) -> Vec<Result<(), KernelError>> {
        ops.iter().map(|op| self.apply_one(op)).collect()
    }
}

impl KernelUplink<'_> {
    fn settings(&self) -> KernelSettings<'_> {
        let settings = [LOOPBACK].into_iter().chain(REVERSE_PATH);
        let paths = settings.map(|(name, _)| sysctl_path(self.network, name));
        KernelSettings::of(self.host_namespace, paths.collect())
    }

    fn apply_one(&mut self, op: &UplinkOp) -> Result<(), KernelError> {
        let result = match *op {
            UplinkOp::Set(ref assign) => {
                return self.settings().apply(slice::from_ref(assign)).into_iter().collect();
            }
            UplinkOp::Create { mtu } => self.create(mtu),
            UplinkOp::AdmitLoopback => self.on(Side::Host, AnyNetlink::add_loopback_route),
            UplinkOp::Configure { side, mtu } => {
                let (netlink, name) = self.end(side);
                netlink.set_mtu(&name, mtu)?;
                netlink.set_up(&name)
            }
            UplinkOp::Delete => self.host.delete_link(&host_name(self.network)),
            UplinkOp::AddAddress(side, prefix) => {
                self.on(side, |netlink, end| netlink.add_address(end, prefix))
            }
            UplinkOp::RemoveAddress(side, prefix) => {
                self.on(side, |netlink, end| netlink.delete_address(end, prefix))
            }
            UplinkOp::AddBlock(block) => {
                self.on(Side::Host, |netlink, end| netlink.replace_route(block_route(end, block)))
            }
            UplinkOp::RemoveBlock(block) => {
                self.on(Side::Host, |netlink, end| netlink.delete_route(block_route(end, block)))
            }
            UplinkOp::RemoveMainBlock(block) => self
                .on(Side::Host, |netlink, end| netlink.delete_route(main_block_route(end, block))),
            UplinkOp::AddGateway(ip) => {
                self.on(Side::Network, |netlink, end| netlink.add_default_route(end, ip, true))
            }
            UplinkOp::RemoveGateway(ip) => {
                self.on(Side::Network, |netlink, end| netlink.delete_default_route(end, ip))
            }
        };
        Ok(result?)
    }

    fn create(&mut self, mtu: u32) -> Result<(), NetlinkError> {
        let name = host_name(self.network);
        // Delete any leftover end first. Only weft creates links with this prefix.
        self.host.delete_link(&name)?;
        self.inside.delete_link(UPLINK)?;

        let mut peer = link::named(UPLINK);
        peer.attributes.push(LinkAttribute::Mtu(mtu));
        peer.attributes.push(LinkAttribute::NetNsFd(self.namespace.file().as_raw_fd()));
        let mut message = link::veth(&name, peer);
        message.attributes.push(LinkAttribute::Mtu(mtu));
        self.host.create_link(message)
    }

    /// Calls `change` with the socket and the interface index of one end.
    fn on<T>(
        &mut self,
        side: Side,
        change: impl FnOnce(&mut AnyNetlink, u32) -> Result<T, NetlinkError>,
    ) -> Result<T, NetlinkError> {
        let (netlink, name) = self.end(side);
        netlink.index(&name).and_then(|index| change(netlink, index))
    }

    fn end(&mut self, side: Side) -> (&mut AnyNetlink, String) {
        match side {
            Side::Host => (self.host, host_name(self.network)),
            Side::Network => (self.inside, UPLINK.to_owned()),
        }
    }
}

/// Builds the host's route to a block of NAT addresses, through the link with `index`.
fn block_route(index: u32, NatBlock { net, via }: NatBlock) -> RouteMessage {
    let mut route = towards(default_route(index, via), net, None);
    route.attributes.push(RouteAttribute::Table(UPLINK_TABLE));
    route
}

fn main_block_route(index: u32, NatBlock { net, via }: NatBlock) -> RouteMessage {
    let mut route = towards(default_route(index, via), net, None);
    route.header.protocol = MAIN_PROTOCOL;
    route
}

fn sysctl_path(network: NetworkId, name: &str) -> String {
    format!("net/ipv4/conf/{}/{name}", host_name(network))
}

fn end(link: &Link) -> End {
    End { mtu: link.mtu, up: link.up }
}

/// Filters out the link-local addresses that the kernel generated.
fn managed_addresses(prefixes: Vec<Prefix>) -> BTreeSet<Prefix> {
    let is_managed = |prefix: &Prefix| match prefix.ip {
        IpAddr::V4(_) => true,
        IpAddr::V6(ip) => {
            !ip.is_unicast_link_local() || ip == HOST_LINK_LOCAL || ip == NETWORK_LINK_LOCAL
        }
    };
    prefixes.into_iter().filter(is_managed).collect_tree()
}

/// Lets the host connect from 127.0.0.0/8 and receive the replies. The host's rules drop loopback
/// addresses that come from the network.
const LOOPBACK: (&str, &str) = ("route_localnet", "1");
/// The sysctls that let packets from a NAT address pass the reverse path filter. With
/// `src_valid_mark`, the check uses the packet's mark and finds the uplink, even if udev makes the
/// filter strict again. The loose `rp_filter` covers the packets that cannot carry that mark.
const REVERSE_PATH: [(&str, &str); 2] = [("src_valid_mark", "1"), ("rp_filter", "2")];
/// The protocol number of the routes that release 0.3.0 added to the main table.
const MAIN_PROTOCOL: RouteProtocol = RouteProtocol::Other(119);

/// The link-local addresses of the uplink's ends. When forwarding, the kernel sends neighbour
/// solicitations only from a link-local address (RFC 4861 §7.2.2).
const HOST_LINK_LOCAL: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0xa9fe, 1);
pub(crate) const NETWORK_LINK_LOCAL: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0xa9fe, 2);

impl fmt::Display for UplinkOp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Create { mtu } => {
                write!(f, "add {HOST_PREFIX}… mtu {mtu} type veth peer {UPLINK}")
            }
            Self::Configure { side, mtu } => write!(f, "set {side} mtu {mtu} up"),
            Self::Delete => write!(f, "del {UPLINK}"),
            Self::AddAddress(side, prefix) => write!(f, "addr add {prefix} dev {side}"),
            Self::RemoveAddress(side, prefix) => write!(f, "addr del {prefix} dev {side}"),
            Self::AddGateway(ip) => write!(f, "route replace default via {ip} dev {UPLINK}"),
            Self::AddBlock(NatBlock { net, via }) => {
                write!(f, "route replace {net} via {via} table {UPLINK_TABLE}")
            }
            Self::RemoveBlock(NatBlock { net, via }) => {
                write!(f, "route del {net} via {via} table {UPLINK_TABLE}")
            }
            Self::RemoveMainBlock(NatBlock { net, via }) => {
                write!(f, "route del {net} via {via}")
            }
            Self::Set(assign) => assign.fmt(f),
            Self::AdmitLoopback => {
                write!(f, "route add local ::1 dev {HOST_PREFIX}… table local")
            }
            Self::RemoveGateway(ip) => write!(f, "route del default via {ip} dev {UPLINK}"),
        }
    }
}

impl fmt::Display for Side {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Host => "wfu…",
            Self::Network => UPLINK,
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn end(mtu: u32, up: bool) -> End {
        End { mtu, up }
    }

    fn any_uplink() -> impl Strategy<Value = UplinkState> {
        let prefix = (0..4u8).prop_map(|n| Prefix { ip: [169, 254, 192, n].into(), len: 31 });
        let prefixes = prop::collection::btree_set(prefix, 0..3);
        let ip = (0..4u8).prop_map(|n| IpAddr::from([169, 254, 192, n]));
        let block = ip.clone().prop_map(|via| NatBlock { net: via.into(), via });
        let blocks = prop::collection::btree_set(block, 0..3);
        let link = (any::<[bool; 3]>(), 1400..1402u32, prefixes.clone(), prefixes);
        let routes = (prop::option::of(ip), blocks.clone(), blocks, 0..3u8);
        (link, routes).prop_map(|(link, (gateway, blocks, main_blocks, filter))| {
            let ([there, up, admits_loopback], mtu, host_addresses, network_addresses) = link;
            let state = UplinkState {
                veth: Some(Veth { host: end(mtu, up), network: end(mtu, true) }),
                host_addresses,
                network_addresses,
                gateways: gateway.into_iter().collect(),
                blocks,
                main_blocks,
                settings: [("rp_filter".into(), filter.to_string())].into(),
                admits_loopback,
            };
            if there { state } else { UplinkState::default() }
        })
    }

    fn apply(state: &mut UplinkState, op: UplinkOp) {
        let side =
            |state: &mut UplinkState, side: Side, op: &dyn Fn(&mut BTreeSet<Prefix>)| match side {
                Side::Host => op(&mut state.host_addresses),
                Side::Network => op(&mut state.network_addresses),
            };
        match op {
            UplinkOp::Create { mtu } => {
                assert_eq!(*state, UplinkState::default(), "the uplink was created twice");
                state.veth = Some(Veth { host: end(mtu, false), network: end(mtu, false) });
            }
            UplinkOp::Configure { side, mtu } => {
                let veth = state.veth.as_mut().unwrap();
                match side {
                    Side::Host => veth.host = end(mtu, true),
                    Side::Network => veth.network = end(mtu, true),
                }
            }
            UplinkOp::Delete => *state = UplinkState::default(),
            UplinkOp::AddAddress(at, prefix) => side(state, at, &|all| {
                all.insert(prefix);
            }),
            UplinkOp::RemoveAddress(at, prefix) => side(state, at, &|all| {
                all.remove(&prefix);
            }),
            UplinkOp::AddGateway(ip) => {
                state.gateways.retain(|other| other.is_ipv4() != ip.is_ipv4());
                state.gateways.insert(ip);
            }
            UplinkOp::RemoveGateway(ip) => drop(state.gateways.remove(&ip)),
            UplinkOp::AddBlock(block) => drop(state.blocks.insert(block)),
            UplinkOp::RemoveBlock(block) => drop(state.blocks.remove(&block)),
            UplinkOp::RemoveMainBlock(block) => drop(state.main_blocks.remove(&block)),
            UplinkOp::Set(Assign { path, value }) => drop(state.settings.insert(path, value)),
            UplinkOp::AdmitLoopback => state.admits_loopback = true,
        }
    }

    proptest! {
        #[test]
        fn uplink_converges_in_one_pass(desired in any_uplink(), actual in any_uplink()) {
            let mut desired = desired;
            if let Some(veth) = &mut desired.veth {
                veth.host.up = true;
                // Loopback access is never revoked while the link exists.
                desired.admits_loopback |= actual.admits_loopback;
                desired.main_blocks.clear();
            }
            let mut kernel = actual;
            for op in plan(&desired, &kernel.clone()) {
                apply(&mut kernel, op);
            }
            prop_assert_eq!(&kernel, &desired);
            prop_assert!(plan(&desired, &kernel).is_empty());
        }
    }
}
