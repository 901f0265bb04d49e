//! Refuses a project that another project's service or allow policy would capture by a bare name.

use anyhow::ensure;
use weft_api::types::{EndpointStatus, NetworkStatus, ServiceMode, ServiceStatus};
use weft_control::{
    captures::{Capture, Declarations},
    request::Description,
};
use weft_host::container::naming;
use weft_model::Label;

use crate::deploy::plan::release::Release;

pub(crate) fn check(release: &Release<'_>) -> anyhow::Result<()> {
    let mut problems = Vec::new();
    for network in &release.placement.layout.state.networks {
        let present: Vec<_> = network.endpoints.iter().map(EndpointStatus::description).collect();
        let arriving = arriving(release, network);

        let captures = declarations(release, network).captures_of(&arriving, &present);
        for Capture { object, name, projects, remedy } in captures {
            problems.push(format!(
                "{object} on network {} matches {name} in {}, and would also match this project's \
                 {name}; {remedy}",
                network.network.name, projects[0]
            ));
        }
    }

    ensure!(problems.is_empty(), "{}", problems.join("\n"));
    Ok(())
}

/// Describes a container of each service that the deployment may start on `network`.
fn arriving(release: &Release<'_>, network: &NetworkStatus) -> Vec<Description> {
    let layout = release.placement.layout;
    let project = layout.project;
    let is_on_network = |key: &String| {
        let name = project.networks.get(key).map(|network| network.cluster_name());
        layout.spans_hosts(key) && name == Some(network.network.name.as_str())
    };

    let mut containers = Vec::new();
    for (name, service) in &project.services {
        let is_created = release.workload.created.values().any(|names| names.contains(name));
        if !is_created || !service.networks.keys().any(is_on_network) {
            continue;
        }

        let attachments = service.networks.iter().filter(|(key, _)| is_on_network(key));
        let aliases = attachments
            .filter_map(|(_, attachment)| attachment.as_ref())
            .flat_map(|attachment| &attachment.aliases);

        let mut labels = service.labels.clone();
        labels.insert(naming::PROJECT.to_owned(), project.name.clone());
        labels.insert(naming::SERVICE.to_owned(), name.clone());
        let generated_name = format!("{}-{name}-1", project.name);
        containers.push(Description {
            name: Label::standing_for(service.container_name.as_ref().unwrap_or(&generated_name)),
            aliases: aliases.filter_map(|alias| alias.parse().ok()).collect(),
            service: naming::Service::of(&labels).name,
            labels,
        });
    }
    containers
}

fn declarations(release: &Release<'_>, network: &NetworkStatus) -> Declarations {
    let id = network.network.id;
    let services = release.facts.traffic.services.iter();
    let services =
        services.filter(|service| service.network_id == id && service.mode != ServiceMode::Implied);
    let policies = release.placement.layout.state.policies.iter();
    let policies = policies.filter(|policy| policy.network_id == id);

    Declarations {
        network: network.network.name.clone(),
        services: services.map(ServiceStatus::declaration).collect(),
        policies: policies.map(|status| (status.name.clone(), status.policy.clone())).collect(),
    }
}
