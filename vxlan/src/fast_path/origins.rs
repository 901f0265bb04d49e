//! Tells the programs which connections conntrack has, so that they open none that would become
//! identical to one of those after translation. See `connections.h`.

use std::net::{IpAddr, SocketAddr};

use weft_model::Protocol;

use super::{
    Failure,
    bpf::{Map, address_bytes, words},
};
use crate::{
    services::conntrack::{self, Connection},
    sys::nft::Netfilter,
};

#[derive(Debug)]
pub(super) struct Origins {
    pub(super) recent: Map,
    pub(super) known: Map,
}

impl Origins {
    /// Empties one generation of the recent origins. Conntrack has been read since the programs last
    /// wrote to it.
    pub(super) fn clear(&self, generation: u8) -> Result<(), Failure> {
        Ok(self.recent.put(&u32::from(generation).to_ne_bytes(), &[0; 2 * ORIGINS])?)
    }

    /// Reads conntrack. Returns the number of its open connections whose source it translates.
    pub(super) fn refresh(&self, netfilter: &mut Netfilter) -> Result<usize, Failure> {
        let mut all = conntrack::read(netfilter)?;
        all.retain(|connection| connection.protocol == Protocol::Tcp);
        let table: Vec<_> = table(&all).into_iter().flat_map(u16::to_ne_bytes).collect();
        self.known.set_value(&table)?;
        let is_egress = |it: &&Connection| it.via != it.client && (it.established || !it.replied);
        Ok(all.iter().filter(is_egress).count())
    }
}

/// Builds `struct origins`.
fn table(connections: &[Connection]) -> Vec<u16> {
    let mut table = vec![NO_ORIGIN; ORIGINS];
    for Connection { client, to, via, from, .. } in connections {
        let origin = (route_hash(client.ip(), *to) >> 16) as u16 | 1;
        let known = &mut table[route_hash(via.ip(), *from) as usize % ORIGINS];
        // A connection whose port was changed proves that the backend is reached in several ways.
        let is_only = [NO_ORIGIN, origin].contains(known) && via.port() == client.port();
        *known = if is_only { origin } else { MIXED };
    }
    table
}

fn route_hash(source: IpAddr, destination: SocketAddr) -> u32 {
    let fold = |ip| {
        let bytes = address_bytes(ip);
        let terms = words(&bytes).iter().zip([1, 3, 5, 7]);
        let terms = terms.map(|(word, factor)| u32::from_ne_bytes(*word).wrapping_mul(factor));
        terms.fold(0, u32::wrapping_add)
    };
    let mix = |hash: u32, word: u32| {
        let hash = (hash ^ word).wrapping_mul(0x9e37_79b1);
        hash ^ hash >> 16
    };
    [fold(source), fold(destination.ip()), destination.port().to_be().into()]
        .into_iter()
        .fold(0, mix)
}

const ORIGINS: usize = 8192;
const NO_ORIGIN: u16 = 0;
const MIXED: u16 = 2;
