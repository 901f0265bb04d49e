//! Runs whole clusters of real replicators in one process, on a simulated network in virtual time.

#![expect(clippy::print_stdout, reason = "seeds and measured figures, shown when asked for")]
#![expect(clippy::unwrap_used, reason = "all of it is test code")]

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
