//! Cluster membership, and failures of agents, hosts and the underlay.

mod agent_health;
mod dead_hosts;
mod declarations;
mod disk;
mod failures;
mod harness;
mod joining;
mod links;
mod members;
mod outages;
mod peer_names;
mod underlay;
