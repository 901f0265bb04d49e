//! Reads and builds the entries of neighbour tables and of the FDB, which share one message type.

use std::{net::IpAddr, time::Duration};

use netlink_packet_core::{DecodeError, NetlinkDeserializable, NetlinkHeader};
use netlink_packet_route::{
    AddressFamily, RouteNetlinkMessage,
    neighbour::{
        NeighbourAddress, NeighbourAttribute, NeighbourHeader, NeighbourMessage, NeighbourState,
    },
};
use nix::errno::Errno;
use weft_model::MacAddr;

use crate::sys::{
    link::family,
    netlink::{AnyNetlink, NetlinkError},
};

/// The attributes of a neighbour or FDB entry that the data plane uses.
#[derive(Debug, Default)]
pub(crate) struct Neighbour {
    pub(crate) header: NeighbourHeader,
    /// The neighbour's address, or the VTEP of an FDB entry.
    pub(crate) ip: Option<IpAddr>,
    pub(crate) octets: Vec<u8>,
    /// Whether an FDB entry is in the bridge's own table, as opposed to the table of a port such as
    /// the VXLAN device.
    pub(crate) is_bridged: bool,
    /// The time since the entry was last used.
    pub(crate) idle: Option<Duration>,
}

impl NetlinkDeserializable for Neighbour {
    fn deserialize(header: &NetlinkHeader, payload: &[u8]) -> Result<Self, DecodeError> {
        let (RouteNetlinkMessage::NewNeighbour(message)
        | RouteNetlinkMessage::DelNeighbour(message)) =
            RouteNetlinkMessage::deserialize(header, payload)?
        else {
            return Err("expected a neighbour entry".into());
        };
        let mut entry = Self { header: message.header, ..Self::default() };
        for attribute in message.attributes {
            match attribute {
                NeighbourAttribute::Destination(address) => entry.ip = ip(address),
                NeighbourAttribute::LinkLayerAddress(octets) => entry.octets = octets,
                NeighbourAttribute::Controller(_) => entry.is_bridged = true,
                NeighbourAttribute::CacheInfo(ages) => entry.idle = Some(CLOCK_TICK * ages.used),
                _ => {}
            }
        }
        Ok(entry)
    }
}

impl Neighbour {
    /// Returns the entry's MAC address, if it is a unicast address.
    pub(crate) fn mac(&self) -> Option<MacAddr> {
        MacAddr::try_from(<[u8; 6]>::try_from(self.octets.as_slice()).ok()?).ok()
    }
}

impl AnyNetlink {
    /// Returns the neighbour entries of the link with `index`.
    pub(crate) fn neighbours(&mut self, index: u32) -> Result<Vec<Neighbour>, NetlinkError> {
        let all: Vec<Neighbour> = self.dump(&all(AddressFamily::Unspec, 0))?;
        Ok(all.into_iter().filter(|entry| entry.header.ifindex == index).collect())
    }

    /// Returns the entry for `ip` on the link with `index`. Unlike a dump, this does not visit the
    /// entries of all namespaces.
    pub(crate) fn neighbour(
        &mut self,
        index: u32,
        ip: IpAddr,
    ) -> Result<Option<Neighbour>, NetlinkError> {
        let request = entry(index, NeighbourState::None, ip, None);
        match self.get(RouteNetlinkMessage::GetNeighbour(request)) {
            Err(error) if matches!(error.errno(), Some(Errno::ENOENT | Errno::EAFNOSUPPORT)) => {
                Ok(None)
            }
            found => found.map(Some),
        }
    }
}

/// Builds a request for the entries of `family` on the link with `index`, or on all links for zero.
pub(crate) fn all(family: AddressFamily, index: u32) -> RouteNetlinkMessage {
    let mut message = NeighbourMessage::default();
    message.header.family = family;
    message.header.ifindex = index;
    RouteNetlinkMessage::GetNeighbour(message)
}

/// Builds the entry for `ip` on the link with `index`.
pub(crate) fn entry(
    index: u32,
    state: NeighbourState,
    ip: IpAddr,
    mac: Option<MacAddr>,
) -> NeighbourMessage {
    let mut message = NeighbourMessage::default();
    message.header.family = family(ip);
    message.header.ifindex = index;
    message.header.state = state;
    message.attributes.push(NeighbourAttribute::Destination(ip.into()));
    message
        .attributes
        .extend(mac.map(|mac| NeighbourAttribute::LinkLayerAddress(mac.octets().into())));
    message
}

fn ip(address: NeighbourAddress) -> Option<IpAddr> {
    match address {
        NeighbourAddress::Inet(ip) => Some(ip.into()),
        NeighbourAddress::Inet6(ip) => Some(ip.into()),
        _ => None,
    }
}

/// The unit of the ages in `struct nda_cacheinfo`: one tick of `USER_HZ`.
const CLOCK_TICK: Duration = Duration::from_millis(10);
