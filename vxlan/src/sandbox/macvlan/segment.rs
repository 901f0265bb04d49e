//! The substitute parent for macvlan networks that are created without a parent interface.
//!
//! The parent is one end of a veth pair in the network's namespace. Its peer is the only port on
//! the network's bridge. Docker uses a dummy interface instead, but not every kernel has that
//! driver.

use netlink_packet_route::link::LinkAttribute;

use super::ParentLink;
use crate::{
    sys::{
        link,
        namespace::Namespace,
        netlink::{Netlink, NetlinkError, ignore_existing},
    },
    tables::bridge::BRIDGE,
};

/// The veth end that serves as the macvlan parent.
pub(crate) const PARENT: &str = "mv0";
/// The veth end on the bridge, which gives the parent a carrier.
const SWITCH_PORT: &str = "mv1";

/// Finds or creates the substitute parent in a network's namespace.
pub(crate) fn ensure(namespace: &Namespace, mtu: Option<u16>) -> Result<ParentLink, NetlinkError> {
    let mut netlink = Netlink::in_network(namespace)?;
    ignore_existing(netlink.create_link(link::veth(PARENT, link::named(SWITCH_PORT))))?;
    let bridge = netlink.index(BRIDGE)?;
    netlink.change_link(SWITCH_PORT, vec![LinkAttribute::Controller(bridge)])?;
    for end in [PARENT, SWITCH_PORT] {
        let mtu = mtu.map(|mtu| LinkAttribute::Mtu(mtu.into()));
        let settings = mtu.into_iter().chain(link::no_address_generation());
        netlink.change_link(end, settings.collect())?;
        netlink.set_up(end)?;
    }
    let parent = netlink.link(PARENT)?;
    Ok(ParentLink { netlink: netlink.into(), index: parent.index, mtu: parent.mtu })
}
