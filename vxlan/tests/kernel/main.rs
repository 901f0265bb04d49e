//! Integration tests of the data plane against the real kernel.
//!
//! Each test runs in its own namespaces, so tests can run in parallel and leave nothing behind,
//! even on failure.

#![expect(
    clippy::unwrap_used,
    reason = "`allow-unwrap-in-tests` does not cover integration test helpers"
)]

mod capture;
mod isolation;
mod lab;
mod stream;
mod traffic;
mod tunnels;

mod departures;
mod exposed;
mod hygiene;
mod ingress_routes;
mod leftovers;
mod lifecycle;
mod link_local;
mod local;
mod macvlan;
mod mtu;
mod overlay;
mod paths;
mod policy;
mod policy_domains;
mod policy_egress;
mod policy_flows;
mod policy_side_doors;
mod policy_survival;
mod ports;
mod repair;
mod scale;
mod sealed;
mod sealed_hygiene;
mod sealed_traffic;
mod services;
mod system;
