//! The sets and maps of the base service ruleset, and the encoding of their keys.

use std::{fmt, net::IpAddr};

use weft_model::{Family, Protocol};

use super::{BRIDGE, INET};
use crate::sys::nft::{Name, Table, octets, protocol_number, split_address};

/// A set or map in one of the service tables.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct Set {
    pub(crate) kind: Kind,
    pub(crate) family: Family,
}

/// The purpose of a service set or map.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum Kind {
    /// Maps the address, protocol and port of a frontend with session affinity to its chain.
    PortAffinity,
    /// Maps the address and protocol of an all-ports frontend with session affinity to its chain.
    AddressAffinity,
    /// One shard of the map from frontend and slot to backend, for frontends without affinity.
    ///
    /// The map is sharded by a hash of the frontend because the kernel rescans a set from the start
    /// for every 32 KiB it dumps. Dumping a million elements from one map would take over a minute.
    PortSlots(u8),
    AddressSlots(u8),
    /// Counts new connections per frontend. The `Requests` and `Answers` sets count packets from
    /// and to clients.
    PortConnections,
    AddressConnections,
    PortRequests,
    AddressRequests,
    PortAnswers,
    AddressAnswers,
    /// Pairs of a backend's address with itself, which match hairpin connections.
    Hairpins,
    /// Frontends that SNAT external clients to the gateway address.
    SnatFrontends,
    /// The local backends of frontends that use SNAT.
    LocalSnatBackends,
    /// Backend address, protocol and port of replies that need reverse NAT.
    Replies,
    /// Backend address and protocol of replies that need reverse NAT, for all-ports services.
    AddressReplies,
    /// The address and protocol of each backend. The rules recognise a backend's IP fragments by
    /// these alone, because only a packet's first fragment has ports.
    Fragments,
    /// The MAC addresses of local endpoints that sent a frame to the gateway in the last six days.
    Clients,
    /// Connection attempts whose first RST was dropped, so that the client retries.
    Refused,
}

/// A set element or map key.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct Element {
    pub(crate) set: Set,
    pub(crate) key: Vec<u8>,
}

/// The layout of a set's key.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Key {
    AddressProtocolPort,
    AddressProtocol,
    AddressProtocolPortSlot,
    AddressProtocolSlot,
    AddressAddress,
    Address,
    Mac,
    Request,
}

/// The type of a map's values.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Data {
    Chain,
    Slot,
}

/// The timeout of elements that rules add to a dynamic set.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Expiry {
    Seconds(u32),
    Days(u32),
}

impl Set {
    pub(crate) const CLIENTS: Self = Self { kind: Kind::Clients, family: Family::V4 };

    /// Returns every set and map in the base ruleset.
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        let per_family = |kind| [Family::V4, Family::V6].map(|family| Self { kind, family });
        let shared = |kind: &Kind| Self { kind: *kind, family: Family::V4 };
        let slots = (0..SHARDS).flat_map(|part| [Kind::PortSlots(part), Kind::AddressSlots(part)]);
        KINDS.iter().copied().chain(slots).flat_map(per_family).chain(SINGLE.iter().map(shared))
    }

    pub(crate) fn name(self) -> Name {
        (self.table(), self.to_string())
    }

    pub(crate) fn table(self) -> Table {
        match self.kind {
            Kind::Replies | Kind::AddressReplies | Kind::Fragments | Kind::Clients => BRIDGE,
            _ => INET,
        }
    }

    /// Returns the value type, or `None` for a plain set.
    pub(crate) fn data(self) -> Option<Data> {
        match self.kind {
            Kind::PortAffinity | Kind::AddressAffinity => Some(Data::Chain),
            Kind::PortSlots(_) | Kind::AddressSlots(_) => Some(Data::Slot),
            _ => None,
        }
    }

    /// Returns the element timeout, if this is a dynamic set that rules add to.
    pub(crate) fn expiry(self) -> Option<Expiry> {
        match self.kind {
            // A client must stay in the set for as long as conntrack keeps its idle connections,
            // which is five days.
            Kind::Clients => Some(Expiry::Days(6)),
            // An attempt must be remembered until the client repeats its SYN, after one second.
            Kind::Refused => Some(Expiry::Seconds(2)),
            _ => None,
        }
    }

    /// Returns whether this is a slot map.
    pub(crate) fn has_slots(self) -> bool {
        self.data() == Some(Data::Slot)
    }

    /// Returns whether this set dispatches new connections to frontends.
    pub(crate) fn is_dispatch(self) -> bool {
        matches!(self.kind, Kind::PortConnections | Kind::AddressConnections)
    }

    pub(crate) fn is_counted(self) -> bool {
        matches!(
            self.kind,
            Kind::PortConnections
                | Kind::AddressConnections
                | Kind::PortRequests
                | Kind::AddressRequests
                | Kind::PortAnswers
                | Kind::AddressAnswers
        )
    }

    /// Returns whether existing connections may need this set's elements after their backend is
    /// removed.
    pub(crate) fn lingers(self) -> bool {
        matches!(self.kind, Kind::Replies | Kind::AddressReplies | Kind::Fragments)
    }

    pub(crate) fn key(self) -> Key {
        self.stem_and_key().1
    }

    /// Returns the name without its family and shard, and the layout of the keys.
    fn stem_and_key(self) -> (&'static str, Key) {
        match self.kind {
            Kind::PortAffinity => ("port-affinity", Key::AddressProtocolPort),
            Kind::AddressAffinity => ("address-affinity", Key::AddressProtocol),
            Kind::PortSlots(_) => ("port-slots", Key::AddressProtocolPortSlot),
            Kind::AddressSlots(_) => ("address-slots", Key::AddressProtocolSlot),
            Kind::PortConnections => ("port-connections", Key::AddressProtocolPort),
            Kind::AddressConnections => ("address-connections", Key::AddressProtocol),
            Kind::PortRequests => ("port-requests", Key::AddressProtocolPort),
            Kind::AddressRequests => ("address-requests", Key::AddressProtocol),
            Kind::PortAnswers => ("port-answers", Key::AddressProtocolPort),
            Kind::AddressAnswers => ("address-answers", Key::AddressProtocol),
            Kind::Hairpins => ("hairpins", Key::AddressAddress),
            Kind::SnatFrontends => ("masked", Key::AddressProtocolPort),
            Kind::LocalSnatBackends => ("near", Key::Address),
            Kind::Replies => ("port-replies", Key::AddressProtocolPort),
            Kind::AddressReplies => ("address-replies", Key::AddressProtocol),
            Kind::Fragments => ("fragments", Key::AddressProtocol),
            Kind::Clients => ("clients", Key::Mac),
            Kind::Refused => ("refused", Key::Request),
        }
    }
}

