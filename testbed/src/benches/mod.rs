//! Benchmarks on labs.

pub(crate) mod agent;
pub(crate) mod all;
pub(crate) mod converge;
pub(crate) mod docker;
pub(crate) mod ingress;
mod picture;
pub(crate) mod plain;
pub(crate) mod sealed;
