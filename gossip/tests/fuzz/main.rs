//! Fuzzes the decoders of the data that peers send.
//!
//! The replicator is fuzzed here because its own tests depend on chitchat. That crate enables other
//! features in shared dependencies, which `make fuzz` would then compile twice.

#![expect(
    clippy::unwrap_used,
    reason = "`allow-unwrap-in-tests` does not cover helpers in integration tests"
)]

mod identity;
mod replicator;
#[allow(dead_code, reason = "the replicator's own tests use the rest")]
#[path = "../../replication/tests/sim/cluster.rs"]
mod cluster;
