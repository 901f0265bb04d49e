//! Detects Docker networks that have the name of a weft network but use another driver. Containers
//! started on such a network are not on the weft network.

use std::collections::BTreeSet;

use weft_control::cluster::Cluster;
use weft_findings::{FindingId, Found, found};
use weft_model::{CollectTree as _, Driver, Label, NetworkId, command};

use crate::{
    api::NetworkInspect,
    identifiers::{is_predefined, is_weft_driver},
};

/// The local Docker daemon's networks, as of the last listing.
#[derive(Default)]
pub(super) struct DockerNetworks {
    /// The Docker networks that use other drivers.
    foreign: Vec<NetworkInspect>,
    /// The weft networks that are bound to a local Docker network, under any name.
    pub(super) bound: BTreeSet<NetworkId>,
    /// The weft networks that Docker has only under other names.
    pub(super) renamed: BTreeSet<Label>,
}

impl DockerNetworks {
    /// Replaces the cached Docker networks, ignoring built-in networks.
    pub(super) fn update(&mut self, networks: Vec<NetworkInspect>) {
        let networks = networks.into_iter().filter(|network| !is_predefined(&network.name));
        let (own, foreign): (Vec<_>, _) = networks.partition(|it| is_weft_driver(&it.driver));
        let joined = own.iter().filter_map(|network| network.options.get("weft.network"));
        self.renamed = joined.map(|name| Label::standing_for(name)).collect_tree();
        for network in &own {
            self.renamed.remove(&Label::standing_for(&network.name));
        }
        self.foreign = foreign;
    }

    /// Returns a finding for each Docker network that has the name of an unbound weft network.
    pub(super) fn conflicts(&self, cluster: &Cluster) -> Vec<Found> {
        let conflicting = self.foreign.iter().filter(|foreign| {
            let name = Label::standing_for(&foreign.name);
            cluster.find_network(name.as_str()).is_some_and(|network| {
                // A synced network gets its own finding when Docker refuses to create it.
                let is_missing =
                    !self.bound.contains(&network.id) && !cluster.is_synced_to_docker(network);
                is_missing && network.name == name && network.driver == Driver::Overlay
            })
        });
        conflicting.map(conflict_finding).collect()
    }
}

fn conflict_finding(foreign: &NetworkInspect) -> Found {
    let NetworkInspect { name, driver, .. } = foreign;
    found(
        FindingId::DockerNetwork,
        format!("network {name}"),
        format!(
            "a local Docker network {name} (driver {driver}) has the same name as a weft \
             network, so containers started on this host with --network {name} are not on the \
             weft network"
        ),
        format!(
            "run `{}`, then `{}`; or use a different name for one of the networks",
            command!("docker network rm {}", name),
            command!("docker network create -d weft --ipam-driver weft {}", name)
        ),
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use weft_control::fixture::{Builder, network};

    use super::*;

    #[test]
    fn same_named_docker_network_is_reported() {
        let app = network(1, "app");
        let cluster = Builder::default().node(1).network(1, &app).build();
        let foreign = ["app", "blog"]
            .map(|name| serde_json::from_value(json!({"Name": name, "Driver": "bridge"})).unwrap());
        let mut listed = DockerNetworks { foreign: foreign.into(), ..DockerNetworks::default() };
        let found = listed.conflicts(&cluster);
        assert_eq!(found.len(), 1, "{found:?}");
        assert!(found[0].remedy.contains("docker network rm app"), "{found:?}");
        // Bind the weft network under another Docker name, as `-o weft.network=app` does.
        listed.bound.insert(app.id);
        assert_eq!(listed.conflicts(&cluster), []);
    }
}
