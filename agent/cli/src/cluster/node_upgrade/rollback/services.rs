//! The services, published ports and names that an earlier release treats differently.

use std::collections::BTreeSet;

use weft_api::types::{NodeLiveness, NodeStatus, ServiceDetails};
use weft_control::{
    apply::{Keys, of_service},
    services::labels::ServiceLabels,
};
use weft_model::{
    Capability, CollectTree as _, DeclaredServices as _, Endpoint, Label, PortRange, QualifiedName,
    command, reserved::OverriddenPorts, shell::ShellCommand,
};

use super::{Impact, NetworkUse, Rollback, V0_5, V0_7};
use crate::{common::output, networks::manifest::definition, services::declaration::with_keys};

/// Finds the services that are declared as `SERVICE.PROJECT`, which release 0.3.0 cannot serve.
pub(super) fn of_projects(rollback: &Rollback<'_>) -> Vec<Impact> {
    const PROBLEM: &str =
        "it would have no backends, so its VIP and published ports would not respond";

    let mut impacts = Vec::new();
    for service in rollback.network.declared() {
        let Some(name) = QualifiedName::of_record(&service.name) else { continue };
        if is_short_name_taken(rollback, service, &name) {
            let remedy =
                "give its containers a unique name in the label weft.service, and declare that";
            impacts.push(down(service, PROBLEM, remedy));
        } else if let Some(entry) = definition(service) {
            let remedy = "declare it without its project, which changes its VIP";
            let commands = redeclare(&name, &rollback.network.name, of_service(&entry));
            impacts.push(down(service, PROBLEM, remedy).with(commands));
        }
    }
    impacts
}

/// Returns whether `name` without its project would also mean other containers or another service.
fn is_short_name_taken(
    rollback: &Rollback<'_>,
    service: &ServiceDetails,
    name: &QualifiedName,
) -> bool {
    let network = rollback.network;
    let gains_backends = network.endpoints.iter().any(|endpoint| {
        !backs(endpoint, service) && joins(&rollback.restarted(endpoint), &name.service)
    });
    let is_in_other_project = network
        .declared()
        .filter_map(|other| QualifiedName::of_record(&other.name))
        .any(|other| other.service == name.service && other != *name);

    gains_backends || is_in_other_project || network.is_declared(service.network_id, &name.service)
}

/// Returns the commands that replace the service `name` with one that has no project.
///
/// The commands create the new service before they remove the old one. Without any declared
/// service, the containers' labels would take effect in between. The published ports are added
/// last, because the old service holds them until it is removed.
fn redeclare(name: &QualifiedName, network: &Label, Keys(keys): Keys) -> Vec<ShellCommand> {
    let mut settings = Vec::new();
    let mut ports = Vec::new();
    for (key, value) in keys {
        match key {
            "publish" => ports.push(("publish-add", value)),
            // Leave out the address, which the old service still holds.
            "vip" if value != "none" => {}
            _ => settings.push((key, value)),
        }
    }

    let create = command!("weft service create {} --network {}", name.service, network);
    let remove = command!("weft service rm {} --network {}", name, network);
    let mut commands = vec![with_keys(create, Keys(settings)), remove];
    if !ports.is_empty() {
        let update = command!("weft service update {} --network {}", name.service, network);
        commands.push(with_keys(update, Keys(ports)));
    }
    commands
}

/// Finds the ports from container labels that a rollback to 0.3.0 would open or close.
///
/// A declared service overrides its containers' labels, so the ports in those labels are closed.
/// To keep them closed under 0.3.0, newer agents remove these [`OverriddenPorts`] from the range
/// that labels may publish. There are two cases:
///
/// - A host runs 0.4.0, which does not remove them. The rollback then opens those ports.
/// - No host runs 0.4.0. The ports stay closed, but the smaller range may also close the ports of
///   other services.
pub(super) fn label_ports(rollback: &Rollback<'_>) -> Vec<Impact> {
    let network = rollback.network;
    let overridden = overridden_ports(network);
    let remaining = overridden.remove_from(network.label_ports.clone());

    if rollback.nodes.iter().any(runs_0_4_0) {
        opened_ports(network, &overridden, &remaining)
    } else {
        let remaining = overridden.clone().bounded().remove_from(remaining);
        closed_ports(rollback, &overridden, &remaining)
    }
}

