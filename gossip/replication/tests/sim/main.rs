//! Runs whole clusters of real replicators in one process, on a simulated network in virtual time.

#![expect(clippy::print_stdout, reason = "prints seeds and measurements for --nocapture")]
#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

mod cluster;
mod convergence;
mod evidence;
mod garbage;
mod lies;
mod life;
mod older;
mod pairs;
mod removal;
mod timing;
mod traffic;
mod traps;
