//! The commands for services and published ports.

pub(crate) mod publish;
pub(crate) mod service;
mod replaced_labels;
mod health_options;
mod service_flags;
