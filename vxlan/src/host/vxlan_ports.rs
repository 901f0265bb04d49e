//! Finds the VXLAN devices that use a UDP port of the host, which needs no running agent.

use std::path::Path;

use netlink_packet_route::link::InfoVxlan;

use crate::{
    KernelError, Namespace,
    sys::{
        namespace::{self, Directory},
        netlink::{AnyNetlink, Netlink},
    },
    tables::vtep::{VXLAN, bound_port},
};

/// Returns whether a network that is mounted in `runtime_dir` receives VXLAN on `port`.
pub fn is_own_vxlan_port(runtime_dir: &Path, port: u16) -> bool {
    let directory = Directory::new(runtime_dir.to_owned());
    let port_of = |name: &str| {
        let mut netlink = Netlink::in_network(&directory.open(name).ok()?).ok()?;
        bound_port(&netlink.link(VXLAN).ok()?)
    };
    directory.names().is_ok_and(|names| names.iter().any(|name| port_of(name) == Some(port)))
}

/// Returns the name of a VXLAN device that uses `port` of this host, and belongs to none of the
/// networks that are mounted in `runtime_dir`.
///
/// A device keeps its socket in the namespace in which it was created, so this searches all visible
/// namespaces for devices that lead back to the host's.
///
/// # Errors
///
/// Fails if the links of a namespace cannot be read.
pub fn foreign_vxlan_device(runtime_dir: &Path, port: u16) -> Result<Option<String>, KernelError> {
    let host = Namespace::current()?;
    let directory = Directory::new(runtime_dir.to_owned());
    let networks: Vec<Namespace> =
        directory.names()?.iter().filter_map(|name| directory.open(name).ok()).collect();

    for namespace in namespace::visible() {
        if networks.iter().any(|network| network.is(&namespace)) {
            continue;
        }

        let mut netlink = AnyNetlink::open(&namespace)?;
        for link in netlink.links()?.into_values() {
            if !link.vxlan.contains(&InfoVxlan::Port(port)) {
                continue;
            }
            let has_socket_on_host = match link.peer_nsid {
                Some(nsid) => netlink.nsid(&host)? == Some(nsid),
                None => namespace.is(&host),
            };
            if has_socket_on_host {
                return Ok(Some(link.name));
            }
        }
    }
    Ok(None)
}
