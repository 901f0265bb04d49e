//! Compatibility with earlier releases, checked against real agents.
//!
//! See `docs/internals/testing.md`.

mod compose;
mod recording;
mod rolling_upgrade;
mod scenario;
mod shapes;
mod side_effects;
mod snapshot;
mod stored_state;
mod surface;