/// Returns the ports in container labels that stay closed only because their service is declared.
fn overridden_ports(network: &NetworkUse) -> OverriddenPorts {
    let mut overridden = OverriddenPorts::default();
    for service in network.declared() {
        let ports = network
            .endpoints
            .iter()
            .filter(|endpoint| backs(endpoint, service))
            .filter(|backend| OverriddenPorts::applies(&service.name, backend))
            .flat_map(labelled_ports);
        for port in ports.filter(|port| port.is_within(&network.label_ports)) {
            overridden.0.entry(service.name.clone()).or_default().insert(port);
        }
    }
    overridden
}

fn runs_0_4_0(node: &NodeStatus) -> bool {
    let has =
        |capability: Capability| node.capabilities.iter().any(|name| name == capability.as_str());
    has(Capability::Projects) && !has(Capability::OverriddenPorts)
}

/// Reports that the rollback would open the `overridden` ports. The remedy lets container labels
/// publish only the `remaining` ports.
fn opened_ports(
    network: &NetworkUse,
    overridden: &OverriddenPorts,
    remaining: &[PortRange],
) -> Vec<Impact> {
    let mut impacts = Vec::new();
    for (service, ports) in &overridden.0 {
        let object = format!("service {}", service.as_service());
        let problem = format!("its containers' labels would publish port {}", output::list(ports));
        let forbid = command!("weft network update {}", network.name)
            .option("label-ports", remaining.to_vec())
            .flag("no-label-ports", remaining.is_empty());
        impacts.push(Impact::opens(object, problem, "forbid those ports").with([forbid]));
    }
    impacts
}

/// Finds the services from labels that would stop working if labels could publish only the
/// `remaining` ports. If no port remains, that affects all of them.
fn closed_ports(
    rollback: &Rollback<'_>,
    overridden: &OverriddenPorts,
    remaining: &[PortRange],
) -> Vec<Impact> {
    let names = output::list(overridden.0.keys().map(Label::as_service));
    let problem = format!("its labels would not apply, so that the ports of {names} stay closed");
    let remedy = format!("remove the label weft.publish from the containers of {names}");

    let mut impacts = Vec::new();
    for service in rollback.network.services.iter().filter(|service| service.from_labels) {
        let ports = service.published.iter().map(|port| PortRange::of(&port.publication));
        let lost: Vec<_> = ports.filter(|port| !port.is_within(remaining)).collect();
        let is_affected = remaining.is_empty() || !lost.is_empty();
        if !is_affected {
            continue;
        }

        if is_claimed_elsewhere(rollback, &lost) {
            let problem = format!("{problem}, and another network's container would get its port");
            impacts.push(Impact::opens(object(service), problem, &remedy));
        } else {
            impacts.push(Impact::stops(object(service), &problem, &remedy));
        }
    }
    impacts
}

/// Returns whether the label of a container on another network asks for one of `ports`.
fn is_claimed_elsewhere(rollback: &Rollback<'_>, ports: &[PortRange]) -> bool {
    let mut others =
        rollback.networks.iter().filter(|other| !std::ptr::eq(*other, rollback.network));
    others.any(|other| {
        other
            .endpoints
            .iter()
            .flat_map(labelled_ports)
            .filter(|claim| claim.is_within(&other.label_ports))
            .any(|claim| ports.iter().any(|port| port.intersection(&claim).is_some()))
    })
}

/// Finds the project services without a running container. The ports in their labels are unknown,
/// so a rollback may open them.
pub(super) fn stopped(&Rollback { network, .. }: &Rollback<'_>) -> Vec<Impact> {
    if network.label_ports.is_empty() {
        return Vec::new();
    }

    let problem = "the labels of its stopped containers may publish ports";
    network
        .declared()
        .filter(|service| QualifiedName::of_record(&service.name).is_some())
        .filter(|service| service.backends.is_empty())
        .map(|service| Impact::opens(object(service), problem, "start one of them first"))
        .collect()
}

