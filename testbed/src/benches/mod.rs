//! Benchmarks that run on labs. Each prints `RESULT` lines, which `all` collects into a report.

pub(crate) mod agent;
pub(crate) mod all;
pub(crate) mod changes;
mod chart;
pub(crate) mod converge;
pub(crate) mod docker;
pub(crate) mod docker_api;
mod domains;
pub(crate) mod ingress;
mod path_cost;
pub(crate) mod paths;
pub(crate) mod plain;
pub(crate) mod policy;
pub(crate) mod sealed;
