//! Adds routes that discard packets to a sandbox.

use std::net::IpAddr;

use ipnet::IpNet;
use netlink_packet_route::route::RouteType;
use rtnetlink::RouteMessageBuilder;

use crate::sys::{
    namespace::Namespace,
    netlink::{Netlink, NetlinkError},
    route::towards,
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
    let mut message = RouteMessageBuilder::<IpAddr>::new_static().build();
    message.header.kind = match kind {
        Reject::Blackhole => RouteType::BlackHole,
        Reject::Unreachable => RouteType::Unreachable,
        Reject::Prohibit => RouteType::Prohibit,
    };
    Netlink::in_sandbox(sandbox)?.add_route(towards(message, destination, metric))
}
