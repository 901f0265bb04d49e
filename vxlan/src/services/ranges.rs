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
    let mut previous_key = None;
    frontends.iter().flat_map(move |(&frontend, pool)| {
        let key = Frontend { port: None, ..frontend };
        let range_pool = ranges.get(&key).map(|range| range.pool);
        let role = if range_pool == Some(pool) { Role::Port } else { Role::Whole };

        // Emit the range's entry once, before the first frontend of its address and protocol.
        let is_first = previous_key.replace(key) != Some(key);
        let range_entry = match range_pool {
            Some(range_pool) if is_first => Some((key, range_pool, Role::Range)),
            _ => None,
        };
        range_entry.into_iter().chain([(frontend, pool, role)])
    })
}

/// The pool that the ports of a range share, and the number of those ports.
struct PortRange<'a> {
    pool: &'a Arc<Pool>,
    ports: usize,
}

/// Finds the ranges, each under the key of an all-ports frontend. An address and protocol has at
/// most one range, which uses the first suitable pool among its frontends.
fn find_ranges(frontends: &BTreeMap<Frontend, Arc<Pool>>) -> BTreeMap<Frontend, PortRange<'_>> {
    let mut ranges = BTreeMap::new();
    for (frontend, pool) in frontends.iter().filter(|(_, pool)| keeps_port(pool)) {
        let key = Frontend { port: None, ..*frontend };
        let range = ranges.entry(key).or_insert(PortRange { pool, ports: 0 });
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
