//! Reports this host's replicas that do not work, while others keep their service up.

use std::collections::BTreeMap;

use weft_api::types::FindingId;
use weft_control::Snapshot;
use weft_model::Label;
use weft_shell::command;

use crate::{
    findings::{Found, found},
    observe::{exits::Crash, findings::Readings},
};

/// Returns at most one finding for a container, even if it has several services or both problems.
pub(super) fn findings(Readings { snapshot, crash_loops, .. }: &Readings) -> Vec<Found> {
    let crashing = crash_loops.iter().map(|crash| crashing(snapshot, crash));
    let findings = unhealthy(snapshot).into_iter().chain(crashing);
    let by_subject: BTreeMap<_, _> =
        findings.map(|finding| (finding.subject.clone(), finding)).collect();
    by_subject.into_values().collect()
}

fn unhealthy(Snapshot { me, cluster, state, .. }: &Snapshot) -> Vec<Found> {
    let node = cluster.node_name(*me);
    let networks = state.endpoints.networks().into_iter();

    let mut findings = Vec::new();
    for service in networks.flat_map(|network| cluster.services(network)) {
        let local = service.backends().filter(|backend| backend.node == *me);
        for backend in local.filter(|backend| service.is_avoided(backend)) {
            let name = &backend.endpoint.name;
            let problem = format!(
                "Docker reports container {name} on {node} as unhealthy, so service {} uses its \
                 other replicas",
                service.name.as_service()
            );
            let inspect = command!("docker inspect {}", name);
            let remedy = format!("read the output of its health check with `{inspect}` on {node}");
            findings.push(failing(name, problem, remedy).about_service(service.name));
        }
    }
    findings
}

fn crashing(snapshot: &Snapshot, crash: &Crash) -> Found {
    let name = &crash.endpoint.name;
    let node = snapshot.cluster.node_name(snapshot.me);
    let problem = format!(
        "container {name} of service {} keeps restarting, and last {} on {node}",
        crash.group.service.as_service(),
        crash.failure
    );
    let remedy = match crash.logs_command() {
        Some(logs) => format!("find the cause with `{logs}` on {node}, or stop the container"),
        None => "find the cause in its logs, or stop it".to_owned(),
    };
    failing(name, problem, remedy).about_service(&crash.group.service)
}

fn failing(container: &Label, problem: String, remedy: String) -> Found {
    found(FindingId::ReplicaFailing, format!("container {container}"), problem, remedy)
}
