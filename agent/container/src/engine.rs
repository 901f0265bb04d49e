//! A container as Docker and Podman report it.
//!
//! The engines and their releases disagree on some fields. For example, Podman 4 has a number as the
//! stop signal, and lists mounts as strings. Each reader therefore names the fields that it
//! [needs](Needs). An unexpected value in one of those is an error, so unreadable labels never pass
//! for none. Any other field then has its default.

#[cfg(test)]
mod tests;
mod summary;
mod inspection;
mod networks;
mod decoding;

pub use self::{
    decoding::Needs,
    inspection::{
        ContainerConfig, ContainerInspect, ContainerState, Health, HealthCheck, HealthConfig,
        HostConfig, Mount, RestartPolicy, is_anonymous_volume,
    },
    networks::{EndpointSettings, FixedAddresses, HostBinding, NetworkSettings},
    summary::{ContainerSummary, ListedPort},
};
