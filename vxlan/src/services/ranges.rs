//! Lets the frontends of a port range share one slot table and one set of affinity chains.
//!
//! A range is a group of frontends with one address, protocol and pool, whose backends keep the
//! destination port. Their backend selection is stored once, as if for a frontend that takes all
//! ports of that address. That entry accepts no connections itself. Each port of the range sends
//! its connections to it, so other ports of the address are unaffected.

use std::{collections::BTreeMap, sync::Arc};

use weft_desired::{Frontend, Pool};

/// The objects that the kernel has for a frontend.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Role {
    /// An ordinary frontend, which accepts and counts its connections and selects their backends.
    Whole,
    /// One port of a range, which only accepts and counts its connections.
    Port,
    /// The entry that selects the backends for all ports of a range.
    Range,
}

/// Returns each of `frontends` with its role, and one extra entry for each range. The result is
/// sorted, so a range's entry, which has no port, comes directly before the ports of its address.
pub(crate) fn with_roles(
    frontends: &BTreeMap<Frontend, Arc<Pool>>,
) -> impl Iterator<Item = (Frontend, &Arc<Pool>, Role)> {
    let ranges = find_ranges(frontends);
    frontends.iter().flat_map(move |(&frontend, pool)| {
        let key = Frontend { port: None, ..frontend };
        let (range_entry, role) = match ranges.get(&key) {
            Some(range) => (range.entry_before(frontend), range.role_of(pool)),
            None => (None, Role::Whole),
        };
        range_entry.into_iter().chain([(frontend, pool, role)])
    })
}

/// The pool that the ports of a range share, and the number of those ports.
struct PortRange<'a> {
    pool: &'a Arc<Pool>,
    ports: usize,
    /// The first frontend with the range's address and protocol. It may have another pool.
    first_frontend: Frontend,
}

impl<'a> PortRange<'a> {
    /// Returns the range's own entry if it belongs directly before `frontend` in sorted order.
    fn entry_before(&self, frontend: Frontend) -> Option<(Frontend, &'a Arc<Pool>, Role)> {
        let key = Frontend { port: None, ..frontend };
        (frontend == self.first_frontend).then_some((key, self.pool, Role::Range))
    }

    /// Returns the role of a frontend that has the range's address and protocol, and uses `pool`.
    fn role_of(&self, pool: &Arc<Pool>) -> Role {
        if self.pool == pool { Role::Port } else { Role::Whole }
    }
}

/// Finds the ranges, each under the key of an all-ports frontend. An address and protocol has at
/// most one range, which uses the first suitable pool among its frontends.
fn find_ranges(frontends: &BTreeMap<Frontend, Arc<Pool>>) -> BTreeMap<Frontend, PortRange<'_>> {
    let mut ranges = BTreeMap::new();
    for (frontend, pool) in frontends.iter().filter(|(_, pool)| keeps_port(pool)) {
        let key = Frontend { port: None, ..*frontend };
        let range = ranges.entry(key).or_insert_with(|| {
            // The key has no port, so it sorts before every port of its address and protocol.
            let first_frontend =
                *frontends.range(key..).next().map_or(frontend, |(first, _)| first);
            PortRange { pool, ports: 0, first_frontend }
        });
        if range.pool == pool {
            range.ports += 1;
        }
    }

    // A range needs at least two ports, and its key must not belong to a real all-ports frontend.
    ranges.retain(|key, range| range.ports > 1 && !frontends.contains_key(key));
    ranges
}

/// Tests whether a pool has backends, and none of them has a port of its own.
fn keeps_port(pool: &Pool) -> bool {
    !pool.backends.is_empty() && pool.backends.values().all(|backend| backend.port.is_none())
}
