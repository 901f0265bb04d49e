//! Public functions that the DNS server no longer calls. They are kept for compatibility with
//! released versions of this crate.

use std::time::Duration;

use rand::Rng;

use crate::{
    answer::{Asker, Reply, answer_with_collision},
    directory::Directory,
    engine::EngineView,
};

/// Answers one query from `directory`, or decides to forward, defer or drop it.
///
/// `ttl` applies to all records and to negative caching.
pub fn answer(
    packet: &[u8],
    asker: &Asker,
    directory: &Directory,
    ttl: Duration,
    rng: &mut impl Rng,
) -> Reply {
    answer_in_engine(packet, asker, directory, EngineView::default(), ttl, rng)
}

/// Like [`answer`], for a sandbox whose container engine has its own DNS server.
pub fn answer_in_engine(
    packet: &[u8],
    asker: &Asker,
    directory: &Directory,
    engine: EngineView<'_>,
    ttl: Duration,
    rng: &mut impl Rng,
) -> Reply {
    let (reply, _) = answer_with_collision(packet, asker, directory, engine, ttl, rng);
    reply
}
