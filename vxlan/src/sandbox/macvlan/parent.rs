//! Parent interfaces of macvlan networks. A missing parent with a VLAN name, such as `eth0.50`, is
//! created on demand and deleted when no network uses it.

use std::{collections::BTreeSet, net::IpAddr};

use netlink_packet_route::link::{InfoKind, LinkAttribute};
use nix::errno::Errno;
use weft_model::{Chain, InterfaceName, MacvlanMode};
use weft_shell::command;

use crate::{
    Namespace, NetlinkError, ParentError,
    sandbox::attach::retry,
    sys::{
        link::{self, Link},
        netlink::{AnyNetlink, InHost, Netlink},
    },
};

/// Access to the host's interfaces as macvlan parents. All methods block on netlink.
#[derive(Clone, Debug)]
pub struct Parents {
    host: Namespace,
}

/// The current state of a macvlan parent interface.
#[derive(Debug)]
pub(crate) struct ParentLink {
    /// A netlink socket in the parent's namespace, which is the host's or the network's.
    pub(crate) netlink: AnyNetlink,
    pub(crate) index: u32,
    /// MTU in bytes.
    pub(crate) mtu: u32,
}

impl Parents {
    pub fn new(host: Namespace) -> Self {
        Self { host }
    }

    /// Checks that `name` can be the parent of a network with `mode` and an optional `mtu` in
    /// bytes, creating the VLAN if needed. Returns the host's own addresses on the parent.
    ///
    /// # Errors
    ///
    /// See [`ParentError`]. A VLAN created by a failed check is deleted again.
    pub fn try_out(
        &self,
        name: InterfaceName,
        mode: MacvlanMode,
        mtu: Option<u16>,
    ) -> Result<Vec<IpAddr>, ParentError> {
        let existed = find_link(&mut self.open()?, name)?.is_some();
        let tried =
            self.find_fitting(name, mtu).and_then(|parent| self.probe_macvlan(name, parent, mode));
        if tried.is_err()
            && !existed
            && let Err(error) = self.open().and_then(|mut netlink| remove(&mut netlink, name))
        {
            tracing::warn!(%name, error = %Chain(&error), "failed to delete unused VLAN interface");
        }
        tried
    }

    /// Deletes the VLANs that weft created and that are not in `wanted`. Returns their names.
    ///
    /// # Errors
    ///
    /// Stops at the first VLAN that the kernel fails to delete.
    pub fn release(
        &self,
        wanted: &BTreeSet<InterfaceName>,
    ) -> Result<Vec<InterfaceName>, ParentError> {
        let mut netlink = self.open()?;
        let links = netlink.links().map_err(ParentError::Host)?;
        let ours = links.values().filter(|link| is_ours(link));
        let ours = ours.filter_map(|link| link.name.parse::<InterfaceName>().ok());
        let unwanted: Vec<_> = ours.filter(|name| !wanted.contains(name)).collect();
        for &name in &unwanted {
            remove(&mut netlink, name)?;
        }
        Ok(unwanted)
    }

    /// Returns the MTU of `name` in bytes, if the interface exists.
    pub fn mtu(&self, name: InterfaceName) -> Option<u32> {
        Some(self.open().ok()?.link(name.as_str()).ok()?.mtu)
    }

    /// Returns a problem description and remedy if `name` is missing or down. A missing VLAN is not
    /// a problem, because it is recreated on demand.
    pub fn fault(&self, name: InterfaceName) -> Option<String> {
        match find_link(&mut self.open().ok()?, name).ok()? {
            Some(link) if link.up => None,
            Some(_) => Some(format!(
                "parent interface {name} is down: run `{}`",
                command!("ip link set {} up", name)
            )),
            None if name.vlan().is_some() => None,
            None => Some(format!(
                "parent interface {name} does not exist: restore it, or remove the network"
            )),
        }
    }

    /// Finds the parent, creating it if it is a missing VLAN, and checks that its MTU is at least
    /// `mtu` bytes.
    pub(crate) fn find_fitting(
        &self,
        name: InterfaceName,
        mtu: Option<u16>,
    ) -> Result<ParentLink, ParentError> {
        let parent = self.find(name)?;
        match mtu {
            Some(wanted) if u32::from(wanted) > parent.mtu => {
                Err(ParentError::TooWide { name, wanted, has: parent.mtu })
            }
            _ => Ok(parent),
        }
    }

    fn find(&self, name: InterfaceName) -> Result<ParentLink, ParentError> {
        if name.as_str() == "lo" {
            return Err(ParentError::Loopback { name });
        }

        let mut netlink = self.open()?;
        let link = match find_link(&mut netlink, name)? {
            Some(link) => link,
            None => make_vlan(&mut netlink, name)?,
        };
        if let Some(index) = link.controller {
            let by = netlink.link_in(None, index).map_or_else(|_| "a bridge".into(), |by| by.name);
            return Err(ParentError::InUse { name, by });
        }
        Ok(ParentLink { netlink: netlink.into(), index: link.index, mtu: link.mtu })
    }

