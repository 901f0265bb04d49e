//! Tests the QUIC transport with real certificates and sockets on ephemeral loopback ports.

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

mod addresses;
mod carried_join;
mod carrier;
mod cluster;
mod failure;
mod gateway;
mod issuers;
mod joining;
mod member;
mod nat;
mod refusals;
mod relay;
mod restart;
mod returning;
mod sessions;
mod unknown_peer;
