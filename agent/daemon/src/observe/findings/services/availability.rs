//! Reports the services that cannot accept connections.

use std::collections::BTreeMap;

use weft_api::types::FindingId;
use weft_control::{
    Snapshot,
    cluster::{Backend, Cluster, Readiness, ServiceView},
};
use weft_findings::lists::and_more;
use weft_host::container::labels::VOLUME;
use weft_model::{Endpoint, Label, Liveness, Network, PortRange, Prefer};
use weft_shell::command;

use super::clients::Clients;
use crate::{
    engines::exit::Failure,
    engines::podman::unit,
    findings::{Found, found},
    observe::{
        causes::{AGENT_STOPPED, explain},
        exits::Crash,
        findings::Readings,
        label,
    },
};

/// Reports services that have an unconfirmed VIP or an option without effect.
pub(super) fn unusable_settings(cluster: &Cluster) -> Vec<Found> {
    let mut findings = Vec::new();
    for network in cluster.networks() {
        for service in cluster.services(network.id) {
            findings.extend(unconfirmed_vip(network, &service));
            findings.extend(unused_preference(network, &service));
        }
    }
    findings
}

/// Reports services that have no working backend.
pub(super) fn findings(Readings { snapshot, crashes, dns, .. }: &Readings) -> Vec<Found> {
    // A newly started agent treats each peer as unreachable until it has contacted that peer.
    // Report nothing during that time, because the backends on those peers only seem to be down.
    let mut members = snapshot.cluster.members();
    if snapshot.warming_up && members.any(|member| member.liveness == Liveness::Suspect) {
        return Vec::new();
    }
    let clients = Clients::of(&snapshot.state, &dns.unresolved);
    let mut findings = unready(&snapshot.cluster, &clients, crashes);
    findings.extend(crashes.iter().filter_map(|crash| crashed(snapshot, crash, crashes)));
    findings
}

/// Reports services whose backends exist but are not ready.
fn unready(cluster: &Cluster, clients: &Clients, crashes: &[Crash]) -> Vec<Found> {
    let mut findings = Vec::new();
    for network in cluster.networks() {
        for service in cluster.services(network.id) {
            findings.extend(outages(cluster, network, &service, clients, crashes));
        }
    }
    findings
}

/// Reports a service whose last working backend has crashed on this host.
fn crashed(snapshot: &Snapshot, crash: &Crash, crashes: &[Crash]) -> Option<Found> {
    let Crash { group, endpoint, failure, keeps_restarting, .. } = crash;
    let network = &snapshot.cluster.network(group.network)?.name;
    let name = &endpoint.name;
    let node = snapshot.cluster.node_name(snapshot.me);
    let service = format!("service {} of network {network}", group.service.as_service());

    // Name the project in the subject only if several projects have this service. `outages` follows
    // the same rule, so both functions use the same subject for a service.
    let subject = match &group.project {
        Some(project) if spans_projects(&snapshot.cluster, crash, crashes) => {
            format!("{service} in project {project}")
        }
        _ => service.clone(),
    };

    let restarts = if *keeps_restarting { "keeps restarting, and last " } else { "" };
    let problem = format!(
        "{service}{}: no backend works, because container {name} {restarts}{failure} on {node}",
        in_project(endpoint)
    );
    Some(
        found(FindingId::ServiceDown, subject, problem, crash_remedy(crash, network, &node))
            .about_network(network)
            .about_service(&group.service),
    )
}

/// Returns whether another project has a running or crashed backend of the crashed service.
fn spans_projects(cluster: &Cluster, crash: &Crash, crashes: &[Crash]) -> bool {
    let group = &crash.group;
    let service = cluster.service(group.network, &group.service);
    let mut running = service.iter().flat_map(|service| service.backends());
    let mut crashed = crashes
        .iter()
        .map(|other| &other.group)
        .filter(|other| other.network == group.network && other.service == group.service);

    running.any(|backend| backend.endpoint.project() != group.project)
        || crashed.any(|other| other.project != group.project)
}

/// Explains how to restart a crashed container, and how to dismiss its finding instead.
fn crash_remedy(crash: &Crash, network: &Label, node: &str) -> String {
    let Crash { endpoint, engine, failure, is_gone, .. } = crash;
    let name = &endpoint.name;

    let repair = match crash.logs_command() {
        Some(logs) if *failure != Failure::HostRestarted => {
            format!("find the cause with `{logs}` on {node}, then start")
        }
        Some(_) | None => "start".to_owned(),
    };

    // Suggest `weft detach` only if the container is gone, because it would disconnect a running one.
    let dismiss = if *is_gone {
        let exists = engine.is_some() && unit::of(&endpoint.labels).is_none();
        let remove = if exists { "remove it, or " } else { "" };
        format!(
            "{remove}run `{}` on {node} to dismiss this finding",
            command!("weft detach {} --network {}", name, network)
        )
    } else {
        "stop it".to_owned()
    };
    format!("{repair} the container again; if you no longer need it, {dismiss}")
}

