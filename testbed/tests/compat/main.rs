//! Compatibility with earlier releases, checked against real agents.
//!
//! See `docs/internals/compatibility.md`.

mod rolling_upgrade;
mod shapes;
mod snapshot;
mod stored_state;
mod surface;
