//! Integration tests of services, with real traffic against the real kernel.
//!
//! Each test runs in its own namespaces, so tests can run in parallel and leave nothing behind,
//! even on failure.

#![expect(
    clippy::unwrap_used,
    reason = "`allow-unwrap-in-tests` does not cover integration test helpers"
)]

mod lab;
mod site;
mod traffic;

mod aliases;
mod cached_flows;
mod changes;
mod direct;
mod east_west;
mod exposed;
mod fast_path;
mod ingress;
mod own_ports;
mod ports;
mod publications;
mod repair;
