//! Tests of several nodes' path tables on a simulated network with virtual time.

mod batches;
mod behaviour;
mod mtu;
mod nat;
mod relay;
mod scale;
mod world;