fn in_project(endpoint: &Endpoint) -> String {
    endpoint.project().map_or_default(|project| format!(" in project {project}"))
}

fn subject(network: &Network, service: &ServiceView<'_>) -> String {
    format!("service {} of network {}", service.name.as_service(), network.name)
}

/// Reports a declared service for which fewer VIPs are in effect than its definition has.
fn unconfirmed_vip(network: &Network, service: &ServiceView<'_>) -> Option<Found> {
    let definition = service.definition()?;
    if service.vips.len() >= definition.vips.len() {
        return None;
    }

    let name = subject(network, service);
    let finding = found(
        FindingId::ServiceAddress,
        &name,
        format!(
            "{name}: a VIP is not confirmed by the owner of its address block, or is in use \
                 elsewhere"
        ),
        format!(
            "allocate a new VIP with `{}`, then `{}`",
            command!(
                "weft service update {} --network {} --vip none",
                service.name.as_service(),
                network.name
            ),
            command!(
                "weft service update {} --network {} --vip auto",
                service.name.as_service(),
                network.name
            )
        ),
    );
    Some(finding.about_network(&network.name).about_service(service.name))
}

/// Reports a declared service that prefers local backends but balances no connections.
fn unused_preference(network: &Network, service: &ServiceView<'_>) -> Option<Found> {
    let definition = service.definition()?;
    let is_balanced = !definition.vips.is_empty() || !definition.published.is_empty();
    if definition.prefer != Prefer::Local || is_balanced {
        return None;
    }

    let name = subject(network, service);
    let finding = found(
        FindingId::OptionIgnored,
        &name,
        format!("{name}: --prefer local has no effect without a VIP or a published port"),
        format!(
            "run `{}`, or use `--prefer none`",
            command!(
                "weft service update {} --network {} --vip auto",
                service.name.as_service(),
                network.name
            )
        ),
    );
    Some(finding.about_network(&network.name).about_service(service.name))
}

/// Reports each group of backends that has no ready member, unless one of `crashes` explains it.
///
/// A declared service is one group. An undeclared service has a group for each project, because
/// clients resolve it within their own project. Each port from a label is a group too, because it
/// routes only to the containers that have the label.
fn outages(
    cluster: &Cluster,
    network: &Network,
    service: &ServiceView<'_>,
    clients: &Clients,
    crashes: &[Crash],
) -> Vec<Found> {
    if service.backends().all(|backend| service.readiness(&backend).reason().is_none()) {
        return Vec::new();
    }

    let projects = backends_by_project(service);
    let name = subject(network, service);
    let mut findings = Vec::new();
    for (project, backends) in &projects {
        if has_crashed(crashes, service, project) {
            continue;
        }

        // Draining a service that nothing uses is not an outage.
        let is_in_use = || {
            has_port(service, backends)
                || has_clients(clients, network, service, project, &projects)
        };
        if are_drained(cluster, service, backends) && !is_in_use() {
            continue;
        }
        let Some(outage) = outage(cluster, network, service, backends) else { continue };

        let heading = match project {
            Some(project) => format!("{name} in project {project}"),
            None => name.clone(),
        };
        // The subject needs the project only to tell several groups apart.
        let subject = if projects.len() > 1 { &heading } else { &name };
        findings.push(outage.finding(network, service, subject, &heading));
    }

    // Report single ports only if no finding covers the service itself.
    let has_crash = projects.keys().any(|project| has_crashed(crashes, service, project));
    if findings.is_empty() && service.is_from_labels() && !has_crash {
        return port_outages(cluster, network, service);
    }
    findings
}

type BackendsByProject<'a> = BTreeMap<Option<String>, Vec<Backend<'a>>>;

/// Groups the backends of `service` by project. All backends of a declared service are in one
/// group, under `None`.
fn backends_by_project<'a>(service: &ServiceView<'a>) -> BackendsByProject<'a> {
    let mut projects = BackendsByProject::new();
    for backend in service.backends() {
        let project =
            if service.definition().is_some() { None } else { backend.endpoint.project() };
        projects.entry(project).or_default().push(backend);
    }
    projects
}

