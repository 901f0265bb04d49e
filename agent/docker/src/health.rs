//! The results of Docker's health checks.

use std::collections::BTreeMap;

use weft_model::EndpointId;

/// The Docker container behind each local endpoint.
pub type EngineContainers = BTreeMap<EndpointId, EngineContainer>;

/// A container's ID and health, as reported by its engine.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct EngineContainer {
    /// The engine's ID for the container.
    pub id: String,
    pub health: EngineHealth,
}

/// The result of the container engine's own health check.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum EngineHealth {
    /// The container has no health check.
    #[default]
    Unchecked,
    Starting,
    Healthy,
    Unhealthy,
}

impl EngineHealth {
    /// Parses the value of Docker's `State.Health.Status` field.
    pub(crate) fn from_docker(status: &str) -> Self {
        match status {
            "starting" => Self::Starting,
            "healthy" => Self::Healthy,
            "unhealthy" => Self::Unhealthy,
            _ => Self::Unchecked,
        }
    }
}
