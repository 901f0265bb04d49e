//! The names, labels and volumes of containers.

pub mod docker_config;
pub mod naming;
pub mod volumes;
pub mod host_file;
pub mod labels;
pub mod bandwidth;