    /// Creates and deletes a test macvlan in a temporary namespace. Returns the parent's addresses.
    fn probe_macvlan(
        &self,
        name: InterfaceName,
        mut parent: ParentLink,
        mode: MacvlanMode,
    ) -> Result<Vec<IpAddr>, ParentError> {
        let failed =
            |source| ParentError::Kernel { step: "create a test macvlan on", name, source };
        let scratch = Namespace::temporary().map_err(|error| failed(error.into()))?;
        let message = link::macvlan("probe0", parent.index, mode, &scratch);

        // Retry, because the macvlans of a network that was just removed may still hold the parent.
        let busy =
            |error: &NetlinkError| matches!(error.errno(), Some(Errno::EINVAL | Errno::EBUSY));
        let created = retry(busy, || parent.netlink.create_link(message.clone()));
        created.map_err(|reason| match reason.errno() {
            Some(Errno::EOPNOTSUPP) => ParentError::NoMacvlans { reason },
            _ => ParentError::Unusable { name, mode, reason },
        })?;
        let deleted =
            Netlink::in_network(&scratch).and_then(|mut inside| inside.delete_link("probe0"));
        deleted.map_err(|error| failed(error.into()))?;

        let addresses = parent.netlink.addresses(parent.index);
        let addresses = addresses.map_err(|error| failed(error.into()))?;
        Ok(addresses.into_iter().map(|prefix| prefix.ip).collect())
    }

    fn open(&self) -> Result<Netlink<InHost>, ParentError> {
        Netlink::in_host(&self.host).map_err(ParentError::Host)
    }
}

fn find_link(
    netlink: &mut Netlink<InHost>,
    name: InterfaceName,
) -> Result<Option<Link>, ParentError> {
    netlink.find_link(name.as_str()).map_err(kernel("query interface", name))
}

/// Creates the VLAN interface `name`, marks it with weft's alias and brings it up.
fn make_vlan(netlink: &mut Netlink<InHost>, name: InterfaceName) -> Result<Link, ParentError> {
    let Some((lower, id)) = name.vlan() else { return Err(ParentError::Missing { name }) };
    let below = find_link(netlink, lower)?.ok_or(ParentError::MissingLower { name, lower })?;
    if !below.up {
        return Err(ParentError::LowerDown { name, lower });
    }

    match netlink.create_link(link::vlan(name.as_str(), below.index, id)) {
        Ok(()) => {}
        // A concurrent attach to another network created the VLAN first.
        Err(error)
            if error.errno() == Some(Errno::EEXIST) && find_link(netlink, name)?.is_some() => {}
        Err(source) if source.errno() == Some(Errno::EOPNOTSUPP) => {
            return Err(ParentError::NoVlans { name, reason: source });
        }
        Err(source) => return Err(kernel("create VLAN", name)(source)),
    }

    let mark = LinkAttribute::IfAlias(MARK.to_owned());
    let configured =
        netlink.change_link(name.as_str(), vec![mark]).and_then(|()| netlink.set_up(name.as_str()));
    if let Err(source) = configured {
        remove(netlink, name)?;
        return Err(kernel("bring up VLAN", name)(source));
    }
    tracing::info!(%name, %lower, id, "created VLAN interface");
    find_link(netlink, name)?.ok_or(ParentError::Missing { name })
}

fn remove(netlink: &mut Netlink<InHost>, name: InterfaceName) -> Result<(), ParentError> {
    let Some(link) = find_link(netlink, name)? else { return Ok(()) };
    if is_ours(&link) {
        netlink.delete_link(name.as_str()).map_err(kernel("delete VLAN", name))?;
        tracing::info!(%name, "deleted VLAN interface");
    }
    Ok(())
}

fn is_ours(link: &Link) -> bool {
    link.kind == Some(InfoKind::Vlan) && link.alias.as_deref() == Some(MARK)
}

fn kernel(step: &'static str, name: InterfaceName) -> impl FnOnce(NetlinkError) -> ParentError {
    move |source| ParentError::Kernel { step, name, source: source.into() }
}

const MARK: &str = "weft vlan";

#[cfg(test)]
mod tests {
    use netlink_packet_core::Emitable as _;

    use super::*;

    /// Encodes a netlink attribute, padded to a multiple of four bytes.
    fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
        let length = u16::try_from(4 + value.len()).unwrap();
        let mut bytes = [length.to_ne_bytes(), kind.to_ne_bytes()].concat();
        bytes.extend(value);
        bytes.resize(bytes.len().next_multiple_of(4), 0);
        bytes
    }

    #[test]
    fn vlan_request_matches_iproute2() {
        // `ip link add link lan0 name lan0.50 type vlan id 50`, where lan0 has the index 3.
        let message = link::vlan("lan0.50", 3, 50);
        let mut bytes = Vec::new();
        message.emit(&mut bytes).unwrap();
        let (header, attributes) = bytes.split_at(16);
        assert_eq!(header, [0; 16]);
        let id = attribute(1, &50_u16.to_ne_bytes());
        for (what, wanted) in [
            ("IFLA_LINK", attribute(5, &3_u32.to_ne_bytes())),
            ("IFLA_IFNAME", attribute(3, b"lan0.50\0")),
            ("IFLA_INFO_DATA", attribute(2, &id)),
        ] {
            let existed = attributes.windows(wanted.len()).any(|window| window == wanted);
            assert!(existed, "no {what} {wanted:?} in {attributes:?}");
        }
    }
}
