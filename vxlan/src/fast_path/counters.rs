//! The programs' view of the frontends, and their counters for traffic that bypasses nftables. See
//! `counters.h`.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
};

use weft_desired::{Counters, Frontend, NetworkBalance, Traffic};
use weft_model::Protocol;

use super::bpf::{Map, address_bytes, words};
use crate::{services::predictable_slots, sys::nft::protocol_number};

#[derive(Debug)]
pub(super) struct Frontends {
    pub(super) traffic: Map,
    /// The connection counter and number of slots of each TCP frontend.
    pub(super) pools: Map,
    /// The frontends in the maps, with their numbers of slots. `None` while they are unknown.
    known: Option<BTreeMap<Frontend, u64>>,
}

impl Frontends {
    pub(super) fn new(traffic: Map, pools: Map) -> Self {
        Self { traffic, pools, known: None }
    }

    /// Makes the maps contain exactly the frontends of `services`. Counters keep their values.
    pub(super) fn reconcile(&mut self, services: Option<&NetworkBalance>) -> io::Result<()> {
        let frontends = services.into_iter().flat_map(|services| &services.frontends);
        let desired: BTreeMap<_, _> = frontends
            .map(|(frontend, pool)| (*frontend, predictable_slots(*frontend, pool)))
            .collect();
        let known = self.known.take();
        if let Some(known) = &known {
            for frontend in known.keys().filter(|frontend| !desired.contains_key(frontend)) {
                self.traffic.remove(&key(frontend))?;
                if frontend.protocol == Protocol::Tcp {
                    self.pools.remove(&key(frontend))?;
                }
            }
        } else {
            let wanted: BTreeSet<_> = desired.keys().map(key).collect();
            for map in [&self.traffic, &self.pools] {
                let mut stale = map.keys()?.into_iter().filter(|key| !wanted.contains(key));
                stale.try_for_each(|key| map.remove(&key))?;
            }
        }
        for (frontend, slots) in &desired {
            if known.as_ref().and_then(|known| known.get(frontend)) != Some(slots) {
                if self.traffic.get(&key(frontend)).is_err() {
                    self.traffic.put(&key(frontend), &[0; 32])?;
                }
                self.put_pool(frontend, self.connections(frontend), *slots)?;
            }
        }
        self.known = Some(desired);
        Ok(())
    }

    pub(super) fn reset(&self) {
        for (frontend, slots) in self.known.iter().flatten() {
            // This fails only when memory is exhausted. The counter then keeps its old value.
            let _ = self.traffic.put(&key(frontend), &[0; 32]);
            let _ = self.put_pool(frontend, 0, *slots);
        }
    }

    /// Adds the fast path's traffic of `frontend` to `counters`.
    pub(super) fn add_to(&self, frontend: &Frontend, counters: &mut Counters) {
        let Ok(value) = self.traffic.get(&key(frontend)) else { return };
        let word = |at: usize| u64::from_ne_bytes(words(&value)[at]);
        counters.answers += Traffic { packets: word(0), bytes: word(1) };
        counters.requests += Traffic { packets: word(2), bytes: word(3) };
        counters.connections += self.connections(frontend);
    }

    fn connections(&self, frontend: &Frontend) -> u64 {
        self.pools.get(&key(frontend)).map_or(0, |value| u64::from_ne_bytes(words(&value)[0]))
    }

    fn put_pool(&self, frontend: &Frontend, connections: u64, slots: u64) -> io::Result<()> {
        match frontend.protocol {
            Protocol::Tcp => {
                let value = [connections, slots].map(u64::to_ne_bytes);
                self.pools.put(&key(frontend), value.as_flattened())
            }
            Protocol::Udp => Ok(()),
        }
    }
}

/// Encodes `struct frontend`.
fn key(&Frontend { ip, protocol, port }: &Frontend) -> Vec<u8> {
    let rest = [protocol_number(protocol), ip.is_ipv6().into()];
    [&address_bytes(ip)[..], &port.unwrap_or(0).to_be_bytes(), &rest].concat()
}
