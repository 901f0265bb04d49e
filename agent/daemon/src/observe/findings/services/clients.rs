//! Finds the local clients of services that have no ready backend, from their failed DNS queries.

use std::collections::BTreeSet;

use weft_control::state::LocalState;
use weft_dns::ClientKey;
use weft_model::{Label, NetworkId};

/// The network and the name of each service that was queried, with the client's project.
pub(super) struct Clients(BTreeSet<(NetworkId, String, Option<String>)>);

impl Clients {
    /// Attributes each query to all networks of its container. Skips containers that have exited.
    pub(super) fn of(state: &LocalState, queries: &[(ClientKey, String)]) -> Self {
        let mut all = BTreeSet::new();
        for ((network, address), name) in queries {
            let service = name.strip_prefix("tasks.").unwrap_or(name);
            let service = service.split('.').find(|it| !it.starts_with('_')).unwrap_or(service);
            let mut local = state.endpoints.of(*network).map(|local| &local.endpoint);
            let Some(client) = local.find(|it| it.ips().any(|ip| Some(ip) == *address)) else {
                continue;
            };
            let endpoints = state.endpoints.by_id.values().map(|local| &local.endpoint);
            let own = endpoints.filter(|endpoint| endpoint.sandbox == client.sandbox);
            all.extend(own.map(|it| (it.network, service.to_owned(), it.project())));
        }
        Self(all)
    }

    /// Returns the projects of a service's clients.
    pub(super) fn projects(
        &self,
        network: NetworkId,
        service: &Label,
    ) -> impl Iterator<Item = &Option<String>> {
        let own = self.0.iter().filter(move |it| it.0 == network && it.1 == service.as_str());
        own.map(|(.., project)| project)
    }
}