impl fmt::Display for Set {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (name, _) = self.stem_and_key();
        match self.family {
            _ if SINGLE.contains(&self.kind) => f.write_str(name)?,
            Family::V4 => write!(f, "{name}4")?,
            Family::V6 => write!(f, "{name}6")?,
        }
        match self.kind {
            Kind::PortSlots(part) | Kind::AddressSlots(part) => write!(f, "-{part}"),
            _ => Ok(()),
        }
    }
}

impl Element {
    /// Encodes a key from an address, a protocol and, if `kind` has one, a port. For a slot map,
    /// the result is the key prefix shared by all of the frontend's slots.
    pub(crate) fn new(kind: Kind, ip: IpAddr, protocol: Protocol, port: u16) -> Self {
        let set = Set { kind, family: Family::of(ip) };
        let mut key = octets(ip);
        match set.key() {
            Key::AddressProtocolPort | Key::AddressProtocolPortSlot => {
                key.extend([protocol_number(protocol), 0, 0, 0]);
                key.extend(port.to_be_bytes());
                key.extend([0, 0]);
            }
            Key::AddressProtocol | Key::AddressProtocolSlot => {
                key.extend([protocol_number(protocol), 0, 0, 0]);
            }
            Key::AddressAddress => key.extend(octets(ip)),
            Key::Address | Key::Mac | Key::Request => {}
        }
        Self { set, key }
    }

    /// Returns the address and port of an element that redirects TCP replies. Port 0 stands for
    /// all.
    pub(crate) fn tcp_backend(&self) -> Option<(IpAddr, u16)> {
        let (ip, rest) = split_address(self.set.family, &self.key)?;
        let port = match (self.set.kind, rest) {
            (Kind::Replies, [_, _, _, _, high, low, ..]) => u16::from_be_bytes([*high, *low]),
            (Kind::AddressReplies, [_, ..]) => 0,
            _ => return None,
        };
        (rest[0] == protocol_number(Protocol::Tcp)).then_some((ip, port))
    }
}

/// The number of shards of each slot map.
pub(crate) const SHARDS: u8 = 8;
/// The set kinds that exist once per address family, excluding the slot maps.
const KINDS: &[Kind] = &[
    Kind::PortAffinity,
    Kind::AddressAffinity,
    Kind::PortConnections,
    Kind::AddressConnections,
    Kind::PortRequests,
    Kind::AddressRequests,
    Kind::PortAnswers,
    Kind::AddressAnswers,
    Kind::Hairpins,
    Kind::SnatFrontends,
    Kind::LocalSnatBackends,
    Kind::Replies,
    Kind::AddressReplies,
    Kind::Fragments,
];

/// The set kinds that are shared by both address families.
const SINGLE: &[Kind] = &[Kind::Clients, Kind::Refused];
