//! The names, labels and volumes of containers.

pub mod docker_config;
pub mod volumes;
pub mod host_file;
pub mod bandwidth;

pub use weft_container::{engine, labels, naming};
