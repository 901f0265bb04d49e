//! Adds routes that discard packets to a sandbox.

use std::net::IpAddr;

use ipnet::IpNet;
use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL};
use netlink_packet_route::{
    RouteNetlinkMessage,
    route::{RouteAttribute, RouteType},
};
use rtnetlink::RouteMessageBuilder;

use crate::sys::{
    link::family,
    namespace::Namespace,
    netlink::{Netlink, NetlinkError, ignore_existing},
};

/// The type of a route that discards packets, as in ip-route(8).
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Reject {
    Blackhole,
    Unreachable,
    Prohibit,
}

/// Adds a route in `sandbox` that discards packets to `destination`. Succeeds if the route already
/// exists.
///
/// # Errors
///
/// Fails if the sandbox no longer exists.
pub fn add_reject_route(
    sandbox: &Namespace,
    destination: IpNet,
    kind: Reject,
    metric: Option<u32>,
) -> Result<(), NetlinkError> {
    let mut message = RouteMessageBuilder::<IpAddr>::new().build();
    message.header.address_family = family(destination.addr());
    message.header.destination_prefix_length = destination.prefix_len();
    message.header.kind = match kind {
        Reject::Blackhole => RouteType::BlackHole,
        Reject::Unreachable => RouteType::Unreachable,
        Reject::Prohibit => RouteType::Prohibit,
    };
    message.attributes.push(RouteAttribute::Destination(destination.network().into()));
    message.attributes.extend(metric.map(RouteAttribute::Priority));
    let message = RouteNetlinkMessage::NewRoute(message);
    ignore_existing(Netlink::open(sandbox)?.request(message, NLM_F_CREATE | NLM_F_EXCL))
}
