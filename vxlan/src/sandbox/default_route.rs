use std::net::IpAddr;

use crate::{
    Namespace, NetlinkError,
    sys::netlink::{Netlink, ignore_existing},
};

/// Sets the default routes of `sandbox` via `gateways` on `ifname`, one per address family.
///
/// A default route via an address in `displaced` is replaced atomically. Default routes via other
/// gateways are kept, as are those of a family that has no entry in `gateways`.
///
/// # Errors
///
/// Fails if the sandbox or interface no longer exists, or if a gateway is outside the interface's
/// subnet.
pub fn set_default_routes(
    sandbox: &Namespace,
    ifname: &str,
    gateways: &[IpAddr],
    displaced: &[IpAddr],
) -> Result<(), NetlinkError> {
    let mut netlink = Netlink::in_sandbox(sandbox)?;
    let index = netlink.index(ifname)?;
    let routes = netlink.default_routes()?;
    for &gateway in gateways {
        let existing = routes.iter().find(|(ip, _)| ip.is_ipv4() == gateway.is_ipv4());
        match existing {
            // Ignore a conflict with a default route that `routes` lacks, because it has no gateway
            // or was added since.
            None => ignore_existing(netlink.add_default_route(index, gateway, false))?,
            // Replace a route through a displaced gateway, unless it is already the wanted route.
            Some((ip, link)) if (*ip, *link) != (gateway, index) && displaced.contains(ip) => {
                netlink.add_default_route(index, gateway, true)?;
            }
            Some(_) => {}
        }
    }
    Ok(())
}
