//! Finds the local clients of services that have no ready backend, from their failed DNS queries.

use std::collections::BTreeSet;

use weft_control::state::LocalState;
use weft_dns::ClientKey;
use weft_model::{Label, NetworkId};

/// The services that local containers have failed to resolve.
pub(super) struct Clients(BTreeSet<Query>);

#[derive(Eq, Ord, PartialEq, PartialOrd)]
struct Query {
    network: NetworkId,
    service: String,
    /// The client's project.
    project: Option<String>,
}

impl Clients {
    /// Attributes each query to all networks of its container. Skips containers that have exited.
    pub(super) fn of(state: &LocalState, queries: &[(ClientKey, String)]) -> Self {
        let mut attributed = BTreeSet::new();
        for ((network, address), name) in queries {
            // The service is the first label after `tasks.`, or after an SRV query's `_http._tcp.`.
            let service = name.trim_prefix("tasks.");
            let service =
                service.split('.').find(|label| !label.starts_with('_')).unwrap_or(service);

            let mut local = state.endpoints.of(*network).map(|local| &local.endpoint);
            let Some(client) = local.find(|endpoint| endpoint.ips().any(|ip| Some(ip) == *address))
            else {
                continue;
            };

            let endpoints = state.endpoints.by_id.values().map(|local| &local.endpoint);
            for endpoint in endpoints.filter(|endpoint| endpoint.sandbox == client.sandbox) {
                attributed.insert(Query {
                    network: endpoint.network,
                    service: service.to_owned(),
                    project: endpoint.project(),
                });
            }
        }
        Self(attributed)
    }

    /// Returns the projects of a service's clients.
    pub(super) fn projects(
        &self,
        network: NetworkId,
        service: &Label,
    ) -> impl Iterator<Item = &Option<String>> {
        self.0
            .iter()
            .filter(move |query| query.network == network && query.service == service.as_str())
            .map(|query| &query.project)
    }
}
