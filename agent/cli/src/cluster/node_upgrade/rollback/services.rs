//! The services, published ports and names that an earlier release treats differently.

use std::collections::BTreeSet;

use weft_api::types::{NodeLiveness, NodeStatus, ServiceDetails};
use weft_control::{apply::of_service, services::labels::ServiceLabels};
use weft_model::{
    Capability, CollectTree as _, DeclaredServices as _, Endpoint, Label, PortRange, QualifiedName,
    command, reserved::OverriddenPorts,
};

use super::{Impact, Rollback, V0_5, with_keys};
use crate::{common::output, networks::manifest::definition};

pub(super) fn of_projects(rollback: &Rollback<'_>) -> Vec<Impact> {
    let network = rollback.network;
    let impact = |service: &ServiceDetails| {
        let name = QualifiedName::of_record(&service.name)?;
        let problem = "it would have no backends, so its VIP and published ports would not respond";
        let is_stranger =
            |it: &Endpoint| !backs(it, service) && joins(&rollback.restarted(it), &name.service);
        let mut scopes = network.declared().filter_map(|it| QualifiedName::of_record(&it.name));
        if network.endpoints.iter().any(is_stranger)
            || network.is_declared(service.network_id, &name.service)
            || scopes.any(|it| it.service == name.service && it != name)
        {
            let remedy =
                "give its containers a unique name in the label weft.service, and declare that";
            return Some(down(service, problem, remedy));
        }
        // The new service overrides the labels before the old one goes, and takes its ports afterwards.
        let mut keys = of_service(&definition(service)?);
        let ports =
            keys.0.iter().filter(|it| it.0 == "publish").map(|it| ("publish-add", it.1.clone()));
        let ports = weft_control::apply::Keys(ports.collect());
        keys.0.retain(|(key, value)| *key != "publish" && (*key != "vip" || value == "none"));
        let create = command!("weft service create {} --network {}", name.service, network.name);
        let remove = command!("weft service rm {} --network {}", name, network.name);
        let update = command!("weft service update {} --network {}", name.service, network.name);
        let update = (!ports.0.is_empty()).then(|| with_keys(update, ports));
        let remedy = "declare it without its project, which changes its VIP";
        Some(down(service, problem, remedy).with([with_keys(create, keys), remove]).with(update))
    };
    network.declared().filter_map(impact).collect()
}

/// Finds the label ports that open because a host with 0.4.0 does not encode [`OverriddenPorts`], or else
/// those of other services that the encoding closes.
pub(super) fn label_ports(
    &Rollback { network, networks, nodes, .. }: &Rollback<'_>,
) -> Vec<Impact> {
    let mut overridden = OverriddenPorts::default();
    for service in network.declared() {
        let backends = network.endpoints.iter().filter(|it| backs(it, service));
        let affected = backends.filter(|it| OverriddenPorts::applies(&service.name, it));
        for port in affected.flat_map(labelled_ports) {
            if port.is_within(&network.label_ports) {
                overridden.0.entry(service.name.clone()).or_default().insert(port);
            }
        }
    }
    let rest = overridden.remove_from(network.label_ports.clone());
    let has =
        |node: &NodeStatus, it: Capability| node.capabilities.iter().any(|own| own == it.as_str());
    if nodes.iter().any(|it| has(it, Capability::Projects) && !has(it, Capability::OverriddenPorts))
    {
        let impact = |(service, ports): (&Label, _)| {
            let problem =
                format!("its containers' labels would publish port {}", output::list(ports));
            Impact::opens(
                format!("service {}", service.as_service()),
                problem,
                "forbid those ports",
            )
            .with([command!("weft network update {}", network.name)
                .option("label-ports", &rest)
                .flag("no-label-ports", rest.is_empty())])
        };
        return overridden.0.iter().map(impact).collect();
    }
    let rest = overridden.clone().bounded().remove_from(rest);
    let impact = |service: &ServiceDetails| {
        let ports = service.published.iter().map(|it| PortRange::of(&it.publication));
        let lost: Vec<_> = ports.filter(|it| !it.is_within(&rest)).collect();
        let names = output::list(overridden.0.keys().map(Label::as_service));
        (rest.is_empty() || !lost.is_empty()).then(|| {
            let problem =
                format!("its labels would not apply, so that the ports of {names} stay closed");
            let remedy = format!("remove the label weft.publish from the containers of {names}");
            let others = networks.iter().filter(|it| !std::ptr::eq(*it, network));
            let mut claims = others.flat_map(|other| {
                other
                    .endpoints
                    .iter()
                    .flat_map(labelled_ports)
                    .filter(|it| it.is_within(&other.label_ports))
            });
            if claims.any(|claim| lost.iter().any(|it| it.intersection(&claim).is_some())) {
                let problem =
                    format!("{problem}, and another network's container would get its port");
                return Impact::opens(object(service), problem, remedy);
            }
            Impact::stops(object(service), problem, remedy)
        })
    };
    network.services.iter().filter(|it| it.from_labels).filter_map(impact).collect()
}

