//! Reports stopped containers whose network has been pruned.
//!
//! Docker stores a network's ID in each container, and chooses a new ID when the agent creates the
//! network again.

use weft_findings::{FindingId, Found, found};
use weft_model::command;

use crate::{
    api::{ContainerSummary, NetworkInspect},
    identifiers::is_weft_driver,
};

pub(super) fn findings(containers: &[ContainerSummary], networks: &[NetworkInspect]) -> Vec<Found> {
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
        };
        let names = containers.iter().filter(is_stranded).filter_map(ContainerSummary::name);
        all.extend(names.map(|name| finding(name, &network.name)));
    }
    all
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
