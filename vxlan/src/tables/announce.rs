//! Tells containers when an address has another MAC than before: gratuitous ARP and unsolicited
//! neighbour advertisements, on the bridge of their own host. So it does not matter which host it was
//! that the address moved on, and nothing of it crosses the underlay.

use std::{collections::BTreeMap, io, net::IpAddr};

use netlink_packet_core::NLM_F_REPLACE;
use netlink_packet_route::{
    RouteNetlinkMessage,
    neighbour::{NeighbourAttribute, NeighbourMessage, NeighbourState},
};
use socket2::{Domain, Protocol, Socket, Type};
use weft_model::MacAddr;
use weft_seal::frame::announcement;

use crate::{
    OverlayNetwork,
    sys::{
        link,
        namespace::Namespace,
        netlink::{Netlink, Request},
        reconcile::KernelError,
    },
    tables::{bridge::BRIDGE, ports::Ports},
};

/// Which MAC each address of a network has, or had last.
#[derive(Debug, Default)]
pub(crate) struct Owners(Option<BTreeMap<IpAddr, MacAddr>>);

impl Owners {
    /// Takes over who has which address now, and lists those that have another MAC than when they were
    /// last in use.
    ///
    /// What was so before this agent started is not known: the first time it is all of them, unless
    /// there are too many to say at once.
    pub(crate) fn renew(
        &mut self,
        network: &OverlayNetwork,
        ports: &Ports,
    ) -> BTreeMap<IpAddr, MacAddr> {
        let now = owners(network, ports);
        let Some(known) = &mut self.0 else {
            let first = if now.len() > MOST_AT_ONCE { BTreeMap::new() } else { now.clone() };
            self.0 = Some(now);
            return first;
        };
        let moved = now.iter().filter(|(ip, mac)| known.get(ip).is_some_and(|old| old != *mac));
        let moved = moved.map(|(ip, mac)| (*ip, *mac)).collect();
        // Clients may have an address in mind that nobody has for the moment.
        if known.len() > 2 * now.len() + MOST_AT_ONCE {
            known.retain(|ip, _| now.contains_key(ip));
        }
        known.extend(now);
        moved
    }
}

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
    fixed.chain(virtual_ips).chain(floating).collect()
}

/// Tells the containers on the bridge of `namespace`, and the bridge itself.
pub(crate) fn announce(
    moved: &BTreeMap<IpAddr, MacAddr>,
    namespace: &Namespace,
    inside: &mut Netlink,
) -> Result<(), KernelError> {
    if moved.is_empty() {
        return Ok(());
    }
    let bridge = inside.index(BRIDGE)?;
    let entries: Vec<_> = moved.iter().map(|(ip, mac)| entry(bridge, *ip, *mac)).collect();
    // The gateway forwards to containers, too. Where it knows nobody, there is nothing to replace.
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
    let mut message = NeighbourMessage::default();
    message.header.family = link::family(ip);
    message.header.ifindex = bridge;
    message.header.state = NeighbourState::Stale;
    message.attributes = vec![
        NeighbourAttribute::Destination(ip.into()),
        NeighbourAttribute::LinkLayerAddress(mac.octets().to_vec()),
    ];
    Request { message: RouteNetlinkMessage::NewNeighbour(message), flags: NLM_F_REPLACE }
}

#[expect(unsafe_code, reason = "no library that we have makes addresses of packet sockets")]
mod address {
    use std::io;

    use socket2::SockAddr;

    /// Where a packet socket sends whole frames: out of the link with `index`.
    pub(super) fn of_link(index: u32) -> io::Result<SockAddr> {
        // SAFETY: the storage is large enough for any address, and zeroed; what is written is one of the
        // length that is given.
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

/// How many addresses are announced in one go at most when an agent starts: a container takes in some
/// hundred frames at once.
const MOST_AT_ONCE: usize = 512;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{RemoteEndpoint, rules::tests::network};

    fn mac(n: u8) -> MacAddr {
        MacAddr::try_from([2, 0, 0, 0, 0, n]).unwrap()
    }

    #[test]
    fn an_address_is_announced_when_its_mac_is_another_one_than_last_time() {
        let ip = IpAddr::from([10, 0, 0, 7]);
        let remote = |owner| {
            let vtep = "192.0.2.2".parse().unwrap();
            let endpoint = RemoteEndpoint { node: [2; 16].into(), vtep, ips: [ip].into() };
            OverlayNetwork { remotes: [(mac(owner), endpoint)].into(), ..network(true) }
        };
        let nobody = network(true);
        let service = OverlayNetwork { vips: [ip].into(), ..network(true) };
        let mut owners = Owners::default();
        let mut renew = |network: &OverlayNetwork| owners.renew(network, &Ports::new());
        assert_eq!(renew(&remote(1)), [(ip, mac(1))].into(), "whatever it was before the start");
        assert!(renew(&remote(1)).is_empty());
        assert!(renew(&nobody).is_empty());
        assert!(renew(&remote(1)).is_empty(), "back with the same MAC");
        assert!(renew(&nobody).is_empty());
        assert_eq!(renew(&remote(2)), [(ip, mac(2))].into());
        assert_eq!(renew(&service), [(ip, service.gateway_mac)].into());
    }
}
