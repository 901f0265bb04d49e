//! Finds the names that Docker's DNS server would resolve to another project. Performs no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use weft_control::{request::Sandbox, state::LocalState};
use weft_dns::Directory;
use weft_model::{DnsName, NetworkId};

/// For each network and DNS name, the projects of the local Docker containers that use the name.
pub(super) struct DockerNames<'a>(BTreeMap<(NetworkId, &'a str), BTreeSet<Option<String>>>);

impl<'a> DockerNames<'a> {
    pub(super) fn of(state: &'a LocalState) -> Self {
        let mut projects: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        let local = state.endpoints.by_id.values();
        let local = local.filter(|local| matches!(local.sandbox, Sandbox::Engine(_)));

        for endpoint in local.map(|local| &local.endpoint) {
            let labels = endpoint.service.iter().chain([&endpoint.name]).map(|name| name.as_str());
            for name in labels.chain(endpoint.aliases.iter().map(DnsName::as_str)) {
                projects.entry((endpoint.network, name)).or_default().insert(endpoint.project());
            }
        }
        Self(projects)
    }

    /// Returns whether a local Docker container outside `project` uses `name` on `network`.
    fn is_used_outside(&self, project: &str, network: NetworkId, name: &str) -> bool {
        let mut projects_using_name = self.0.get(&(network, name)).into_iter().flatten();
        projects_using_name.any(|other| other.as_deref() != Some(project))
    }

    /// Returns the names that Docker's DNS server could resolve to the wrong project for the client
    /// at `address`.
    ///
    /// A name collides if it belongs to the client's project, and a container outside that project
    /// also uses it on one of the client's networks. The result holds both `NAME` and
    /// `NAME.NETWORK`.
    pub(super) fn colliding(
        &self,
        directory: &Directory,
        (network, address): (NetworkId, IpAddr),
    ) -> BTreeSet<DnsName> {
        let mut colliding = BTreeSet::new();
        let Some(client) = directory.client(network, address) else { return colliding };
        let Some(project) = &client.project else { return colliding };

        for name in directory.owned.of(project) {
            for network in client.attachments.iter().map(|attachment| attachment.network) {
                if !self.is_used_outside(project, network, name.as_str()) {
                    continue;
                }

                if let Some(zone) = directory.networks.get(&network)
                    && let Ok(qualified) = format!("{name}.{}", zone.name()).parse::<DnsName>()
                {
                    colliding.insert(qualified);
                }
                colliding.insert(name.clone().into());
            }
        }
        colliding
    }
}
