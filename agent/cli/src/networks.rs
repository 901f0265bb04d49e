//! The commands for networks and their policies.

pub(crate) mod apply;
pub(crate) mod docker;
mod docker_setup;
pub(crate) mod expose;
pub(crate) mod manifest;
pub(crate) mod policy;
mod broken_flows;
pub(crate) mod selectors;
pub(crate) mod network;
mod docker_note;
mod network_rm;
mod suggest;
mod manifest_writer;
mod name_refusals;
mod encryption;
mod host_access;
mod policy_trial;
