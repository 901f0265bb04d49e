//! Per-frontend counters for packets that the flow cache forwards, which bypass the nftables
//! counters.

use std::{collections::BTreeSet, io, net::IpAddr};

use weft_desired::{Counters, Frontend, Traffic};

use super::bpf::Map;
use crate::sys::nft::protocol_number;

/// A handle to the `frontends` map in `program.c`.
#[derive(Debug)]
pub(super) struct FrontendCounters {
    map: Map,
    /// The frontends in the map, sorted. `None` until the first successful reconcile.
    frontends: Option<Vec<Frontend>>,
}

impl FrontendCounters {
    pub(super) fn new(map: Map) -> Self {
        Self { map, frontends: None }
    }

    /// Makes the map contain exactly `frontends`. Existing counters keep their values.
    pub(super) fn reconcile<'a>(
        &mut self,
        frontends: impl Iterator<Item = &'a Frontend> + Clone,
    ) -> io::Result<()> {
        if self.frontends.as_ref().is_some_and(|known| known.iter().eq(frontends.clone())) {
            return Ok(());
        }
        let actual: BTreeSet<_> = match self.frontends.take() {
            Some(known) => known.iter().map(key).collect(),
            None => self.map.keys()?.into_iter().collect(),
        };
        let desired = frontends.clone().map(key).collect();
        actual.difference(&desired).try_for_each(|key| self.map.remove(key))?;
        desired.difference(&actual).try_for_each(|key| self.map.insert_zeros(key))?;
        self.frontends = Some(frontends.copied().collect());
        Ok(())
    }

    pub(super) fn reset(&self) {
        for frontend in self.frontends.iter().flatten() {
            // This fails only when memory is exhausted. The counter then keeps its old value.
            let _ = self.map.insert_zeros(&key(frontend));
        }
    }

    /// Adds the cached traffic of `frontend` to `counters`.
    pub(super) fn add_to(&self, frontend: &Frontend, counters: &mut Counters) {
        let Ok(value) = self.map.get(&key(frontend)) else { return };
        let word = |at: usize| u64::from_ne_bytes(value.as_chunks().0[at]);
        counters.answers += Traffic { packets: word(0), bytes: word(1) };
        counters.requests += Traffic { packets: word(2), bytes: word(3) };
    }
}

/// Encodes a map key as `struct frontend` in `program.c`.
fn key(&Frontend { ip, protocol, port }: &Frontend) -> Vec<u8> {
    let mut key = match ip {
        IpAddr::V4(ip) => [&ip.octets()[..], &[0; 12]].concat(),
        IpAddr::V6(ip) => ip.octets().into(),
    };
    key.extend(port.unwrap_or(0).to_be_bytes());
    key.extend([protocol_number(protocol), ip.is_ipv6().into()]);
    key
}
