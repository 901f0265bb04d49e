use std::{
    collections::BTreeSet,
    fmt, fs,
    net::{IpAddr, Ipv6Addr},
    os::fd::AsRawFd,
};

use ipnet::IpNet;
use netlink_packet_route::link::LinkAttribute;
use weft_desired::{AliasBlock, UplinkPools};
use weft_model::{Family, NetworkId};

use crate::{
    OverlayNetwork, Prefix, Table,
    sys::{
        link::{self, Link},
        namespace::Namespace,
        netlink::{Netlink, NetlinkError},
        reconcile::{KernelError, KernelTable},
    },
};

/// The uplink's name in the network's namespace.
pub(crate) const UPLINK: &str = "up0";
/// The name prefix of uplinks in the host's namespace.
pub(crate) const HOST_PREFIX: &str = "wfu";

/// The name prefix of transit links in the host's namespace.
pub(crate) const TRANSIT_PREFIX: &str = "wft";

/// The state of a network's uplink: the veth pair that connects it to the host for egress.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct UplinkState {
    pub(crate) veth: Option<Veth>,
    pub(crate) host_addresses: BTreeSet<Prefix>,
    pub(crate) network_addresses: BTreeSet<Prefix>,
    pub(crate) gateways: BTreeSet<IpAddr>,
    /// The host's routes to the network's aliases.
    pub(crate) blocks: BTreeSet<AliasBlock>,
    /// The address families in which the host's loopback addresses can reach the network.
    pub(crate) loopback: BTreeSet<Family>,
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
    AddBlock(AliasBlock),
    RemoveBlock(AliasBlock),
    AdmitLoopback(Family),
}

impl UplinkState {
    /// Returns the desired uplink of `network`, which is empty for an internal network.
    pub(crate) fn of(network: &OverlayNetwork, pools: &[IpNet]) -> Self {
        let Some(uplink) = network.uplink.as_ref().filter(|_| !network.internal) else {
            return Self::default();
        };
        let v4 = uplink.v4.map(|pair| (IpAddr::V4(pair.host), IpAddr::V4(pair.network), 31));
        let v6 = uplink.v6.map(|pair| (IpAddr::V6(pair.host), IpAddr::V6(pair.network), 127));
        let pairs: Vec<_> = v4.into_iter().chain(v6).collect();
        let end = End { mtu: network.mtu.into(), up: true };
        let link_local = |ip: Ipv6Addr| v6.map(|_| Prefix { ip: ip.into(), len: 64 });
        let host = pairs.iter().map(|&(ip, _, len)| Prefix { ip, len });
        let inside = pairs.iter().map(|&(_, ip, len)| Prefix { ip, len });
        Self {
            veth: Some(Veth { host: end, network: end }),
            host_addresses: host.chain(link_local(HOST_LINK_LOCAL)).collect(),
            network_addresses: inside.chain(link_local(NETWORK_LINK_LOCAL)).collect(),
            gateways: pairs.iter().map(|&(host, ..)| host).collect(),
            blocks: UplinkPools(pools).blocks_of(network).into_iter().collect(),
            loopback: pairs.iter().map(|&(host, ..)| Family::of(host)).collect(),
        }
    }
}

