//! Integration tests for the DNS server: answers as clients see them, and listeners on loopback.
#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

mod answers;
mod forwarding;
mod lab;
mod listeners;
mod ownership;
mod properties;
mod service;
mod services;
