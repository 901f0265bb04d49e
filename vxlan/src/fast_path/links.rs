//! The links of a network that are not ports, including the transit pair.
//!
//! A tc program cannot redirect a packet into another namespace, except through a veth. The transit
//! pair carries tunnel packets between a network's programs and the host's. It has no addresses, and
//! both ends drop whatever else they receive.

use std::{fs, os::fd::AsRawFd as _, sync::LazyLock};

use netlink_packet_route::link::LinkAttribute;
use weft_model::NetworkId;

use crate::{
    OverlayNetwork, Transport,
    sys::{
        link,
        namespace::Namespace,
        netlink::{AnyNetlink, InHost, InNetwork, Netlink, NetlinkError},
    },
    tables::{
        uplink::{TRANSIT_PREFIX, UPLINK},
        vtep::device,
    },
};

/// The transit link's name in the network's namespace.
const TRANSIT: &str = "tr0";

/// The major and minor version of the running kernel.
static KERNEL: LazyLock<[u32; 2]> = LazyLock::new(|| {
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let mut numbers = release.split(|c: char| !c.is_ascii_digit());
    [(); 2].map(|()| numbers.next().and_then(|number| number.parse().ok()).unwrap_or(0))
});
/// The first kernel in which a packet keeps its mark when it is redirected to `lo`.
const KEEPS_MARKS: [u32; 2] = [5, 14];
/// The first kernel in which a veth counts the packets of `bpf_redirect_peer`.
const COUNTS_PEER_REDIRECTS: [u32; 2] = [6, 7];

/// The interface indexes of the links that exist.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) struct Links {
    /// The VTEP device.
    pub(super) trunk: Option<u32>,
    pub(super) uplink: Option<u32>,
    pub(super) transit: Option<Transit>,
    /// Whether the programs may redirect packets straight to the peer end of a port or the uplink.
    /// That skips the link's transmit path, so it is not allowed if a link has a qdisc that limits
    /// bandwidth, or if the kernel would not count the redirected packets.
    pub(super) may_enter: bool,
    /// Whether the programs may build VXLAN packets themselves, bypassing the VXLAN device. This is
    /// not allowed if that device has a qdisc.
    pub(super) may_encapsulate: bool,
    /// Whether the programs may send copies to conntrack through `lo`. A copy needs its mark, which
    /// selects the conntrack zone.
    pub(super) may_copy: bool,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct Transit {
    pub(super) inside: u32,
    pub(super) host: u32,
}

impl Links {
    /// Reads the links of `network`. Creates its transit pair if it needs one.
    pub(super) fn ensure(
        network: &OverlayNetwork,
        namespace: &Namespace,
        inside: &mut Netlink<InNetwork>,
        host: &mut Netlink<InHost>,
    ) -> Result<Self, NetlinkError> {
        let trunk = match device(network.transport) {
            Some(name) => inside.find_link(name)?.map(|link| link.index),
            None => None,
        };
        let uplink = inside.find_link(UPLINK)?.map(|link| link.index);

        if network.transport == Transport::Sealed {
            // Delete any transit pair left from before the network was switched to encryption.
            delete_transit(inside)?;
        }
        let transit = if has_tunnel_shortcut(network) && trunk.is_some() {
            Some(Transit::ensure(network.id, namespace, inside, host)?)
        } else {
            None
        };

        let shaped = inside.shaped_links()?;
        let may_enter = *KERNEL >= COUNTS_PEER_REDIRECTS && shaped.is_empty();
        let may_encapsulate =
            transit.is_some() && trunk.is_some_and(|trunk| !shaped.contains(&trunk));
        let may_copy = *KERNEL >= KEEPS_MARKS;
        Ok(Self { trunk, uplink, transit, may_enter, may_encapsulate, may_copy })
    }
}

/// Returns whether the programs can build the VXLAN packets of `network`. They cannot do so over an
/// IPv6 underlay, which requires a UDP checksum. The network for path probes, which sets
/// `dont_fragment`, is also excluded, because its probes must test the VXLAN device.
pub(crate) fn has_tunnel_shortcut(network: &OverlayNetwork) -> bool {
    matches!(network.transport, Transport::Vxlan { local, dont_fragment: false, .. } if local.ip().is_ipv4())
}

impl Transit {
    fn ensure(
        network: NetworkId,
        namespace: &Namespace,
        inside: &mut Netlink<InNetwork>,
        host: &mut Netlink<InHost>,
    ) -> Result<Self, NetlinkError> {
        let name = host_name(network);
        if inside.find_link(TRANSIT)?.is_none() {
            // Delete any stale host end, which remains until the kernel has destroyed the network's
            // previous namespace.
            host.delete_link(&name)?;
            let mut peer = link::named(TRANSIT);
            peer.attributes.push(LinkAttribute::NetNsFd(namespace.file().as_raw_fd()));
            host.create_link(link::veth(&name, peer))?;
        }

        let bring_up = |netlink: &mut AnyNetlink, name: &str| {
            let link = netlink.link(name)?;
            if !link.up {
                netlink.change_link(name, link::no_address_generation().into_iter().collect())?;
                netlink.set_up(name)?;
            }
            Ok::<_, NetlinkError>(link.index)
        };
        Ok(Self { inside: bring_up(inside, TRANSIT)?, host: bring_up(host, &name)? })
    }
}

/// Deletes the transit pair of the network that `inside` belongs to, if it has one.
pub(crate) fn delete_transit(inside: &mut Netlink<InNetwork>) -> Result<(), NetlinkError> {
    inside.delete_link(TRANSIT)
}

fn host_name(network: NetworkId) -> String {
    format!("{TRANSIT_PREFIX}{}", network.short())
}