/// Returns the operations that turn `actual` into `desired`.
pub(crate) fn plan(desired: &UplinkState, actual: &UplinkState) -> Vec<UplinkOp> {
    let Some(wanted) = desired.veth else {
        return actual.veth.map(|_| UplinkOp::Delete).into_iter().collect();
    };
    let mut ops = Vec::new();
    if actual.veth.is_none() {
        ops.push(UplinkOp::Create { mtu: wanted.host.mtu });
    }
    let ends = [
        (Side::Host, wanted.host, actual.veth.map(|veth| veth.host)),
        (Side::Network, wanted.network, actual.veth.map(|veth| veth.network)),
    ];
    for (side, wanted, found) in ends {
        if found != Some(wanted) {
            ops.push(UplinkOp::Configure { side, mtu: wanted.mtu });
        }
    }
    let sides = [
        (Side::Host, &desired.host_addresses, &actual.host_addresses),
        (Side::Network, &desired.network_addresses, &actual.network_addresses),
    ];
    for (side, wanted, found) in sides {
        ops.extend(wanted.difference(found).map(|&prefix| UplinkOp::AddAddress(side, prefix)));
    }
    ops.extend(desired.blocks.difference(&actual.blocks).copied().map(UplinkOp::AddBlock));
    ops.extend(actual.blocks.difference(&desired.blocks).copied().map(UplinkOp::RemoveBlock));
    // Loopback access is never revoked. It ends with the link, and has no effect without a DNAT
    // rule.
    let admit = desired.loopback.difference(&actual.loopback).copied();
    ops.extend(admit.map(UplinkOp::AdmitLoopback));
    // Adding a default route replaces the old route of the same family.
    let add = desired.gateways.difference(&actual.gateways).copied();
    ops.extend(add.map(UplinkOp::AddGateway));
    let replaced = |ip: &IpAddr| desired.gateways.iter().any(|new| new.is_ipv4() == ip.is_ipv4());
    let stale = actual.gateways.difference(&desired.gateways).filter(|ip| !replaced(ip));
    ops.extend(stale.copied().map(UplinkOp::RemoveGateway));
    for (side, wanted, found) in sides {
        ops.extend(found.difference(wanted).map(|&prefix| UplinkOp::RemoveAddress(side, prefix)));
    }
    ops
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
    pub(crate) inside: &'a mut Netlink,
    pub(crate) host: &'a mut Netlink,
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
        let blocks = self.host.own_routes(host.index)?.into_iter();
        let admits4 = self.admits_ipv4_loopback()?;
        let admits6 = self.host.has_loopback_route(host.index)?;
        Ok(UplinkState {
            veth: Some(Veth { host: end(&host), network: end(&inside) }),
            host_addresses: managed_addresses(self.host.addresses(host.index)?),
            network_addresses: managed_addresses(self.inside.addresses(inside.index)?),
            gateways: gateways.filter(|(_, by)| *by == inside.index).map(|(ip, _)| ip).collect(),
            blocks: blocks.map(|(net, via)| AliasBlock { net, via }).collect(),
            loopback: [(Family::V4, admits4), (Family::V6, admits6)]
                .into_iter()
                .filter_map(|(family, admits)| admits.then_some(family))
                .collect(),
        })
    }

    fn apply(&mut self, ops: &[UplinkOp]) -> Vec<Result<(), KernelError>> {
        let apply = |op: &UplinkOp| match op {
            UplinkOp::AdmitLoopback(Family::V4) => self.admit_ipv4_loopback(),
            op => self.apply_one(op).map_err(KernelError::from),
        };
        ops.iter().map(apply).collect()
    }
}