/// Returns whether a local container has tried to resolve the backends that `service` has in
/// `project`. A client from another project counts if its own project lacks the service, because
/// DNS then gives it the other projects' backends.
fn has_clients(
    clients: &Clients,
    network: &Network,
    service: &ServiceView<'_>,
    project: &Option<String>,
    projects: &BackendsByProject<'_>,
) -> bool {
    let mut client_projects = clients.projects(network.id, service.short_name());
    client_projects.any(|client| client == project || !projects.contains_key(client))
}

/// Reports each port that is published through a container label and has no ready backend.
fn port_outages(cluster: &Cluster, network: &Network, service: &ServiceView<'_>) -> Vec<Found> {
    let name = subject(network, service);
    let mut findings = Vec::new();
    for port in service.published() {
        let backends: Vec<_> = service.backends_of(port).collect();
        if let Some(outage) = outage(cluster, network, service, &backends) {
            let subject = format!("{name} on port {}/{}", port.ports(), port.protocol);
            let finding = outage.finding(network, service, &subject, &subject);
            findings.push(finding.about_ports([PortRange::of(port)]));
        }
    }
    findings
}

fn has_crashed(crashes: &[Crash], service: &ServiceView<'_>, project: &Option<String>) -> bool {
    crashes.iter().any(|Crash { group, .. }| {
        group.network == service.network
            && group.service == *service.name
            && group.project == *project
    })
}

/// Returns whether the operator has taken all of `backends` out of service.
fn are_drained<'a>(cluster: &Cluster, service: &ServiceView<'a>, backends: &[Backend<'a>]) -> bool {
    backends.iter().all(|backend| {
        matches!(service.readiness(backend), Readiness::Drained | Readiness::Stopping)
            || cluster.node(backend.node).is_some_and(|node| node.draining)
    })
}

/// Returns whether clients can reach `backends` through a VIP or a port of the service.
fn has_port(service: &ServiceView<'_>, backends: &[Backend<'_>]) -> bool {
    let is_listed = |other: Backend<'_>| {
        backends.iter().any(|backend| backend.endpoint.id == other.endpoint.id)
    };
    service
        .definition()
        .is_some_and(|definition| !definition.vips.is_empty() || !definition.ports.is_empty())
        || service.published().any(|port| service.backends_of(port).any(is_listed))
}

struct Outage {
    problem: String,
    remedy: String,
    /// The hosts of the backends that cannot be reached.
    lost_nodes: Vec<Label>,
}

impl Outage {
    fn finding(
        self,
        network: &Network,
        service: &ServiceView<'_>,
        subject: &str,
        heading: &str,
    ) -> Found {
        let problem = format!("{heading}: {}", self.problem);
        let finding = found(FindingId::ServiceDown, subject, problem, self.remedy);
        let finding = self.lost_nodes.iter().fold(finding, Found::caused_by_loss_of);
        finding.about_network(&network.name).about_service(service.name)
    }
}

/// Returns the problem and the remedy if none of `backends` is ready or starting. Containers that
/// are being stopped do not count.
fn outage<'a>(
    cluster: &Cluster,
    network: &Network,
    service: &ServiceView<'a>,
    backends: &[Backend<'a>],
) -> Option<Outage> {
    let mut failed = Vec::new();
    for backend in backends {
        match service.readiness(backend) {
            Readiness::Ready | Readiness::CheckPending | Readiness::EnginePending => return None,
            Readiness::Standby | Readiness::Stopping => {}
            readiness => failed.push((backend, readiness)),
        }
    }

    let (backend, readiness) = *failed.first()?;
    let name = &backend.endpoint.name;
    let node = cluster.node_name(backend.node);
    let others = and_more(", ", failed.len() - 1);
    let lacks_agent = readiness == Readiness::HostUnreachable && cluster.is_alive(backend.node);
    let reason = if lacks_agent { AGENT_STOPPED } else { explain(readiness)? };
    let problem = format!("no backend is ready ({name} on {node}: {reason}{others})");

    let remedy = if lacks_agent && service.prevents_failover(backend) {
        format!(
            "start the agent on {node}, or shut that host down; until then no standby takes over, \
             because {name} also backs a standby service on a plain network"
        )
    } else if lacks_agent {
        format!("start the agent on {node}, or a replica on another host")
    } else {
        unready_remedy(network, service, backend, &node)
    };

    let lost = failed.iter().filter(|(_, readiness)| *readiness == Readiness::HostUnreachable);
    let lost_nodes = lost.map(|(backend, _)| label(cluster, backend.node)).collect();
    Some(Outage { problem, remedy, lost_nodes })
}

