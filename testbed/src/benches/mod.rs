//! Benchmarks that run on labs. Each prints `RESULT` lines, which `all` collects into a report.

pub(crate) mod all;
pub(crate) mod changes;
pub(crate) mod converge;
pub(crate) mod docker_api;
pub(crate) mod agent;
pub(crate) mod ingress;
pub(crate) mod paths;
pub(crate) mod docker;
pub(crate) mod plain;
pub(crate) mod policy;
mod domains;
pub(crate) mod sealed;
mod chart;
mod path_cost;
