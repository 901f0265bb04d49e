//! Cluster membership, and failures of agents, hosts and the underlay.

mod failures;
mod harness;
mod members;
mod underlay;
