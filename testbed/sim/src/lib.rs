//! A deterministic simulator that runs a whole cluster in one process, in virtual time.
//!
//! Each node runs the real controller, replication, membership rules, IPAM and DNS logic against a
//! simulated disk, kernel and network.
//!
//! [`run`] generates a workload, injects faults and checks invariants. Safety invariants must
//! always hold, and the cluster must converge soon after the last fault. The same seed reproduces
//! the same run, and [`explain`] returns its event log. A [`Mutant`] is a deliberate bug that the
//! checks must detect.

mod applies;
mod audit;
mod conflicts;
mod convergence;
mod declarations;
mod disk;
mod episodes;
mod faults;
mod host;
mod identity;
mod kernel;
mod log;
mod membership;
mod mutant;
mod probes;
mod publication;
mod resolver;
mod schedule;
mod simulation;
mod stopped_agent;
mod tampering;
mod transport;
mod trust_audit;
mod workload;
mod world;

pub use mutant::Mutant;
pub use simulation::{Fault, Options, explain, run};
