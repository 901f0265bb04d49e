//! Moves the connections that the programs have opened into conntrack. See `connections.h`.
//!
//! Everything that the agent does with connections then needs only conntrack: it resets and counts
//! them there, and they survive without the programs.

use std::{collections::BTreeMap, io, net::SocketAddr};

use super::{
    Failure,
    bpf::{Map, address_of, words},
    object::{OBJECT, Object},
};
use crate::{
    services::conntrack::{self, Phase, Translation},
    sys::nft::Netfilter,
};

#[derive(Debug)]
pub(super) struct Handover {
    pub(super) connections: Map,
    pub(super) handed_over: Map,
    /// The number of connections that the programs had opened at the last handover.
    opened: Option<u32>,
}

/// The contents of a slot that conntrack has not taken over.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
struct Slot {
    id: u32,
    /// `None` if the connection has ended.
    open: Option<Translation>,
}

impl Handover {
    pub(super) fn new(connections: Map, handed_over: Map) -> Self {
        Self { connections, handed_over, opened: None }
    }

    /// Opens the maps of the program with the id `predecessor`, if it has them.
    pub(super) fn of_predecessor(predecessor: u32) -> Option<Self> {
        let object = Object::parse(OBJECT).ok()?;
        let [connections, handed_over] =
            ["connections", "handed_over"].map(|map| object.open(map, predecessor));
        Some(Self::new(connections?, handed_over?))
    }

    /// Hands over all connections, and returns how many were open. The programs must have stopped
    /// opening new ones, after `opened` in all.
    pub(super) fn run(&mut self, netfilter: &mut Netfilter, opened: u32) -> Result<usize, Failure> {
        if self.opened == Some(opened) {
            return Ok(0);
        }
        let mut ids = self.handed_over.value()?;
        let before = ids.clone();
        let slots = self.read(&before)?;
        let open: Vec<_> = slots.values().filter_map(|slot| slot.open).collect();
        conntrack::insert(netfilter, &open)?;
        for (at, slot) in &slots {
            ids.as_chunks_mut().0[*at] = slot.id.to_ne_bytes();
        }
        self.handed_over.set_value(&ids)?;

        // Until now, the programs may have seen replies and closes that conntrack has missed.
        let (mut changed, mut closed) = (Vec::new(), Vec::new());
        let now = self.read(&before)?;
        for (at, earlier) in slots.iter().filter_map(|(at, slot)| Some((at, slot.open?))) {
            match now.get(at).and_then(|slot| slot.open) {
                Some(current) if current != earlier => changed.push(current),
                Some(_) => {}
                None => closed.push(earlier),
            }
        }
        conntrack::update(netfilter, &changed)?;
        conntrack::remove(netfilter, &closed)?;
        self.opened = Some(opened);
        Ok(open.len())
    }

    /// Reads the slots whose ids are not in `handed_over`.
    fn read(&self, handed_over: &[u8]) -> io::Result<BTreeMap<usize, Slot>> {
        let all = self.connections.value()?;
        let slots = all.chunks(SLOT_BYTES).map(Slot::decode).zip(words(handed_over)).enumerate();
        let own = slots.filter(|(_, (slot, gone))| slot.id != u32::from_ne_bytes(**gone));
        Ok(own.map(|(at, (slot, _))| (at, slot)).collect())
    }
}

impl Slot {
    /// Decodes `struct connection`.
    fn decode(bytes: &[u8]) -> Self {
        let (headers, state) = bytes.split_at(2 * HEADERS_BYTES);
        let ends = |flow: &[u8]| {
            [0, 1].map(|side| {
                let port = u16::from_be_bytes(words(&flow[32..])[side]);
                SocketAddr::new(address_of(words(flow)[side], flow[44] != 0), port)
            })
        };
        let ([client, to], [via, from]) = (ends(headers), ends(&headers[HEADERS_BYTES..]));
        let [is_valid, is_answered, _, is_closed] = words(state)[2].map(|flag: u8| flag != 0);
        let phase = match words(state)[6] {
            _ if !is_answered => Phase::Unanswered,
            [1, 1] => Phase::Closing,
            _ => Phase::Established,
        };
        let translation = Translation { client, to, via, from, phase };
        Self {
            id: u32::from_ne_bytes(words(state)[0]),
            open: (is_valid && !is_closed).then_some(translation),
        }
    }
}

/// The size of `struct headers`, and of `struct connection`.
const HEADERS_BYTES: usize = 64;
const SLOT_BYTES: usize = 2 * HEADERS_BYTES + 24;