/// Explains how to restore a service whose first failed `backend` is on `node`.
fn unready_remedy<'a>(
    network: &Network,
    service: &ServiceView<'a>,
    backend: &Backend<'a>,
    node: &str,
) -> String {
    let name = &backend.endpoint.name;
    let readiness = service.readiness(backend);

    match readiness {
        Readiness::Withdrawn => format!(
            "restore the backend that took over, or send its clients back with `{}`",
            command!("weft drain {} --undo", node)
        ),
        // Do not suggest another replica, which would lack the volume's data.
        Readiness::HostDrained | Readiness::Drained
            if backend.endpoint.labels.contains_key(VOLUME) =>
        {
            let target = if readiness == Readiness::Drained { name.as_str() } else { node };
            format!("run `{}` on {node}", command!("weft drain {} --undo", target))
        }
        Readiness::HostDrained => {
            format!(
                "start a replica on another host, or run `{}` on {node}",
                command!("weft drain {} --undo", node)
            )
        }
        Readiness::Drained => {
            format!(
                "start another replica, or run `{}` on {node}",
                command!("weft drain {} --undo", name)
            )
        }
        Readiness::Paused => format!("start another replica, or unpause {name} on {node}"),
        Readiness::HostUnreachable => format!(
            "restore {node} or start a replica on another host; if {node} is gone, run `{}`",
            command!("weft node rm {}", node)
        ),
        _ => format!(
            "repair the containers; `{}` shows the state of each",
            command!(
                "weft service inspect {} --network {}",
                service.name.as_service(),
                network.name
            )
        ),
    }
}

#[cfg(test)]
mod tests {
    use weft_control::fixture::{Builder, endpoint, network, state_with};
    use weft_model::{Condition, DrainCause, EngineCheck, Health};

    use super::*;

    #[test]
    fn undeclared_service_is_down_unless_stopped_on_purpose() {
        let app = network(1, "app");
        let replica = |builder: Builder, node, name: &str, ip: &str, project: &str| {
            builder.endpoint(node, &app, name, ip).change_endpoint(node, &app, ip, |endpoint| {
                endpoint.service = "db".parse().ok();
                endpoint.labels.insert("com.docker.compose.project".into(), project.into());
            })
        };
        let one = || {
            let hosts = Builder::default().node(1).node(2).network(1, &app);
            replica(hosts, 2, "db-1", "10.1.0.8", "shop")
        };
        let with = |drain, engine| {
            let id = endpoint(&app, "db-1", "10.1.0.8").id;
            let health = Health { engine, ..Health::default() };
            one().condition(2, &app, Condition { drain, health, ..Condition::new(id) })
        };
        let asking = |name: &str| {
            let query = ((app.id, "10.1.0.20".parse().ok()), format!("tasks.{name}.app"));
            Clients::of(&state_with(&app, "web", "10.1.0.20"), &[query])
        };
        let lost = || one().change(2, |member| member.liveness = Liveness::Suspect);
        for (cluster, expected) in [
            (one(), None),
            (with(Some(DrainCause::Container), None), Some("db-1 on h2: it is drained")),
            (
                with(Some(DrainCause::Container), None).change_node(2, |it| it.draining = true),
                Some("host is drained"),
            ),
            (with(Some(DrainCause::FinalStop), None), None),
            (with(None, Some(EngineCheck::Pending)), None),
            (with(None, Some(EngineCheck::Failed("unhealthy".into()))), Some("h2: unhealthy")),
            (lost(), Some("its host is unreachable")),
            (replica(lost(), 1, "db-2", "10.1.0.9", "shop"), None),
            (replica(lost(), 1, "db-2", "10.1.0.9", "blog"), Some("in project shop")),
        ] {
            let found = unready(&cluster.build(), &asking("db"), &[]);
            assert_eq!(found.len(), usize::from(expected.is_some()), "{expected:?}: {found:?}");
            assert!(expected.is_none_or(|words| found[0].problem.contains(words)), "{found:?}");
        }
        for (cluster, is_down) in [
            (with(Some(DrainCause::Container), None), false),
            (lost().change_node(2, |it| it.draining = true), false),
            (lost(), true),
        ] {
            assert_eq!(
                unready(&cluster.build(), &asking("cache"), &[]).len(),
                usize::from(is_down)
            );
        }
    }
}
