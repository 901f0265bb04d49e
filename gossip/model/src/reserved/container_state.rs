//! A container's own state, which its engine reports.
//!
//! The state is published among an endpoint's health check results, under reserved service names.
//! That is safe because every release ignores the result for a service of which the endpoint is not
//! a backend.

use sha2::{Digest as _, Sha256};

use crate::{CheckResult, Condition, EndpointId, Label};

/// The name of the result that is present while Docker's own health check has not passed. The
/// result is `Warming` while the container is starting.
const ENGINE: &str = "weft_engine_";
/// The name of the result that is present while the endpoint drains because its container has
/// received a stop signal.
const STOPPING: &str = "weft_stopping_";
/// The name of the result that is present while the container is paused.
const PAUSED: &str = "weft_paused_";
/// The name of the result that is present while the endpoint drains only because its whole host is
/// draining.
const HOST_DRAIN: &str = "weft_host_drain_";
/// The name of the result that is present while the container is stopping, unless a user has also
/// drained the endpoint explicitly.
const GRACEFUL_STOP: &str = "weft_graceful_stop_";
/// The key prefix of the entries which record that another backend has replaced this endpoint
/// during the host's drain. Each entry's text is the ID of that backend.
const WITHDRAWN: &str = "weft_withdrawn_";

/// Returns the entry for a container whose engine reports it as starting, or as unhealthy for the
/// reason `failure`.
pub fn engine_entry(failure: Option<String>) -> (Label, CheckResult) {
    (key(ENGINE), failure.map_or(CheckResult::Warming(1), CheckResult::Unhealthy))
}

pub fn is_engine_key(name: &Label) -> bool {
    name.as_str() == ENGINE
}

pub fn engine_result(condition: &Condition) -> Option<&CheckResult> {
    condition.verdicts.get(&key(ENGINE))
}

pub fn stopping_entry() -> (Label, CheckResult) {
    (key(STOPPING), CheckResult::Healthy)
}

pub fn is_stopping(condition: &Condition) -> bool {
    condition.verdicts.contains_key(&key(STOPPING))
}

pub fn paused_entry() -> (Label, CheckResult) {
    (key(PAUSED), CheckResult::Healthy)
}

pub fn is_paused_key(name: &Label) -> bool {
    name.as_str() == PAUSED
}

pub fn host_drain_entry() -> (Label, CheckResult) {
    (key(HOST_DRAIN), CheckResult::Healthy)
}

pub fn drains_with_host(condition: &Condition) -> bool {
    condition.draining && condition.verdicts.contains_key(&key(HOST_DRAIN))
}

pub fn graceful_stop_entry() -> (Label, CheckResult) {
    (key(GRACEFUL_STOP), CheckResult::Healthy)
}

pub fn stops_gracefully(condition: &Condition) -> bool {
    condition.draining && condition.verdicts.contains_key(&key(GRACEFUL_STOP))
}

/// Builds the check result which records that `successor` has replaced a drained endpoint in
/// `role`. A role is the short name of a service, or `/NAME` for a container in the Docker API.
pub fn withdrawal_entry(role: &str, successor: EndpointId) -> (Label, CheckResult) {
    (withdrawal_key(role), CheckResult::Unhealthy(successor.to_string()))
}

pub fn is_withdrawal_key(name: &Label) -> bool {
    name.as_str().starts_with(WITHDRAWN)
}

/// Returns the backend that has replaced this drained endpoint in `role`, such as a service name,
/// if any has.
pub fn successor(condition: &Condition, role: &str) -> Option<EndpointId> {
    match condition.verdicts.get(&withdrawal_key(role))? {
        CheckResult::Unhealthy(id) => id.parse().ok(),
        CheckResult::Healthy | CheckResult::Warming(_) => None,
    }
}

fn withdrawal_key(role: &str) -> Label {
    key(&format!("{WITHDRAWN}{}", hex::encode(&Sha256::digest(role)[..8])))
}

fn key(name: &str) -> Label {
    name.parse().expect("the reserved names are valid labels")
}
