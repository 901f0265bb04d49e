//! The traffic of frontends that the flow cache forwards: the counters of nftables do not see it.

use std::{collections::BTreeSet, io, net::IpAddr};

use weft_desired::{Counters, Frontend, Traffic};

use super::bpf::Map;
use crate::sys::nft::protocol_number;

/// The map `frontends` of `program.c`.
#[derive(Debug)]
pub(super) struct FrontendCounters {
    map: Map,
    /// Whom it counts for, in order, once that is known.
    frontends: Option<Vec<Frontend>>,
}

impl FrontendCounters {
    pub(super) fn new(map: Map) -> Self {
        Self { map, frontends: None }
    }

    /// Counts for `frontends`, and for no others. Those that were counted go on.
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
            // It fails for want of memory alone, and counts on then.
            let _ = self.map.insert_zeros(&key(frontend));
        }
    }

    /// Adds what was counted for `frontend`, if anything was.
    pub(super) fn add_to(&self, frontend: &Frontend, counters: &mut Counters) {
        let Ok(value) = self.map.get(&key(frontend)) else { return };
        let word = |at: usize| u64::from_ne_bytes(value.as_chunks().0[at]);
        counters.answers += Traffic { packets: word(0), bytes: word(1) };
        counters.requests += Traffic { packets: word(2), bytes: word(3) };
    }
}

/// `struct frontend`.
fn key(&Frontend { ip, protocol, port }: &Frontend) -> Vec<u8> {
    let mut key = match ip {
        IpAddr::V4(ip) => [&ip.octets()[..], &[0; 12]].concat(),
        IpAddr::V6(ip) => ip.octets().into(),
    };
    key.extend(port.unwrap_or(0).to_be_bytes());
    key.extend([protocol_number(protocol), ip.is_ipv6().into()]);
    key
}