impl KernelUplink<'_> {
    /// Enables `route_localnet`, so that the host can connect from 127.0.0.0/8 and receive the
    /// replies. The host's rules drop loopback addresses that come from the network.
    fn admit_ipv4_loopback(&self) -> Result<(), KernelError> {
        let path = self.route_localnet();
        self.host_namespace
            .run(|| fs::write(&path, "1").map_err(|source| KernelError::Sysctl { path, source }))
    }

    fn admits_ipv4_loopback(&self) -> Result<bool, KernelError> {
        let path = self.route_localnet();
        self.host_namespace.run(|| match fs::read_to_string(&path) {
            Ok(value) => Ok(value.trim() == "1"),
            Err(source) => Err(KernelError::Sysctl { path, source }),
        })
    }

    fn route_localnet(&self) -> String {
        format!("/proc/sys/net/ipv4/conf/{}/route_localnet", host_name(self.network))
    }

    fn apply_one(&mut self, op: &UplinkOp) -> Result<(), NetlinkError> {
        match *op {
            UplinkOp::Create { mtu } => self.create(mtu),
            UplinkOp::AdmitLoopback(_) => self.on(Side::Host, Netlink::add_loopback_route),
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
            UplinkOp::AddBlock(AliasBlock { net, via }) => {
                self.on(Side::Host, |netlink, end| netlink.add_own_route(end, net, via))
            }
            UplinkOp::RemoveBlock(AliasBlock { net, via }) => {
                self.on(Side::Host, |netlink, end| netlink.delete_own_route(end, net, via))
            }
            UplinkOp::AddGateway(ip) => {
                self.on(Side::Network, |netlink, end| netlink.add_default_route(end, ip, true))
            }
            UplinkOp::RemoveGateway(ip) => {
                self.on(Side::Network, |netlink, end| netlink.delete_default_route(end, ip))
            }
        }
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
        change: impl FnOnce(&mut Netlink, u32) -> Result<T, NetlinkError>,
    ) -> Result<T, NetlinkError> {
        let (netlink, name) = self.end(side);
        netlink.index(&name).and_then(|index| change(netlink, index))
    }

    fn end(&mut self, side: Side) -> (&mut Netlink, String) {
        match side {
            Side::Host => (self.host, host_name(self.network)),
            Side::Network => (self.inside, UPLINK.to_owned()),
        }
    }
}

fn end(link: &Link) -> End {
    End { mtu: link.mtu, up: link.up }
}

/// Filters out the link-local addresses that the kernel generated.
fn managed_addresses(prefixes: Vec<Prefix>) -> BTreeSet<Prefix> {
    let own = |prefix: &Prefix| match prefix.ip {
        IpAddr::V4(_) => true,
        IpAddr::V6(ip) => {
            !ip.is_unicast_link_local() || ip == HOST_LINK_LOCAL || ip == NETWORK_LINK_LOCAL
        }
    };
    prefixes.into_iter().filter(own).collect()
}

/// The link-local addresses of the uplink's ends. When forwarding, the kernel sends neighbour
/// solicitations only from a link-local address (RFC 4861 §7.2.2).
const HOST_LINK_LOCAL: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0xa9fe, 1);
const NETWORK_LINK_LOCAL: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0xa9fe, 2);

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
            Self::AddBlock(AliasBlock { net, via }) => write!(f, "route replace {net} via {via}"),
            Self::RemoveBlock(AliasBlock { net, via }) => write!(f, "route del {net} via {via}"),
            Self::AdmitLoopback(Family::V4) => {
                write!(f, "net/ipv4/conf/{HOST_PREFIX}…/route_localnet=1")
            }
            Self::AdmitLoopback(Family::V6) => {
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
        let family = prop_oneof![Just(Family::V4), Just(Family::V6)];
        let loopback = prop::collection::btree_set(family, 0..3);
        let gateway = prop::option::of((0..4u8).prop_map(|n| IpAddr::from([169, 254, 192, n])));
        (any::<(bool, bool)>(), 1400..1402u32, prefixes.clone(), prefixes, gateway, loopback)
            .prop_map(|((there, up), mtu, host_addresses, network_addresses, gateway, loopback)| {
                if there {
                    UplinkState {
                        veth: Some(Veth { host: end(mtu, up), network: end(mtu, true) }),
                        host_addresses,
                        network_addresses,
                        gateways: gateway.into_iter().collect(),
                        blocks: gateway
                            .into_iter()
                            .map(|via| AliasBlock { net: via.into(), via })
                            .collect(),
                        loopback,
                    }
                } else {
                    UplinkState::default()
                }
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
            UplinkOp::AdmitLoopback(family) => drop(state.loopback.insert(family)),
        }
    }

    proptest! {
        #[test]
        fn uplink_converges_in_one_pass(desired in any_uplink(), actual in any_uplink()) {
            let mut desired = desired;
            if let Some(veth) = &mut desired.veth {
                veth.host.up = true;
                // Loopback access is never revoked while the link exists.
                desired.loopback.extend(&actual.loopback);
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
