//! Public paths from earlier releases. New code uses the current ones.

pub use crate::{
    dns as listeners,
    host::{
        advertise, bandwidth, clock, logging, orphans, restart, sandbox, state_dir, underlay,
        underlay_address,
    },
    membership::{
        decisions, join as joining, peer_cache, renewal, seeds as roster, stale_state as stale,
        tokens, transport as carrier,
    },
    observe::{diagnosis, events, metrics, scrape, status},
};
