//! The sets and maps that the base rules declare, and what is in them.

use std::{collections::BTreeMap, fmt, net::IpAddr};

use weft_model::{Family, MacAddr, Protocol};

use super::{BRIDGE, INET};
use crate::sys::nft::{Table, protocol_number};

/// A set or map of one of the tables.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct Set {
    pub(crate) kind: Kind,
    pub(crate) family: Family,
}

/// What a set or map is for.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum Kind {
    /// Address, protocol and port of a frontend that remembers its clients, to its chain.
    PortAffinity,
    /// Address and protocol, for a frontend of all ports.
    AddressAffinity,
    /// A frontend and a slot of its table to the backend, of all frontends that remember nobody: a
    /// part of them, by a hash of the frontend. Who reads a set begins at its beginning again for
    /// each 32 KiB, so that one of a million would take more than a minute.
    PortSlots(u8),
    AddressSlots(u8),
    /// Counts new connections, by frontend; packets from clients; packets to clients.
    PortConnections,
    AddressConnections,
    PortRequests,
    AddressRequests,
    PortAnswers,
    AddressAnswers,
    /// A backend's address twice: it is its own client.
    Hairpins,
    /// Frontends whose backends see the gateway instead of clients from outside.
    Masked,
    /// The backends of those that are on this host.
    Near,
    /// What replies have to be translated, by source address, protocol and port.
    Replies,
    /// By source address and protocol, for services of all ports.
    AddressReplies,
    /// By source address and protocol, for what has no port: all fragments of a packet but the
    /// first.
    Fragments,
    /// The MACs of this host's endpoints that have sent anything to the gateway in the last days.
    Clients,
    /// Requests for a connection of which a refusal was kept from the client.
    Refused,
}

/// Something in a set, or a key of a map.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct Element {
    pub(crate) set: Set,
    pub(crate) key: Vec<u8>,
}

/// How a set's key is made.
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

/// What the keys of a map lead to.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Data {
    Chain,
    Slot,
}

/// How long a rule remembers what it writes.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Lasting {
    Seconds(u32),
    Days(u32),
}

impl Set {
    /// All of them.
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        let both = |kind| [Family::V4, Family::V6].map(|family| Self { kind, family });
        let one = |kind: &Kind| Self { kind: *kind, family: Family::V4 };
        let slots = (0..PARTS).flat_map(|part| [Kind::PortSlots(part), Kind::AddressSlots(part)]);
        KINDS.iter().copied().chain(slots).flat_map(both).chain(SINGLE.iter().map(one))
    }

    /// Those of a table, by their names.
    pub(crate) fn named(table: Table) -> BTreeMap<String, Self> {
        let sets = Self::all().filter(|set| set.table() == table);
        sets.map(|set| (set.to_string(), set)).collect()
    }

    pub(crate) fn table(self) -> Table {
        match self.kind {
            Kind::Replies | Kind::AddressReplies | Kind::Fragments => BRIDGE,
            Kind::Refused => INET,
            kind if SINGLE.contains(&kind) => BRIDGE,
            _ => INET,
        }
    }

    /// What its keys lead to, if it is a map.
    pub(crate) fn data(self) -> Option<Data> {
        match self.kind {
            Kind::PortAffinity | Kind::AddressAffinity => Some(Data::Chain),
            Kind::PortSlots(_) | Kind::AddressSlots(_) => Some(Data::Slot),
            _ => None,
        }
    }

    /// How long what rules write to it stays, if they do.
    pub(crate) fn learnt(self) -> Option<Lasting> {
        match self.kind {
            // Longer than the kernel tracks a connection in which nothing happens (five days).
            Kind::Clients => Some(Lasting::Days(6)),
            // Until the client has asked again.
            Kind::Refused => Some(Lasting::Seconds(2)),
            _ => None,
        }
    }

    /// Whether it has the tables of frontends.
    pub(crate) fn has_slots(self) -> bool {
        self.data() == Some(Data::Slot)
    }

    /// Whether new connections to frontends are looked for in it first.
    pub(crate) fn is_head(self) -> bool {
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

    /// Whether connections that were made before may need what is in it still.
    pub(crate) fn lingers(self) -> bool {
        matches!(self.kind, Kind::Replies | Kind::AddressReplies | Kind::Fragments)
    }

    pub(crate) fn key(self) -> Key {
        match self.kind {
            Kind::PortAffinity
            | Kind::PortConnections
            | Kind::PortRequests
            | Kind::PortAnswers
            | Kind::Masked
            | Kind::Replies => Key::AddressProtocolPort,
            Kind::AddressAffinity
            | Kind::AddressConnections
            | Kind::AddressRequests
            | Kind::AddressAnswers
            | Kind::AddressReplies
            | Kind::Fragments => Key::AddressProtocol,
            Kind::PortSlots(_) => Key::AddressProtocolPortSlot,
            Kind::AddressSlots(_) => Key::AddressProtocolSlot,
            Kind::Hairpins => Key::AddressAddress,
            Kind::Near => Key::Address,
            Kind::Clients => Key::Mac,
            Kind::Refused => Key::Request,
        }
    }
}

impl fmt::Display for Set {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = match self.kind {
            Kind::PortAffinity => "port-affinity",
            Kind::AddressAffinity => "address-affinity",
            Kind::PortSlots(_) => "port-slots",
            Kind::AddressSlots(_) => "address-slots",
            Kind::PortConnections => "port-connections",
            Kind::AddressConnections => "address-connections",
            Kind::PortRequests => "port-requests",
            Kind::AddressRequests => "address-requests",
            Kind::PortAnswers => "port-answers",
            Kind::AddressAnswers => "address-answers",
            Kind::Hairpins => "hairpins",
            Kind::Masked => "masked",
            Kind::Near => "near",
            Kind::Replies => "port-replies",
            Kind::AddressReplies => "address-replies",
            Kind::Fragments => "fragments",
            Kind::Clients => "clients",
            Kind::Refused => "refused",
        };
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
    /// An element that is made of an address, a protocol, and a port if the kind has one; of a table,
    /// what all its slots' keys begin with.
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

    pub(crate) fn client(mac: MacAddr) -> Self {
        let set = Set { kind: Kind::Clients, family: Family::V4 };
        Self { set, key: mac.octets().to_vec() }
    }
}

pub(crate) fn octets(ip: IpAddr) -> Vec<u8> {
    match ip {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    }
}

/// How many parts the tables of frontends are in.
pub(crate) const PARTS: u8 = 8;
/// Those that are there for each family, but the tables.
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
    Kind::Masked,
    Kind::Near,
    Kind::Replies,
    Kind::AddressReplies,
    Kind::Fragments,
];

/// Those that are there once.
const SINGLE: &[Kind] = &[Kind::Clients, Kind::Refused];
