//! Reports stopped containers whose network has been pruned.
//!
//! Docker stores a network's ID in each container. When the agent recreates a pruned network,
//! Docker gives it a new ID, so the stopped containers that have the old ID can no longer start.

use weft_container::{
    engine::ContainerSummary,
    naming::{PROJECT, SERVICE},
};
use weft_control::Snapshot;
use weft_findings::{FindingId, Found, found};
use weft_model::Label;
use weft_shell::command;

use crate::{api::NetworkInspect, identifiers::is_weft_driver};

pub(super) fn findings(
    containers: &[ContainerSummary],
    networks: &[NetworkInspect],
    snapshot: &Snapshot,
) -> Vec<Found> {
    let mut findings = Vec::new();
    for network in networks.iter().filter(|network| is_weft_driver(&network.driver)) {
        for container in containers {
            if is_stranded(container, network)
                && !has_moved(container, network, snapshot)
                && let Some(name) = container.name()
            {
                findings.push(finding(name, &network.name));
            }
        }
    }
    findings
}

/// Returns whether a stopped container refers to an earlier network with the name of `network`.
fn is_stranded(container: &ContainerSummary, network: &NetworkInspect) -> bool {
    let Some(settings) = &container.network_settings else { return false };
    let Some(endpoint) = settings.networks.get(&network.name) else { return false };

    // Accept an empty ID, a short ID or the network's name as current, because a container that has
    // never started may store any of these.
    let is_current =
        network.id.starts_with(&endpoint.network_id) || endpoint.network_id == network.name;
    ["created", "exited"].contains(&container.state.as_str()) && !is_current
}

/// Returns whether a container's Compose service now runs on another host. The container is then a
/// leftover from before the project moved to weft. No finding should suggest starting it, because
/// that would split the service's data between two hosts.
fn has_moved(container: &ContainerSummary, network: &NetworkInspect, snapshot: &Snapshot) -> bool {
    let Some(project) = network.labels.get(PROJECT) else { return false };
    if container.label(PROJECT) != Some(project) {
        return false;
    }

    let Snapshot { cluster, me, .. } = snapshot;
    let name = Label::standing_for(&network.name);
    let Some(weft_network) = cluster.find_network(name.as_str()) else { return false };

    let mut remote = cluster.endpoints(weft_network.id).filter(|placed| placed.node != *me);
    remote.any(|placed| {
        let label = |key: &str| placed.endpoint.labels.get(key).map(String::as_str);
        label(PROJECT) == Some(project) && label(SERVICE) == container.label(SERVICE)
    })
}

fn finding(container: &str, network: &str) -> Found {
    found(
        FindingId::ContainerStranded,
        format!("container {container} on network {network}"),
        format!(
            "stopped container {container} cannot start, because Docker's network {network} was \
             pruned or removed, and now has another ID"
        ),
        format!(
            "run `{}` with its aliases and fixed address, or `docker compose up -d \
             --force-recreate`, or remove the container",
            command!("docker network connect {} {}", network, container)
        ),
    )
    .about_network(&Label::standing_for(network))
}