/// Finds the services whose backends would change because release 0.3.0 does not recognise Compose
/// services under Podman.
///
/// In that release, a restarted Podman container becomes a backend of every declared service that
/// has the name of one of its aliases. Also, each container's labels define a service of its own,
/// instead of one service for all replicas.
pub(super) fn under_podman(rollback: &Rollback<'_>) -> Vec<Impact> {
    const REMEDY: &str =
        "add the label weft.service to those containers, with their service's name";
    let network = rollback.network;
    let affected: Vec<_> = network
        .endpoints
        .iter()
        .filter(|endpoint| endpoint.has_compose_service_from_plugin())
        .collect();

    let mut impacts = Vec::new();
    for service in network.declared() {
        let gained: Vec<_> = affected
            .iter()
            .filter(|endpoint| !backs(endpoint, service))
            .filter(|endpoint| joins(&rollback.restarted(endpoint), &service.name))
            .map(|endpoint| &endpoint.name)
            .collect();
        if !gained.is_empty() {
            let problem = format!("it would also lead to {}", output::list(gained));
            impacts.push(Impact::opens(object(service), problem, REMEDY));
        }
    }

    for service in network.services.iter().filter(|service| service.from_labels) {
        if service.backends.len() > 1 && affected.iter().any(|endpoint| backs(endpoint, service)) {
            let problem = "its Podman containers would not be replicas of one service";
            impacts.push(Impact::stops(object(service), problem, REMEDY));
        }
    }
    impacts
}

/// Finds the drained services from labels whose ports have moved to another network.
pub(super) fn handed_over(&Rollback { network, .. }: &Rollback<'_>) -> Vec<Impact> {
    let has_moved = |service: &&ServiceDetails| {
        let mut backends = network.endpoints.iter().filter(|endpoint| backs(endpoint, service));
        let requests_ports = backends.any(|backend| backend.labels.contains_key("weft.publish"));
        let has_lost_ports = requests_ports && service.published.is_empty();
        let is_drained = service.backends.iter().all(|backend| backend.state == "draining");
        service.from_labels && is_drained && has_lost_ports
    };

    let problem = "its drained containers would take their ports back from another network";
    let moved = network.services.iter().filter(has_moved);
    moved
        .map(|service| down(service, problem, "remove those containers from this network"))
        .collect()
}

/// Finds the services that still have a ready backend on a drained host. Releases before 0.5.0
/// would stop using that backend.
pub(super) fn on_drained_hosts(&Rollback { network, nodes, .. }: &Rollback<'_>) -> Vec<Impact> {
    let mut impacts = Vec::new();
    for service in &network.services {
        let ready = service.backends.iter().filter(|backend| backend.state == "ready");
        let undo: Vec<_> = nodes
            .iter()
            .filter(|node| node.draining && ready.clone().any(|backend| backend.node_id == node.id))
            .map(|node| command!("weft drain {} --undo", node.name))
            .collect();

        if !undo.is_empty() {
            let problem = "it would lose the backends that a drained host keeps serving";
            impacts.push(down(service, problem, "end the drain").with(undo));
        }
    }
    impacts
}

/// Finds the backends that a host's drain has withdrawn. Only release 0.5.0 would send clients to
/// them again.
pub(super) fn withdrawn(&Rollback { network, nodes, to, .. }: &Rollback<'_>) -> Vec<Impact> {
    if to != V0_5 {
        return Vec::new();
    }
    let is_drained = |id| nodes.iter().any(|node| node.id == id && node.draining);

    let mut impacts = Vec::new();
    for service in &network.services {
        let names: Vec<_> = service
            .backends
            .iter()
            .filter(|backend| backend.state == "draining" && is_drained(backend.node_id))
            .filter(|backend| backend.reason.as_ref().is_some_and(|why| why.contains("took over")))
            .map(|backend| format!("{} on {}", backend.name, backend.node))
            .collect();
        if names.is_empty() {
            continue;
        }

        let problem = format!(
            "its host's drain would not keep clients from {} while no other backend is ready",
            output::list(&names)
        );
        let remedy = "if clients must not return, stop those containers";
        impacts.push(Impact::stops(object(service), problem, remedy));
    }
    impacts
}

/// Finds the services on an encrypted network with backends on a host whose agent is stopped.
/// Releases before 0.7.0 would treat those backends as ready. This check looks for unreachable
/// backends on a live host, because only a stopped agent causes that combination.
pub(super) fn behind_stopped_agents(rollback: &Rollback<'_>) -> Vec<Impact> {
    let mut impacts = Vec::new();
    for service in &rollback.network.services {
        let Some(hosts) = hosts_without_agent(rollback, service) else { continue };
        let problem = format!("connections would return to {hosts}, where no agent receives them");
        impacts.push(Impact::stops(
            object(service),
            problem,
            format!("start the agent on {hosts}"),
        ));
    }
    impacts
}

