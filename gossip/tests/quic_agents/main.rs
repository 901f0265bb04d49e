//! Tests the QUIC transport with real certificates and sockets on ephemeral loopback ports.

#![expect(clippy::print_stdout, reason = "measured figures, shown when asked for")]
#![expect(clippy::unwrap_used, reason = "helpers of tests fail as tests do")]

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
mod sessions;
mod unknown_peer;
