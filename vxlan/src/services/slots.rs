//! Slot tables: the mapping from a frontend's hash slots to its backends, as stored in nftables.

use std::{cmp::Ordering, net::IpAddr, time::Duration};

use weft_desired::{Backend, Frontend, Pool};
use weft_model::{EndpointId, Family, Spread};

use super::{
    jhash::jhash,
    maglev::{SIZES, table},
    set::{Element, Key, Kind, SHARDS, Set},
};
use crate::sys::nft::{octets, protocol_of, split_address};

/// A combination of slot table size and selection method, with its own range of slot numbers.
///
/// Frontends share the slot maps, keyed by frontend and slot number. A frontend's class is not
/// stored anywhere. A new connection computes one slot number per class in turn, and only the
/// number from the frontend's own class is in the map.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Class {
    pub(crate) spread: Spread,
    pub(crate) size: u32,
    /// The first slot number of the class.
    pub(crate) first: u32,
}

/// A DNAT target. Without a port, the connection keeps its destination port.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct Target {
    pub(crate) ip: IpAddr,
    pub(crate) port: Option<u16>,
}

/// A frontend's slot table, sorted by slot number.
pub(crate) type Slots = Vec<(u32, Target)>;

/// The difference between two slot tables of one frontend.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct SlotDiff {
    pub(crate) frontend: Frontend,
    /// Slots to delete. A slot whose backend changes is in both `gone` and `new`.
    pub(crate) gone: Vec<u32>,
    pub(crate) new: Slots,
}

impl Class {
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        // A one-slot table needs no random class.
        let random = SIZES.into_iter().filter(|size| *size > 1);
        let hash = SIZES.into_iter().map(|size| (Spread::Hash, size));
        let classes = hash.chain(random.map(|size| (Spread::Random, size)));
        classes.zip(0..).map(|((spread, size), index)| Self { spread, size, first: index << BITS })
    }

    fn of(spread: Spread, size: usize) -> Self {
        let fits = |class: &Self| {
            class.size as usize == size && (class.spread == spread || class.size == 1)
        };
        Self::all().find(fits).expect("every slot table has a size from SIZES")
    }
}

impl Target {
    /// Encodes the target as a map value.
    pub(crate) fn bytes(self) -> Vec<u8> {
        let mut bytes = octets(self.ip);
        if let Some(port) = self.port {
            bytes.extend(port.to_be_bytes());
            bytes.extend([0, 0]);
        }
        bytes
    }
}

impl SlotDiff {
    /// Compares two sorted slot tables by merging them on the slot number.
    pub(crate) fn new(frontend: Frontend, before: &Slots, after: &Slots) -> Self {
        let mut gone = Vec::new();
        let mut new = Vec::new();
        let mut left = before.iter().peekable();
        let mut right = after.iter().peekable();
        loop {
            let order = match (left.peek(), right.peek()) {
                (None, None) => return Self { frontend, gone, new },
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
                (Some((current, _)), Some((wanted, _))) => current.cmp(wanted),
            };

            // Take the lower slot number, from both tables if both have it.
            let current = if order.is_le() { left.next() } else { None };
            let wanted = if order.is_ge() { right.next() } else { None };
            if current != wanted {
                gone.extend(current.map(|(slot, _)| *slot));
                new.extend(wanted.copied());
            }
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.gone.is_empty() && self.new.is_empty()
    }
}

/// Returns the pool's session affinity timeout, if affinity is enabled.
pub(crate) fn affinity_timeout(pool: &Pool) -> Option<Duration> {
    pool.affinity.filter(|timeout| !timeout.is_zero())
}

/// Returns the slot table of a frontend. It is empty with session affinity, which uses per-frontend
/// chains instead.
pub(crate) fn slots(frontend: Frontend, pool: &Pool, seed: u32) -> Slots {
    if affinity_timeout(pool).is_some() {
        return Slots::new();
    }
    let targets = targets(frontend, pool, seed);
    match targets.len() {
        0 => Slots::new(),
        size => (Class::of(pool.spread, size).first..).zip(targets).collect(),
    }
}

/// Returns the backend of each slot of a frontend, ignoring backends of another address family.
pub(crate) fn targets(frontend: Frontend, pool: &Pool, seed: u32) -> Vec<Target> {
    let backends = family_backends(frontend, pool);
    table(backends.map(|(id, backend)| (id, backend.weight, target(frontend, backend))), seed)
}

/// Returns the backends in the frontend's address family.
pub(crate) fn family_backends(
    frontend: Frontend,
    pool: &Pool,
) -> impl Iterator<Item = (EndpointId, &Backend)> {
    let family = Family::of(frontend.ip);
    let backends = pool.backends.iter().map(|(id, backend)| (*id, backend));
    backends.filter(move |(_, backend)| Family::of(backend.ip) == family)
}

pub(crate) fn target(frontend: Frontend, backend: &Backend) -> Target {
    // An all-ports frontend keeps the destination port.
    let port = frontend.port.map(|port| backend.port.unwrap_or(port));
    Target { ip: backend.ip, port }
}

/// Returns the map shard that holds a frontend's slots, and the prefix of their keys.
pub(crate) fn base(frontend: Frontend, seed: u32) -> Element {
    let Frontend { ip, protocol, port } = frontend;
    let kind = if port.is_some() { Kind::PortSlots } else { Kind::AddressSlots };
    let element = Element::new(kind(0), ip, protocol, port.unwrap_or_default());
    let part = jhash(&element.key, SHARDS.into(), seed) as u8;
    let set = Set { kind: kind(part), ..element.set };
    Element { set, ..element }
}

/// Encodes the slot number that ends a key. The kernel computes it in host byte order.
pub(crate) fn tail(slot: u32) -> [u8; 4] {
    slot.to_ne_bytes()
}

/// Parses a slot map element into frontend, slot number and target. Returns `None` for a malformed
/// element.
pub(crate) fn parse(set: Set, key: &[u8], value: &[u8]) -> Option<(Frontend, u32, Target)> {
    let (ip, rest) = split_address(set.family, key)?;
    let (&[number, ..], rest) = rest.split_first_chunk::<4>()?;
    let protocol = protocol_of(number)?;
    let (port, slot) = match set.key() {
        Key::AddressProtocolPortSlot => {
            let (&[high, low, ..], slot) = rest.split_first_chunk::<4>()?;
            (Some(u16::from_be_bytes([high, low])), slot)
        }
        _ => (None, rest),
    };
    let slot = u32::from_ne_bytes(slot.try_into().ok()?);

    let (to, rest) = split_address(set.family, value)?;
    let target_port = rest.first_chunk().map(|bytes| u16::from_be_bytes(*bytes));
    Some((Frontend { ip, protocol, port }, slot, Target { ip: to, port: target_port }))
}

/// Bits of the slot number reserved for each class, enough for the largest table.
const BITS: u32 = 17;

#[cfg(test)]
mod tests {
    use weft_model::Protocol;

