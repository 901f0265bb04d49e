//! Discovers the networks, ports and VNIs that exist in the kernel, including those left by an
//! earlier agent.

use std::collections::{BTreeMap, BTreeSet};

use weft_desired::FoundPort;
use weft_model::{CollectTree as _, EndpointId, NetworkId, Vni};

use crate::{
    sandbox::macvlan,
    sys::{
        namespace::{Directory, Namespace, NamespaceError},
        netlink::{InNetwork, Netlink, NetlinkError},
        reconcile::KernelError,
    },
    tables::{
        bridge::{self, BRIDGE},
        ports,
        vtep::{self, VXLAN},
    },
};

/// Returns the network that a namespace belongs to, according to its bridge's alias.
pub(crate) fn marked_network(
    inside: &mut Netlink<InNetwork>,
) -> Result<Option<NetworkId>, NetlinkError> {
    Ok(bridge_mark(inside)?.as_deref().and_then(bridge::marked_network))
}

/// Returns the endpoints that have a port in a network's namespace or, for a macvlan network, in
/// its sandboxes.
pub(crate) fn present_endpoints(
    inside: &mut Netlink<InNetwork>,
) -> Result<BTreeSet<EndpointId>, KernelError> {
    if is_macvlan(inside)? {
        Ok(macvlan::endpoints(inside)?.into_keys().collect_tree())
    } else {
        Ok(ports::read(inside)?.into_keys().collect_tree())
    }
}

/// Returns the networks that have a namespace in `directory`, identified by their bridge aliases.
pub(crate) fn present_networks(
    directory: &Directory,
) -> Result<Vec<(NetworkId, Netlink<InNetwork>)>, KernelError> {
    let mut networks = Vec::new();
    for name in directory.names()? {
        let Some(mut inside) = open(directory, &name)? else { continue };
        if let Some(id) = marked_network(&mut inside)? {
            networks.push((id, inside));
        }
    }
    Ok(networks)
}

/// Returns the networks whose namespaces are in `directory` but not in `known`. Deletes namespaces
/// that belong to no network.
pub(crate) fn leftovers(
    directory: &Directory,
    known: &BTreeSet<String>,
) -> Result<Vec<NetworkId>, KernelError> {
    let mut networks = Vec::new();
    for name in directory.names()?.into_iter().filter(|name| !known.contains(name)) {
        let marked = match directory.open(&name) {
            Ok(namespace) => marked_network(&mut Netlink::in_network(&namespace)?)?,
            // The namespace was unmounted and only its file remains.
            Err(NamespaceError::NotANamespace { .. }) => None,
            Err(NamespaceError::Missing { .. }) => continue,
            Err(error) => return Err(error.into()),
        };
        match marked {
            Some(id) => networks.push(id),
            None => {
                directory.remove(&name)?;
                tracing::warn!(%name, "deleted orphaned namespace that belongs to no network");
            }
        }
    }
    Ok(networks)
}

/// Returns the ports of network `id` with their addresses. Each port's sandbox is looked up in
/// `visible`.
pub(crate) fn found_ports(
    id: NetworkId,
    inside: &mut Netlink<InNetwork>,
    visible: &[Namespace],
) -> Result<Vec<FoundPort>, KernelError> {
    let mut ports_with_nsid = Vec::new();
    if is_macvlan(inside)? {
        for (endpoint, nsid) in macvlan::endpoints(inside)? {
            let port =
                FoundPort { network: id, endpoint, mac: None, ips: Vec::new(), sandbox: None };
            ports_with_nsid.push((port, Some(nsid)));
        }
    } else {
        for (endpoint, link) in ports::read(inside)? {
            let mac = Some(link.identity.mac);
            let ips = link.identity.ips.iter().copied().collect();
            let port = FoundPort { network: id, endpoint, mac, ips, sandbox: None };
            ports_with_nsid.push((port, link.nsid));
        }
    }

    let mut paths = BTreeMap::new();
    for namespace in visible {
        if let Some(nsid) = inside.nsid(namespace)? {
            paths.entry(nsid).or_insert_with(|| namespace.path().to_owned());
        }
    }

    let ports = ports_with_nsid.into_iter().map(|(port, nsid)| FoundPort {
        sandbox: nsid.and_then(|nsid| paths.get(&nsid).cloned()),
        ..port
    });
    Ok(ports.collect())
}

pub(super) fn is_macvlan(inside: &mut Netlink<InNetwork>) -> Result<bool, NetlinkError> {
    Ok(bridge_mark(inside)?.as_deref().is_some_and(bridge::is_macvlan))
}

/// Returns the alias of the namespace's bridge, if the bridge exists and has an alias.
fn bridge_mark(inside: &mut Netlink<InNetwork>) -> Result<Option<String>, NetlinkError> {
    Ok(inside.find_link(BRIDGE)?.and_then(|link| link.alias))
}

/// Returns the VNIs in use by the namespaces in `directory`, including those of networks that are
/// no longer desired.
pub(crate) fn present_vnis(directory: &Directory) -> Result<BTreeSet<Vni>, KernelError> {
    let mut vnis = BTreeSet::new();
    for name in directory.names()? {
        let Some(mut inside) = open(directory, &name)? else { continue };
        let device = inside.find_link(VXLAN)?;
        vnis.extend(device.and_then(|link| vtep::carried_vni(&link)));
    }
    Ok(vnis)
}

fn open(directory: &Directory, name: &str) -> Result<Option<Netlink<InNetwork>>, KernelError> {
    match directory.open(name) {
        // The namespace is being deleted, or was unmounted. Recreating the network reuses the
        // leftover file.
        Err(NamespaceError::NotANamespace { .. } | NamespaceError::Missing { .. }) => Ok(None),
        namespace => Ok(Some(Netlink::in_network(&namespace?)?)),
    }
}
