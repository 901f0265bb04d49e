//! Reports stopped containers whose network has been pruned.
//!
//! Docker stores a network's ID in each container, and chooses a new ID when the agent creates the
//! network again.

use weft_container::naming::{PROJECT, SERVICE};
use weft_control::Snapshot;
use weft_findings::{FindingId, Found, found};
use weft_model::{Label, command};

use crate::{
    api::{ContainerSummary, NetworkInspect},
    identifiers::is_weft_driver,
};

pub(super) fn findings(
    containers: &[ContainerSummary],
    networks: &[NetworkInspect],
    snapshot: &Snapshot,
) -> Vec<Found> {
    let mut all = Vec::new();
    for network in networks.iter().filter(|it| is_weft_driver(&it.driver)) {
        let is_stranded = |container: &&ContainerSummary| {
            let own =
                container.network_settings.as_ref().and_then(|it| it.networks.get(&network.name));
            // A container that has never started may have no ID, or a short one.
            ["created", "exited"].contains(&container.state.as_str())
                && own.is_some_and(|own| {
                    !network.id.starts_with(&own.network_id) && own.network_id != network.name
                })
                && !has_moved(container, network, snapshot)
        };
        let names = containers.iter().filter(is_stranded).filter_map(ContainerSummary::name);
        all.extend(names.map(|name| finding(name, &network.name)));
    }
    all
}

/// Returns whether a container is left over from its project's bridge, and its service runs on
/// another host. Starting it would split the service's data.
fn has_moved(container: &ContainerSummary, network: &NetworkInspect, snapshot: &Snapshot) -> bool {
    let Snapshot { cluster, me, .. } = snapshot;
    let found = cluster.find_network(Label::standing_for(&network.name).as_str());
    let all = found.into_iter().flat_map(|it| cluster.endpoints(it.id));
    network.labels.get(PROJECT).is_some_and(|it| container.label(PROJECT) == Some(it))
        && all.filter(|it| it.node != *me).any(|it| {
            let label = |key: &str| it.endpoint.labels.get(key).map(String::as_str);
            [PROJECT, SERVICE].into_iter().all(|key| label(key) == container.label(key))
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
}