/// Only running containers show whether the agents have recorded the ports in their labels.
pub(super) fn stopped(&Rollback { network, .. }: &Rollback<'_>) -> Vec<Impact> {
    let scoped = network.declared().filter(|it| QualifiedName::of_record(&it.name).is_some());
    let unknown = scoped.filter(|it| it.backends.is_empty() && !network.label_ports.is_empty());
    let problem = "the labels of its stopped containers may publish ports";
    unknown.map(|it| Impact::opens(object(it), problem, "start one of them first")).collect()
}

/// Under 0.3.0, a restarted Compose container backs every declared service that one of its aliases
/// names, and its labels define a service of its own.
pub(super) fn under_podman(rollback: &Rollback<'_>) -> Vec<Impact> {
    const REMEDY: &str =
        "add the label weft.service to those containers, with their service's name";
    let network = rollback.network;
    let affected = || network.endpoints.iter().filter(|it| it.has_compose_service_from_plugin());
    let gains = network.declared().filter_map(|service| {
        let new = affected()
            .filter(|it| !backs(it, service) && joins(&rollback.restarted(it), &service.name));
        let names: Vec<_> = new.map(|it| &it.name).collect();
        let problem = format!("it would also lead to {}", output::list(&names));
        (!names.is_empty()).then(|| Impact::opens(object(service), problem, REMEDY))
    });
    let is_split = |it: &&ServiceDetails| {
        it.from_labels && it.backends.len() > 1 && affected().any(|endpoint| backs(endpoint, it))
    };
    let splits = network.services.iter().filter(is_split).map(|service| {
        Impact::stops(
            object(service),
            "its Podman containers would not be replicas of one service",
            REMEDY,
        )
    });
    gains.chain(splits).collect()
}

/// A drained service from labels has given its ports to another network if it has none.
pub(super) fn handed_over(&Rollback { network, .. }: &Rollback<'_>) -> Vec<Impact> {
    let has_moved = |service: &&ServiceDetails| {
        let mut backends = network.endpoints.iter().filter(|it| backs(it, service));
        service.from_labels
            && service.published.is_empty()
            && service.backends.iter().all(|it| it.state == "draining")
            && backends.any(|it| it.labels.contains_key("weft.publish"))
    };
    let problem = "its drained containers would take their ports back from another network";
    let moved = network.services.iter().filter(has_moved);
    moved.map(|it| down(it, problem, "remove those containers from this network")).collect()
}

pub(super) fn on_drained_hosts(&Rollback { network, nodes, .. }: &Rollback<'_>) -> Vec<Impact> {
    let impact = |service: &ServiceDetails| {
        let is_serving = |node: &&NodeStatus| {
            node.draining
                && service.backends.iter().any(|it| it.node_id == node.id && it.state == "ready")
        };
        let undo: Vec<_> = nodes
            .iter()
            .filter(is_serving)
            .map(|it| command!("weft drain {} --undo", it.name))
            .collect();
        let problem = "it would lose the backends that a drained host keeps serving";
        (!undo.is_empty()).then(|| down(service, problem, "end the drain").with(undo))
    };
    network.services.iter().filter_map(impact).collect()
}

