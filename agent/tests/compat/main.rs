//! Compatibility with earlier releases, checked without a running agent.
//!
//! See `docs/internals/testing.md`.

mod golden;
#[path = "../../../testbed/tests/compat/snapshot.rs"]
mod snapshot;
mod stored_state;
mod surface;
