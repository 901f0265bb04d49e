//! Docker's own networks with a name of the cluster's: containers that are started in one of them are not
//! on the cluster's.

use std::{collections::BTreeSet, sync::PoisonError};

use weft_control::cluster::Cluster;
use weft_model::{Chain, Driver as NetworkDriver, Label, NetworkId};

use super::{client::NetworkInspect, driver::Driver, network_sync::is_marked, watcher::is_ours};
use crate::api::{
    findings::{Found, found},
    types::FindingId,
};

/// What this host's Docker has, as it was last listed.
#[derive(Default)]
pub(super) struct Listed {
    /// Its networks of other drivers.
    plain: Vec<NetworkInspect>,
    /// The networks of the cluster that it has, under whatever name.
    pub(super) bound: BTreeSet<NetworkId>,
}

/// Docker makes these itself, and lets nobody remove them.
const PREDEFINED: [&str; 3] = ["bridge", "host", "none"];

impl Driver {
    /// Lists the networks of Docker's other drivers anew. Tells whether Docker answered.
    pub(super) async fn list_plain(&self) -> bool {
        let mut plain = match self.client.networks().await {
            Ok(networks) => networks,
            Err(error) => {
                tracing::debug!(error = %Chain(&error), "cannot list Docker's networks");
                return false;
            }
        };
        plain.retain(|network| {
            !is_ours(&network.driver) && !PREDEFINED.contains(&network.name.as_str())
        });
        self.listed.lock().unwrap_or_else(PoisonError::into_inner).plain = plain;
        true
    }

    pub(super) fn namesakes(&self) -> Vec<Found> {
        let listed = self.listed.lock().unwrap_or_else(PoisonError::into_inner);
        listed.namesakes(&self.snapshot().cluster)
    }
}

impl Listed {
    fn namesakes(&self, cluster: &Cluster) -> Vec<Found> {
        let hiding = self.plain.iter().filter(|plain| {
            let name = Label::standing_for(&plain.name);
            cluster.find_network(name.as_str()).is_some_and(|network| {
                // Docker refuses one that it shall have, and says why.
                let is_missing = !self.bound.contains(&network.id) && !is_marked(network);
                is_missing && network.name == name && network.driver == NetworkDriver::Overlay
            })
        });
        hiding.map(namesake).collect()
    }
}

fn namesake(plain: &NetworkInspect) -> Found {
    let NetworkInspect { name, driver, .. } = plain;
    found(
        FindingId::DockerNetwork,
        format!("network {name}"),
        format!(
            "Docker on this host has a network {name} of its own (driver {driver}) beside the cluster's, so containers started here with --network {name} are not on that one"
        ),
        format!(
            "docker network rm {name}, then docker network create -d weft --ipam-driver weft {name}; or call one of them otherwise"
        ),
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use weft_control::fixture::{Builder, network};

    use super::*;

    #[test]
    fn a_plain_network_is_found_by_the_name_of_one_that_this_docker_lacks() {
        let app = network(1, "app");
        let cluster = Builder::default().node(1).network(1, &app).build();
        let plain = ["app", "blog"]
            .map(|name| serde_json::from_value(json!({"Name": name, "Driver": "bridge"})).unwrap());
        let mut listed = Listed { plain: plain.into(), bound: BTreeSet::new() };
        let found = listed.namesakes(&cluster);
        assert_eq!(found.len(), 1, "{found:?}");
        assert!(found[0].remedy.contains("docker network rm app"), "{found:?}");
        // Under another name, as `-o weft.network=app` makes it.
        listed.bound.insert(app.id);
        assert_eq!(listed.namesakes(&cluster), []);
    }
}
