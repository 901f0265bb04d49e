//! Policy routing that sends replies for external clients back to their ingress host.
//!
//! Each address family has one routing rule, one route and one neighbour entry. `rules/ingress.rs`
//! sets the packet marks.

use std::{
    collections::BTreeSet,
    fmt,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE};
use netlink_packet_route::{
    RouteNetlinkMessage,
    neighbour::{NeighbourMessage, NeighbourState},
    route::{RouteFlags, RouteHeader, RouteMessage},
    rule::{RuleAction, RuleAttribute, RuleMessage},
};
use weft_model::{CollectTree as _, Family, MacAddr};

use crate::{
    OverlayNetwork, Table,
    sys::{
        link, neighbour,
        netlink::{InNetwork, Netlink, NetlinkError, ignore_existing, ignore_missing},
        reconcile::{KernelError, KernelTable},
        route,
    },
    tables::bridge::BRIDGE,
};

/// The policy routing objects that send marked packets to ingress routers.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct PolicyRouting(BTreeSet<Item>);

/// One policy routing object. Each variant depends on the preceding variant.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum Item {
    /// The neighbour entry that maps the placeholder next hop to [`ANY_ROUTER`].
    Neighbour(Family),
    /// The default route via the placeholder next hop, in the ingress routing table.
    Route(Family),
    /// The rule that sends marked packets to the ingress routing table.
    Rule(Family),
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum RoutingOp {
    Add(Item),
    Remove(Item),
}

impl PolicyRouting {
    /// Returns the policy routing of `network`, or `None` if it has no ingress.
    pub(crate) fn of(network: &OverlayNetwork) -> Option<Self> {
        network.ingress.as_ref()?;
        let families = network.gateways.iter().map(|prefix| Family::of(prefix.ip)).collect_tree();
        Some(Self::of_families(&families))
    }

    fn of_families(families: &BTreeSet<Family>) -> Self {
        let items =
            |&family: &Family| [Item::Neighbour(family), Item::Route(family), Item::Rule(family)];
        Self(families.iter().flat_map(items).collect_tree())
    }
}

/// Returns the operations that turn `actual` into `desired`, ordered so that no object refers to a
/// missing object.
pub(crate) fn plan(desired: &PolicyRouting, actual: &PolicyRouting) -> Vec<RoutingOp> {
    let add = desired.0.difference(&actual.0).copied().map(RoutingOp::Add);
    let stale = actual.0.iter().rev().filter(|item| !desired.0.contains(item));
    add.chain(stale.copied().map(RoutingOp::Remove)).collect()
}

/// The [`KernelTable`] for the policy routing of a network's namespace.
pub(crate) struct KernelPolicyRouting<'a>(pub(crate) &'a mut Netlink<InNetwork>);

impl KernelTable for KernelPolicyRouting<'_> {
    const TABLE: Table = Table::Ingress;
    type State = PolicyRouting;
    type Op = RoutingOp;

    fn read(&mut self) -> Result<PolicyRouting, KernelError> {
        let bridge = self.0.index(BRIDGE)?;
        let mut items = BTreeSet::new();
        for family in [Family::V4, Family::V6] {
            if self.has_neighbour(family, bridge)? {
                items.insert(Item::Neighbour(family));
            }
            if self.has_route(family, bridge)? {
                items.insert(Item::Route(family));
            }
            if self.has_rule(family)? {
                items.insert(Item::Rule(family));
            }
        }
        Ok(PolicyRouting(items))
    }

    fn apply(&mut self, ops: &[RoutingOp]) -> Vec<Result<(), KernelError>> {
        if ops.is_empty() {
            return Vec::new();
        }
        let bridge = match self.0.index(BRIDGE) {
            Ok(index) => index,
            Err(error) => return vec![Err(error.into())],
        };
        ops.iter().map(|op| self.apply_one(op, bridge).map_err(KernelError::from)).collect()
    }
}

impl KernelPolicyRouting<'_> {
    fn has_neighbour(&mut self, family: Family, bridge: u32) -> Result<bool, NetlinkError> {
        let found = self.0.neighbour(bridge, next_hop(family))?;
        Ok(found.is_some_and(|entry| {
            entry.header.state == NeighbourState::Permanent && entry.octets == ANY_ROUTER.octets()
        }))
    }

    fn has_route(&mut self, family: Family, bridge: u32) -> Result<bool, NetlinkError> {
        let hop = next_hop(family);
        let routes = self.0.routes_of(link::family(hop), None)?;
        let mut defaults =
            routes.iter().filter(|route| route.header.table == TABLE && route.is_default());
        Ok(defaults.any(|route| route.gateway.zip(route.link) == Some((hop, bridge))))
    }

    fn has_rule(&mut self, family: Family) -> Result<bool, NetlinkError> {
        let wanted = rule(family);
        let rules = self.0.rule_messages(link::family(next_hop(family)))?;
        Ok(rules.iter().any(|found| {
            found.header.table == TABLE
                && found.header.action == RuleAction::ToTable
                && wanted.attributes.iter().all(|wanted| found.attributes.contains(wanted))
        }))
    }

    fn apply_one(&mut self, op: &RoutingOp, bridge: u32) -> Result<(), NetlinkError> {
        use RouteNetlinkMessage as Message;
        let (RoutingOp::Add(item) | RoutingOp::Remove(item)) = *op;
        let (add, remove, mode) = match item {
            Item::Neighbour(family) => {
                let entry = neighbour(family, bridge);
                (Message::NewNeighbour(entry.clone()), Message::DelNeighbour(entry), NLM_F_REPLACE)
            }
            Item::Route(family) => {
                let route = route(family, bridge);
                (Message::NewRoute(route.clone()), Message::DelRoute(route), NLM_F_REPLACE)
            }
            Item::Rule(family) => {
                (Message::NewRule(rule(family)), Message::DelRule(rule(family)), NLM_F_EXCL)
            }
        };

        match op {
            RoutingOp::Add(_) => ignore_existing(self.0.request(add, NLM_F_CREATE | mode)),
            RoutingOp::Remove(_) => ignore_missing(self.0.request(remove, 0)),
        }
    }
}