    use super::*;

    fn frontend(ip: &str, port: Option<u16>) -> Frontend {
        Frontend { ip: ip.parse().unwrap(), protocol: Protocol::Udp, port }
    }

    #[test]
    fn class_ranges_do_not_overlap() {
        let classes: Vec<_> = Class::all().collect();
        assert_eq!(classes.len(), 2 * SIZES.len() - 1);
        for [class, next] in classes.array_windows() {
            assert!(class.first + class.size <= next.first, "{class:?} overlaps {next:?}");
        }
        assert_eq!(Class::of(Spread::Random, 1), Class::of(Spread::Hash, 1));
        assert_ne!(Class::of(Spread::Random, 61), Class::of(Spread::Hash, 61));
    }

    #[test]
    fn slot_element_round_trips() {
        for (frontend, to) in [
            (frontend("10.1.0.200", Some(53)), "10.1.0.7"),
            (frontend("10.1.0.200", None), "10.1.0.7"),
            (frontend("fd00:1::200", Some(53)), "fd00:1::7"),
            (frontend("fd00:1::200", None), "fd00:1::7"),
        ] {
            let target = Target { ip: to.parse().unwrap(), port: frontend.port.map(|_| 5353) };
            let Element { set, mut key } = base(frontend, 1);
            key.extend(tail(131_075));
            assert_eq!(parse(set, &key, &target.bytes()), Some((frontend, 131_075, target)));
            assert_eq!(parse(set, &key[1..], &target.bytes()), None);
        }
    }

    #[test]
    fn slot_diff_lists_changed_slots() {
        let to = |n: u8| Target { ip: [10, 1, 0, n].into(), port: None };
        let slot_diff = |before: &[(u32, u8)], after: &[(u32, u8)]| {
            let table = |slots: &[(u32, u8)]| slots.iter().map(|(s, n)| (*s, to(*n))).collect();
            let frontend = frontend("10.1.0.200", None);
            let SlotDiff { gone, new, .. } = SlotDiff::new(frontend, &table(before), &table(after));
            (gone, new)
        };
        assert_eq!(slot_diff(&[(1, 1), (2, 2)], &[(1, 1), (2, 2)]), (vec![], vec![]));
        assert_eq!(slot_diff(&[(1, 1), (2, 2)], &[(1, 1), (2, 3)]), (vec![2], vec![(2, to(3))]));
        assert_eq!(slot_diff(&[(1, 1), (2, 2)], &[(2, 2), (5, 5)]), (vec![1], vec![(5, to(5))]));
        assert_eq!(slot_diff(&[], &[(4, 1)]), (vec![], vec![(4, to(1))]));
        assert_eq!(slot_diff(&[(4, 1)], &[]), (vec![4], vec![]));
    }
}
