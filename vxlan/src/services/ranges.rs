//! Lets the frontends of a port range share one slot table and one set of affinity chains.
//!
//! A range is a group of frontends with one address, protocol and pool, whose backends keep the
//! destination port. The group gets the backend selection of an all-ports frontend, without the
//! element that dispatches connections to it. Only the ports of the range lead there.

use std::{collections::BTreeMap, sync::Arc};

use weft_desired::{Frontend, Pool};

/// The objects that the kernel has for a frontend.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Role {
    /// Dispatch, counters and backend selection.
    Whole,
    /// The dispatch and counters of one port of a range.
    Port,
    /// The backend selection of a range, under the key of an all-ports frontend.
    Range,
}

/// Returns `frontends` and one entry for each of their ranges, in ascending order.
pub(crate) fn with_roles(
    frontends: &BTreeMap<Frontend, Arc<Pool>>,
) -> impl Iterator<Item = (Frontend, &Arc<Pool>, Role)> {
    // Count the ports of each address and protocol that have the same pool as the first.
    let mut ranges: BTreeMap<Frontend, (&Arc<Pool>, usize)> = BTreeMap::new();
    for (frontend, pool) in frontends.iter().filter(|(_, pool)| keeps_port(pool)) {
        let (shared, count) =
            ranges.entry(Frontend { port: None, ..*frontend }).or_insert((pool, 0));
        *count += usize::from(*shared == pool);
    }
    // A range needs at least two ports, and its key must not belong to a real all-ports frontend.
    ranges.retain(|key, (_, count)| *count > 1 && !frontends.contains_key(key));

    // Insert each range's entry before the first frontend of its address and protocol.
    let mut last_range = None;
    frontends.iter().flat_map(move |(&frontend, pool)| {
        let key = Frontend { port: None, ..frontend };
        let shared = ranges.get(&key).map(|(shared, _)| *shared);
        let mut range = None;
        if let Some(shared) = shared
            && last_range != Some(key)
        {
            last_range = Some(key);
            range = Some((key, shared, Role::Range));
        }

        let role = if shared == Some(pool) { Role::Port } else { Role::Whole };
        range.into_iter().chain([(frontend, pool, role)])
    })
}

/// Tests whether a pool has backends, and none of them has a port of its own.
fn keeps_port(pool: &Pool) -> bool {
    !pool.backends.is_empty() && pool.backends.values().all(|backend| backend.port.is_none())
}