/// Only release 0.5.0 returns to a backend that a host's drain has withdrawn.
pub(super) fn withdrawn(&Rollback { network, nodes, to, .. }: &Rollback<'_>) -> Vec<Impact> {
    let is_drained = |id| to == V0_5 && nodes.iter().any(|node| node.id == id && node.draining);
    let impact = |service: &ServiceDetails| {
        let all =
            service.backends.iter().filter(|it| it.state == "draining" && is_drained(it.node_id));
        let all = all.filter(|it| it.reason.as_ref().is_some_and(|why| why.contains("took over")));
        let names = Vec::from_iter(all.map(|it| format!("{} on {}", it.name, it.node)));
        let problem = format!(
            "its host's drain would not keep clients from {} while no other backend is ready",
            output::list(&names)
        );
        let remedy = "if clients must not return, stop those containers";
        (!names.is_empty()).then(|| Impact::stops(object(service), problem, remedy))
    };
    network.services.iter().filter_map(impact).collect()
}

/// Before 0.7.0, a stopped agent's backends stay ready on an encrypted network. Only those can be
/// unreachable on a host that is alive.
pub(super) fn behind_stopped_agents(rollback: &Rollback<'_>) -> Vec<Impact> {
    let mut impacts = Vec::new();
    for service in &rollback.network.services {
        let unreachable = service.backends.iter().filter(|backend| backend.state == "unreachable");
        let hosts: Vec<_> = rollback
            .nodes
            .iter()
            .filter(|node| node.state == NodeLiveness::Alive)
            .filter(|node| unreachable.clone().any(|backend| backend.node_id == node.id))
            .map(|node| &node.name)
            .collect();
        if hosts.is_empty() {
            continue;
        }

        let hosts = output::list(&hosts);
        let problem = format!("connections would return to {hosts}, where no agent receives them");
        impacts.push(Impact::stops(
            object(service),
            problem,
            format!("start the agent on {hosts}"),
        ));
    }
    impacts
}

/// Before 0.5.0, `db.shop` on the network `shop` means `db`, which a client's own project may have.
pub(super) fn named_like_network(&Rollback { network, .. }: &Rollback<'_>) -> Vec<Impact> {
    let project = &network.name;
    let (own, others): (Vec<_>, Vec<_>) =
        network.endpoints.iter().partition(|it| it.project().as_deref() == Some(project.as_str()));
    let names =
        |it: &Endpoint| Vec::from_iter(it.names().chain(it.service.clone().map(Into::into)));
    let taken: BTreeSet<_> = others.into_iter().flat_map(names).collect_tree();
    let mut shared = BTreeSet::new();
    for endpoint in own {
        let service = endpoint.service.as_ref().unwrap_or(&endpoint.name);
        let short = names(endpoint).into_iter().filter(|it| !it.as_str().contains('.'));
        shared.extend(short.filter(|it| taken.contains(it)).map(|name| (name, service)));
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

/// Applications need `NAME-on-NODE` where several hosts have a container of that name.
pub(super) fn replica_names(&Rollback { network, .. }: &Rollback<'_>) -> Vec<Impact> {
    let mut seen = BTreeSet::new();
    let names = network.endpoints.iter().map(|it| &it.name);
    let shared: BTreeSet<_> = names.filter(|name| !seen.insert(*name)).collect_tree();
    Vec::from_iter(shared.first().map(|name| {
        let remedy = "if an application uses them, give its containers those names as aliases";
        Impact::stops(format!("names such as {name}-on-NODE"), "they would not resolve", remedy)
    }))
}

fn labelled_ports(endpoint: &Endpoint) -> Vec<PortRange> {
    let labels = ServiceLabels::parse(&endpoint.labels).ok().flatten().unwrap_or_default();
    labels.published.iter().map(PortRange::of).collect()
}

fn backs(endpoint: &Endpoint, service: &ServiceDetails) -> bool {
    service.backends.iter().any(|it| it.id == endpoint.id)
}

/// Returns whether `endpoint` backs a service that is declared as `name`.
fn joins(endpoint: &Endpoint, name: &Label) -> bool {
    endpoint.service.as_ref() == Some(name)
        || endpoint.service_names().any(|it| it == name.as_str())
}

fn down(service: &ServiceDetails, problem: &str, remedy: &str) -> Impact {
    Impact {
        service_names: vec![service.name.to_string(), service.name.as_service()],
        ..Impact::stops(object(service), problem, remedy)
    }
}

fn object(service: &ServiceDetails) -> String {
    format!("service {}", service.name.as_service())
}
