//! Sends gratuitous ARP and unsolicited neighbour advertisements when an address moves to another
//! MAC.
//!
//! Each host announces on its own bridge. Containers are therefore updated wherever the address
//! moved, and no announcement crosses the underlay.

use std::{collections::BTreeMap, io, net::IpAddr};

use netlink_packet_core::NLM_F_REPLACE;
use netlink_packet_route::{RouteNetlinkMessage, neighbour::NeighbourState};
use socket2::{Domain, Protocol, Socket, Type};
use weft_model::{CollectTree as _, MacAddr};
use weft_tunnel::frame::announcement;

use crate::{
    OverlayNetwork,
    sys::{
        namespace::Namespace,
        neighbour,
        netlink::{InNetwork, Netlink, Request},
        reconcile::KernelError,
    },
    tables::{bridge::BRIDGE, ports::Ports, scope::Scope},
};

/// The current or most recent MAC address of each IP address on a network.
#[derive(Debug, Default)]
pub(crate) struct Owners(Option<BTreeMap<IpAddr, MacAddr>>);

impl Owners {
    /// Updates the address owners in `scope`, and returns the addresses whose MAC has changed since
    /// they were last in use.
    ///
    /// The first call has no history. It returns all addresses, unless there are too many to
    /// announce at once.
    pub(crate) fn renew(
        &mut self,
        network: &OverlayNetwork,
        ports: &Ports,
        scope: &Scope,
    ) -> BTreeMap<IpAddr, MacAddr> {
        let current = owners(network, ports);
        let Some(known) = &mut self.0 else {
            let first = if current.len() > MAX_STARTUP_ANNOUNCEMENTS {
                BTreeMap::new()
            } else {
                current.clone()
            };
            self.0 = Some(current);
            return first;
        };

        let moved = current.iter().filter(|(ip, mac)| known.get(ip).is_some_and(|old| old != *mac));
        let moved = moved.map(|(ip, mac)| (*ip, *mac)).collect_tree();

        // Keep the addresses that are no longer in use, because neighbour caches may still have
        // them when they are reused. Forget them only once there are too many, and only in a full
        // pass, where `current` lists every address.
        if matches!(scope, Scope::All)
            && known.len() > 2 * current.len() + MAX_STARTUP_ANNOUNCEMENTS
        {
            known.retain(|ip, _| current.contains_key(ip));
        }
        known.extend(current);
        moved
    }
}

/// Returns the current MAC address of each endpoint address, VIP and owned floating address.
fn owners(network: &OverlayNetwork, ports: &Ports) -> BTreeMap<IpAddr, MacAddr> {
    let remote = network
        .remotes
        .iter()
        .flat_map(|(mac, endpoint)| endpoint.ips.iter().map(move |ip| (*ip, *mac)));
    let here = ports.values().flat_map(|port| {
        let identity = &port.identity;
        identity.ips.iter().map(move |ip| (*ip, identity.mac))
    });
    let virtual_ips = network.vips.iter().map(|ip| (*ip, network.gateway_mac));

    let fixed = remote.chain(here).filter(|(ip, _)| !network.floating.contains_key(ip));
    let floating = network.floating.iter().filter_map(|(ip, mac)| Some((*ip, (*mac)?)));
    fixed.chain(virtual_ips).chain(floating).collect_tree()
}

/// Announces the `moved` addresses to the containers on the bridge of `namespace`, and updates the
/// gateway's neighbour entries.
pub(crate) fn announce(
    moved: &BTreeMap<IpAddr, MacAddr>,
    namespace: &Namespace,
    inside: &mut Netlink<InNetwork>,
) -> Result<(), KernelError> {
    if moved.is_empty() {
        return Ok(());
    }
    let bridge = inside.index(BRIDGE)?;
    let entries: Vec<_> = moved.iter().map(|(ip, mac)| entry(bridge, *ip, *mac)).collect();
    // Update the gateway's neighbour cache too. Ignore errors, because replacing an entry that it
    // does not have fails.
    drop(inside.batch(&entries));

    let frames = moved.iter().filter_map(|(ip, mac)| announcement(*ip, *mac));
    let frames: Vec<_> = frames.collect();
    let send = || -> io::Result<()> {
        let socket = Socket::new(Domain::PACKET, Type::RAW, Some(Protocol::from(0)))?;
        let address = address::of_link(bridge)?;
        frames.iter().try_for_each(|frame| socket.send_to(frame, &address).map(drop))
    };
    namespace.run(|| send().map_err(|source| KernelError::Announce { source }))
}

fn entry(bridge: u32, ip: IpAddr, mac: MacAddr) -> Request {
    let message = neighbour::entry(bridge, NeighbourState::Stale, ip, Some(mac));
    Request { message: RouteNetlinkMessage::NewNeighbour(message), flags: NLM_F_REPLACE }
}

#[expect(unsafe_code, reason = "no dependency constructs packet socket addresses")]
mod address {
    use std::io;

    use socket2::SockAddr;

    /// Returns the packet socket address for sending raw frames on the link with `index`.
    pub(super) fn of_link(index: u32) -> io::Result<SockAddr> {
        // SAFETY: the storage is zeroed and large enough for any address, and `length` matches the
        // `sockaddr_ll` written to it.
        let made = unsafe {
            SockAddr::try_init(|storage, length| {
                let link = storage.cast::<libc::sockaddr_ll>();
                (*link).sll_family = libc::AF_PACKET as libc::sa_family_t;
                (*link).sll_ifindex = index.cast_signed();
                *length = size_of::<libc::sockaddr_ll>() as libc::socklen_t;
                Ok(())
            })
        };
        made.map(|((), address)| address)
    }
}

/// Maximum number of addresses announced when the agent starts. A network with more announces none,
/// because a container can receive only a few hundred frames in one burst.
const MAX_STARTUP_ANNOUNCEMENTS: usize = 512;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{RemoteEndpoint, rules::tests::network};

    fn mac(n: u8) -> MacAddr {
        MacAddr::try_from([2, 0, 0, 0, 0, n]).unwrap()
    }

    #[test]
    fn changed_mac_is_announced() {
        let ip = IpAddr::from([10, 0, 0, 7]);
        let remote = |owner| {
            let vtep = "192.0.2.2".parse().unwrap();
            let endpoint = RemoteEndpoint { node: [2; 16].into(), vtep, ips: [ip].into() };
            OverlayNetwork { remotes: [(mac(owner), endpoint)].into(), ..network(true) }
        };
        let empty = network(true);
        let service = OverlayNetwork { vips: [ip].into(), ..network(true) };
        let mut owners = Owners::default();
        let mut renew =
            |network: &OverlayNetwork| owners.renew(network, &Ports::new(), &Scope::All);
        assert_eq!(
            renew(&remote(1)),
            [(ip, mac(1))].into(),
            "every address is announced at startup"
        );
        assert!(renew(&remote(1)).is_empty());
        assert!(renew(&empty).is_empty());
        assert!(
            renew(&remote(1)).is_empty(),
            "an address that returns with the same MAC is not announced"
        );
        assert!(renew(&empty).is_empty());
        assert_eq!(renew(&remote(2)), [(ip, mac(2))].into());
        assert_eq!(renew(&service), [(ip, service.gateway_mac)].into());
    }
}