/// Finds the active/standby services whose standby waits for a stopped agent. Release 0.7.0 would
/// elect it on the encrypted network alone, and earlier releases elect none.
pub(super) fn awaiting_stopped_agents(rollback: &Rollback<'_>) -> Vec<Impact> {
    if rollback.undoes(V0_7) {
        return Vec::new();
    }

    let mut impacts = Vec::new();
    for service in &rollback.network.services {
        let has = |state| service.backends.iter().any(|backend| backend.state == state);
        if has("standby")
            && !has("ready")
            && let Some(hosts) = hosts_without_agent(rollback, service)
        {
            let problem = "its standby would take over on this network but not on a plain one, \
                           which leaves two active backends";
            let remedy = format!("start the agent on {hosts}");
            impacts.push(Impact::stops(object(service), problem, remedy));
        }
    }
    impacts
}

/// Lists the hosts that are up, but whose backends of `service` are unreachable.
fn hosts_without_agent(rollback: &Rollback<'_>, service: &ServiceDetails) -> Option<String> {
    let unreachable = service.backends.iter().filter(|backend| backend.state == "unreachable");
    let hosts: Vec<_> = rollback
        .nodes
        .iter()
        .filter(|node| node.state == NodeLiveness::Alive)
        .filter(|node| unreachable.clone().any(|backend| backend.node_id == node.id))
        .map(|node| &node.name)
        .collect();
    (!hosts.is_empty()).then(|| output::list(&hosts))
}

/// Finds the DNS names that would become ambiguous because a project has the same name as the
/// network. Before 0.5.0, `db.shop` on the network `shop` means just `db`, so it may resolve to the
/// `db` in the client's own project.
pub(super) fn named_like_network(&Rollback { network, .. }: &Rollback<'_>) -> Vec<Impact> {
    let project = &network.name;
    let (in_project, others): (Vec<_>, Vec<_>) = network
        .endpoints
        .iter()
        .partition(|endpoint| endpoint.project().as_deref() == Some(project.as_str()));
    let names = |endpoint: &Endpoint| {
        Vec::from_iter(endpoint.names().chain(endpoint.service.clone().map(Into::into)))
    };
    let names_of_others: BTreeSet<_> = others.into_iter().flat_map(names).collect_tree();

    // Collect the project's names that containers outside it also have, each with its service.
    let mut shared = BTreeSet::new();
    for endpoint in in_project {
        let service = endpoint.service.as_ref().unwrap_or(&endpoint.name);
        for name in names(endpoint) {
            let is_unqualified = !name.as_str().contains('.');
            if is_unqualified && names_of_others.contains(&name) {
                shared.insert((name, service));
            }
        }
    }

    let impact = |(name, service)| {
        Impact::stops(
            format!("name {name}.{project}"),
            format!("it could lead to the {name} of another project than {project}"),
            format!("make its clients use {service}.{project}.{project}"),
        )
    };
    shared.into_iter().map(impact).collect()
}

/// Warns of the loss of `NAME-on-NODE`, which matters only if several containers share a name.
pub(super) fn replica_names(&Rollback { network, .. }: &Rollback<'_>) -> Vec<Impact> {
    let mut seen = BTreeSet::new();
    let mut shared = BTreeSet::new();
    for endpoint in &network.endpoints {
        if !seen.insert(&endpoint.name) {
            shared.insert(&endpoint.name);
        }
    }

    let Some(name) = shared.first() else { return Vec::new() };
    let remedy = "if an application uses them, give its containers those names as aliases";
    vec![Impact::stops(format!("names such as {name}-on-NODE"), "they would not resolve", remedy)]
}

/// Returns the ports that the endpoint's labels publish. Invalid labels publish none.
fn labelled_ports(endpoint: &Endpoint) -> Vec<PortRange> {
    let labels = ServiceLabels::parse(&endpoint.labels).ok().flatten().unwrap_or_default();
    labels.published.iter().map(PortRange::of).collect()
}

fn backs(endpoint: &Endpoint, service: &ServiceDetails) -> bool {
    service.backends.iter().any(|backend| backend.id == endpoint.id)
}

/// Returns whether `endpoint` backs a service that is declared as `name`.
fn joins(endpoint: &Endpoint, name: &Label) -> bool {
    endpoint.service.as_ref() == Some(name)
        || endpoint.service_names().any(|service| service == name.as_str())
}

/// Returns the impact for a service that would go down. The health check after the rollback accepts
/// its `service-down` finding.
fn down(service: &ServiceDetails, problem: &str, remedy: &str) -> Impact {
    Impact {
        service_names: vec![service.name.to_string(), service.name.as_service()],
        ..Impact::stops(object(service), problem, remedy)
    }
}

fn object(service: &ServiceDetails) -> String {
    format!("service {}", service.name.as_service())
}
