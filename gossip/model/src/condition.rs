//! The state of a running container: its health, its drain, and the backends that have replaced it.
//!
//! A host publishes a [`Condition`] for each of its endpoints that has something to report, and
//! every host derives the state of the backend from it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use crate::{EndpointId, Label};

/// The drain and health state that a node publishes for one of its endpoints.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Condition {
    pub endpoint: EndpointId,
    /// The reason why the endpoint drains, or `None` if it does not.
    pub drain: Option<DrainCause>,
    pub health: Health,
    pub successors: Successors,
}

impl Condition {
    /// Creates a condition that reports nothing.
    pub fn new(endpoint: EndpointId) -> Self {
        Self { endpoint, drain: None, health: Health::default(), successors: Successors::default() }
    }

    pub fn is_draining(&self) -> bool {
        self.drain.is_some()
    }

    /// Returns whether the container has received a stop signal, or has exited.
    pub fn is_stopping(&self) -> bool {
        matches!(self.drain, Some(DrainCause::GracefulStop | DrainCause::FinalStop))
    }
}

/// The reason why an endpoint drains.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum DrainCause {
    /// The operator has drained the container itself.
    Container,
    /// The operator has drained the container's host. The container serves until another backend is
    /// ready.
    Host,
    /// The container has received a stop signal. It serves only while no other backend is ready.
    GracefulStop,
    /// The container has exited, or is stopping after the operator drained it.
    FinalStop,
}

/// The health that a host has observed for one of its endpoints.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Health {
    /// The results of the services' health checks, by service name.
    pub checks: BTreeMap<Label, CheckResult>,
    /// The container engine's own health check, or `None` if it does not exist. A result that 0.8.0
    /// has stored is also `None` if the check has passed.
    pub engine: Option<EngineCheck>,
    pub is_paused: bool,
}

/// The state of a container engine's health check.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum EngineCheck {
    Passed,
    Pending,
    /// Holds a human-readable reason.
    Failed(String),
}

/// The result of a health check.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum CheckResult {
    Healthy,
    /// The backend is healthy but in slow start. Holds the percentage of its full weight, from 1 to
    /// 99.
    Warming(u8),
    /// The backend is unhealthy. Holds a human-readable reason.
    Unhealthy(String),
}

impl CheckResult {
    /// Returns the percentage of its full weight that a backend with this result gets.
    pub fn share(&self) -> u8 {
        match self {
            Self::Healthy => 100,
            Self::Warming(percent) => (*percent).clamp(1, 99),
            Self::Unhealthy(_) => 0,
        }
    }

    /// Returns the result with the temporary `Warming` state replaced by `Healthy`.
    pub fn settled(self) -> Self {
        match self {
            Self::Warming(_) => Self::Healthy,
            Self::Healthy | Self::Unhealthy(_) => self,
        }
    }
}

/// The backends that have taken over from a container on a drained host, by role.
///
/// A role is the short name of a service, or `/NAME` for a container in the Docker API. Only its
/// digest is kept, so the roles cannot be listed.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Successors {
    pub(crate) by_digest: BTreeMap<String, EndpointId>,
}

impl Successors {
    pub fn get(&self, role: &str) -> Option<EndpointId> {
        // Most containers have no successor, so avoid computing the role's digest.
        if self.is_empty() {
            return None;
        }
        self.by_digest.get(&digest(role)).copied()
    }

    pub fn insert(&mut self, role: &str, successor: EndpointId) {
        self.by_digest.insert(digest(role), successor);
    }

    pub fn remove(&mut self, role: &str) {
        self.by_digest.remove(&digest(role));
    }

    pub fn is_empty(&self) -> bool {
        self.by_digest.is_empty()
    }
}

/// The parts of its conditions that a host persists, so that a restarted agent can resume from them.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct LocalConditions {
    pub health: BTreeMap<EndpointId, Health>,
    /// The successors of the containers on a drained host. A key is a hash of a container's name,
    /// and never the ID of an endpoint.
    pub successors: BTreeMap<EndpointId, Successors>,
}

impl LocalConditions {
    pub fn is_empty(&self) -> bool {
        self.health.is_empty() && self.successors.is_empty()
    }
}

fn digest(role: &str) -> String {
    hex::encode(&Sha256::digest(role)[..8])
}