/// Returns the placeholder next hop for all ingress routers: an unused link-local address.
fn next_hop(family: Family) -> IpAddr {
    match family {
        Family::V4 => IpAddr::V4(Ipv4Addr::new(169, 254, 0, 1)),
        Family::V6 => IpAddr::V6(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 2)),
    }
}

fn neighbour(family: Family, bridge: u32) -> NeighbourMessage {
    neighbour::entry(bridge, NeighbourState::Permanent, next_hop(family), Some(ANY_ROUTER))
}

fn route(family: Family, bridge: u32) -> RouteMessage {
    let mut message = route::default_route(bridge, next_hop(family));
    message.header.table = TABLE;
    // `onlink`, because the bridge may have no address in the next hop's subnet.
    message.header.flags = RouteFlags::OnLink;
    message
}

fn rule(family: Family) -> RuleMessage {
    let mut message = RuleMessage::default();
    message.header.family = link::family(next_hop(family));
    message.header.table = TABLE;
    message.header.action = RuleAction::ToTable;
    message.attributes = vec![
        RuleAttribute::Priority(PRIORITY),
        RuleAttribute::FwMark(ROUTER_BIT),
        RuleAttribute::FwMask(ROUTER_BIT),
    ];
    message
}

impl fmt::Display for RoutingOp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (verb, item) = match self {
            Self::Add(item) => ("add", item),
            Self::Remove(item) => ("del", item),
        };
        match *item {
            Item::Neighbour(family) => {
                write!(f, "neigh {verb} {} lladdr {ANY_ROUTER} dev {BRIDGE}", next_hop(family))
            }
            Item::Route(family) => {
                let next_hop = next_hop(family);
                write!(f, "route {verb} default via {next_hop} dev {BRIDGE} onlink table {TABLE}")
            }
            Item::Rule(family) => write!(
                f,
                "{family} rule {verb} priority {PRIORITY} fwmark {ROUTER_BIT:#x}/{ROUTER_BIT:#x} \
                 lookup {TABLE}"
            ),
        }
    }
}

/// The placeholder MAC address for frames to an ingress router. The bridge rules replace it with
/// the real router's MAC, based on the packet mark.
pub(crate) const ANY_ROUTER: MacAddr = MacAddr::PLACE_OF_ROUTERS;
/// The bit that is set in every router mark. See [`MacAddr::router_mark`].
pub(crate) const ROUTER_BIT: u32 = 0x4000_0000;
/// The bits that are set in a router mark if the client must be SNATed to the gateway. See
/// [`MacAddr::masking`].
pub(crate) const MASKED_BITS: u32 = 0x6000_0000;
/// The mark of packets that arrived on the uplink.
pub(crate) const FROM_OUTSIDE: u32 = 1;
/// The packet and conntrack mark of uplink traffic that must be SNATed to the gateway.
pub(crate) const MASKED: u32 = 2;
/// The conntrack mark bit that resets a retired connection at its next packet. This bit and the
/// next three are only valid without [`ROUTER_BIT`].
pub(crate) const RESET: u32 = 4;
/// The conntrack mark bit of a connection whose backend gets no new connections.
pub(crate) const RETIRED: u32 = 8;
/// The conntrack mark bit of a retired connection that has had a SYN since the backend's last packet.
pub(crate) const REOPENED: u32 = 0x10;
/// The conntrack mark bit of a connection that has had a RST, which may have been invalid.
pub(crate) const SAW_RST: u32 = 0x20;
/// The routing table id. It cannot conflict, because only weft configures the namespace.
const TABLE: u8 = 100;
const PRIORITY: u32 = 100;
const _: () = assert!(TABLE < RouteHeader::RT_TABLE_MAIN);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_is_added_last_and_deleted_first() {
        let both = PolicyRouting::of_families(&[Family::V4, Family::V6].into());
        let one = PolicyRouting::of_families(&[Family::V4].into());
        let print = |ops: Vec<RoutingOp>| {
            ops.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n")
        };
        insta::assert_snapshot!(print(plan(&one, &PolicyRouting::default())), @"
        neigh add 169.254.0.1 lladdr 0e:57:00:00:00:00 dev br0
        route add default via 169.254.0.1 dev br0 onlink table 100
        IPv4 rule add priority 100 fwmark 0x40000000/0x40000000 lookup 100
        ");
        insta::assert_snapshot!(print(plan(&one, &both)), @"
        IPv6 rule del priority 100 fwmark 0x40000000/0x40000000 lookup 100
        route del default via fe80::2 dev br0 onlink table 100
        neigh del fe80::2 lladdr 0e:57:00:00:00:00 dev br0
        ");
        assert!(plan(&both, &both).is_empty());
    }
}
