//! Looks up the router to which a container sends a packet.

use std::net::IpAddr;

use netlink_packet_route::route::RouteMessage;

use crate::{
    Namespace, NetlinkError,
    sys::{netlink::Netlink, route::towards},
};

/// Returns the router through which `sandbox` reaches `to`, or `None` if it has no route there or
/// needs no router.
///
/// # Errors
///
/// Fails if the netlink request fails.
pub fn next_hop(sandbox: &Namespace, to: IpAddr) -> Result<Option<IpAddr>, NetlinkError> {
    let request = towards(RouteMessage::default(), to.into(), None);
    let route = Netlink::in_sandbox(sandbox)?.look_up(request)?;
    Ok(route.and_then(|route| route.gateway))
}
