//! Orders the starts of services across hosts. Performs no I/O.
//!
//! Compose orders the services within a host. A host starts all its services at once, after their
//! dependencies on other hosts have started. If hosts depend on each other, one of them first
//! starts only the services whose dependencies are met.

use std::collections::BTreeSet;

use weft_model::NodeId;

use crate::compose::read::project::Project;

pub(super) const HEALTHY: &str = "service_healthy";
pub(super) const COMPLETED: &str = "service_completed_successfully";

/// A set of services to start together on one host.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct Part {
    pub(super) host: NodeId,
    pub(super) services: BTreeSet<String>,
}

/// Returns the parts to start, in order. `pending` has one part for each host, with the preferred
/// hosts first.
pub(super) fn starts(project: &Project, mut pending: Vec<Part>) -> Vec<Part> {
    let mut starts = Vec::new();
    loop {
        pending.retain(|part| !part.services.is_empty());
        if pending.is_empty() {
            return starts;
        }

        // Prefer a host that can start all its services, and then one that can start some.
        let ready: Vec<Part> =
            pending.iter().map(|part| ready_part(project, part, &pending)).collect();
        let whole = ready.iter().find(|part| pending.contains(part));
        let partial = ready.iter().find(|part| !part.services.is_empty());
        let next = whole.or(partial).unwrap_or(&pending[0]).clone();

        for part in pending.iter_mut().filter(|part| part.host == next.host) {
            part.services = &part.services - &next.services;
        }
        starts.push(next);
    }
}

/// Returns the subset of `part` that can start now.
fn ready_part(project: &Project, part: &Part, pending: &[Part]) -> Part {
    let mut ready = part.clone();
    ready.services.retain(|service| can_start(project, service, part, pending));
    ready
}

/// Returns whether `service` of `part` can start without waiting for a pending service on another
/// host. The recursion terminates, because Compose rejects dependency cycles.
fn can_start(project: &Project, service: &str, part: &Part, pending: &[Part]) -> bool {
    project.services[service].depends_on.iter().all(|(name, dependency)| {
        let is_pending_elsewhere =
            pending.iter().any(|other| other.host != part.host && other.services.contains(name));
        if !part.services.contains(name) {
            return !is_pending_elsewhere;
        }
        // If the dependency must be healthy, wait until its replicas on other hosts have started,
        // because it may need them for a quorum.
        let needs_others = dependency.condition == HEALTHY && is_pending_elsewhere;
        !needs_others && can_start(project, name, part, pending)
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn dependency_starts_first() {
        assert_eq!(order([part(1, "app"), part(2, "db")]), [part(2, "db"), part(1, "app")]);
    }

    #[test]
    fn hosts_that_need_each_other_start_in_parts() {
        let starts = order([part(1, "app queue"), part(2, "db worker")]);

        assert_eq!(starts, [part(1, "queue"), part(2, "db worker"), part(1, "app")]);
    }

    #[test]
    fn quorum_starts_before_its_clients() {
        let starts = order([part(1, "app db"), part(2, "app db")]);

        assert_eq!(starts, [part(1, "db"), part(2, "app db"), part(1, "app")]);
    }

    fn order(parts: [Part; 2]) -> Vec<Part> {
        let project = json!({"services": {
            "app": {"depends_on": {"db": {"condition": HEALTHY}}}, "db": {},
            "worker": {"depends_on": {"queue": {}}}, "queue": {},
        }});
        starts(&serde_json::from_value(project).unwrap(), parts.into())
    }

    fn part(host: u8, services: &str) -> Part {
        Part { host: [host; 16].into(), services: services.split(' ').map(Into::into).collect() }
    }
}
