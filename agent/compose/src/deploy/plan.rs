//! Decides from the [facts](super::facts) what a deployment does, or refuses it. Performs no I/O.
//!
//! [`placement`] assigns the services to hosts, and [`deployment`] then plans everything else. The
//! [`summary`] prints that plan, and [`apply`](super::apply) carries out the same value.

pub(super) mod summary;
pub(super) mod history;
pub(super) mod deployment;
pub(super) mod hazards;
pub(super) mod staging;
pub(super) mod units;
pub(super) mod schedule;
pub(super) mod followers;
pub(super) mod unit;
pub(super) mod dry_run;
pub(super) mod externals;
pub(super) mod overrides;
pub(super) mod release;
pub(super) mod mounts;
pub(super) mod images;
pub(super) mod files;
pub(super) mod workload;
pub(super) mod data;
pub(super) mod placement;
pub(super) mod guards;
pub(super) mod scope;
pub(super) mod baseline;
pub(super) mod backends;
pub(super) mod health;
pub(super) mod size;
#[cfg(test)]
mod tests;
